"""Compare the simulation speed of asynchronous updates with bare SimPy.

1,000 workers push and pull 244 MB to and from 64 servers on a 10 Gbit/s star, several thousand
times in total. The baseline is 1,000 SimPy processes that yield the minimum number of timeouts: one
for the step, one per message and one at the server. The goal is 10,000 updates per CPU second on a
star, and 1,000 on a graph.

    python benchmarks/async_updates.py [--repeats 9] [--fat-tree]
"""

from __future__ import annotations

import argparse

from bench_utils import (
    format_median_range,
    format_ratio,
    run_interleaved,
    throughputs,
    time_function,
)
from event_engine import make_bare_simpy_run

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.runs.run_prediction import build_run_context
from rehearsal.simulator.prediction.runs.schemes.asynchronous_sgd import AsynchronousScheme

NUM_WORKERS = 1_000
TARGET_UPDATES_PER_S = 10_000
TARGET_UPDATES_PER_S_ON_GRAPH = 1_000
FAT_TREE = {"topology": "fat-tree", "k": 18}  # with hosts to spare for servers
TIMEOUTS_PER_UPDATE = 4


def build_plan(*, is_on_graph: bool) -> Plan:
    """Build an AlexNet plan, whose 244 MB updates saturate the servers' ports."""
    return Plan.from_mapping(
        {
            "model": {"name": "alexnet"},
            "batch": {"global": 128 * NUM_WORKERS, "micro": 128},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "synchronization": {"scheme": "asynchronous", "servers": 64, "dedicated_servers": True},
            "cluster": {
                "device": "k40",
                "nodes": NUM_WORKERS,
                "network": {"link": "ethernet-10", **(FAT_TREE if is_on_graph else {})},
            },
        }
    )


def main() -> None:
    """Print the simulated parameter updates per CPU second, against bare SimPy."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=9)
    parser.add_argument("--fat-tree", action="store_true")
    arguments = parser.parse_args()
    repeats = arguments.repeats
    run_config = build_run_context(
        resolve_plan(build_plan(is_on_graph=arguments.fat_tree)), engine="event", seed=0
    )

    def run() -> float:
        return sum(worker.steps for worker in AsynchronousScheme(run_config).simulate().workers)

    num_updates = int(run())
    loop = make_bare_simpy_run(TIMEOUTS_PER_UPDATE * num_updates, NUM_WORKERS)
    samples = run_interleaved(
        {"updates": lambda: time_function(run), "bare": lambda: time_function(loop)}, repeats
    )
    update_rates = throughputs(samples["updates"])
    baseline_rates = [rate / TIMEOUTS_PER_UPDATE for rate in throughputs(samples["bare"])]
    print(f"{num_updates:,} updates, {repeats} repeats, median (min … max)")
    print(f"  bare loop, 1,000 processes  {format_median_range(baseline_rates, ',.0f')} /s of CPU")
    print(f"  updates                     {format_median_range(update_rates, ',.0f')} /s of CPU")
    print(f"  updates / bare loop         {format_ratio(update_rates, baseline_rates)}")
    goal = TARGET_UPDATES_PER_S_ON_GRAPH if arguments.fat_tree else TARGET_UPDATES_PER_S
    print(f"  goal: {goal:,} updates /s of CPU")


if __name__ == "__main__":
    main()
