"""The problem sizes of the kernel benchmarks.

GEMMs, convolutions and long attention are measured on a grid. Other operators are replayed from
small models of every family, whose sizes differ from those that the studies predict.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.operators import Convolution, Linear

ModelCase = tuple[Mapping[str, Any], tuple[int, ...]]
"""A plan's `[model]` table and the batch sizes to benchmark."""


class BenchmarkGrid(NamedTuple):
    """The sizes of the benchmarked GEMMs, convolutions, replayed models and attention.

    Fields:
        attention: Pairs of sequence length and number of heads, over all samples.
    """

    gemm_rows: tuple[int, ...]
    gemm_widths: tuple[int, ...]
    channels: tuple[int, ...]
    image_sizes: tuple[int, ...]
    batch_sizes: tuple[int, ...]
    kernels_and_strides: tuple[tuple[int, int], ...]
    models: tuple[ModelCase, ...]
    attention: tuple[tuple[int, int], ...] = ()
    head_dims: tuple[int, ...] = (64, 128)


def transformer_config(family: str, *sizes: int, **other_keys: Any) -> dict[str, Any]:
    """Return a `[model]` table; `sizes` are layers, hidden, heads, sequence length, vocabulary."""
    names = ("layers", "hidden", "heads", "sequence_length", "vocabulary")
    return {"family": family, **dict(zip(names, sizes, strict=True)), **other_keys}


def lstm_config(num_layers: int, hidden_size: int, seq_len: int, vocab_size: int) -> dict[str, Any]:
    """Return the `[model]` table of an LSTM."""
    shape = {"layers": num_layers, "hidden": hidden_size, "sequence_length": seq_len}
    return {"family": "lstm", **shape, "vocabulary": vocab_size}


