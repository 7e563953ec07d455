"""DeepSpeed's buffers and all-gathers, against DeepSpeed 0.20.3 on the mock GPU.

Each figure is from three steps of the Trainer with torch 2.16 and transformers 5.27.
"""

import pytest

from rehearsal import simulate
from rehearsal.simulator.planning.plan import Plan
from tests.conftest import clear_caches

GIB = 2**30


def predict(job, **changes):
    model, tokens, micro, accumulation, gpus, zero = job
    plan = {
        "model": {"name": model, "sequence_length": tokens},
        "batch": {"micro": micro, "global": micro * accumulation * gpus},
        "parallelism": {"zero": zero, "recompute": "full"},
        "training": {"library": "deepspeed-0.20", "tool": "hf-trainer"},
        "cluster": {"device": "h100", "nodes": max(gpus // 8, 1), "gpus_per_node": min(gpus, 8)},
    }
    keys = {name.replace("__", "."): value for name, value in changes.items()}
    return simulate(Plan.from_mapping(plan, keys)).to_json()


def gathered_bytes(result):
    return sum(entry["bytes"] for entry in result["ledger"] if entry["op"] == "all-gather")


NO_CHECKPOINTS = {"parallelism__recompute": "none"}
OFFLOAD = {"training__offload": True}
ALLOCATED_GIB = {
    "zero-1 has no gradients at the first loss": (
        ("qwen2.5-0.5b", 1024, 2, 1, 2, 1),
        NO_CHECKPOINTS,
        9.84,
    ),
    "zero-1 keeps its bucket while it accumulates": (
        ("qwen3-1.7b", 1024, 1, 2, 4, 1),
        NO_CHECKPOINTS,
        16.92,
    ),
    "zero-2 has no bucket at the loss": (("qwen2.5-0.5b", 4096, 1, 1, 16, 2), {}, 8.41),
    "zero-2 copies its bucket to reduce it": (("qwen2.5-0.5b", 1024, 1, 2, 8, 2), OFFLOAD, 3.03),
    "zero-2 flattens its partition twice": (("llama3.2-3b", 4096, 1, 2, 2, 2), {}, 35.9),
    "zero-3 keeps its bucket and 1e9 weights": (("llama3.2-1b", 1024, 1, 1, 8, 3), OFFLOAD, 4.65),
}


@pytest.mark.parametrize(("job", "changes", "measured"), ALLOCATED_GIB.values(), ids=ALLOCATED_GIB)
def test_allocated_peak_is_that_of_the_library(job, changes, measured):
    allocated = predict(job, **changes)["memory_allocated_bytes"]
    assert allocated == pytest.approx(measured * GIB, rel=0.02)


@pytest.mark.parametrize("changes", [{}, NO_CHECKPOINTS, OFFLOAD], ids=["plain", "none", "offload"])
@pytest.mark.parametrize("zero", [1, 2, 3])
def test_an_extrapolated_step_has_the_peak_of_two_micro_batches(zero, changes):
    peaks = []
    for accumulation in (2, 64):
        clear_caches()  # or the second plan would reuse the memory tracker of the first
        result = predict(("qwen3-1.7b", 1024, 1, accumulation, 4, zero), **changes)
        peaks.append(result["memory"])
    assert peaks[1] == pytest.approx(peaks[0])


@pytest.mark.parametrize(
    ("job", "measured"),
    [
        pytest.param(("qwen2.5-7b", 1024, 1, 2, 16, 2), 40.2, id="unflattened weights"),
        pytest.param(("llama3-8b", 2048, 4, 2, 8, 3), 38.0, id="streams of zero-3"),
    ],
)
def test_reserved_peak_is_that_of_the_library(job, measured):
    assert predict(job)["memory_reserved_bytes"] == pytest.approx(measured * GIB, rel=0.05)


FROZEN = {"training__tool": "trl", "model__lora_rank": 8, "model__fused_loss": True}
GATHERED_BYTES = {
    "a tied table three times": (("qwen3-1.7b", 2048, 1, 2, 32, 3), {}, 12_340_939_008),
    "a tied table twice": (("llama3.2-1b", 1024, 1, 1, 8, 3), {}, 3_483_504_704),
    "a tied table once under a fused loss": (
        ("qwen3-1.7b", 1024, 1, 1, 4, 3),
        {"training__tool": "trl", "model__fused_loss": True, **NO_CHECKPOINTS},
        4_900_767_888,
    ),
    "recomputed weights twice": (
        ("llama3-70b", 1024, 1, 1, 32, 3),
        {"model__layers": 6},
        26_839_564_544,
    ),
    "frozen weights three times": (("llama3.2-1b", 1024, 4, 2, 16, 3), FROZEN, 9_819_788_288),
}


@pytest.mark.parametrize(
    ("job", "changes", "measured"), GATHERED_BYTES.values(), ids=GATHERED_BYTES
)
def test_zero_3_gathers(job, changes, measured):
    assert gathered_bytes(predict(job, **changes)) == pytest.approx(measured, rel=0.02)


def test_zero_3_without_checkpointing_keeps_all_experts_gathered():
    result = predict(("qwen3-30b-a3b", 1024, 1, 1, 16, 3), **NO_CHECKPOINTS)
    assert result["fits"] == "no"
    assert result["memory_allocated_bytes"] == pytest.approx(96.5 * GIB, rel=0.02)


def test_an_offloaded_optimizer_makes_no_flat_gradient_copies():
    """DeepSpeed's pull request 7309 reports little more than the 16-bit weights, 12.6 GiB."""
    large, small = (
        predict(("llama2-7b", 1024, 1, 1, 1, 2), cluster__device=device, **OFFLOAD)
        for device in ("a100-sxm4-40gb", "rtx-4090")
    )
    assert large["fits"] == small["fits"] == "yes"
    assert large["memory_allocated_bytes"] == pytest.approx(16 * GIB, rel=0.1)
    # Only the large GPU has room to flatten the weights, whose old blocks then stay cached.
    cached_bytes = large["memory_reserved_bytes"] - small["memory_reserved_bytes"]
    assert cached_bytes == pytest.approx(large["memory"]["weights"], rel=0.05)
