"""Time Gloo collectives between two emulated hosts, to calibrate the link.

    python -m tools.studies links
    python -m tools.fitting.links gloo-emulated

The first command writes `tools/studies/results/gloo-two-hosts.csv`, with a row per rate, collective
and size. The second fits a profile to these rows. Larger networks are never used for calibration.
"""

from __future__ import annotations

import csv
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from statistics import median
from typing import NamedTuple

import torch

from rehearsal.calibration.backend.communication.p2p_collectives import (
    P2PCommunicator,
    run_collective_algorithm,
)
from rehearsal.calibration.backend.emulated_network.network import EmulatedNetwork
from rehearsal.calibration.backend.processes.local_world import LocalWorld
from rehearsal.calibration.backend.processes.rank_loop import RankContext
from rehearsal.calibration.backend.processes.rank_placement import emulated_slots
from rehearsal.calibration.backend.timed.clock import sleep_until
from rehearsal.calibration.backend.timed.runner import default_link_shape
from rehearsal.calibration.backend.timed.task import agree_on_start_time
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.process.atomic_write import atomic_write
from rehearsal.topologies.graphs.direct_networks import ring
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.units import BytesPerSecond, Count, Seconds, parse_quantity
from tools.data_folders import RESULTS_DIR

CSV_PATH = RESULTS_DIR / "gloo-two-hosts.csv"
_LINK_RATES = ("50 Mbit/s", "100 Mbit/s", "200 Mbit/s", "500 Mbit/s")
COLLECTIVES = (("broadcast", "binomial"), ("all-reduce", "ring"))
# OS scheduling dominates the time of smaller messages.
_MESSAGE_SIZES = ("64 kB", "250 kB", "500 kB", "2 MB", "8 MB")
_MAX_MESSAGE_TIME: Seconds = 0.8


class CollectiveCase(NamedTuple):
    """A collective between two hosts. `size` is in NCCL's convention, with a unit."""

    pattern: str
    algorithm: str
    size: str

    @property
    def num_bytes(self) -> int:
        """The message size in bytes."""
        return int(parse_quantity(self.size, "B"))

    def run(self, tensor: torch.Tensor, peers: P2PCommunicator) -> None:
        """Run one host's side of the collective on `tensor`."""
        algorithm = COLLECTIVE_ALGORITHMS[self.pattern, self.algorithm]  # type: ignore[index]  # known keys
        run_collective_algorithm(algorithm, tensor, peers, 2)


@contextmanager
def start_two_hosts(rate: BytesPerSecond) -> Iterator[LocalWorld]:
    """Start one rank on each of two emulated hosts, which a link of `rate` connects [B/s]."""
    two_hosts = RoutedNetwork(network=ring(hosts=2, bandwidth=rate, latency=0.0))
    with (
        EmulatedNetwork(two_hosts, default_link_shape(rate)) as network,
        LocalWorld(emulated_slots(network, (0, 1))) as world,
    ):
        yield world


def measure_link(rate: BytesPerSecond, repeats: Count) -> list[tuple[CollectiveCase, Seconds]]:
    """Return the median time of each collective and size on a link of `rate` [B/s]."""
    cases = [
        CollectiveCase(*collective, size) for collective in COLLECTIVES for size in _MESSAGE_SIZES
    ]
    cases = [case for case in cases if case.num_bytes < _MAX_MESSAGE_TIME * rate]
    with start_two_hosts(rate) as world:
        times_by_rank = world.run(partial(_time_cases, cases=cases, repeats=repeats))
    times_by_case = zip(*times_by_rank, strict=True)  # by case, then by rank
    # A repetition takes as long as its slower rank.
    return [
        (case, median(map(max, zip(*rank_times, strict=True))))
        for case, rank_times in zip(cases, times_by_case, strict=True)
    ]


def _time_cases(
    context: RankContext, cases: Sequence[CollectiveCase], repeats: Count
) -> list[list[Seconds]]:
    """Return this rank's times for each collective, excluding one warm-up run [s]."""
    return [
        [_time_once(context, case, 2 * case_index) for _ in range(int(repeats) + 1)][1:]
        for case_index, case in enumerate(cases)
    ]


def _time_once(context: RankContext, case: CollectiveCase, tag: int) -> Seconds:
    tensor = torch.zeros(case.num_bytes // torch.float32.itemsize)
    peers = P2PCommunicator(group_ranks=(0, 1), rank=context.rank, tag=tag)
    start = agree_on_start_time(context)
    sleep_until(start)
    case.run(tensor, peers)
    return time.monotonic() - start


def measure_rows(rates: Iterable[str], repeats: Count) -> list[dict[str, str]]:
    """Time the collectives at each link rate and return one CSV row per measurement."""
    return [
        {
            "id": f"{case.pattern}-{case.size}-{rate}".replace(" ", ""),
            "bandwidth": rate,
            "pattern": case.pattern,
            "algorithm": case.algorithm,
            "size": case.size,
            "time_s": f"{median_time:.6f}",
        }
        for rate in rates
        for case, median_time in measure_link(parse_quantity(rate, "B/s"), repeats)
    ]


def measure_and_write(repeats: Count) -> list[dict[str, str]]:
    """Time the collectives at each link rate, write the CSV file and return its rows."""
    csv_rows = measure_rows(_LINK_RATES, repeats)
    with (
        atomic_write(CSV_PATH) as temporary,
        temporary.open("w", encoding="utf-8", newline="") as file,
    ):
        writer = csv.DictWriter(file, list(csv_rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(csv_rows)
    return csv_rows
