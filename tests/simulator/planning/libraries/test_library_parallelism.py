"""Predictions equal what the libraries' own code did under `simulate validate --library`.

The counts and peaks are from transformers 5.27 with accelerate 1.16 and PEFT 0.22, and from
torchtitan 0.2.2, on torch 2.13. No library is needed here.
"""

from collections import Counter

import pytest

from rehearsal import Plan
from rehearsal.calibration.backend.library_validation.collectives import (
    count_rank_calls,
    small_message_limit,
)
from rehearsal.simulator.memory.peak import find_peak
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.job import build_job

MB = 1e6


def make_job(library, model, *, nodes=1, micro=1, accumulation=1, **parallelism):
    name, model = model if isinstance(model, tuple) else (model, {})
    data = 8 * nodes // parallelism.get("tensor", 1)
    tables = {
        "model": {"name": name, "layers": 2, "sequence_length": 4096, "vocabulary": 4096, **model},
        "batch": {"micro": micro, "global": micro * data * accumulation},
        "parallelism": {"recompute": "none", **parallelism},
        "training": {"library": library},
        "cluster": {"device": "h100", "nodes": nodes, "gpus_per_node": 8},
    }
    return build_job(resolve_plan(Plan.from_mapping(tables)))


def sizes_of(job, pattern, axis):
    """Return one rank's large collectives of one kind, as counts by their size in whole MB."""
    sizes = Counter()
    for (*kind, size), count in count_rank_calls(job).items():
        if kind == [pattern, axis] and size > small_message_limit(job.resolved):
            sizes[round(size / MB)] += count
    return sizes


def test_transformers_tp_all_reduces_each_projection_and_gathers_the_logits():
    job = make_job("hf-fsdp", ("llama3-8b", {"layers": 12, "vocabulary": 32000}), tensor=2)

    assert sizes_of(job, "all-reduce", "tensor") == {34: 7 * 12 + 2}
    assert sizes_of(job, "all-gather", "tensor") == {262: 1}


def test_megatron_tp_all_reduces_fused_projections_and_keeps_the_logits_sharded():
    job = make_job("megatron-lm", ("llama3-8b", {"layers": 12}), tensor=2)

    assert sizes_of(job, "all-reduce", "tensor") == {34: 4 * 12 + 2}
    assert not sizes_of(job, "all-gather", "tensor")


def test_transformers_tp_without_fsdp_reduces_input_gradients_in_fp32():
    job = make_job("hf-fsdp", "llama3-8b", tensor=8)

    assert sizes_of(job, "all-reduce", "tensor") == {34: 4, 67: 12}


@pytest.mark.parametrize(("recompute", "count"), [("none", 13), ("full", 20)])
def test_lora_needs_no_gradient_before_the_first_block_unless_checkpointed(recompute, count):
    job = make_job("hf-fsdp", ("qwen3-8b", {"lora_rank": 64}), tensor=2, recompute=recompute)

    assert sizes_of(job, "all-reduce", "tensor")[34] == count


def test_a_frozen_tied_table_is_gathered_once():
    model = ("qwen3-1.7b", {"lora_rank": 64, "vocabulary": 151936})

    assert sizes_of(make_job("hf-fsdp", model, tensor=2), "all-gather", "data") == {54: 4, 311: 1}


def test_ddp_buckets_hold_separate_projections():
    job = make_job("hf-ddp", "llama3-8b")

    assert sizes_of(job, "all-reduce", "data") == {34: 2, 67: 6, 235: 6}


def test_accelerate_keeps_the_small_first_bucket_of_ddp():
    job = make_job("hf-ddp-5", ("qwen3-1.7b", {"lora_rank": 16}), recompute="full")

    assert sizes_of(job, "all-reduce", "data") == {1: 1, 4: 1}


def test_torchtitan_gathers_tokens_for_sharded_experts():
    job = make_job("torchtitan", "qwen3-30b-a3b", tensor=2)

    assert sizes_of(job, "all-gather", "tensor") == {17: 10}
    assert sizes_of(job, "reduce-scatter", "tensor") == {17: 8}
    assert sizes_of(job, "all-reduce", "tensor") == {134: 2}


@pytest.mark.parametrize(("model", "per_block"), [("qwen3-30b-a3b", 6), ("gpt-oss-20b", 4)])
def test_torchtitan_recomputes_the_all_to_alls_of_qwen3_only(model, per_block):
    job = make_job("torchtitan", model, expert=4, recompute="operators")

    assert sum(sizes_of(job, "all-to-all", "expert").values()) == 2 * per_block


def test_hsdp_all_reduces_experts_apart_from_their_block():
    job = make_job("torchtitan", "mixtral-8x7b", tensor=2, shard=2, expert=2)

    assert sizes_of(job, "all-reduce", "replicate") == {17: 2, 42: 2, 1409: 2}


def test_experts_on_the_tp_ranks_alone_are_a_separate_unit():
    job = make_job("torchtitan", "qwen3-30b-a3b", tensor=2, expert=2, expert_tensor=1)

    assert sizes_of(job, "reduce-scatter", "data") == {17: 2, 39: 2, 1208: 2}


