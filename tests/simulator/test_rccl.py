"""RCCL's choices on AMD's GPUs: times by hand, and where trees begin."""

import pytest

from rehearsal import Plan
from rehearsal.simulator.prediction.step.job import prepare
from rehearsal.simulator.pricing.nccl.model import Channels, Communicator
from rehearsal.simulator.pricing.nccl.rccl import expected_time
from rehearsal.simulator.primitives.workload import Message
from rehearsal.topologies.units import parse_quantity

MICROSECOND = parse_quantity("1 us", "s")
RATE = parse_quantity("400 GB/s", "B/s")


def group(nodes):
    channels = Channels(8, RATE / 8, RATE / 8)
    return Communicator(
        "ampere", 8 * nodes, nodes, True, True, 1, True, channels, channels, None, 16
    )


def test_small_sums_of_two_nodes_by_hand():
    """16 MI300X under LL: 28 steps in nodes and two between, or a chain and a level."""
    ring, tree = (
        expected_time("all-reduce", name, 4, group(2), "cdna-3") / MICROSECOND
        for name in ("ring", "double-binary-tree")
    )
    assert ring == pytest.approx(12 + 28 * 2 + 2 * 9.5, rel=1e-4)
    assert tree == pytest.approx(12 + 2 * (7 * 0.9 + 10.5), rel=1e-4)


def test_long_gathers_by_hand():
    """1 GiB over 16: 17 + 14 x 6 + 320 us, and 15/16 of it at 400 GB/s."""
    size = 2.0**32
    time = expected_time("all-gather", "ring", size, group(2), "cdna-3")
    by_hand = (17 + 14 * 6 + 320) * MICROSECOND + 15 / 16 * size / RATE
    assert time == pytest.approx(by_hand)


@pytest.mark.parametrize(
    ("nodes", "size", "algorithm"),
    [
        (1, 1e9, "ring"),
        (2, 4, "double-binary-tree"),
        (2, 25e6, "double-binary-tree"),
        (2, 1e9, "ring"),
        (64, 25e6, "double-binary-tree"),
    ],
)
def test_mi300x_adds_as_rccl_does(nodes, size, algorithm):
    cluster = {"device": "mi300x", "nodes": nodes, "devices_per_node": 8}
    batch = {"global": 64 * nodes, "micro": 8}
    table = {"model": {"name": "resnet50"}, "batch": batch, "cluster": cluster}
    pricer = prepare(Plan.from_mapping(table)).pricer
    assert pricer.choice(Message("", "all-reduce", "data", size)).algorithm == algorithm
