"""What does a message cost to simulate where each ends at its own time?

A ring all-reduce over hosts whose links differ, so that no two messages end together:
on a ring, where each has its link for itself, and on a random graph, where they share
links. Ours sends message by message, in turns with SimGrid's C++ API, one actor a host;
both have to end at the same time.

    python benchmarks/unlike_links.py [--repeats 5] [--ranks 64]

SimGrid needs g++ and its headers (Debian: libsimgrid-dev), and is skipped without.
It shares links in proportion to 1 / latency, so those of the random graph have none.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from measuring import Sample, compiled, interleaved, ratios, spread, timed
from simgrid_ring import referee_run, written

from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network import FluidNetwork, Traffic
from rehearsal.simulator.process.collector import collector_paused
from rehearsal.topologies.graphs import build
from rehearsal.topologies.graphs.wiring import Wiring

SIZE, LATENCY, BANDWIDTH = 2.0**30, 5e-7, 12.5e9
GOAL = 2  # times as long as SimGrid
SAME = 1e-6  # which SimGrid's own precision allows


def main() -> None:
    """Measure, and print ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--ranks", type=int, default=64)
    options = parser.parse_args()
    ranks = options.ranks
    networks: dict[str, dict[str, Any]] = {
        "ring": {"latency": LATENCY},
        "random": {"latency": 0.0, "probability": 8 / ranks},
    }
    with tempfile.TemporaryDirectory() as folder:
        referee = Path(folder) / "simgrid_ring"
        reason = compiled(Path(__file__).with_name("simgrid_ring.cpp"), referee)
        if reason:
            print(f"SimGrid skipped: {reason}")
        for family, parameters in networks.items():
            router = unlike(family, hosts=ranks, **parameters)
            compare(family, router, options.repeats, None if reason else referee)


def unlike(family: str, **parameters: Any) -> Wiring:
    """A network whose links differ, by up to four times, each message on one path."""
    network = build(family, bandwidth=BANDWIDTH, **parameters)
    rng = np.random.default_rng(0)
    factors = 2.0 ** rng.uniform(-1.0, 1.0, (2, network.num_links))
    bandwidth, latency = network.bandwidth * factors[0], network.latency * factors[1]
    network = replace(network, bandwidth=bandwidth, latency=latency)
    return Wiring(network=network, spread="one")


def compare(family: str, router: Wiring, repeats: int, referee: Path | None) -> None:
    """Print all runs on one network."""
    ranks = router.num_endpoints
    messages = 2 * (ranks - 1) * ranks
    rounds = TABLE["all-reduce", "ring"].rounds(ranks, SIZE)
    job = Traffic.place(router, [range(ranks)], rounds, latency=0.0)
    times: dict[str, float] = {}

    @collector_paused()  # as in any prediction
    def ours() -> float:
        clock = Clock()
        job.run(FluidNetwork(clock, job.bandwidth), expanded=True)
        clock.run()
        times["ours"] = clock.now
        return messages

    runs: dict[str, Callable[[], Sample]] = {"ours": partial(timed, ours)}
    if referee:
        text = written(router, ranks)
        runs["SimGrid"] = partial(referee_run, referee, text, SIZE, times)
    samples = interleaved(runs, repeats)
    print(f"{family} of {ranks}: {messages:,} messages, median (least … most)")
    for name, taken in samples.items():
        each = [1e6 * sample.cpu / messages for sample in taken]
        print(f"  {name:10}{spread(each)} µs CPU a message")
    if referee:
        cpu = {name: [each.cpu for each in taken] for name, taken in samples.items()}
        ratio = spread(ratios(cpu["ours"], cpu["SimGrid"]))
        print(f"  ours / SimGrid  {ratio}   goal {GOAL}")
        difference = abs(times["ours"] / times["SimGrid"] - 1)
        print(f"  relative difference of simulated times {difference:.1e}")
        if difference > SAME:
            raise AssertionError(f"simulated times differ by {difference}")


if __name__ == "__main__":
    main()