FULL = {"vocabulary": 128256}
SHORT = {"sequence_length": 1024}
PEAKS = {
    "FSDP2 pads 8 experts to 16 shards": (
        22535,
        ("hf-fsdp", ("mixtral-8x7b", {"vocabulary": 32000})),
        {"nodes": 2, "micro": 2, "recompute": "full"},
    ),
    "the loss runs beside the head's all-gather buffer": (
        11145,
        ("hf-fsdp", ("llama3-8b", {"layers": 3, **SHORT, **FULL})),
        {"micro": 2, "shard": 4},
    ),
    "an unfused RMSNorm has fp32 temporaries": (
        883,
        ("hf-fsdp", ("llama3-8b", SHORT)),
        {"nodes": 2, "tensor": 4, "recompute": "full"},
    ),
    "DTensor saves gathered inputs, and its loss has a fourth copy": (
        5084,
        ("torchtitan", ("llama3-8b", FULL)),
        {"tensor": 4},
    ),
    "a sharded table gets the gradient of the whole vocabulary": (
        9727,
        ("torchtitan", ("llama3-70b", {**SHORT, **FULL})),
        {"nodes": 2, "tensor": 2, "accumulation": 2},
    ),
    "HSDP keeps the all-reduced shards": (
        5250,
        ("torchtitan", ("llama3-8b", {"sequence_length": 2048, **FULL})),
        {"nodes": 2, "tensor": 4, "shard": 2, "accumulation": 2, "recompute": "full"},
    ),
    "an unreduced table gradient is a view of the whole vocabulary's": (
        5097,
        ("hf-fsdp", ("llama3-8b", {"layers": 3, **SHORT, **FULL})),
        {"nodes": 2, "tensor": 4, "accumulation": 2},
    ),
    "torchtitan saves the experts' output in fp32": (
        5341,
        ("torchtitan", "qwen3-30b-a3b"),
        {"tensor": 2},
    ),
}


@pytest.mark.parametrize("case", PEAKS)
def test_peak_tensor_memory_is_that_of_the_library(case):
    megabytes, arguments, options = PEAKS[case]

    predicted = find_peak(make_job(*arguments, **options)).breakdown.allocated

    assert predicted == pytest.approx(megabytes * MB, rel=0.02)


@pytest.mark.parametrize(
    ("library", "model", "options", "megabytes"),
    [
        ("torchtitan-0.2.2", SHORT, {"micro": 2, "reshard": False}, 27270),
        (
            "hf-fsdp",
            {"layers": 3, "sequence_length": 2048, "vocabulary": 32000},
            {"accumulation": 2},
            33080,
        ),
    ],
)
def test_padded_experts_are_counted_once(library, model, options, megabytes):
    job = make_job(library, ("mixtral-8x7b", model), nodes=2, recompute="full", **options)

    assert find_peak(job).breakdown.allocated == pytest.approx(megabytes * MB, rel=0.05)


@pytest.mark.parametrize(("accumulation", "megabytes"), [(1, 21744), (2, 26361)])
def test_unsharded_experts_are_copied_in_place_of_a_reduce_scatter(accumulation, megabytes):
    model = ("mixtral-8x7b", {"layers": 3, "vocabulary": 32000})
    layout = {"tensor": 2, "shard": 2, "expert": 2, "expert_tensor": 2, "reshard": False}

    job = make_job("torchtitan", model, accumulation=accumulation, **layout)

    assert find_peak(job).breakdown.allocated == pytest.approx(megabytes * MB, rel=0.03)


LORA = {"lora_rank": 64, **SHORT}


@pytest.mark.parametrize(
    ("name", "model", "options", "allocated", "reserved"),
    [
        ("llama3-8b", LORA, {}, 1815, 2712),
        ("llama3-8b", LORA, {"recompute": "none"}, 2374, 3108),
        ("llama3-8b", LORA, {"reshard": True}, 1582, 2202),
        ("llama3-8b", LORA | {"lora_targets": "attention"}, {}, 1721, 2596),
        ("llama3-8b", LORA | {"lora_dropout": 0.1}, {}, 1815, 2837),
        (
            "qwen3-8b",
            {"lora_rank": 16, "layers": 3, "sequence_length": 512},
            {"micro": 3, "accumulation": 1},
            1960,
            2697,
        ),
        ("llama3.2-1b", {"lora_rank": 32, "layers": 6, **SHORT}, {"micro": 1}, 1116, 1378),
    ],
)
def test_lora_under_fsdp2_has_the_peaks_of_the_mock_gpu(name, model, options, allocated, reserved):
    """Without resharding, the forward pass has the peak, beside one all-gather buffer."""
    usual = {"micro": 2, "accumulation": 2, "recompute": "full", "reshard": False}
    job = make_job("hf-fsdp", (name, model), reduce_each=True, **usual | options)

    memory = find_peak(job).breakdown

    assert memory.allocated == pytest.approx(allocated * MB, rel=0.02)
    assert memory.reserved == pytest.approx(reserved * MB, rel=0.05)
