"""Shard tensors into slices for servers, and pack slices into flat messages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn

from rehearsal.calibration.modules import LayerModule, StageModule
from rehearsal.simulator.pricing.parameter_servers import assign_variables


class TensorSlice(NamedTuple):
    """A range of elements of one flattened tensor of the model."""

    tensor_index: int
    start: int
    end: int

    @property
    def length(self) -> int:
        """Number of elements."""
        return self.end - self.start


TensorSlices = tuple[TensorSlice, ...]


def total_length(slices: TensorSlices) -> int:
    """Return the number of elements in all slices."""
    return sum(tensor_slice.length for tensor_slice in slices)


def split_evenly(slices: TensorSlices, num_shards: int) -> list[TensorSlices]:
    """Split every slice into shards whose lengths differ by at most one.

    >>> [shard[0].length for shard in split_evenly((TensorSlice(0, 0, 5),), 2)]
    [2, 3]
    """
    return [
        tuple(
            TensorSlice(
                tensor_index,
                start + (end - start) * shard // num_shards,
                start + (end - start) * (shard + 1) // num_shards,
            )
            for tensor_index, start, end in slices
        )
        for shard in range(num_shards)
    ]


def split_by_owner(
    slices: TensorSlices, owners: Sequence[int], num_owners: int
) -> list[TensorSlices]:
    """Group slices by owner; `owners` is indexed by tensor."""
    return [
        tuple(tensor_slice for tensor_slice in slices if owners[tensor_slice.tensor_index] == owner)
        for owner in range(num_owners)
    ]


def assign_tensor_owners(
    chunk: StageModule, index_by_id: dict[int, int], num_owners: int
) -> list[int]:
    """Return each tensor's owner, giving each variable to the least loaded owner.

    A variable consists of all parameters of one operator.
    """
    variables: list[list[int]] = []
    sizes: list[float] = []
    seen: set[int] = set()
    for layer in chunk.layers.values():
        assert isinstance(layer, LayerModule), "a chunk holds only layers"
        for step in layer.steps:
            parameters = list(layer.get_submodule(step.module_name).parameters())
            parameters = [parameter for parameter in parameters if id(parameter) not in seen]
            seen |= {id(parameter) for parameter in parameters}
            if parameters:
                variables.append([index_by_id[id(parameter)] for parameter in parameters])
                sizes.append(float(sum(parameter.numel() for parameter in parameters)))
    owners = [0] * len(index_by_id)
    for tensor_indices, owner in zip(
        variables, assign_variables(tuple(sizes), num_owners), strict=True
    ):
        for tensor_index in tensor_indices:
            owners[tensor_index] = owner
    return owners


def pack_slices(tensors: Sequence[Tensor], slices: TensorSlices, dtype: torch.dtype) -> Tensor:
    """Concatenate slices of the model's `tensors` into one CPU tensor of `dtype`."""
    segments = [tensors[k].detach().flatten()[start:end] for k, start, end in slices]
    if not segments:
        return torch.empty(0, dtype=dtype)
    return torch.cat(segments).to("cpu", dtype)


def select_slices(values: Tensor, layout: TensorSlices, slices: TensorSlices) -> Tensor:
    """Extract and concatenate `slices` from a flat tensor that holds `layout`."""
    if slices == layout:
        return values
    segments = [values[start:end] for start, end in _locate_slices(layout, slices)]
    return torch.cat([values[:0], *segments])


def write_slices(
    target: Tensor, layout: TensorSlices, source: Tensor, slices: TensorSlices
) -> None:
    """Write the packed `slices` in `source` into a flat tensor that holds `layout`."""
    lengths = [tensor_slice.length for tensor_slice in slices]
    for (start, end), segment in zip(
        _locate_slices(layout, slices), source.split(lengths), strict=True
    ):
        target[start:end] = segment


@torch.no_grad()
def unpack_into_parameters(
    values: Tensor, parameters: Sequence[nn.Parameter], slices: TensorSlices
) -> None:
    """Copy a flat tensor of whole-tensor slices into the parameters."""
    lengths = [tensor_slice.length for tensor_slice in slices]
    for tensor_slice, segment in zip(slices, values.split(lengths), strict=True):
        target = parameters[tensor_slice.tensor_index]
        target.copy_(segment.view_as(target))


def _locate_slices(layout: TensorSlices, slices: TensorSlices) -> list[tuple[int, int]]:
    """Return the ranges of `slices` within a flat tensor that holds `layout`."""
    base_offsets: dict[int, int] = {}
    offset = 0
    for tensor_slice in layout:
        base_offsets[tensor_slice.tensor_index] = offset - tensor_slice.start
        offset += tensor_slice.length
    return [(base_offsets[k] + start, base_offsets[k] + end) for k, start, end in slices]
