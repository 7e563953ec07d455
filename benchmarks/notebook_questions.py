"""Measure the CPU time of what-if questions about the README's plan.

Sweeps and searches are whole processes. A change in `explore` is timed within a process that has
displayed the panel, from the new value to the new figures; no value recurs in that process. Each
alternates with `python -c "import numpy, simpy"`.

    python benchmarks/notebook_questions.py [--repeats 5] [CASE ...]
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from bench_utils import (
    BenchmarkSample,
    cpu_times_by_run,
    format_median_range,
    format_ratio,
    run_interleaved,
    time_baseline,
    time_function,
    time_process,
)

PLAN = str(Path(__file__).parent.parent / "plans" / "llama3-70b-64gpu.toml")
NODES_AND_BATCHES = ("cluster.nodes=8,16,32,64", "batch.global=256,512,1024,2048,4096")
LINKS = (
    "cluster.network.link=infiniband-xdr,infiniband-ndr,infiniband-hdr,infiniband-edr,"
    "roce-400,roce-200,roce-100,efa-400,ethernet-400,ethernet-100"
)
GPUS_AND_LENGTHS = ("cluster.device=h100,h200,h800,b200,mi300x", "model.sequence_length=4096,8192")
CHANGES = (
    ("nodes", "16"),
    ("global batch", "256"),
    ("GPU", "h200-sxm-141gb"),
    ("seq. length", "4096"),
    ("CP", "1"),
    ("TP", "8"),
    ("micro-batch", "2"),
    ("network", "roce-400"),
    ("checkpointing", "full"),
    ("model", "llama3-8b"),
    ("PP", "1"),
    ("scheme", "diloco"),
    ("ZeRO stage", "0"),
)


def time_command(cache_dir: str, *arguments: str) -> BenchmarkSample:
    """Time `simulate` in one process, since the CPU time of workers would go uncounted."""
    environment = {"XDG_CACHE_HOME": cache_dir, "LOKY_MAX_CPU_COUNT": "1"}
    environment["PYTHONDONTWRITEBYTECODE"] = ""  # as in an installed package
    return time_process([sys.executable, "-m", "rehearsal", *arguments], environment=environment)


def time_sweep(cache_dir: str, *axes: str) -> BenchmarkSample:
    """Time a sweep that uses no cached point."""
    options = (word for axis in axes for word in ("--over", axis))
    return time_command(cache_dir, "scale", PLAN, "--fresh", *options)


def time_changes(_: str, pick: Callable[[list[float]], float]) -> BenchmarkSample:
    """Time each of `CHANGES` in a new process, and return the one that `pick` selects."""
    command = [sys.executable, __file__, "--print-changes"]
    time = pick(json.loads(subprocess.run(command, capture_output=True, check=True).stdout))
    return BenchmarkSample(time, time)


def print_change_times() -> None:
    """Print the CPU time of each of `CHANGES`, made one after another, as JSON."""
    from rehearsal import explore  # noqa: PLC0415 - only the child process needs it

    panel = explore(PLAN)
    inputs = {}
    pending = [panel.widget]
    for widget in pending:
        pending += getattr(widget, "children", ())
        inputs[getattr(widget, "description", "")] = widget
    times = []
    for label, value in CHANGES:
        previous_plan = panel.plan
        times.append(time_function(partial(setattr, inputs[label], "value", value)).cpu)
        assert panel.plan != previous_plan, f"{label} = {value} is not valid"
    print(json.dumps(times))


# The function that times a case, given a cache folder, and its goal for the ratio.
CASES = {
    "sweep-networks": (lambda cache: time_sweep(cache, *NODES_AND_BATCHES, LINKS), 40),
    "sweep-gpus": (lambda cache: time_sweep(cache, *GPUS_AND_LENGTHS, *NODES_AND_BATCHES), 40),
    "first-search": (lambda cache: time_command(cache, "search", PLAN, "--fresh"), None),
    "repeated-search": (lambda cache: time_command(cache, "search", PLAN), 8),
    "explore-median": (partial(time_changes, pick=median), 2),
    "explore-slowest": (partial(time_changes, pick=max), 2),
}


def main() -> None:
    """Print the CPU time of each case and its ratio to the baseline."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--print-changes", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.print_changes:
        print_change_times()
        return
    if unknown := set(options.cases) - CASES.keys():
        parser.error(f"unknown cases: {', '.join(sorted(unknown))}")
    for name in options.cases or CASES:
        time_case, goal = CASES[name]
        with TemporaryDirectory() as cache_dir:  # the warm-up round fills it
            runs = {
                "case": partial(time_case, cache_dir),
                "baseline": time_baseline,
            }
            times = cpu_times_by_run(run_interleaved(runs, options.repeats))
        print(
            f"{name:<16} {format_median_range(times['case'])} s"
            f"   baseline {median(times['baseline']):.3f} s"
            f"   ratio {format_ratio(times['case'], times['baseline'])}   goal {goal or '–'}",
            flush=True,
        )


if __name__ == "__main__":
    main()
