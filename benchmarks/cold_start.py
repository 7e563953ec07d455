"""Measure cold-start latency relative to unavoidable baselines.

A prediction of GPT-3 on 512 GPUs is compared with importing NumPy and SimPy, a layout search with
that prediction, and `simulate --help` with an empty interpreter.

    python benchmarks/cold_start.py [--repeats 15]
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from bench_utils import (
    BASELINE,
    BenchmarkSample,
    format_median_range,
    format_ratio,
    run_interleaved,
    time_baseline,
    time_process,
)

ROOT = Path(__file__).parent.parent
PLAN = ROOT / "plans" / "gpt-175b-512gpu.toml"
# Use the current interpreter with the code of this checkout.
ENVIRONMENT = {"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": ""}


def time_python(*arguments: str) -> BenchmarkSample:
    """Time the interpreter with the given arguments."""
    return time_process([sys.executable, *arguments], environment=ENVIRONMENT)


time_simulate = partial(time_python, "-m", "rehearsal")
time_prediction = partial(time_simulate, str(PLAN))
COMMANDS_AND_BASELINES: dict[str, tuple[Callable[[], BenchmarkSample], ...]] = {
    f"a prediction against `{BASELINE}`": (time_prediction, time_baseline),
    "a search against a prediction": (
        partial(time_simulate, "search", str(PLAN), "--fresh"),
        time_prediction,
    ),
    "--help against `pass`": (partial(time_simulate, "--help"), partial(time_python, "-c", "pass")),
}


def main() -> None:
    """Print the start-up time of each command relative to its baseline."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=15)
    repeats = parser.parse_args().repeats
    for name, (command, baseline) in COMMANDS_AND_BASELINES.items():
        print(f"{name}: {repeats} repeats, median (min … max)")
        _print_times(run_interleaved({"ours": command, "bare": baseline}, repeats))


def _print_times(samples: Mapping[str, list[BenchmarkSample]]) -> None:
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
