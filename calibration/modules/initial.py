"""Initial parameter values that do not depend on how the model is sharded.

A tensor is drawn in tiles. Each tile has its own generator, seeded by the layer, the
tensor and the tile. A rank draws only the tiles that overlap its shard, and gets the
values that a single process has there.

Vectors are one (gains) or zero (biases). Matrices are normal with a standard deviation
of 1 / sqrt(fan-in), and embedding tables with one of 0.02. LoRA's B is zero.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, product
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, Shard

from rehearsal.calibration.modules.adapters import adapter_role
from rehearsal.calibration.modules.products import Bag, Experts, Matrix, Table

_STRIDE = 1_000_003  # a prime, so that seeds of layers and tensors do not meet
_TILE_STRIDE = 0x9E3779B1  # spreads tiles over the 32 bits that seed the generator
_TILE = 2**18  # elements: a tile's generator then costs under 1 % of drawing it
_EMBEDDING_DEVIATION = 0.02  # of GPT-2's tables (from memory)


class Window(NamedTuple):
    """The position of a shard in the full tensor.

    Fields:
        shape: of the full tensor.
        offset: index of the shard's first element.
        rows: its indices along dimension 0, if they are not consecutive. Any further
            rows of the shard are padding.
    """

    shape: tuple[int, ...]
    offset: tuple[int, ...]
    rows: tuple[int, ...] | None = None

    def chunk(self, length: int, dim: int, count: int, index: int) -> Window:
        """The window of one of `torch.chunk`'s parts of a shard of that length."""
        offset, step = list(self.offset), math.ceil(length / count)
        if self.rows is not None and dim == 0:
            return self._replace(rows=self.rows[index * step : (index + 1) * step])
        offset[dim] += index * step
        return self._replace(offset=tuple(offset))


def keep_chunk(parameter: nn.Parameter, dim: int, count: int, index: int) -> None:
    """Shrink a parameter to one of `count` chunks, and record which for `allocate`."""
    window = window_of(parameter).chunk(parameter.shape[dim], dim, count, index)
    chunk = parameter.data.chunk(count, dim)[index]
    # In place, so that modules which share the parameter still do.
    parameter.data = chunk.clone(memory_format=torch.contiguous_format)
    parameter.window = window


def keep_rows(parameter: nn.Parameter, rows: Sequence[int], length: int) -> None:
    """Shrink a parameter to some of its rows, padded to `length`; see `keep_chunk`."""
    parameter.window = window_of(parameter)._replace(rows=tuple(rows))
    parameter.data = parameter.data.new_empty((length, *parameter.shape[1:]))


def shard_of(parameter: Tensor) -> tuple[Tensor, Window]:
    """This rank's shard of an allocated parameter, and its position."""
    return _local(parameter, window_of(parameter))


def flat_indices(parameter: Tensor) -> Tensor:
    """Indices of this rank's elements in the flattened full tensor, without padding."""
    shard, window = shard_of(parameter)
    indices = torch.zeros((), dtype=torch.int64)
    for dim, (length, begin) in enumerate(zip(shard.shape, window.offset, strict=True)):
        along = torch.arange(begin, begin + length)
        if dim == 0 and window.rows is not None:
            along = torch.tensor(window.rows, dtype=torch.int64)
        indices = indices[..., None] * window.shape[dim] + along
    return indices.flatten()


def window_of(parameter: Tensor) -> Window:
    """The position of a parameter in the full tensor, before FSDP shards it."""
    whole = Window(tuple(parameter.shape), (0,) * parameter.dim())
    return getattr(parameter, "window", whole)


class Source(NamedTuple):
    """Where the initial values of one parameter come from.

    Fields:
        module, name: the parameter's owner and attribute.
        window: of the parameter in the full tensor.
        layer, number: identify the full tensor in the model.
    """

    module: nn.Module
    name: str
    window: Window
    layer: int
    number: int


def sources_of(network: nn.Module) -> Iterator[Source]:
    """Sources of all parameters of a network or a part; list them before FSDP."""
    for layer_name, layer in network.get_submodule("layers").named_children():
        number = 0
        for module in layer.children():
            for name, tensor in module.named_parameters(recurse=False):
                # A tied weight is drawn as the table, which another rank may have.
                is_table = _is_tied(module) and name == "weight"
                place = (0, 0) if is_table else (int(layer_name), number)
                yield Source(module, name, window_of(tensor), *place)
                number += 1


