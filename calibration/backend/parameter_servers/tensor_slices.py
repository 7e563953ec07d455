"""Shard tensors into slices for servers, and pack slices into flat messages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from rehearsal.calibration.backend.models import LayerModule, StageModule
from rehearsal.simulator.timing.parameter_servers import assign_variables


class TensorSlice(NamedTuple):
    """A range of elements of one flattened tensor of the model."""

    tensor_index: int
    start: int
    end: int

    @property
    def length(self) -> int:
        """Number of tensor elements in the slice."""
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
    """Group slices by the device or server that owns their tensor, `owners[tensor_index]`."""
    return [
        tuple(tensor_slice for tensor_slice in slices if owners[tensor_slice.tensor_index] == owner)
        for owner in range(num_owners)
    ]


def assign_tensor_owners(
    chunk: StageModule, index_by_id: dict[int, int], num_owners: int
) -> list[int]:
    """Assign each operator's tensors to the least loaded device or server; list the owners."""
    variables: list[list[int]] = []
    variable_sizes: list[float] = []
    seen_ids: set[int] = set()
    for layer in chunk.layers.values():
        assert isinstance(layer, LayerModule), "a chunk holds only layers"
        for step in layer.steps:
            parameters = list(layer.get_submodule(step.module_name).parameters())
            parameters = [parameter for parameter in parameters if id(parameter) not in seen_ids]
            seen_ids |= {id(parameter) for parameter in parameters}
            if parameters:
                variables.append([index_by_id[id(parameter)] for parameter in parameters])
                variable_sizes.append(float(sum(parameter.numel() for parameter in parameters)))
    owners = [0] * len(index_by_id)
    for tensor_indices, owner in zip(
        variables, assign_variables(tuple(variable_sizes), num_owners), strict=True
    ):
        for tensor_index in tensor_indices:
            owners[tensor_index] = owner
    return owners


def pack_slices(tensors: Sequence[Tensor], slices: TensorSlices, dtype: torch.dtype) -> Tensor:
    """Concatenate slices of the model's `tensors` into one tensor of `dtype`."""
    chunks = [tensors[k].detach().flatten()[start:end] for k, start, end in slices]
    if not chunks:
        return torch.empty(0, dtype=dtype)
    return torch.cat(chunks).to(dtype)


def select_slices(values: Tensor, layout: TensorSlices, slices: TensorSlices) -> Tensor:
    """Extract and concatenate `slices` from `values`, the concatenation of `layout`."""
    if slices == layout:
        return values
    chunks = [values[start:end] for start, end in _locate_slices(layout, slices)]
    return torch.cat([values[:0], *chunks])


def write_slices(
    target: Tensor, layout: TensorSlices, source: Tensor, slices: TensorSlices
) -> None:
    """Copy `source`, which holds `slices`, into `target`, the concatenation of `layout`."""
    lengths = [tensor_slice.length for tensor_slice in slices]
    for (start, end), chunk in zip(
        _locate_slices(layout, slices), source.split(lengths), strict=True
    ):
        target[start:end] = chunk


def _locate_slices(layout: TensorSlices, slices: TensorSlices) -> list[tuple[int, int]]:
    """Return the `(start, end)` of each of `slices` in the concatenation of `layout`."""
    base_offsets: dict[int, int] = {}
    offset = 0
    for tensor_slice in layout:
        base_offsets[tensor_slice.tensor_index] = offset - tensor_slice.start
        offset += tensor_slice.length
    return [(base_offsets[k] + start, base_offsets[k] + end) for k, start, end in slices]
