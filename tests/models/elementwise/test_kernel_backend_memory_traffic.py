"""Kernel backends change the memory traffic, but not the computation."""

import pytest
from hypothesis import given
from hypothesis.strategies import integers, sampled_from

from rehearsal.models.catalogue import create_model
from rehearsal.models.kernel_work import QuantizationSpec, ShardSpec
from rehearsal.models.operators.matmul import _block_scaled_cast_kernels
from rehearsal.models.sample_and_logit_shapes import loss_kind

ONE_SAMPLE = ShardSpec(samples=1)


def elementwise_bytes(kernels):
    model = create_model("llama3-8b", {"kernels": kernels})
    return sum(
        kernel.bytes_accessed
        for layer in model.layers
        for operator in layer.operators
        for kernel in (*operator.forward(ONE_SAMPLE), *operator.backward_input(ONE_SAMPLE))
        if kernel.kind in {"memory", "loss"}
    )


def test_fused_backends_access_fewer_bytes_than_eager():
    for kernels in ("library", "compiled"):
        assert elementwise_bytes("engine") < elementwise_bytes(kernels) < elementwise_bytes("eager")


@pytest.mark.parametrize("kernels", ["engine", "compiled", "eager"])
def test_kernel_backend_changes_neither_parameter_count_nor_flop(kernels):
    baseline, model = create_model("llama3-8b"), create_model("llama3-8b", {"kernels": kernels})
    assert baseline.parameters == model.parameters
    assert baseline.forward_flop() == model.forward_flop()
    assert baseline.backward_flop() == model.backward_flop()


def test_fused_cross_entropy_saves_only_two_bytes_per_logit():
    model = create_model("llama3-8b", {"kernels": "eager", "fused_loss": True})
    (loss,) = (op for op in model.layers[-1].operators if op.name == "cross entropy")
    assert loss.saved_bytes(ONE_SAMPLE) == 2 * 8192 * 128256


@given(num_metrics=integers(1, 4), samples=integers(1, 3), tp_size=sampled_from([1, 2]))
def test_each_logged_loss_metric_adds_one_forward_only_cross_entropy(num_metrics, samples, tp_size):
    """Each metric accesses 22 bytes per logit: 6 to upcast, 16 for the log-softmax."""
    shard = ShardSpec(samples=samples, tp_size=tp_size)
    baseline = create_model("gpt3-175b", {"fused_loss": True})
    with_metrics = create_model("gpt3-175b", {"fused_loss": True, "loss_metrics": num_metrics})
    (metrics_operator,) = set(with_metrics.layers[-1].operators) - set(
        baseline.layers[-1].operators
    )
    num_logits = samples * 2048 * 51200 / tp_size
    (kernel,) = metrics_operator.forward(shard)
    assert kernel.bytes_accessed == 22 * num_metrics * num_logits
    assert kernel.launches == 6 * num_metrics
    assert metrics_operator.backward_input(shard) == metrics_operator.backward_weight(shard) == ()
    assert metrics_operator.saved_bytes(shard) == 0
    assert loss_kind(with_metrics) == "cross entropy"


@pytest.mark.parametrize(
    ("kernels", "dtype_bytes"), [("eager", 2), ("eager", 4), ("huggingface", 4)]
)
def test_eager_softmax_runs_scale_mask_and_softmax_unfused(kernels, dtype_bytes):
    """Three kernels in each direction, each of which reads and writes scores."""
    model = create_model("bert-large", {"kernels": kernels, "attention": "materialized"})
    (softmax,) = (op for op in model.layers[1].operators if op.name == "softmax")
    shard = ShardSpec(samples=3, dtype_bytes=dtype_bytes)
    score_bytes = dtype_bytes * 3 * 16 * 512 * 512
    (forward,), (backward,) = softmax.forward(shard), softmax.backward_input(shard)
    assert (forward.bytes_accessed, forward.launches) == (6 * score_bytes, 3)
    assert (backward.bytes_accessed, backward.launches) == (8 * score_bytes, 3)
    assert softmax.saved_bytes(shard) == score_bytes


def test_eager_softmax_skips_the_mask_without_padding():
    overrides = {"kernels": "eager", "attention": "materialized", "padding_mask": False}
    model = create_model("bert-large", overrides)
    (softmax,) = (op for op in model.layers[1].operators if op.name == "softmax")
    (forward,) = softmax.forward(ShardSpec(samples=1))
    assert (forward.bytes_accessed, forward.launches) == (4 * 2 * 16 * 512 * 512, 2)


def test_megatron_fp32_softmax_traffic_matches_in_place_masking():
    """Forward has two kernels. In backward, autograd adds copies around the mask."""
    model = create_model("gpt3-175b", {"attention": "materialized"})
    (softmax,) = (op for op in model.layers[1].operators if op.name == "softmax")
    shard = ShardSpec(samples=1, dtype_bytes=4)
    score_bytes = 4 * 96 * 2048 * 2048
    (forward,), (backward,) = softmax.forward(shard), softmax.backward_input(shard)
    assert (forward.bytes_accessed, forward.launches) == (4 * score_bytes, 2)
    assert (backward.bytes_accessed, backward.launches) == (15 * score_bytes, 7)


def test_autocast_runs_the_softmax_in_fp32():
    """The scale runs in 16 bits, the mask and softmax in fp32, with casts between."""
    model = create_model("bert-large", {"kernels": "huggingface-autocast"})
    (softmax,) = (op for op in model.layers[1].operators if op.name == "softmax")
    shard = ShardSpec(samples=3)
    num_scores = 3 * 16 * 512 * 512
    (forward,), (backward,) = softmax.forward(shard), softmax.backward_input(shard)
    assert forward.bytes_accessed == (4 + 6 + 8 + 6) * num_scores
    assert backward.bytes_accessed == (6 + 24 + 6 + 4) * num_scores
    assert softmax.saved_bytes(shard) == 4 * num_scores


def test_cached_block_scaling_reads_bf16_twice_and_writes_both_fp8_layouts():
    shard = ShardSpec(1, quantization=QuantizationSpec(1, is_block_scaled=True, is_cached=True))
    (cast,) = _block_scaled_cast_kernels("fc1", "forward", shard, [(128, 512, 64)])
    assert cast.bytes_accessed == (2 * 2 + 1 + 1) * 128 * 64
