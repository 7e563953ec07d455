"""CPU collectives as PyTorch runs them on Gloo."""

import pytest

from rehearsal import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.workload import Message

MESSAGE_BYTES = 1e8


def estimate_collectives(device):
    cluster = {"device": device, "nodes": 8, "network": {"link": "ethernet-10"}}
    batch = {"global": 64, "micro": 8}
    training = {"precision": "fp32"}
    sections = {"model": {"family": "mlp", "widths": [64, 32]}, "batch": batch}
    cost_model = build_job(
        freeze_plan(Plan.from_mapping(sections | {"training": training} | {"cluster": cluster}))
    ).cost_model
    collectives = ("all-reduce", "reduce-scatter", "all-gather", "broadcast")
    return {
        pattern: cost_model.collective_estimate(Message("", pattern, "shard", MESSAGE_BYTES))
        for pattern in collectives
    }


def test_gloo_reduce_scatter_takes_as_long_as_all_reduce():
    cpu_estimates, gpu_estimates = estimate_collectives("xeon-e5-2670"), estimate_collectives("k40")
    all_reduce = cpu_estimates["all-reduce"]
    assert all_reduce.algorithm == cpu_estimates["all-gather"].algorithm == "ring"
    assert cpu_estimates["reduce-scatter"].time == all_reduce.time
    assert cpu_estimates["all-gather"].time == pytest.approx(all_reduce.time / 2, rel=0.01)
    assert gpu_estimates["reduce-scatter"].time == pytest.approx(all_reduce.time / 2, rel=0.01)


def test_gloo_broadcast_to_eight_ranks_takes_three_full_sends():
    cpu_estimates = estimate_collectives("xeon-e5-2670")
    assert cpu_estimates["broadcast"].algorithm == "binomial"
    full_buffer_time = cpu_estimates["all-gather"].time * 8 / 7
    assert cpu_estimates["broadcast"].time == pytest.approx(3 * full_buffer_time, rel=0.01)