def allocate(sources: Iterable[Source], device: torch.device | str) -> None:
    """Replace `meta` parameters by uninitialized ones; shared ones stay shared."""
    twins: dict[Tensor, nn.Parameter] = {}
    for source in sources:
        old = getattr(source.module, source.name)
        if old not in twins:
            empty = torch.empty_like(old, device=device)
            twins[old] = nn.Parameter(empty, requires_grad=old.requires_grad)
            twins[old].window = source.window
        setattr(source.module, source.name, twins[old])


@torch.no_grad()
def fill(
    sources: Iterable[Source], seed: int, progress: Callable[[str], None] = lambda _: None
) -> None:
    """Write the initial values into allocated parameters.

    Args:
        sources: of the parameters.
        seed: of the whole model.
        progress: called before each tensor.
    """
    done: set[int] = set()
    for source in sources:
        parameter = getattr(source.module, source.name)
        if id(parameter) not in done:
            done.add(id(parameter))
            progress(f"initializing layer {source.layer}")
            _fill(source, *_local(parameter, source.window), seed)


def initialise(network: nn.Module, seed: int = 0) -> None:
    """Give all parameters of a network, or of a part of one, their initial values."""
    fill(sources_of(network), seed)


def _local(parameter: Tensor, window: Window) -> tuple[Tensor, Window]:
    """This rank's shard of a parameter that FSDP may have sharded further."""
    if not isinstance(parameter, DTensor):
        return parameter, window
    mesh = parameter.device_mesh
    for axis, placement in enumerate(parameter.placements):
        if isinstance(placement, Shard):
            dim, index = placement.dim, mesh.get_local_rank(axis)
            window = window.chunk(parameter.shape[dim], dim, mesh.size(axis), index)
    return parameter.to_local(), window


def _fill(source: Source, shard: Tensor, window: Window, seed: int) -> None:
    if len(window.shape) == 1:
        shard.fill_(0.0 if source.name.startswith("bias") else 1.0)
        return
    if _is_adapter_output(source.module):
        shard.zero_()
        return
    if window.rows is not None:
        _fill_rows(source, shard, window, seed)
        return
    first = (seed * _STRIDE + source.layer) * _STRIDE + source.number
    deviation = _deviation(source.module, window.shape)
    tile = _tile_shape(window.shape)
    for number, in_tile, in_shard in _overlaps(window, shard.shape, tile):
        generator = torch.Generator().manual_seed(first + number * _TILE_STRIDE)
        values = torch.randn(tile, generator=generator)
        shard[in_shard].copy_(values[in_tile] * deviation)


def _fill_rows(source: Source, shard: Tensor, window: Window, seed: int) -> None:
    """Fill each run of consecutive rows, and zero the padding."""
    shard.zero_()
    for _, pairs in groupby(enumerate(window.rows or ()), lambda at: at[1] - at[0]):
        (begin, row), *more = pairs
        run = Window(window.shape, (row, *window.offset[1:]))
        _fill(source, shard[begin : begin + 1 + len(more)], run, seed)


def _tile_shape(shape: Sequence[int]) -> list[int]:
    """A shape with its longest sides halved until it has at most `_TILE` elements."""
    tile = list(shape)
    while math.prod(tile) > _TILE:
        longest = tile.index(max(tile))
        tile[longest] = math.ceil(tile[longest] / 2)
    return tile


def _overlaps(
    window: Window, size: Sequence[int], tile: Sequence[int]
) -> Iterator[tuple[int, tuple[slice, ...], tuple[slice, ...]]]:
    """Tiles under a shard: their numbers, and the overlap in the tile and the shard."""
    if not math.prod(size):
        return
    sides = list(zip(window.shape, window.offset, size, tile, strict=True))
    touched = (
        range(begin // edge, math.ceil((begin + length) / edge)) for _, begin, length, edge in sides
    )
    for indices in product(*touched):
        number, in_tile, in_shard = 0, [], []
        for index, (full, begin, length, edge) in zip(indices, sides, strict=True):
            number = number * math.ceil(full / edge) + index
            low, high = (max(begin, index * edge), min(begin + length, (index + 1) * edge))
            in_tile.append(slice(low - index * edge, high - index * edge))
            in_shard.append(slice(low - begin, high - begin))
        yield number, tuple(in_tile), tuple(in_shard)


def _is_adapter_output(module: nn.Module) -> bool:
    return isinstance(module, Matrix | Experts) and adapter_role(module.operator) == "up"


def _is_tied(module: nn.Module) -> bool:
    return isinstance(module, Matrix) and not module.operator.owns_weight


def _deviation(module: nn.Module, shape: Sequence[int]) -> float:
    if isinstance(module, Table | Bag) or _is_tied(module):
        return _EMBEDDING_DEVIATION
    inputs = shape[1] if len(shape) == 3 else math.prod(shape[1:])
    return 1 / math.sqrt(inputs)
