"""Liger kernels, variable-length samples, decoder lengths and CPU offload."""

import json
import re

import numpy as np
import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.interop.exporting.exporter import export_plan
from rehearsal.simulator.planning.sample_lengths import (
    computed_work_fractions,
    non_padding_work_fractions,
)
from tests.paths import ROOT
from tests.simulator.reports import explained_report

PARAMETERS_70B = 70_553_706_496


def make_plan(overrides=None, **model):
    sections = {
        "model": {"name": "llama3.2-1b", "layers": 4, "sequence_length": 4096, **model},
        "batch": {"global": 16, "micro": 4},
        "parallelism": {"recompute": "none"},
        "training": {"library": "hf-fsdp"},
        "cluster": {"device": "a100-sxm4-80gb", "gpus_per_node": 4},
    }
    return Plan.from_mapping(sections, overrides or {})


def make_70b_plan(overrides, **model):
    defaults = {"batch.micro": 1, "batch.global": 8, "parallelism.recompute": "full"}
    defaults |= {"cluster.device": "h100", "cluster.gpus_per_node": 8}
    return make_plan(defaults | overrides, name="llama3-70b", layers=80, **model)


def test_documented_qlora_plan_fits_two_48_gb_gpus(tmp_path):
    page = (ROOT / "docs" / "fine-tuning.md").read_text("utf-8")
    text = re.findall(r"```toml\n(.*?)```", page, re.DOTALL)[0]
    assert len(text.splitlines()) <= 16
    (tmp_path / "qlora.toml").write_text(text)
    assert simulate(Plan.load(tmp_path / "qlora.toml")).fits == "yes"


def test_lora_of_a_70b_model_fits_one_node_under_fsdp():
    result = simulate(make_70b_plan({}, lora_rank=16))
    assert result.fits == "yes"
    assert result.memory.weights == pytest.approx(2 * PARAMETERS_70B / 8, rel=0.01)


def test_fsdp1_reentrant_checkpointing_keeps_frozen_layer_input_gradients():
    overrides = {"training.library": "hf-fsdp", "parallelism.root_embeddings": True}
    overrides |= {"parallelism.fsdp_version": 1}
    reentrant, non_reentrant = (
        simulate(make_70b_plan(overrides | extra_overrides, lora_rank=16, kernels="liger"))
        for extra_overrides in ({}, {"parallelism.recompute_stops": True})
    )
    input_bytes = 80 * 2 * 8192 * non_reentrant.plan.build_model().tokens_per_sample
    extra_bytes = reentrant.memory.allocated - non_reentrant.memory.allocated
    assert extra_bytes == pytest.approx(input_bytes, rel=0.15)


def test_fsdp_root_unit_keeps_embedding_and_head_gathered():
    overrides = {"training.library": "hf-fsdp", "training.offload_parameters": True}
    separate_bytes, root_bytes = (
        simulate(make_70b_plan(overrides | extra_overrides, kernels="liger")).memory.allocated
        for extra_overrides in ({}, {"parallelism.root_embeddings": True})
    )
    embedding_bytes = 2 * 128256 * 8192
    assert 2 * embedding_bytes <= root_bytes - separate_bytes <= 4 * embedding_bytes


def test_liger_kernels_reduce_step_time_and_logit_memory():
    baseline, liger = simulate(make_plan()), simulate(make_plan(kernels="liger"))
    num_logits = 4 * 4096 * 128256
    assert baseline.memory.allocated - liger.memory.allocated > 10 * num_logits
    assert liger.step_time_s < baseline.step_time_s
    unfused = simulate(make_plan(kernels="liger", fused_loss=False))
    assert liger.memory.allocated < unfused.memory.allocated < baseline.memory.allocated


@pytest.mark.parametrize("padding", ["longest", "none"])
@pytest.mark.parametrize("zero_stage", [0, 3])
def test_token_fraction_of_variable_length_batches_matches_monte_carlo_sampling(
    padding, zero_stage
):
    overrides = {"batch.mean_length": 900, "batch.length_deviation": 600}
    overrides |= {"batch.padding": padding, "batch.global": 64, "parallelism.zero": zero_stage}
    sigma = np.sqrt(np.log1p((600 / 900) ** 2))
    shape = (2000, 4, 4, 4)  # steps, ranks, micro-batches, samples
    sampled_lengths = np.random.default_rng(0).lognormal(np.log(900) - sigma**2 / 2, sigma, shape)
    lengths = np.minimum(sampled_lengths, 4096) / 4096
    tokens = lengths.max(3) if padding == "longest" else lengths.mean(3)
    slowest_rank_tokens = tokens.max(1).mean() if zero_stage else tokens.mean(2).max(1).mean()
    plan = make_plan(overrides)
    computed = computed_work_fractions(plan, plan.build_model())
    assert computed.token_fraction == pytest.approx(slowest_rank_tokens, rel=0.02)
    non_padding = non_padding_work_fractions(plan.batch, plan.build_model())
    assert non_padding.token_fraction == pytest.approx(lengths.mean(), rel=0.01)


def test_fixed_short_samples_take_the_step_time_of_a_shorter_sequence_length():
    short = simulate(make_plan(sequence_length=1024))
    varying = simulate(make_plan({"batch.mean_length": 1024, "batch.length_deviation": 0}))
    assert varying.step_time_s == pytest.approx(short.step_time_s, rel=0.02)
    assert varying.tokens_per_s == pytest.approx(short.tokens_per_s, rel=0.02)
    assert varying.mfu == pytest.approx(short.mfu, rel=0.02)
    assert varying.memory_peak_bytes == simulate(make_plan()).memory_peak_bytes