def _block_config(
    family: str, hidden_size: int, num_heads: int, seq_len: int, vocab_size: int
) -> dict[str, Any]:
    """Return the `[model]` table of a transformer with one block."""
    # Kernels are looked up by their bytes, so the model must match the eager kernels.
    config = transformer_config(
        family, 1, hidden_size, num_heads, seq_len, vocab_size, kernels="eager"
    )
    if family == "llama":
        config |= {"kv_heads": num_heads // 2, "feed_forward": 3 * hidden_size}
    return config


TOY_GRID = BenchmarkGrid(
    gemm_rows=(4, 32),
    gemm_widths=(16, 64),
    channels=(4,),
    image_sizes=(8,),
    batch_sizes=(2,),
    kernels_and_strides=((3, 1),),
    models=(
        ({"family": "mlp", "widths": [16, 32, 10]}, (4, 32)),
        (_block_config("gpt", 32, 2, 8, 50), (2, 8)),
    ),
    attention=((32, 2),),
    head_dims=(8,),
)
QUICK_GRID = BenchmarkGrid(
    gemm_rows=(8, 64, 512),
    gemm_widths=(64, 256, 1024),
    channels=(16, 64),
    image_sizes=(8, 28),
    batch_sizes=(4,),
    kernels_and_strides=((3, 1), (1, 1)),
    models=(
        ({"family": "mlp", "widths": [300, 700, 10]}, (4, 64, 512)),
        (_block_config("gpt", 96, 3, 48, 500), (1, 4, 16)),
        (_block_config("llama", 96, 4, 48, 500), (1, 4, 16)),
        (lstm_config(1, 96, 20, 500), (4, 16)),
        ({"name": "resnet18", "image": 64}, (1, 4)),
    ),
)
STUDY_GRID = BenchmarkGrid(  # for emulated hosts: few models, large batches
    gemm_rows=(32, 128, 512, 2048, 8192),
    gemm_widths=(128, 256, 512, 1024),
    channels=(64, 256),
    image_sizes=(4, 8, 16),
    batch_sizes=(4, 32),
    kernels_and_strides=((3, 1), (1, 1), (3, 2)),
    models=(
        ({"family": "mlp", "widths": [300, 700, 700]}, (32, 512, 4096)),
        (_block_config("gpt", 144, 4, 64, 500), (2, 12, 48, 192)),
        (_block_config("gpt", 272, 8, 64, 500), (2, 12, 48)),
        ({"name": "resnet18", "image": 40}, (3, 12, 48)),
    ),
)
CPU_GRID = BenchmarkGrid(
    gemm_rows=(1, 8, 32, 128, 512, 2048),
    gemm_widths=(16, 64, 256, 1024),
    channels=(16, 64, 192),
    image_sizes=(7, 14, 28),
    batch_sizes=(2, 12),
    kernels_and_strides=((3, 1), (1, 1), (3, 2)),
    models=(
        ({"family": "mlp", "widths": [300, 700, 10]}, (4, 32, 256, 2048)),
        (_block_config("gpt", 96, 3, 48, 500), (1, 3, 12, 48)),
        (_block_config("gpt", 320, 5, 96, 3000), (1, 6, 24)),
        (_block_config("llama", 96, 4, 48, 500), (1, 3, 12, 48)),
        (_block_config("llama", 320, 4, 96, 3000), (1, 6, 24)),
        (lstm_config(1, 96, 20, 500), (2, 8, 32)),
        (lstm_config(1, 320, 30, 3000), (2, 8, 32)),
        ({"name": "resnet18", "image": 48}, (1, 3, 12)),
        ({"name": "resnet50", "image": 80}, (1, 4)),
        ({"name": "alexnet", "image": 96}, (1, 6, 24)),
    ),
)
GPU_GRID = BenchmarkGrid(
    gemm_rows=(16, 128, 512, 2048, 8192),
    gemm_widths=(64, 256, 1024, 4096, 16384),
    channels=(64, 256, 512),
    image_sizes=(7, 14, 28, 56),
    batch_sizes=(8, 64),
    kernels_and_strides=((3, 1), (1, 1), (3, 2), (7, 2)),
    models=(
        ({"family": "mlp", "widths": [3000, 7000, 1000]}, (32, 512, 8192)),
        (_block_config("gpt", 768, 12, 384, 20_000), (1, 6, 24)),
        (_block_config("gpt", 3072, 24, 768, 40_000), (1, 4)),
        (_block_config("llama", 768, 12, 384, 20_000), (1, 6, 24)),
        (_block_config("llama", 3072, 24, 768, 40_000), (1, 4)),
        (_block_config("bert", 768, 12, 384, 20_000), (2, 16)),
        (lstm_config(1, 768, 40, 10_000), (8, 64)),
        ({"name": "resnet18", "image": 192}, (4, 32, 128)),
        ({"name": "resnet50", "image": 192}, (4, 32, 128)),
        ({"name": "alexnet", "image": 192}, (8, 128, 512)),
    ),
    # Few heads leave SMs idle, as under tensor parallelism.
    attention=((2048, 8), (2048, 64), (8192, 4), (8192, 32), (32768, 4), (32768, 16)),
)
QUICK_GPU_GRID = GPU_GRID._replace(
    gemm_rows=(128, 2048, 8192),
    gemm_widths=(1024, 4096),
    channels=(64, 256),
    image_sizes=(14, 56),
    batch_sizes=(64,),
    kernels_and_strides=((3, 1), (1, 1)),
    models=(
        (_block_config("gpt", 3072, 24, 768, 40_000), (1, 4)),
        (_block_config("llama", 3072, 24, 768, 40_000), (1, 4)),
        ({"name": "resnet18", "image": 192}, (32,)),
    ),
)
GRIDS = {
    "toy": TOY_GRID,
    "quick": QUICK_GRID,
    "quick-gpu": QUICK_GPU_GRID,
    "studied": STUDY_GRID,
    "cpu": CPU_GRID,
    "gpu": GPU_GRID,
}


def iter_gemms(grid: BenchmarkGrid) -> Iterator[tuple[Linear, int]]:
    """Yield a linear layer and its number of input rows (M) for each GEMM in the grid."""
    for m, k, n in itertools.product(grid.gemm_rows, grid.gemm_widths, grid.gemm_widths):
        yield Linear("product", 1, k, n), m


def iter_attention(grid: BenchmarkGrid) -> Iterator[FlashAttention]:
    """Yield the causal attention of one sample for each length, head count and head width."""
    for (length, num_heads), width in itertools.product(grid.attention, grid.head_dims):
        yield FlashAttention("attention", num_heads, length, width, is_causal=True)


def iter_convolutions(grid: BenchmarkGrid) -> Iterator[tuple[Convolution, int]]:
    """Yield each convolution with its batch size."""
    sizes = itertools.product(
        grid.channels, grid.channels, grid.kernels_and_strides, grid.image_sizes
    )
    for in_channels, out_channels, (kernel_size, stride), image_size in sizes:
        fewer, more = sorted((in_channels, out_channels))
        if image_size % stride or more > 4 * fewer:
            continue
        output_size = image_size // stride
        operator = Convolution(
            "filters",
            in_channels,
            out_channels,
            (kernel_size, kernel_size),
            (output_size, output_size),
            in_channels * image_size * image_size,
            padding=(kernel_size // 2, kernel_size // 2),
        )
        for batch_size in grid.batch_sizes:
            yield operator, batch_size
