"""Automatic activation offloading also applies to mixed GPU types and to OOM advice."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.prediction.peak_memory import find_worst_device
from rehearsal.simulator.prediction.resolve import resolve_plan

LLAMA = {"model": {"name": "llama3-8b"}, "cluster": {"device": "h100", "gpus_per_node": 8}}
MAXTEXT = {
    "training.library": "maxtext",
    "parallelism.recompute": "all-but-qkv",
    "cluster.device": "tpu-v6e",
}


def test_activation_offload_stays_on_when_one_node_has_a_larger_device():
    overrides = MAXTEXT | {"batch.micro": 4, "batch.global": 64, "cluster.nodes": 2}
    uniform = resolve_plan(Plan.from_mapping(LLAMA, overrides))
    assert uniform.training.offload_activations
    larger_node = {"cluster.stragglers": [{"nodes": [1], "device": "tpu-v5p"}]}
    mixed = resolve_plan(Plan.from_mapping(LLAMA, overrides | larger_node))
    assert mixed.training.offload_activations
    assert find_worst_device(mixed).peak == find_worst_device(uniform).peak


@pytest.mark.parametrize("micro_batch_size", [16, 32])
def test_oom_advice_reports_the_peak_memory_of_the_suggested_plan_with_auto_offload(
    micro_batch_size,
):
    overrides = MAXTEXT | {"batch.micro": micro_batch_size, "batch.global": 8 * micro_batch_size}
    plan = Plan.from_mapping(LLAMA, overrides)
    remedy = simulate(plan, engine="analytical").to_json()["remedy"]
    edited = simulate(plan.replace(remedy["change"]), engine="analytical")
    assert edited.status == "completed"
    assert edited.memory_peak_bytes == remedy["memory_peak_bytes"]