def test_less_padding_gives_more_tokens_per_second():
    results = [
        simulate(make_plan({"batch.mean_length": 500, "batch.padding": padding}))
        for padding in ("max-length", "longest", "none", "packed")
    ]
    throughputs = [result.tokens_per_s for result in results]
    assert throughputs == sorted(set(throughputs))
    full_length = simulate(make_plan())
    assert results[0].step_time_s == full_length.step_time_s > results[-1].step_time_s


def test_mean_length_above_sequence_length_is_rejected():
    with pytest.raises(PlanError, match="exceeds the maximum length of 4096"):
        make_plan({"batch.mean_length": 5000})


def test_decoder_length_sets_encoder_decoder_flops(tmp_path):
    hidden, ffn, vocab, source_length, target_length = 64, 256, 1000, 512, 32
    config = {"model_type": "t5", "d_model": hidden, "d_ff": ffn, "d_kv": 16, "num_heads": 4}
    config |= {"num_layers": 1, "vocab_size": vocab}
    (tmp_path / "config.json").write_text(json.dumps(config))
    overrides = {"model.name": None, "model.layers": None, "model.file": str(tmp_path)}
    model = make_plan(
        overrides, sequence_length=source_length, decoder_length=target_length
    ).build_model()
    encoder_macs = (
        source_length * (4 * hidden * hidden + 2 * hidden * ffn)
        + 2 * source_length * source_length * hidden
    )
    decoder_macs = (
        target_length * (4 * hidden * hidden + 2 * hidden * ffn)
        + 2 * target_length * target_length * hidden
    )
    cross_macs = (
        2 * (source_length + target_length) * hidden * hidden
        + 2 * source_length * target_length * hidden
    )
    assert model.forward_flop() == 2 * (
        encoder_macs + decoder_macs + cross_macs + target_length * hidden * vocab
    )
    with pytest.raises(PlanError, match="only to encoder-decoder"):
        make_plan(decoder_length=target_length)


def test_optimizer_offload_reports_cpu_time_and_host_memory():
    overrides = {"training.library": "deepspeed", "parallelism.zero": 3}
    on_gpu = simulate(make_70b_plan(overrides))
    result = simulate(make_70b_plan(overrides | {"training.offload": True}))
    result_json = result.to_json()
    assert result_json["host_memory"]["optimizer"] == pytest.approx(12 * PARAMETERS_70B)
    assert result_json["host_memory_bytes"] == pytest.approx(16 * PARAMETERS_70B)
    assert (result.memory.gradients, result.memory.optimizer) == (0, 0)
    # Adam reads 16 and writes 12 bytes a parameter; 16 DDR5 channels move 614 GB/s.
    min_time = 28 * PARAMETERS_70B / 614e9
    assert min_time < result_json["breakdown"]["cpu_optimizer_s"] < 3 * min_time
    assert result.breakdown.total == pytest.approx(result.step_time_s)
    assert result.breakdown.compute_s <= on_gpu.breakdown.compute_s
    assert "CPU optimizer step" in explained_report(result)
    assert "host RAM 1050 GiB per node for offloading" in explained_report(result)


@pytest.mark.parametrize("num_gpus", [1, 4])
def test_parameter_offload_step_time_includes_pcie_copies_for_forward_and_backward(num_gpus):
    overrides = {"training.offload_parameters": True, "cluster.gpus_per_node": num_gpus}
    overrides |= {"batch.global": num_gpus}
    result = simulate(make_70b_plan(overrides, lora_rank=8, sequence_length=64))
    assert result.fits == "yes"
    assert result.memory.weights == 0
    assert result.host_memory.weights == pytest.approx(2 * PARAMETERS_70B, rel=0.01)
    assert result.step_time_s > 2 * 2 * PARAMETERS_70B / num_gpus / 63e9  # PCIe 5 x16
    assert result.breakdown.host_copies_s > 0


def test_parameter_offload_is_rejected_without_zero_3():
    with pytest.raises(PlanError, match="requires ZeRO-3 or FSDP"):
        make_plan({"training.offload_parameters": True, "parallelism.zero": 2})


def test_offloading_checkpointed_activations_saves_memory_at_equal_step_time():
    on_gpu = simulate(make_70b_plan({}, lora_rank=8))
    offloaded = simulate(make_70b_plan({"training.offload_activations": True}, lora_rank=8))
    input_bytes = 80 * 4096 * 8192 * 2
    assert offloaded.host_memory.total == 8 * input_bytes
    assert on_gpu.memory.allocated - offloaded.memory.allocated > 0.7 * input_bytes
    assert offloaded.step_time_s == pytest.approx(on_gpu.step_time_s)


def test_offloading_all_activations_makes_step_time_bound_by_pcie_bandwidth():
    result = simulate(make_plan({"training.offload_activations": True}))
    assert result.step_time_s > 2 * result.host_memory.activations / 4 / 31e9
    assert result.breakdown.host_copies_s > 0


def test_exported_configs_include_cpu_offload_and_notes_on_nf4_and_liger():
    overrides = {"training.offload_parameters": True}
    qlora_plan = make_plan(overrides, lora_rank=8, quantization="nf4", kernels="liger")
    zero_config = json.loads(export_plan(qlora_plan, "deepspeed"))["zero_optimization"]
    assert zero_config["offload_param"]["device"] == zero_config["offload_optimizer"]["device"]
    text = export_plan(qlora_plan, "accelerate")
    assert all(word in text for word in ("offload_params: true", "nf4", "Liger"))
