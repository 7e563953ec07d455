"""Measure the CPU time and peak memory of whole commands.

    python -m benchmarks.speed.commands [GROUP_OR_CASE ...] [--repeats 3] [--against CHECKOUT]

Each run is a new process on one core, with an empty cache of predictions. The baseline,
`python -c "import numpy, simpy"`, runs again and again on the same core, because the speed of a
shared machine changes even within one run.

A case of `ecmp`, `mixed` or `offers` also has a reference: the same question with an even split
over the paths, on one GPU type, or as plain searches. Without a name, it runs the group `everyday`.
"""

from __future__ import annotations

import os
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import chdir
from pathlib import Path
from statistics import fmean, median
from subprocess import CalledProcessError
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks import ROOT, build_parser
from benchmarks.speed.command_cases import EVERYDAY, GROUPS, PLAN_FILE, Case
from benchmarks.timing import (
    format_median_range,
    format_ratio,
    question_environment,
    time_baseline,
    time_process,
)

BASELINE_PAUSE = 0.5  # [s]
CASES = {name: case for group in GROUPS.values() for name, case in group.items()}
ROW = "{:<26}{:>8}{:>11}   {:<22}{}"


class Run(NamedTuple):
    """The CPU time [s] of one process, its ratio to the baseline, and its peak RSS [B]."""

    cpu: float
    ratio: float
    peak_rss: int


def time_case(case: Case, checkout: Path) -> Run:
    """Time a case with a checkout's code, and the baselines that run meanwhile."""
    if case.plan is not None:
        case.plan.save(PLAN_FILE)
    # Without -P, the current folder would come before the checkout.
    command = [sys.executable, "-P", *case.arguments]
    baseline_times: list[float] = []
    with TemporaryDirectory() as cache_dir, ThreadPoolExecutor(1) as pool:
        environment = question_environment(checkout, cache_dir)
        if case.is_repeated:
            time_process(command, environment=environment)
        future = pool.submit(time_process, command, environment=environment)
        while not (baseline_times and future.done()):
            baseline_times.append(time_baseline().cpu)
            wait([future], BASELINE_PAUSE)
    sample = future.result()
    return Run(sample.cpu, sample.cpu / fmean(baseline_times), sample.peak_rss)


def measure_case(name: str, repeats: int, other_checkout: Path | None) -> str:
    """Time a case in turn with what it is compared with, and return its row."""
    case = CASES[name]
    variants = {"own": (case, ROOT)}
    if case.reference:
        variants["reference"] = (case.reference, ROOT)
    if other_checkout:
        variants["other checkout"] = (case, other_checkout)
    runs: dict[str, list[Run]] = {label: [] for label in variants}
    for _ in range(repeats):
        for label, variant in variants.items():
            runs[label].append(time_case(*variant))
    own_runs = runs.pop("own")
    ratios = [run.ratio for run in own_runs]
    comparisons = []
    for label, other_runs in runs.items():
        other_ratios = [run.ratio for run in other_runs]
        comparisons.append(f"÷ {label} {format_ratio(ratios, other_ratios, '.2f')}")
    cpu_time = f"{median(run.cpu for run in own_runs):.2f} s"
    memory = f"{max(run.peak_rss for run in own_runs) / 1e6:.0f} MB"
    return ROW.format(name, cpu_time, memory, format_median_range(ratios), "   ".join(comparisons))


def format_groups() -> str:
    """List the cases of each group, for `--help`."""
    lines = ["groups and their cases:"]
    for group, cases in GROUPS.items():
        text = f"  {group}: {', '.join(cases)}"
        lines += textwrap.wrap(text, 100, subsequent_indent="    ", break_on_hyphens=False)
    return "\n".join(lines)


def main() -> int:
    """Print a row for each case, and return 1 if a command failed."""
    parser = build_parser(__doc__)
    parser.epilog = format_groups()
    parser.add_argument("names", nargs="*", metavar="GROUP_OR_CASE", help="default: everyday")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="also time its code")
    options = parser.parse_args()
    names = []
    for name in options.names or ["everyday"]:
        if name not in GROUPS and name not in CASES:
            parser.error(f"unknown group or case {name}; --help lists them")
        names += GROUPS.get(name, [name])
    other_checkout = options.against.resolve() if options.against else None
    if hasattr(os, "sched_setaffinity"):  # only Linux has it
        os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    exit_code = 0
    with TemporaryDirectory() as folder, chdir(folder):
        Path("plans").symlink_to(ROOT / "plans")
        Path("published").symlink_to(ROOT / "calibration" / "published")
        for checkout in filter(None, (ROOT, other_checkout)):
            time_case(EVERYDAY["threshold"], checkout)  # compiles the bytecode
        print(ROW.format("case", "CPU time", "peak RSS", "÷ baseline (range)", "").rstrip())
        for name in names:
            try:
                row = measure_case(name, options.repeats, other_checkout)
            except CalledProcessError as error:  # another checkout may lack a key
                row = f"{name:<26}exit code {error.returncode}"
                exit_code = 1
            print(row.rstrip(), flush=True)
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
