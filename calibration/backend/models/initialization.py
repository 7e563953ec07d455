"""Initial parameter values that do not depend on how the model is sharded.

A tensor is drawn in tiles. Each tile has its own generator, seeded by the layer, the
tensor and the tile. A rank draws only the tiles that overlap its shard, and gets the
values that a single process has there.

Norm weights are one and biases zero. Matrices are normal with a standard deviation of 1 /
sqrt(fan-in), and embedding tables with one of 0.02. LoRA's B is zero.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, product
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Shard

from rehearsal.calibration.backend.models.lora import adapter_role
from rehearsal.calibration.backend.models.matmul import (
    EmbeddingBagModule,
    EmbeddingModule,
    ExpertLinearModule,
    LinearModule,
)
from rehearsal.calibration.devices import get_device

_SEED_STRIDE = 1_000_003  # a prime, so that the seeds of layers and tensors do not collide
_TILE_SEED_STRIDE = 0x9E3779B1  # spreads tiles over the 32 bits that seed the generator
_MAX_TILE_ELEMENTS = 2**18  # a tile's generator then costs under 1 % of drawing it
_EMBEDDING_STD = 0.02  # as in GPT-2 (from memory)


class ShardWindow(NamedTuple):
    """Where a rank's shard of a parameter lies within the full, unsharded tensor.

    Fields:
        shape: The shape of the full tensor.
        offset: Index of the shard's first element.
        rows: The shard's indices along dimension 0, if they are not consecutive. Any further rows
            of the shard are padding.
    """

    shape: tuple[int, ...]
    offset: tuple[int, ...]
    rows: tuple[int, ...] | None = None

    def chunk(self, length: int, dim: int, num_chunks: int, index: int) -> ShardWindow:
        """Return the position of chunk `index` when the shard is split as by `torch.chunk`."""
        offset = list(self.offset)
        chunk_size = math.ceil(length / num_chunks)
        if self.rows is not None and dim == 0:
            return self._replace(rows=self.rows[index * chunk_size : (index + 1) * chunk_size])
        offset[dim] += index * chunk_size
        return self._replace(offset=tuple(offset))


def keep_chunk(parameter: nn.Parameter, dim: int, num_chunks: int, index: int) -> None:
    """Shrink a parameter to one chunk, and record where that lies in the full tensor."""
    window = get_shard_window(parameter).chunk(parameter.shape[dim], dim, num_chunks, index)
    chunk = parameter.data.chunk(num_chunks, dim)[index]
    # In place, so that modules which share the parameter still do.
    parameter.data = chunk.clone(memory_format=torch.contiguous_format)
    parameter.window = window


def keep_rows(parameter: nn.Parameter, rows: Sequence[int], length: int) -> None:
    """Shrink a parameter to the given rows, padded to `length`, and record their indices."""
    parameter.window = get_shard_window(parameter)._replace(rows=tuple(rows))
    parameter.data = parameter.data.new_empty((length, *parameter.shape[1:]))


def get_local_shard(parameter: Tensor) -> tuple[Tensor, ShardWindow]:
    """Return this rank's shard of a parameter, and its position in the full tensor."""
    return _to_local_shard(parameter, get_shard_window(parameter))


def flat_indices(parameter: Tensor) -> Tensor:
    """Return the indices of this rank's elements in the flattened full tensor."""
    shard, window = get_local_shard(parameter)
    indices = torch.zeros((), dtype=torch.int64)
    for dim, (length, start) in enumerate(zip(shard.shape, window.offset, strict=True)):
        dim_indices = torch.arange(start, start + length)
        if dim == 0 and window.rows is not None:
            dim_indices = torch.tensor(window.rows, dtype=torch.int64)
        indices = indices[..., None] * window.shape[dim] + dim_indices
    return indices.flatten()


def get_shard_window(parameter: Tensor) -> ShardWindow:
    """Return a parameter's position in the full tensor, before FSDP shards it."""
    full_window = ShardWindow(tuple(parameter.shape), (0,) * parameter.dim())
    return getattr(parameter, "window", full_window)


def is_block_matrix(parameter: Tensor) -> bool:
    """Return whether a parameter holds weight matrices of a block, or a shard of them."""
    return getattr(parameter, "is_block_matrix", False)


class ParameterInitSpec(NamedTuple):
    """A parameter's owner, shard position and seed indices, for drawing its initial values.

    Fields:
        module, name: The parameter's owner and attribute name.
        layer_index, tensor_index: Identify the full tensor, and seed its values.
        is_in_block: Whether its layer is a block, rather than an embedding or a head.
    """

    module: nn.Module
    name: str
    window: ShardWindow
    layer_index: int
    tensor_index: int
    is_in_block: bool


def iter_init_specs(model_module: nn.Module) -> Iterator[ParameterInitSpec]:
    """Yield how to initialize each parameter of the model; call this before applying FSDP."""
    for layer_name, layer in model_module.get_submodule("layers").named_children():
        tensor_index = 0
        is_in_block = layer.layer.role == "block"
        for module in layer.children():
            for name, tensor in module.named_parameters(recurse=False):
                # A tied weight is drawn as the table, which another rank may have.
                is_table = _is_tied(module) and name == "weight"
                seed_indices = (0, 0) if is_table else (int(layer_name), tensor_index)
                window = get_shard_window(tensor)
                yield ParameterInitSpec(module, name, window, *seed_indices, is_in_block)
                tensor_index += 1


