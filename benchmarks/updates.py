"""How fast are asynchronous updates simulated, measured against SimPy itself?

1,000 workers push 244 MB to 64 servers on a 10 Gbit/s star and pull as much, several
thousand times in all. The yardstick is a bare loop: 1,000 processes that yield as many
timeouts as such updates need at least, one for the step, one for each message and one
at the server. The goal is 10,000 updates a CPU second on a star, and 1,000 on a graph.

    python benchmarks/updates.py [--repeats 9] [--fat-tree]
"""

from __future__ import annotations

import argparse

from events import bare_loop
from measuring import interleaved, rates, ratios, spread, timed

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.runs.schemes.asynchronous import Asynchronous
from rehearsal.simulator.prediction.runs.simulate import setting_of

WORKERS = 1_000
GOAL = 10_000
GOAL_ON_GRAPHS = 1_000
FAT_TREE = {"topology": "fat-tree", "k": 18}  # with hosts to spare for servers
TIMEOUTS = 4  # an update


def plan(*, is_on_graph: bool) -> Plan:
    """AlexNet, whose 244 MB keep the servers' ports full."""
    return Plan.from_mapping(
        {
            "model": {"name": "alexnet"},
            "batch": {"global": 128 * WORKERS, "micro": 128},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "synchronization": {"scheme": "asynchronous", "servers": 64, "dedicated_servers": True},
            "cluster": {
                "device": "k40",
                "nodes": WORKERS,
                "network": {"link": "ethernet-10", **(FAT_TREE if is_on_graph else {})},
            },
        }
    )


def main() -> None:
    """Measure, and print ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=9)
    parser.add_argument("--fat-tree", action="store_true")
    arguments = parser.parse_args()
    repeats = arguments.repeats
    setting = setting_of(plan(is_on_graph=arguments.fat_tree), engine="event", seed=0, profile=None)

    def run() -> float:
        return sum(worker.steps for worker in Asynchronous(setting).simulate().workers)

    count = int(run())
    loop = bare_loop(TIMEOUTS * count, WORKERS)
    samples = interleaved({"updates": lambda: timed(run), "bare": lambda: timed(loop)}, repeats)
    speed = rates(samples["updates"])
    bare = [rate / TIMEOUTS for rate in rates(samples["bare"])]
    print(f"{count:,} updates, {repeats} repeats, median (min … max)")
    print(f"  bare loop, 1,000 processes  {spread(bare, ',.0f')} /s of CPU")
    print(f"  updates                     {spread(speed, ',.0f')} /s of CPU")
    print(f"  updates / bare loop         {spread(ratios(speed, bare))}")
    goal = GOAL_ON_GRAPHS if arguments.fat_tree else GOAL
    print(f"  goal: {goal:,} updates /s of CPU")


if __name__ == "__main__":
    main()
