"""Measure the reports of 16,384 GPUs under ECMP with eight queue pairs, against an even split.

    python benchmarks/ecmp_hashing.py [--repeats 3]

The links are InfiniBand, because a report on Ethernet would predict ECMP under `split` too.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from functools import partial
from pathlib import Path

from bench_utils import cpu_times_by_run, format_median_range, format_ratio, run_interleaved
from topologies_at_scale import DEEPSEEK_LAYOUT, DENSE_LAYOUT, ROOT, h100_plan, run_cold

from rehearsal import Plan

build_dense = partial(h100_plan, "llama3-405b", 2048, 4096, DENSE_LAYOUT)
build_moe = partial(h100_plan, "deepseek-v3", 2048, 16384, DEEPSEEK_LAYOUT)
CASES = {
    "dense on rails": build_dense(topology="rail-optimized"),
    "dense on a leaf-spine": build_dense(topology="leaf-spine"),
    "dense on a fat-tree": build_dense(topology="fat-tree"),
    "MoE on rails": build_moe(topology="rail-optimized"),
    "MoE in racks of 4": build_moe(topology="leaf-spine", hosts_per_leaf=4),
}
HASHED = ["--set", "multipath=hashed", "--set", "queue_pairs=8"]


def measure_plan(plan: Plan, repeats: int) -> str:
    """Return the CPU time under ECMP, its ratio to that under `split`, and the peak RSS."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "plan.toml"
        plan.save(path)
        command = [sys.executable, "-P", "-m", "rehearsal", str(path)]
        runs = {
            "split": partial(run_cold, command, ROOT),
            "hashed": partial(run_cold, command + HASHED, ROOT),
        }
        samples = run_interleaved(runs, repeats)
    times = cpu_times_by_run(samples)
    ratio = format_ratio(times["hashed"], times["split"])
    peak = max(sample.peak_rss for sample in samples["hashed"])
    return f"{format_median_range(times['hashed']):<24}{ratio:<24}{peak / 1e6:.0f} MB"


def main() -> None:
    """Print one line for each case."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    repeats = parser.parse_args().repeats
    print(f"{'':<24}{'CPU time, hashed':<24}{'hashed / split':<24}peak RSS")
    for name, plan in CASES.items():
        print(f"{name:<24}{measure_plan(plan, repeats)}", flush=True)


if __name__ == "__main__":
    main()
