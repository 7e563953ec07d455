"""Collectives of processors, as torch has gloo run them."""

import pytest

from rehearsal import Plan
from rehearsal.simulator.prediction.step.job import prepare
from rehearsal.simulator.primitives.workload import Message

SIZE = 1e8


def times(device):
    cluster = {"device": device, "nodes": 8, "network": {"link": "ethernet-10"}}
    batch = {"global": 64, "micro": 8}
    training = {"precision": "fp32"}
    tables = {"model": {"family": "mlp", "widths": [64, 32]}, "batch": batch}
    pricer = prepare(
        Plan.from_mapping(tables | {"training": training} | {"cluster": cluster})
    ).pricer
    patterns = ("all-reduce", "reduce-scatter", "all-gather", "broadcast")
    return {each: pricer.choice(Message("", each, "shard", SIZE)) for each in patterns}


def test_a_reduce_scatter_takes_as_long_as_an_all_reduce():
    processors, boards = times("xeon-e5-2670"), times("k40")
    summed = processors["all-reduce"]
    assert summed.algorithm == processors["all-gather"].algorithm == "ring"
    assert processors["reduce-scatter"].time == summed.time
    assert processors["all-gather"].time == pytest.approx(summed.time / 2, rel=0.01)
    assert boards["reduce-scatter"].time == pytest.approx(summed.time / 2, rel=0.01)


def test_a_broadcast_sends_whole_buffers_three_times_among_eight():
    processors = times("xeon-e5-2670")
    assert processors["broadcast"].algorithm == "binomial"
    ring = processors["all-gather"].time * 8 / 7
    assert processors["broadcast"].time == pytest.approx(3 * ring, rel=0.01)
