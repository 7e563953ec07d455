"""Measure cold-start latency relative to unavoidable baselines.

A prediction of GPT-3 on 512 GPUs is compared with importing NumPy and SimPy, a layout search with
that prediction, and `simulate --help` with an empty interpreter.

    python benchmarks/cold_start.py [--repeats 15]
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from bench_utils import format_median_range, format_ratio, run_interleaved, time_process

ROOT = Path(__file__).parent.parent
PLAN = ROOT / "plans" / "gpt-175b-512gpu.toml"
# Use the current interpreter with the code of this checkout.
ENVIRONMENT = {"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": ""}
SIMULATE = [sys.executable, "-m", "rehearsal"]
COMMANDS_AND_BASELINES = {
    "a prediction": ([*SIMULATE, str(PLAN)], [sys.executable, "-c", "import numpy, simpy"]),
    "a search": ([*SIMULATE, "search", str(PLAN), "--fresh"], [*SIMULATE, str(PLAN)]),
    "--help": ([*SIMULATE, "--help"], [sys.executable, "-c", "pass"]),
}


def main() -> None:
    """Print the start-up time of each command relative to its baseline."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=15)
    repeats = parser.parse_args().repeats
    for name, (command, baseline) in COMMANDS_AND_BASELINES.items():
        _compare_with_baseline(name, command, baseline, repeats)


def _compare_with_baseline(
    name: str, command: list[str], baseline: list[str], repeats: int
) -> None:
    samples = run_interleaved(
        {
            "ours": lambda: time_process(command, environment=ENVIRONMENT),
            "bare": lambda: time_process(baseline, environment=ENVIRONMENT),
        },
        repeats,
    )
    print(f"{name}: {repeats} repeats, median (min … max)")
    print(f"  simulate {' '.join(command[3:])}  against  python {' '.join(baseline[1:])}")
    for clock in ("cpu", "wall"):
        times = {
            run: [1e3 * getattr(sample, clock) for sample in run_samples]
            for run, run_samples in samples.items()
        }
        ratio = format_ratio(times["ours"], times["bare"], ".2f")
        print(f"  {clock:<5} simulate {format_median_range(times['ours'], '.0f')} ms")
        print(f"  {'':<5} bare     {format_median_range(times['bare'], '.0f')} ms")
        print(f"  {'':<5} ratio    {ratio}")
    print()


if __name__ == "__main__":
    main()
