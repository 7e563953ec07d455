"""Measure the CPU time of one GRPO prediction on 1,024 GPUs, relative to `import numpy, simpy`.

Each prediction has other response lengths than the one before, and includes the JSON report.

    python benchmarks/rl_step.py [--repeats 5]
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path

from bench_utils import (
    cpu_times_by_run,
    format_median_range,
    format_ratio,
    run_interleaved,
    time_function,
    time_process,
)

from rehearsal.simulator.api import simulate
from rehearsal.simulator.planning.plan import Plan

PLAN = Path(__file__).parent.parent / "plans" / "grpo-qwen3-32b-128gpu.toml"
BASELINE = "import numpy, simpy"
LARGE_JOB = {"cluster.nodes": 128, "rollout.prompts": 1024, "batch.global": 4096}
SCHEMES = {
    "colocated": {"rollout.gpus": 0, "rollout.max_staleness": 0},
    "one step off": {"rollout.gpus": 512, "rollout.max_staleness": 1},
    "staleness 4": {"rollout.gpus": 512, "rollout.max_staleness": 4},
}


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
    repeats = parser.parse_args().repeats
    plan = Plan.load(PLAN)
    runs = {
        name: partial(time_function, make_run(plan.replace({**LARGE_JOB, **changes})))
        for name, changes in SCHEMES.items()
    }
    command, environment = [sys.executable, "-c", BASELINE], {"OPENBLAS_NUM_THREADS": "1"}
    runs[BASELINE] = partial(time_process, command, environment=environment)
    times = cpu_times_by_run(run_interleaved(runs, repeats))
    print("GRPO of Qwen3 32B on 1,024 GPUs, 16,384 samples per step: CPU seconds, x the import")
    for name, values in times.items():
        print(
            f"  {name:<22}{format_median_range(values):<28}{format_ratio(values, times[BASELINE])}"
        )


if __name__ == "__main__":
    main()