def allocate_parameters(
    init_specs: Iterable[ParameterInitSpec], device: torch.device | str
) -> None:
    """Replace `meta` parameters by uninitialized ones; shared ones stay shared."""
    replacements: dict[Tensor, nn.Parameter] = {}
    for init_spec in init_specs:
        meta_parameter = getattr(init_spec.module, init_spec.name)
        if meta_parameter not in replacements:
            empty = torch.empty_like(meta_parameter, device=device)
            replacements[meta_parameter] = nn.Parameter(
                empty, requires_grad=meta_parameter.requires_grad
            )
            replacements[meta_parameter].window = init_spec.window
            replacements[meta_parameter].is_block_matrix = init_spec.is_in_block and empty.dim() > 1
        setattr(init_spec.module, init_spec.name, replacements[meta_parameter])


@torch.no_grad()
def fill_parameters(
    init_specs: Iterable[ParameterInitSpec],
    seed: int,
    progress: Callable[[str], None] = lambda _: None,
) -> None:
    """Write seeded initial values into this rank's parameters, calling `progress` for each."""
    filled_ids: set[int] = set()
    for init_spec in init_specs:
        parameter = getattr(init_spec.module, init_spec.name)
        # The mock GPU keeps no values, and drawing them would take most of its time.
        if id(parameter) not in filled_ids and not get_device(parameter.device).is_mock():
            filled_ids.add(id(parameter))
            progress(f"initializing layer {init_spec.layer_index}")
            _fill_shard(init_spec, *_to_local_shard(parameter, init_spec.window), seed)


def _to_local_shard(parameter: Tensor, window: ShardWindow) -> tuple[Tensor, ShardWindow]:
    """Return this rank's shard of a parameter that FSDP may have sharded further."""
    if not isinstance(parameter, DTensor):
        return parameter, window
    mesh = parameter.device_mesh
    for axis, placement in enumerate(parameter.placements):
        if isinstance(placement, Shard):
            dim = placement.dim
            index = mesh.get_local_rank(axis)
            window = window.chunk(parameter.shape[dim], dim, mesh.size(axis), index)
    return parameter.to_local(), window


def _fill_shard(
    init_spec: ParameterInitSpec, shard: Tensor, window: ShardWindow, seed: int
) -> None:
    # One-dimensional parameters are norm weights or biases.
    if len(window.shape) == 1:
        shard.fill_(0.0 if init_spec.name.startswith("bias") else 1.0)
        return
    if _is_lora_b(init_spec.module):
        shard.zero_()
        return
    if window.rows is not None:
        _fill_rows(init_spec, shard, window, seed)
        return
    layer_seed = seed * _SEED_STRIDE + init_spec.layer_index
    base_seed = layer_seed * _SEED_STRIDE + init_spec.tensor_index
    std = _init_std(init_spec.module, window.shape)
    tile = _tile_shape(window.shape)
    for tile_index, in_tile, in_shard in _iter_tile_overlaps(window, shard.shape, tile):
        generator = torch.Generator().manual_seed(base_seed + tile_index * _TILE_SEED_STRIDE)
        # Always draw the full tile, so that the values do not depend on the shard's bounds.
        values = torch.randn(tile, generator=generator)
        shard[in_shard].copy_(values[in_tile] * std)


def _fill_rows(init_spec: ParameterInitSpec, shard: Tensor, window: ShardWindow, seed: int) -> None:
    """Initialize a shard that holds scattered rows of a parameter, and zero its padding."""
    shard.zero_()
    # Row minus position is constant within a run of consecutive rows.
    for _, pairs in groupby(enumerate(window.rows or ()), lambda pair: pair[1] - pair[0]):
        (start, row), *other_rows = pairs
        run_window = ShardWindow(window.shape, (row, *window.offset[1:]))
        _fill_shard(init_spec, shard[start : start + 1 + len(other_rows)], run_window, seed)


def _tile_shape(shape: Sequence[int]) -> list[int]:
    """Halve the longest dimensions until the shape fits `_MAX_TILE_ELEMENTS`."""
    tile = list(shape)
    while math.prod(tile) > _MAX_TILE_ELEMENTS:
        longest_dim = tile.index(max(tile))
        tile[longest_dim] = math.ceil(tile[longest_dim] / 2)
    return tile


def _iter_tile_overlaps(
    window: ShardWindow, shard_shape: Sequence[int], tile: Sequence[int]
) -> Iterator[tuple[int, tuple[slice, ...], tuple[slice, ...]]]:
    """Yield each random-number tile that overlaps the shard, with the overlap's slices."""
    if not math.prod(shard_shape):
        return
    dims = list(zip(window.shape, window.offset, shard_shape, tile, strict=True))
    tile_ranges = (
        range(start // tile_size, math.ceil((start + length) / tile_size))
        for _, start, length, tile_size in dims
    )
    for indices in product(*tile_ranges):
        tile_index = 0
        in_tile = []
        in_shard = []
        for index, (full_size, start, length, tile_size) in zip(indices, dims, strict=True):
            tile_index = tile_index * math.ceil(full_size / tile_size) + index
            low = max(start, index * tile_size)
            high = min(start + length, (index + 1) * tile_size)
            in_tile.append(slice(low - index * tile_size, high - index * tile_size))
            in_shard.append(slice(low - start, high - start))
        yield tile_index, tuple(in_tile), tuple(in_shard)


def _is_lora_b(module: nn.Module) -> bool:
    is_matmul = isinstance(module, LinearModule | ExpertLinearModule)
    return is_matmul and adapter_role(module.operator) == "up"


def _is_tied(module: nn.Module) -> bool:
    return isinstance(module, LinearModule) and not module.operator.owns_weight


def _init_std(module: nn.Module, shape: Sequence[int]) -> float:
    if isinstance(module, EmbeddingModule | EmbeddingBagModule) or _is_tied(module):
        return _EMBEDDING_STD
    # Expert and locally connected weights are (count, in, out); the others are (out, ...).
    fan_in = shape[1] if len(shape) == 3 else math.prod(shape[1:])
    return 1 / math.sqrt(fan_in)
