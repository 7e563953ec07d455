"""The bytes of FP8 casts and transposes with delayed scaling, counted by hand."""

from dataclasses import replace

import pytest

from rehearsal.models.catalogue import create_model
from rehearsal.models.kernel_work import QuantizationSpec, ShardSpec
from rehearsal.models.operators.fp8_casts import (
    backward_cast_kernels,
    forward_cast_kernels,
    transpose_kernels,
)

H, S, T = 64, 32, 4
BF16_SHARD = ShardSpec(samples=1, tp_size=T, sp_size=T)
FP8_SHARD = replace(BF16_SHARD, quantization=QuantizationSpec(1.0, num_reads=0))
DIMENSIONS = {
    "family": "gpt",
    "layers": 1,
    "hidden": H,
    "heads": 4,
    "sequence_length": S,
    "vocabulary": 128,
    "attention": "flash",
    "dropout": False,
}
BLOCK = create_model("gpt", DIMENSIONS).layers[1]
OPERATORS = {operator.name: operator for operator in BLOCK.operators}


def total_bytes(kernels):
    return sum(kernel.bytes_accessed for kernel in kernels)


def kernel_bytes(kernels, name):
    return {kernel.name: kernel.bytes_accessed for kernel in kernels}[name]


@pytest.mark.parametrize(
    ("name", "forward_bytes", "backward_bytes", "transpose_bytes"),
    [
        # The norm wrote its input, 1 B. Its gradient, of 3 h / t features of all
        # tokens, is read in 2 B and written twice in 1 B; its input is transposed.
        ("qkv", 0, 4 * S * 3 * H / T, 2 * S * H),
        # Attention's output, of h / t features, is read once and written twice. The gradient's
        # shard of s / t tokens is read and written once, and transposed after the all-gather.
        ("projection", 4 * S * H / T, 3 * S * H / T, 2 * S * H),
        # Its gradient comes from the activation's backward, cast and transposed.
        ("fc1", 0, 0, 2 * S * H),
        # Its input, 4 h / t features, and the gathered gradient are transposed.
        ("fc2", 0, 3 * S * H / T, 2 * S * (4 * H / T + H)),
    ],
)
def test_fp8_cast_and_transpose_bytes_of_each_linear_match_a_manual_count(
    name, forward_bytes, backward_bytes, transpose_bytes
):
    linear = OPERATORS[name]
    assert forward_bytes == total_bytes(forward_cast_kernels(linear, FP8_SHARD))
    assert backward_bytes == total_bytes(backward_cast_kernels(linear, FP8_SHARD))
    assert transpose_bytes == total_bytes(transpose_kernels(linear, FP8_SHARD))
    for get_kernels in (forward_cast_kernels, backward_cast_kernels, transpose_kernels):
        assert not get_kernels(linear, BF16_SHARD)


def test_gradient_cast_also_transposes_without_sequence_parallelism():
    shard = replace(FP8_SHARD, sp_size=1)
    assert total_bytes(backward_cast_kernels(OPERATORS["fc2"], shard)) == 4 * S * H
    assert total_bytes(transpose_kernels(OPERATORS["fc2"], shard)) == 2 * S * 4 * H / T


@pytest.mark.parametrize(
    ("name", "elements"), [("attention norm", S * H / T), ("gelu", 4 * S * H / T)]
)
def test_fused_casts_write_gemm_inputs_in_one_byte(name, elements):
    (bf16_kernel,), (fp8_kernel,) = (
        OPERATORS[name].forward(shard) for shard in (BF16_SHARD, FP8_SHARD)
    )
    assert fp8_kernel.bytes_accessed == bf16_kernel.bytes_accessed - elements


def test_fp8_bias_gradient_is_fused_if_column_parallel_and_sharded_if_row_parallel():
    # Column-parallel: fused into the cast. Row-parallel: on the shard, before the all-gather.
    column_parallel_kernels = OPERATORS["fc1"].backward_weight(FP8_SHARD)
    assert len(column_parallel_kernels) == 1
    row_parallel_kernels = OPERATORS["fc2"].backward_weight(FP8_SHARD)
    assert kernel_bytes(row_parallel_kernels, "fc2 bias W") == 2 * S * H / T


def test_linear_layers_save_their_inputs_in_fp8():
    # The projection's input is saved twice: in bf16 by attention, and in FP8.
    saved_bytes = {name: OPERATORS[name].saved_bytes(FP8_SHARD) for name in OPERATORS}
    assert saved_bytes["qkv"] == S * H / T
    assert saved_bytes["fc2"] == 4 * S * H / T
    assert saved_bytes["projection"] == (2 + 1) * S * H / T
