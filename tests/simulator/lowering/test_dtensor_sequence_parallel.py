"""DTensor's sequence parallelism, checked against hand calculations.

A Llama block runs on one of t = 4 TP ranks, with s = 32 tokens per sample and a hidden size of h =
64. One collective carries s h two-byte elements per sample.
"""

import pytest

from rehearsal.models.kernel_work import KernelWork, QuantizationSpec, ShardSpec
from rehearsal.simulator.lowering.layers.layer_passes import build_layer_passes
from rehearsal.simulator.lowering.layers.pass_options import PassOptions
from rehearsal.simulator.primitives.workload import Message, OverlappedMessage, flatten_items
from tests.samples.cp_ep_plans import DTYPE_BYTES, HIDDEN, SEQ_LEN, make_cp_ep_plan

TP, MICRO_BATCH = 4, 2
SHARD = ShardSpec(samples=MICRO_BATCH, tp_size=TP, sp_size=TP)
ACTIVATION_BYTES = MICRO_BATCH * SEQ_LEN * HIDDEN * DTYPE_BYTES
BLOCK = make_cp_ep_plan(model={"attention": "flash"}).build_model().layers[1]
DTENSOR_OPTIONS = PassOptions(uses_dtensor=True)
ASYNC_TP_OPTIONS = PassOptions(uses_dtensor=True, async_tp=True)


def block_passes(recompute="none", options=DTENSOR_OPTIONS, shard=SHARD):
    return build_layer_passes(BLOCK, shard, recompute, options)


def flat_items(pass_items):
    return [item for item, _ in flatten_items(tuple(pass_items), "forward")]


def exposed_collectives(pass_items):
    """Return the patterns of non-overlapped TP collectives, except all-reduces."""
    messages = [item for item in flat_items(pass_items) if isinstance(item, Message)]
    return [message.pattern for message in messages if message.pattern != "all-reduce"]


def reorder_copy_bytes(pass_items):
    """Return the bytes of each copy that reorders tokens."""
    kernels = [item for item in flat_items(pass_items) if isinstance(item, KernelWork)]
    return [kernel.bytes_accessed for kernel in kernels if kernel.name.endswith("order")]


def test_dtensor_reorders_tokens_at_each_collective_if_micro_batch_exceeds_one():
    """Each of four collectives reads and writes s h elements per sample once."""
    assert (
        [2 * ACTIVATION_BYTES] * 4
        == reorder_copy_bytes(block_passes().forward)
        == reorder_copy_bytes(block_passes().backward)
    )
    single_sample = ShardSpec(samples=1, tp_size=TP, sp_size=TP)
    assert reorder_copy_bytes(block_passes(shard=single_sample).forward) == []
    assert reorder_copy_bytes(block_passes(options=PassOptions()).forward) == []


def test_dtensor_backward_does_not_all_gather_the_inputs_again():
    """Gradients of both outputs are all-gathered, and of both inputs scattered."""
    assert exposed_collectives(block_passes().forward) == ["all-gather", "reduce-scatter"] * 2
    assert exposed_collectives(block_passes().backward) == ["all-gather", "reduce-scatter"] * 2
    assert exposed_collectives(block_passes(options=PassOptions()).backward) == [
        *("all-gather", "all-gather", "reduce-scatter") * 2
    ]


def test_early_stop_recomputation_skips_the_last_reduce_scatter():
    """Recomputation gathers, scatters and gathers before backward's collectives."""
    recomputed = ["all-gather", "reduce-scatter", "all-gather"]
    early_stop = block_passes("full", DTENSOR_OPTIONS._replace(early_stop=True)).backward
    assert exposed_collectives(early_stop) == [
        *recomputed,
        *exposed_collectives(block_passes().backward),
    ]
    full_recompute = block_passes("full").backward
    assert exposed_collectives(full_recompute) == [
        *recomputed,
        "reduce-scatter",
        *exposed_collectives(block_passes().backward),
    ]


def test_selective_op_recomputation_gathers_inputs_again():
    patterns = exposed_collectives(block_passes("operators").backward)
    assert patterns == ["all-gather"] * 2 + exposed_collectives(block_passes().backward)


def test_async_tp_does_not_overlap_the_input_gradient_reduce_scatter():
    """Input gradients sum several GEMMs: gate and up, or queries, keys and values."""
    assert exposed_collectives(block_passes(options=ASYNC_TP_OPTIONS).forward) == []
    assert (
        exposed_collectives(block_passes(options=ASYNC_TP_OPTIONS).backward)
        == ["reduce-scatter"] * 2
    )
    overlapped = [
        item.message.pattern
        for item in flat_items(block_passes(options=ASYNC_TP_OPTIONS).backward)
        if isinstance(item, OverlappedMessage)
    ]
    assert overlapped == ["all-gather"] * 2
    assert reorder_copy_bytes(block_passes(options=ASYNC_TP_OPTIONS).forward) == []


def test_fp8_inputs_are_all_gathered_in_fp8():
    """All-gathers carry one byte per element, and reduce-scatters two."""
    shard = ShardSpec(
        samples=MICRO_BATCH, tp_size=TP, sp_size=TP, quantization=QuantizationSpec(1.0)
    )
    sizes = {
        message.pattern: message.num_bytes
        for message in flat_items(block_passes(shard=shard).forward)
        if isinstance(message, Message)
    }
    assert sizes == {"all-gather": ACTIVATION_BYTES / 2, "reduce-scatter": ACTIVATION_BYTES}


@pytest.mark.parametrize("kernels", ["eager", "compiled"])
def test_torch_llama_runs_unfused_qkv_and_mlp_gemms(kernels):
    """Q has h columns, K and V h / 2 each; input gradients sum 3 and 2 terms."""
    model = make_cp_ep_plan(model={"attention": "flash", "kernels": kernels}).build_model()
    unfused = build_layer_passes(model.layers[1], ShardSpec(samples=1), "none")
    forward_kernels = [item for item in flat_items(unfused.forward) if isinstance(item, KernelWork)]
    qkv_output_widths = [kernel.columns for kernel in forward_kernels if kernel.name == "qkv F"]
    assert qkv_output_widths == [HIDDEN, HIDDEN / 2, HIDDEN / 2]
    gradient_sum_bytes = [
        item.bytes_accessed
        for item in flat_items(unfused.backward)
        if isinstance(item, KernelWork) and item.name.endswith("sum I")
    ]
    assert gradient_sum_bytes == [
        DTYPE_BYTES * SEQ_LEN * HIDDEN * 3,
        DTYPE_BYTES * SEQ_LEN * HIDDEN * 4,
    ]
    fused = build_layer_passes(BLOCK, ShardSpec(samples=1), "none")
    flop = [
        sum(kernel.flop for kernel in flat_items(pass_items) if isinstance(kernel, KernelWork))
        for passes in (unfused, fused)
        for pass_items in (passes.forward, passes.backward)
    ]
    assert flop[:2] == flop[2:]
