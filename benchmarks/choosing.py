"""What does it cost to choose the algorithm of an all-reduce on a graph?

On a random graph of 1,024 hosts, in turns: the collective by whatever algorithm is
done first, and by a ring alone.

    python benchmarks/choosing.py [--repeats 3] [--hosts 1024]
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from itertools import count

from measuring import Sample, interleaved, ratios, spread, timed

from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective

SIZES = ("64 MiB", "64 kB")
GOAL = 3  # times as long as one ring
_SEEDS = count()


def main() -> None:
    """Measure, and print ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--hosts", type=int, default=1024)
    options = parser.parse_args()
    for size in SIZES:
        runs = {name: predicted(name, size, options.hosts) for name in ("auto", "ring")}
        samples = interleaved(runs, options.repeats)
        cpu = {name: [each.cpu for each in taken] for name, taken in samples.items()}
        print(f"{size} over {options.hosts:,} hosts, median (least … most)")
        for name, seconds in cpu.items():
            print(f"  {name:5}{spread(seconds, '.2f')} s of CPU")
        ratio = spread(ratios(cpu["auto"], cpu["ring"]), ".2f")
        print(f"  auto / ring  {ratio}   goal {GOAL}")


def predicted(algorithm: str, size: str, hosts: int) -> Callable[[], Sample]:
    """A run that predicts one all-reduce."""
    network = {"link": "infiniband-hdr", "topology": "random-regular", "degree": 6}
    plan = CollectivePlan.from_mapping(
        {
            "collective": {"pattern": "all-reduce", "size": size, "algorithm": algorithm},
            "cluster": {
                "device": "a100-sxm4-80gb",
                "nodes": hosts,
                "devices_per_node": 1,
                "network": network,
            },
        }
    )

    def run() -> float:
        # A new graph each time: its routes and ring orders are cached.
        predict_collective(plan.replace({"cluster.network.seed": next(_SEEDS)}))
        return 1

    return lambda: timed(run)


if __name__ == "__main__":
    main()
