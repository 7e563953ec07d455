"""A generator's cache and iteration times follow from the model's dimensions and the device."""

from statistics import fmean

import pytest

from rehearsal.models.attention_layers.kv_cache import count_state_elements, list_cached_tokens
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.rollout import RolloutSection
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.rollout.generators import lay_out_generators
from rehearsal.simulator.prediction.rollout.lengths import (
    draw_response_lengths,
    select_representative_shares,
    split_among_generators,
)
from rehearsal.simulator.prediction.rollout.micro_batches import count_packs

LENGTHS = {"prompt_length": 100, "response_length": 1000, "max_response_length": 8000}
H100_BANDWIDTH = 3.35e12


def build_plan(model, **rollout):
    return Plan.from_mapping(
        {
            "model": model if isinstance(model, dict) else {"name": model},
            "batch": {"global": 32, "micro": 1},
            "training": {"objective": "grpo"},
            "rollout": {"prompts": 128, "samples_per_prompt": 8, **LENGTHS, **rollout},
            "cluster": {"device": "h100", "nodes": 4, "gpus_per_node": 8},
        }
    )


def lay_out(model, **rollout):
    return lay_out_generators(resolve_plan(build_plan(model, **rollout)))


@pytest.mark.parametrize(
    ("model", "tp_size", "expected"),
    [
        ("llama3-8b", 1, 32 * 2 * 8 * 128 * 2),
        ("llama3-70b", 4, 80 * 2 * 2 * 128 * 2),
        ("llama3-70b", 16, 80 * 2 * 1 * 128 * 2),  # KV heads are replicated
        ("deepseek-v3", 32, 61 * (512 + 64) * 2),  # the latent is not sharded
    ],
)
def test_cache_bytes_per_token(model, tp_size, expected):
    assert lay_out(model, tensor=tp_size).costs.cache_bytes == (expected, 0)


def test_sliding_window_bounds_the_cache_of_its_blocks():
    costs = lay_out("gpt-oss-20b", tensor=1).costs
    per_block = 2 * 8 * 64 * 2
    assert costs.sequence_bytes(1000) == per_block * 12 * (1000 + 128)


def test_state_space_blocks_keep_a_state_instead_of_a_cache(tmp_path):
    config = tmp_path / "config.json"
    config.write_text(
        '{"model_type": "mamba", "hidden_size": 64, "num_hidden_layers": 2, "vocab_size": 256,'
        ' "state_size": 16, "intermediate_size": 128, "time_step_rank": 4}'
    )
    shape = build_plan({"file": str(config)}).build_model().shape
    assert list_cached_tokens(shape, 1) == []
    assert count_state_elements(shape, 1) == 2 * 128 * (16 + 3)


def test_one_sequence_decodes_at_about_the_memory_bandwidth():
    layout = lay_out("llama3-8b", tensor=1)
    assert layout.weight_bytes == 2 * 8_030_261_248
    floor = (layout.weight_bytes - 2 * 128_256 * 4096) / H100_BANDWIDTH  # not the embedding table
    assert floor < layout.costs.time_iteration(1).device < 1.7 * floor
    assert layout.costs.time_iteration(32).device < 1.15 * layout.costs.time_iteration(1).device


def test_only_the_chosen_experts_are_read():
    layout = lay_out("qwen3-30b-a3b", tensor=2)
    all_weights_time = layout.weight_bytes / H100_BANDWIDTH
    assert layout.costs.time_iteration(1).device < 0.7 * all_weights_time
    assert layout.costs.time_iteration(64).device > all_weights_time


def test_tensor_parallelism_across_nodes_pays_the_network_latency():
    inside, across = (lay_out("llama3-70b", tensor=n).costs.time_iteration(1) for n in (8, 16))
    assert 160 * 5e-6 < inside.communication < across.communication / 3


def test_eager_decoding_of_a_small_model_is_launch_bound():
    costs = lay_out("qwen2.5-0.5b", cuda_graph=False).costs
    assert costs.launch_time > 3 * costs.time_iteration(1).device


@pytest.mark.parametrize(("model", "expected"), [("llama3-8b", 1), ("llama3-70b", 8)])
def test_default_tp_size_leaves_half_of_the_memory_to_the_cache(model, expected):
    assert lay_out(model).tp_size == expected


@pytest.mark.parametrize("mean", [20, 1000, 7500, 8000])
@pytest.mark.parametrize("spread", [None, 0.0, 1.5])
def test_lengths_have_the_given_mean_and_maximum(mean, spread):
    keys = {**LENGTHS, "response_length": mean, "length_spread": spread}
    steps = draw_response_lengths(RolloutSection(prompts=16, samples_per_prompt=4, **keys), 0)
    lengths = [length for step in steps for length in step]
    assert fmean(lengths) == pytest.approx(mean, rel=0.01)
    assert 1 <= min(lengths) <= max(lengths) <= 8000
    assert spread != 0.0 or set(lengths) == {mean}
    assert spread is not None or max(lengths) == 8000  # a runaway


def test_representative_shares_keep_those_that_may_end_last():
    lengths = draw_response_lengths(RolloutSection(prompts=4096, **LENGTHS), 0)[0]
    shares = split_among_generators(lengths, 128)
    chosen = select_representative_shares(shares, 8)
    assert len(chosen) == 8
    assert max(map(sum, chosen)) == max(map(sum, shares))
    assert max(map(max, chosen)) == max(lengths)
    assert fmean(map(sum, chosen)) == pytest.approx(fmean(map(sum, shares)), rel=0.1)


def test_samples_longer_than_half_a_pack_cannot_share_one():
    assert count_packs([60] * 10, 100) == 10
    assert count_packs([60, 40] * 10, 100) == 10


def test_fp8_halves_the_blocks_weights_and_the_cache():
    plain = lay_out("llama3-8b", tensor=1)
    fp8 = lay_out("llama3-8b", tensor=1, quantization="fp8", fp8_cache=True)
    embeddings = 2 * 128_256 * 4096
    assert fp8.weight_bytes == pytest.approx(8_030_261_248 + embeddings, rel=0.001)
    assert fp8.min_cache_bytes == plain.min_cache_bytes / 2 == fp8.costs.sequence_bytes(8100)
    assert 0.5 < fp8.costs.iterations[0].device / plain.costs.iterations[0].device < 0.85
    assert fp8.costs.prefill_time < plain.costs.prefill_time


def test_expert_parallelism_shares_the_experts_among_generators():
    alone, shared = (lay_out("qwen3-30b-a3b", tensor=1, expert=size) for size in (1, 8))
    expert_bytes = 2 * 48 * 128 * 3 * 2048 * 768
    assert alone.weight_bytes - shared.weight_bytes == pytest.approx(7 / 8 * expert_bytes)
    before, after = (layout.costs.time_iteration(32) for layout in (alone, shared))
    assert before.communication == 0 < after.communication
    assert after.device < before.device


def test_budget_excludes_the_cuda_context():
    """verl publishes these settings as tested on one H100."""
    settings = {"tensor": 1, "max_sequences": 512, "max_batched_tokens": 1536}
    assert lay_out("qwen2.5-7b", memory_fraction=0.2, **settings).fits
    assert not lay_out("qwen2.5-7b", memory_fraction=0.18, **settings).fits
