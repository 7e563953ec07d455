"""RCCL's algorithm selection on AMD GPUs: predicted times, and when trees are used."""

import pytest

from rehearsal import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.workload import Message
from rehearsal.simulator.timing.nccl.rccl_tuner import rccl_tuner_time
from rehearsal.simulator.timing.nccl.tuner import Communicator, NcclChannels
from rehearsal.units import parse_quantity

MICROSECOND = parse_quantity("1 us", "s")
BANDWIDTH = parse_quantity("400 GB/s", "B/s")


def make_communicator(num_nodes):
    channels = NcclChannels(8, BANDWIDTH / 8, BANDWIDTH / 8)
    return Communicator(
        "ampere", 8 * num_nodes, num_nodes, True, True, 1, True, channels, channels, None, 16
    )


def test_small_two_node_all_reduce_matches_hand_calculation():
    """16 MI300X with LL: 28 intra- and 2 inter-node steps, or a chain and a level."""
    ring, tree = (
        rccl_tuner_time("all-reduce", name, 4, make_communicator(2), "cdna-3") / MICROSECOND
        for name in ("ring", "double-binary-tree")
    )
    assert ring == pytest.approx(12 + 28 * 2 + 2 * 9.5, rel=1e-4)
    assert tree == pytest.approx(12 + 2 * (7 * 0.9 + 10.5), rel=1e-4)


def test_large_all_gather_matches_hand_calculation():
    """4 GiB over 16 ranks: 17 + 14 x 6 + 320 us, and 15/16 of it at 400 GB/s."""
    size = 2.0**32
    time = rccl_tuner_time("all-gather", "ring", size, make_communicator(2), "cdna-3")
    expected = (17 + 14 * 6 + 320) * MICROSECOND + 15 / 16 * size / BANDWIDTH
    assert time == pytest.approx(expected)


@pytest.mark.parametrize(
    ("num_nodes", "size", "algorithm"),
    [
        (1, 1e9, "ring"),
        (2, 4, "double-binary-tree"),
        (2, 25e6, "double-binary-tree"),
        (2, 1e9, "ring"),
        (64, 25e6, "double-binary-tree"),
    ],
)
def test_mi300x_all_reduce_follows_the_rccl_selection(num_nodes, size, algorithm):
    cluster = {"device": "mi300x", "nodes": num_nodes, "gpus_per_node": 8}
    batch = {"global": 64 * num_nodes, "micro": 8}
    plan_config = {"model": {"name": "resnet50"}, "batch": batch, "cluster": cluster}
    cost_model = build_job(freeze_plan(Plan.from_mapping(plan_config))).cost_model
    assert (
        cost_model.collective_estimate(Message("", "all-reduce", "data", size)).algorithm
        == algorithm
    )
