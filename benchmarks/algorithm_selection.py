"""Measure the cost of selecting an all-reduce algorithm on a network graph.

On a random graph of 1,024 hosts, it alternates between predicting the collective with automatic
algorithm selection and with a ring only.

    python benchmarks/algorithm_selection.py [--repeats 3] [--hosts 1024]
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from itertools import count

from bench_utils import (
    BenchmarkSample,
    cpu_times_by_run,
    format_median_range,
    format_ratio,
    run_interleaved,
    time_function,
)

from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective

MESSAGE_SIZES = ("64 MiB", "64 kB")
MAX_TIME_RATIO = 3  # goal, relative to the ring only
_SEEDS = count()


def main() -> None:
    """Print the CPU time of automatic algorithm selection relative to a fixed ring."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--hosts", type=int, default=1024)
    options = parser.parse_args()
    for size in MESSAGE_SIZES:
        runs = {name: make_prediction_run(name, size, options.hosts) for name in ("auto", "ring")}
        samples = run_interleaved(runs, options.repeats)
        cpu_times = cpu_times_by_run(samples)
        print(f"{size} over {options.hosts:,} hosts, median (least … most)")
        for name, seconds in cpu_times.items():
            print(f"  {name:5}{format_median_range(seconds, '.2f')} s of CPU")
        ratio = format_ratio(cpu_times["auto"], cpu_times["ring"], ".2f")
        print(f"  auto / ring  {ratio}   goal {MAX_TIME_RATIO}")


def make_prediction_run(algorithm: str, size: str, num_hosts: int) -> Callable[[], BenchmarkSample]:
    """Return a benchmark run that predicts one all-reduce."""
    network = {"link": "infiniband-hdr", "topology": "random-regular", "degree": 6}
    plan = CollectivePlan.from_mapping(
        {
            "collective": {"pattern": "all-reduce", "size": size, "algorithm": algorithm},
            "cluster": {
                "device": "a100-sxm4-80gb",
                "nodes": num_hosts,
                "devices_per_node": 1,
                "network": network,
            },
        }
    )

    def run() -> float:
        # A new graph each time: its routes and ring orders are cached.
        predict_collective(plan.replace({"cluster.network.seed": next(_SEEDS)}))
        return 1

    return lambda: time_function(run)


if __name__ == "__main__":
    main()
