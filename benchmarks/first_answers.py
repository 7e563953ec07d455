"""Measure the CPU time until the first answer to a sweep, a threshold or a command of the README.

Each run is a new process on one core, with an empty cache. The baseline runs on the same core
every second, because the speed of a shared machine changes even within one run.

    python benchmarks/first_answers.py [--repeats 3] [--against OTHER_CHECKOUT] [CASE ...]
"""

from __future__ import annotations

import argparse
import os
import shlex
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import chdir
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory

from bench_utils import format_median_range, format_ratio, time_baseline, time_uncached
from schemes_on_graphs import NETWORKS, SCHEMES, build_plan

ROOT = Path(__file__).resolve().parent.parent
BASELINE_PAUSE = 0.5  # [s]
LARGE_SWEEP = {
    "nodes": [8, 16, 32, 64, 128],
    "batch.global": [512, 1024, 2048, 4096],
    "device": ["h100", "h200"],
    "sequence_length": [1024, 2048, 4096, 8192, 16384],
}
SCHEME_SWEEP = dict(axis.split("=") for axis in NETWORKS) | {"scheme": ",".join(SCHEMES)}


def build_command(text: str) -> list[str]:
    """Return Python's arguments for a `simulate` command."""
    return ["-m", "rehearsal", *shlex.split(text)]


def build_sweep(plan: str, over: object, method: str) -> list[str]:
    """Return Python's arguments for a sweep, and for reading its result as in a notebook."""
    return ["-c", f"import rehearsal; rehearsal.scale({plan!r}, {over!r}).{method}()"]


CASES = {
    "report": build_command("plans/llama3-70b-64gpu.toml"),
    "search": build_command("search plans/llama3-70b-64gpu.toml"),
    "threshold": build_command(
        "scale plans/llama3-8b-128gpu-fsdp.toml --over 'network.bandwidth=25..800 Gbit/s'"
        " --within throughput=90% --plot threshold.svg"
    ),
    "kinds": build_command(
        "scale plans/llama3.2-1b-parallelism.toml --over gpus=1..64"
        " --over parallelism=data,fsdp,tensor,pipeline,context --plot kinds.svg"
    ),
    "curves": build_command(
        "scale plans/scaling-gpt-1.3b.toml --weak --over network.topology=ring,wheel,random"
        " --over scheme=all-reduce,parameter-server,local-sgd,gossip --over period=16"
        " --over cluster.nodes=4..32 --plot curves.svg"
    ),
    "200-points": build_sweep("plans/llama3-70b-64gpu.toml", LARGE_SWEEP, "to_pandas"),
    "schemes-text": build_sweep("schemes.toml", SCHEME_SWEEP, "text"),
    "schemes-frame": build_sweep("schemes.toml", SCHEME_SWEEP, "to_pandas"),
    "deadline": build_command(
        "search plans/llama3-8b-128gpu-fsdp.toml --set run.tokens=1e12 --for devices"
        " --within days=30 --nodes 4..16"
    ),
    "mixtral": build_command(
        "search plans/mixtral-8x7b-64gpu.toml --for devices --within throughput=1e6"
        " --over device=h100,h200 --over nodes=8..64"
    ),
}


def time_with_baseline(name: str, checkout: Path) -> tuple[float, float]:
    """Return the CPU time of a case, and the mean time of the imports that ran meanwhile."""
    imports = []
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(time_uncached, CASES[name], checkout)
        while not (imports and run.done()):
            imports.append(time_baseline().cpu)
            wait([run], BASELINE_PAUSE)
    return run.result().cpu, fmean(imports)


def measure_case(name: str, checkouts: list[Path], repeats: int) -> str:
    """Return a line with each checkout's ratio to the baseline, and the ratio between the two."""
    rounds = [[time_with_baseline(name, each) for each in checkouts] for _ in range(repeats)]
    samples = [*zip(*rounds, strict=True)]  # by checkout
    ratios = [[time / baseline for time, baseline in own] for own in samples]
    cells = [*map(format_median_range, ratios)]
    if len(ratios) > 1:
        cells.append(format_ratio(ratios[0], ratios[1], ".2f"))
    time = median(time for time, _ in samples[0])
    return f"{name:<14}{time:6.1f} s   " + "".join(f"{cell:<24}" for cell in cells).rstrip()


def main() -> None:
    """Print a line for each case."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--against", type=Path)
    options = parser.parse_args()
    if unknown := set(options.cases) - CASES.keys():
        parser.error(f"unknown cases: {', '.join(sorted(unknown))}")
    checkouts = [ROOT, options.against.resolve()] if options.against else [ROOT]
    if hasattr(os, "sched_setaffinity"):  # only Linux has it
        os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    print("CPU time; over that of the import; with --against, the other's and the ratio of the two")
    with TemporaryDirectory() as folder, chdir(folder):
        Path("plans").symlink_to(ROOT / "plans")
        build_plan(nodes=32).save("schemes.toml")
        for checkout in checkouts:  # compiles the bytecode
            time_uncached(CASES["threshold"], checkout)
        for name in options.cases or CASES:
            print(measure_case(name, checkouts, options.repeats), flush=True)


if __name__ == "__main__":
    main()
