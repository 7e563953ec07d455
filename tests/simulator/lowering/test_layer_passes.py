"""The positions of tensor-parallel collectives and recomputation in a layer."""

import pytest

from rehearsal.models.kernel_work import KernelWork, ShardSpec
from rehearsal.models.operators import Linear
from rehearsal.simulator.lowering.layers.layer_passes import build_layer_passes
from rehearsal.simulator.lowering.layers.saved_activations import saved_activation_bytes
from rehearsal.simulator.primitives.workload import Message, flatten_items
from tests.samples.small_plans import make_small_plan

BLOCK = make_small_plan().build_model().layers[1]
UNSHARDED = ShardSpec(samples=1)
TP_SHARD = ShardSpec(samples=1, tp_size=4)
SP_SHARD = ShardSpec(samples=1, tp_size=4, sp_size=4)


def flat_items(items):
    return [item for item, _ in flatten_items(tuple(items), "forward")]


def message_names(items):
    return [item.name for item in flat_items(items) if isinstance(item, Message)]


def kernel_names(items):
    return [item.name for item in flat_items(items) if isinstance(item, KernelWork)]


def neighbours(items, name):
    """Return the names of the kernels or messages before and after the message `name`."""
    item_names = [item.name for item in flat_items(items)]
    index = item_names.index(name)
    return item_names[index - 1], item_names[index + 1]


def test_unsharded_layer_has_no_collectives():
    passes = build_layer_passes(BLOCK, UNSHARDED, "none")
    assert message_names(passes.forward) == message_names(passes.backward) == []


def test_tp_all_reduces_outputs_and_input_gradients():
    passes = build_layer_passes(BLOCK, TP_SHARD, "none")
    assert message_names(passes.forward) == ["projection all-reduce", "fc2 all-reduce"]
    assert message_names(passes.backward) == ["fc1 gradient all-reduce", "qkv gradient all-reduce"]
    adjacent = neighbours(passes.forward, "projection all-reduce")
    assert adjacent[0] == "projection F"


def test_input_gradient_is_all_reduced_before_the_weight_gradient():
    passes = build_layer_passes(BLOCK, TP_SHARD, "none")
    assert neighbours(passes.backward, "qkv gradient all-reduce") == ("qkv I", "qkv W")


def test_sequence_parallelism_gathers_before_and_scatters_after():
    passes = build_layer_passes(BLOCK, SP_SHARD, "none")
    assert message_names(passes.forward) == [
        "qkv all-gather",
        "projection reduce-scatter",
        "fc1 all-gather",
        "fc2 reduce-scatter",
    ]
    assert neighbours(passes.forward, "qkv all-gather")[1] == "qkv F"
    assert message_names(passes.backward) == [
        "fc2 gradient all-gather",
        "fc1 input all-gather",
        "fc1 gradient reduce-scatter",
        "projection gradient all-gather",
        "qkv input all-gather",
        "qkv gradient reduce-scatter",
    ]


def test_backward_runs_the_operators_in_reverse():
    forward = kernel_names(build_layer_passes(BLOCK, UNSHARDED, "none").forward)
    backward = kernel_names(build_layer_passes(BLOCK, UNSHARDED, "none").backward)
    gemms = [name.removesuffix(" F") for name in forward if name.startswith("fc")]
    wgrads = [name for name in backward if name.endswith(" W") and "bias" not in name]
    assert gemms == ["fc1", "fc2"]
    assert wgrads == ["fc2 W", "fc1 W", "projection W", "qkv W"]


@pytest.mark.parametrize("shard", [UNSHARDED, TP_SHARD, SP_SHARD])
def test_full_recomputation_repeats_the_forward_first(shard):
    no_recompute = build_layer_passes(BLOCK, shard, "none")
    full = build_layer_passes(BLOCK, shard, "full")
    assert full.forward == no_recompute.forward
    assert flat_items(full.backward) == flat_items(no_recompute.forward) + flat_items(
        no_recompute.backward
    )


def test_selective_recomputation_repeats_core_attention_only():
    no_recompute = build_layer_passes(BLOCK, TP_SHARD, "none")
    selective = build_layer_passes(BLOCK, TP_SHARD, "selective")
    extra = len(flat_items(selective.backward)) - len(flat_items(no_recompute.backward))
    assert [item.name for item in flat_items(selective.backward)[:extra]] == [
        "scores F",
        "softmax F",
        "attention dropout F",
        "context F",
    ]


def flash_block(**options):
    flash = make_small_plan(**options).replace({"model.attention": "flash"})
    return flash.build_model().layers[1]


def test_selective_recomputation_reruns_flash_attention_and_drops_its_lse():
    """Apart from its output, flash attention saves 4 bytes per head and token."""
    heads, tokens = 8, 16
    block = flash_block(heads=heads, length=tokens)
    with_recompute = build_layer_passes(block, TP_SHARD, "selective").backward
    no_recompute = build_layer_passes(block, TP_SHARD, "none").backward
    assert kernel_names(with_recompute) == ["attention F", *kernel_names(no_recompute)]
    saved = [saved_activation_bytes(block, TP_SHARD, mode) for mode in ("none", "selective")]
    assert saved[0] - saved[1] == 4 * heads * tokens / TP_SHARD.tp_size


def test_recomputed_ring_attention_sends_kv_again():
    block = flash_block()
    cp_shard = ShardSpec(samples=1, cp_size=4)
    passes = build_layer_passes(block, cp_shard, "selective")
    no_recompute = build_layer_passes(block, cp_shard, "none")
    assert message_names(passes.backward) == message_names(no_recompute.forward) + message_names(
        no_recompute.backward
    )


@pytest.mark.parametrize("recompute", ["selective", "full"])
def test_recomputed_kernels_have_forward_host_overheads(recompute):
    items = build_layer_passes(BLOCK, TP_SHARD, recompute).backward
    phases = [phase for _, phase in flatten_items(items, "backward")]
    assert phases == sorted(phases, reverse=True)
    assert "forward" in phases


def test_embedding_and_head_are_never_recomputed():
    model = make_small_plan().build_model()
    for layer in (model.layers[0], model.layers[-1]):
        no_recompute, full = (
            build_layer_passes(layer, TP_SHARD, mode) for mode in ("none", "full")
        )
        assert no_recompute == full


def test_fused_gradient_accumulation_saves_memory_traffic():
    # Unfused, the GEMM writes 2 bytes per parameter and the addition accesses 2 + 2 · 4. Fused, the
    # GEMM reads and writes the fp32 accumulator: 8 instead of 12.
    unfused = ShardSpec(samples=1, grad_dtype_bytes=4)
    fused = ShardSpec(samples=1, grad_dtype_bytes=4, fuse_grad_accumulation=True)
    bytes_accessed = [
        sum(
            item.bytes_accessed
            for item in flat_items(build_layer_passes(BLOCK, shard, "none").backward)
        )
        for shard in (unfused, fused)
    ]
    num_params = sum(
        operator.parameters for operator in BLOCK.operators if isinstance(operator, Linear)
    )
    assert bytes_accessed[0] - bytes_accessed[1] == 4 * num_params
