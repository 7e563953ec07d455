"""Memory that depends on the library: gathered logits, XLA, DeepSpeed's bf16 mode."""

import json

import pytest

from rehearsal import simulate
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.peak_memory import find_step_peak
from rehearsal.simulator.prediction.step.partitioning import partition_plan

GIB = 2**30
NUM_LOGITS = 8192 * 128256
BASE = {
    "model": {"name": "llama3-8b"},
    "batch": {"global": 8, "micro": 1},
    "cluster": {"device": "h100", "gpus_per_node": 8},
}


def memory_breakdown(changes):
    return find_step_peak(partition_plan(freeze_plan(Plan.from_mapping(BASE, changes)))).breakdown


def test_fsdp_reserves_more_than_its_live_tensors():
    """torchtitan 0.2.2 on fake tensors peaks at 39.6 GiB for this job."""
    breakdown = memory_breakdown({"training.library": "torchtitan"})
    assert breakdown.allocated == pytest.approx(39.6 * GIB, rel=0.03)
    assert breakdown.gradients == pytest.approx(0, abs=1)
    assert breakdown.allocator > breakdown.updating + 2 * NUM_LOGITS  # shards, and 16-bit logits


def test_gradient_accumulation_keeps_fsdp_gradient_shards_at_the_memory_peak():
    breakdown = memory_breakdown({"training.library": "torchtitan", "batch.global": 16})
    assert breakdown.gradients == pytest.approx(breakdown.weights)


@pytest.mark.parametrize("tp_size", [2, 8])
def test_unfused_loss_gathers_full_logits_on_every_tp_rank(tp_size):
    overrides = {"model.kernels": "fused-norm", "parallelism.tensor": tp_size}
    gathered = memory_breakdown(overrides)
    sharded = memory_breakdown(overrides | {"training.loss_parallel": True})
    # Three fp32 tensors for the other ranks' part, and the two buffers of the gather.
    expected = 12 * NUM_LOGITS * (1 - 1 / tp_size) + 4 * NUM_LOGITS
    assert gathered.allocated - sharded.allocated == pytest.approx(expected)


@pytest.mark.parametrize("library", ["megatron-lm", "nanotron", "torchtitan"])
def test_libraries_with_a_parallel_loss_gather_no_logits(library):
    overrides = {"training.library": library, "parallelism.tensor": 4}
    assert memory_breakdown(overrides) == memory_breakdown(
        overrides | {"training.loss_parallel": True}
    )


def test_pure_bf16_script_upcasts_its_logits_unless_the_plan_says_otherwise():
    overrides = {"training.library": "hf-ddp-5", "model.vocabulary": 2**20}
    overrides |= {"model.kernels": "fused-norm"}
    upcast, not_upcast = (
        memory_breakdown(overrides),
        memory_breakdown(overrides | {"model.loss_precision": "bf16"}),
    )
    assert upcast.working == pytest.approx(2 * not_upcast.working)


@pytest.mark.parametrize(("precision", "shards"), [("bf16", 4), ("fp16", 1)])
def test_deepspeed_shards_the_bf16_optimizer_without_zero(precision, shards):
    overrides = {"training.library": "deepspeed", "parallelism.pipeline": 2}
    breakdown = memory_breakdown(
        overrides | {"parallelism.zero": 0, "training.precision": precision}
    )
    assert breakdown.optimizer == pytest.approx(6 * breakdown.weights / shards)


def test_xla_on_a_tpu_reserves_no_memory_beyond_its_live_tensors():
    breakdown = memory_breakdown({"training.library": "maxtext", "cluster.device": "tpu-v6e"})
    assert breakdown.total == pytest.approx(breakdown.allocated)
    assert breakdown.buffers == 3 * 2 * 4096 * 14336
    assert breakdown.working < 4 * NUM_LOGITS


@pytest.mark.parametrize(("tokens", "is_masked"), [(2048, False), (4096, True)])
def test_sdpa_needs_mask_memory_once_the_sequence_reaches_the_sliding_window(
    tmp_path, tokens, is_masked
):
    config = {"model_type": "mistral", "sliding_window": 4096, "vocab_size": 32000}
    config |= {"num_hidden_layers": 2, "hidden_size": 4096, "intermediate_size": 14336}
    config |= {"num_attention_heads": 32, "num_key_value_heads": 8}
    file = tmp_path / "config.json"
    file.write_text(json.dumps(config))
    plan_sections = BASE | {"model": {"file": str(file), "sequence_length": tokens}}
    plan = Plan.from_mapping(plan_sections, {"training.library": "hf-fsdp"})
    sdpa, flash = (
        find_step_peak(partition_plan(freeze_plan(variant))).breakdown.reserved
        for variant in (plan, plan.replace({"model.attention": "flash"}))
    )
    assert (sdpa > flash) == is_masked


def test_maxtext_offloads_activations_only_to_avoid_oom():
    overrides = {"training.library": "maxtext", "cluster.device": "tpu-v6e"}
    overrides |= {"parallelism.recompute": "all-but-qkv"}
    large = overrides | {"batch.micro": 3, "batch.global": 24}
    no_offload = large | {"training.offload_activations": False}
    small, offloaded, oom = (
        simulate(Plan.from_mapping(BASE, changes), engine="analytical")
        for changes in (overrides, large, no_offload)
    )
    assert not small.plan.training.offload_activations
    assert (offloaded.status, oom.status) == ("completed", "out_of_memory")
    assert "chosen automatically: training.offload_activations" in text_report(offloaded)
