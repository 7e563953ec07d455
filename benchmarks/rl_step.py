"""Measure the CPU time of a GRPO prediction and a search on 1,024 GPUs, against an import.

Each prediction has other response lengths than the one before, and includes the JSON report. Each
search is a new process that ignores cached results.

    python benchmarks/rl_step.py [--repeats 5] [--nodes 128]
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

from bench_utils import (
    BASELINE,
    BenchmarkSample,
    cpu_times_by_run,
    format_median_range,
    format_ratio,
    run_interleaved,
    time_baseline,
    time_function,
    time_process,
)

from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan

PLAN = Path(__file__).parent.parent / "plans" / "grpo-qwen3-32b-128gpu.toml"
STALENESS = {"colocated": 0, "one step off": 1, "staleness 4": 4}
ENVIRONMENT = {"OPENBLAS_NUM_THREADS": "1"}


def build_plan(nodes: int, staleness: int) -> Plan:
    """Return the example with 16 samples per GPU; with staleness, half of the GPUs generate."""
    sizes = {"cluster.nodes": nodes, "rollout.prompts": 8 * nodes, "batch.global": 32 * nodes}
    scheme = {"rollout.gpus": 4 * nodes if staleness else 0, "rollout.max_staleness": staleness}
    return Plan.load(PLAN).replace(sizes | scheme)


def make_run(plan: Plan) -> Callable[[], float]:
    """Return a function that predicts `plan` with longer responses on every call."""
    extra_tokens = count(0, 16)

    def run() -> float:
        extra = next(extra_tokens)
        lengths = {"response_length": 3000 + extra, "max_response_length": 7992 + extra}
        simulate(plan.replace(**lengths)).to_json()
        return 1

    return run


def main() -> None:
    """Print the CPU time of each scheme, and its ratio to the baseline."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--nodes", type=int, default=128)
    parser.add_argument("--schemes", nargs="+", choices=STALENESS, default=STALENESS)
    options = parser.parse_args()
    plans = {name: build_plan(options.nodes, STALENESS[name]) for name in options.schemes}
    runs: dict[str, Callable[[], BenchmarkSample]] = {
        name: partial(time_function, make_run(plan)) for name, plan in plans.items()
    }
    runs[BASELINE] = time_baseline
    with TemporaryDirectory() as folder:
        commands = {}
        for name, plan in plans.items():
            path = Path(folder, f"{name}.toml")
            path.write_text(plan.dump(), encoding="utf-8")
            commands[f"search, {name}"] = [
                "-m",
                "rehearsal",
                "search",
                str(path),
                "--fresh",
            ]
        for name, arguments in commands.items():
            runs[name] = partial(
                time_process, [sys.executable, *arguments], environment=ENVIRONMENT
            )
        times = cpu_times_by_run(run_interleaved(runs, options.repeats))
    print(f"GRPO of Qwen3 32B on {8 * options.nodes:,} GPUs: CPU seconds, x the import")
    for name, values in times.items():
        print(
            f"  {name:<22}{format_median_range(values):<28}{format_ratio(values, times[BASELINE])}"
        )


if __name__ == "__main__":
    main()
