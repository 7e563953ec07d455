"""Spatial partitioning of locally connected networks, with halo exchange.

Tensor-parallel ranks form a 2D grid. Each holds one patch of every feature map, and the
filters of that patch. Before a sliding window runs, a rank receives the border (halo)
that its windows read from its neighbors. The backward pass returns the halo's gradient.

One `all_to_all_single` with uneven splits carries an exchange; only neighbors have
nonzero splits. Weights are padded to the largest patch, which keeps buckets equal.

Source: Coates et al., Deep learning with COTS HPC systems, ICML 2013, section 4.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import permutations
from math import prod
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn import functional
from typing_extensions import override

from rehearsal.calibration.backend.measuring.comm_accounting import (
    as_transport_group,
    record_message,
)
from rehearsal.calibration.backend.models import LayerModule
from rehearsal.calibration.backend.models.convolutional import (
    ContrastNormModule,
    LocallyConnectedModule,
)
from rehearsal.calibration.backend.models.initialization import keep_rows
from rehearsal.models.model import Model
from rehearsal.models.operators import Elementwise, LocallyConnected, SlidingWindow, Split
from rehearsal.models.operators.spatial_sharding import build_rank_grid, shard_ranges


class Region(NamedTuple):
    """A rectangle of a feature map."""

    rows: range
    columns: range

    @property
    def shape(self) -> tuple[int, int]:
        """Height and width of the region, in pixels."""
        return len(self.rows), len(self.columns)

    def intersect(self, other: Region) -> Region:
        """Return the rectangle in which this region and `other` overlap; it may be empty."""
        sides = zip(self, other, strict=True)
        return Region(*(range(max(a.start, b.start), min(a.stop, b.stop)) for a, b in sides))

    def view(self, feature_maps: Tensor, outer_region: Region) -> Tensor:
        """Slice this region from `feature_maps`, which covers `outer_region`."""
        rows, columns = (
            slice(inner.start - outer.start, inner.start - outer.start + len(inner))
            for inner, outer in zip(self, outer_region, strict=True)
        )
        return feature_maps[..., rows, columns]


def split_into_patches(map_shape: tuple[int, int], num_ranks: int) -> list[Region]:
    """Return each rank's patch of a feature map of this height and width."""
    grid = build_rank_grid(num_ranks)
    row_ranges = shard_ranges(map_shape[0], grid.rows)
    column_ranges = shard_ranges(map_shape[1], grid.columns)
    cell_by_rank = {rank: cell for cell, rank in grid.rank_by_cell().items()}
    return [
        Region(row_ranges[cell_by_rank[rank][0]], column_ranges[cell_by_rank[rank][1]])
        for rank in range(num_ranks)
    ]


class Halo:
    """Extends a rank's feature map patch by the border that its sliding windows read.

    Fields:
        full_region: The whole input map.
        local_region: This rank's input patch.
        extended_region: That patch with its halo; zeros where it is outside the map.
    """

    def __init__(self, sliding_window: SlidingWindow, group: dist.ProcessGroup) -> None:
        input_patches = split_into_patches(sliding_window.input_size, group.size())
        output_patches = split_into_patches(sliding_window.output_size, group.size())
        extended_patches = [
            Region(*map(sliding_window.input_range, (0, 1), patch)) for patch in output_patches
        ]
        rank = group.rank()
        self._group = group
        self.full_region = Region(*map(range, sliding_window.input_size))
        self.local_region = input_patches[rank]
        self.extended_region = extended_patches[rank]
        self.output_region = output_patches[rank]
        self._send_regions = [self.local_region.intersect(region) for region in extended_patches]
        self._recv_regions = [self.extended_region.intersect(region) for region in input_patches]
        rank_pairs = permutations(range(group.size()), 2)
        self._total_halo_area = sum(
            prod(input_patches[a].intersect(extended_patches[b]).shape) for a, b in rank_pairs
        )

    def __call__(self, patch: Tensor) -> Tensor:
        """Return `patch` with its neighbors' borders added; gradients flow back to them."""
        extended: Tensor = _HaloExchange.apply(patch, self)
        return extended

    def extend(self, patch: Tensor) -> Tensor:
        """Exchange borders with the neighboring ranks, and return `patch` with its halo."""
        send_tensors = [region.view(patch, self.local_region) for region in self._send_regions]
        return self._exchange(send_tensors, self._recv_regions, self.extended_region)

    def reduce_gradient(self, gradient: Tensor) -> Tensor:
        """Return the gradient of this rank's patch, including what neighbors' halos contribute."""
        send_tensors = [
            region.view(gradient, self.extended_region) for region in self._recv_regions
        ]
        return self._exchange(send_tensors, self._send_regions, self.local_region)

    def _exchange(
        self, send_tensors: list[Tensor], recv_regions: list[Region], target: Region
    ) -> Tensor:
        """Send one tensor to each rank, and add up the regions that arrive."""
        group = self._group
        rank = self._group.rank()
        local_part = send_tensors[rank]
        leading_shape = send_tensors[rank].shape[:2]
        result = local_part.new_zeros((*leading_shape, *target.shape))
        recv_regions[rank].view(result, target).copy_(local_part)
        blocks = [tensor.flatten() for tensor in send_tensors]
        recv_sizes = [prod((*leading_shape, *region.shape)) for region in recv_regions]
        # The local part was copied above, and must not count as traffic.
        blocks[rank] = blocks[rank][:0]
        recv_sizes[rank] = 0
        send_buffer = torch.cat(blocks)
        recv_buffer = local_part.new_empty(sum(recv_sizes))
        with as_transport_group(group):
            dist.all_to_all_single(
                recv_buffer, send_buffer, recv_sizes, [len(tensor) for tensor in blocks], group
            )
        message_bytes = group.size() * send_buffer.nbytes
        if dist.get_backend(group) == "fake":  # a dry run: this rank stands for all
            message_bytes = self._total_halo_area * prod(leading_shape) * send_buffer.element_size()
        record_message("neighbour-exchange", "tensor", group.size(), message_bytes)
        for region, block in zip(recv_regions, recv_buffer.split(recv_sizes), strict=True):
            if len(block):
                region.view(result, target).add_(block.view(*leading_shape, *region.shape))
        return result


class _HaloExchange(torch.autograd.Function):
    @staticmethod
    @override
    def forward(ctx: Any, patch: Tensor, halo: Halo) -> Tensor:
        ctx.halo = halo
        return halo.extend(patch)

    @staticmethod
    @override
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return ctx.halo.reduce_gradient(gradients[0]), None


def apply_spatial_partitioning(
    layers: Sequence[LayerModule], model: Model, group: dist.ProcessGroup
) -> Iterator[nn.Parameter]:
    """Restrict locally connected layers to this rank's patch; yield their weights."""
    keep_patch_filters(layers, group.size(), group.rank())
    for layer in layers:
        for step in layer.steps:
            operator = step.operator
            module = layer.get_submodule(step.module_name)
            if operator.split is not Split.SPATIAL:
                continue
            assert isinstance(operator, LocallyConnected | Elementwise), operator
            assert operator.sliding_window is not None, "spatial operators have one"
            halo = Halo(operator.sliding_window, group)
            if isinstance(module, LocallyConnectedModule):
                _restrict_to_patch(module, halo)
                yield module.weight
            elif isinstance(module, ContrastNormModule):
                module.window_mean = partial(_smooth_patch, halo, module.window_size)  # type: ignore[method-assign]
            else:
                module.register_forward_pre_hook(partial(_halo_pre_hook, halo))
            if layer.layer == model.layers[-1] and step is layer.steps[-1]:
                full_area = prod(operator.sliding_window.output_size)
                area_fraction = prod(halo.output_region.shape) / full_area
                module.register_forward_hook(partial(_scale_grad_by_area, area_fraction))


def keep_patch_filters(layers: Sequence[LayerModule], num_ranks: int, rank: int) -> None:
    """Shrink the weights of locally connected layers to the filters of one rank's patch."""
    for module in (module for layer in layers for module in layer.children()):
        if isinstance(module, LocallyConnectedModule) and module.operator.split is Split.SPATIAL:
            window = module.operator.sliding_window
            rows, columns = split_into_patches(window.output_size, num_ranks)[rank]
            positions = [row * window.output_size[1] + column for row in rows for column in columns]
            keep_rows(module.weight, positions, prod(window.max_patch_size(num_ranks)))


def _restrict_to_patch(module: LocallyConnectedModule, halo: Halo) -> None:
    module.output_size = halo.output_region.shape
    hook = _halo_pre_hook if module.operator.needs_input_gradient else _crop_pre_hook
    module.register_forward_pre_hook(partial(hook, halo))


def _halo_pre_hook(halo: Halo, _: nn.Module, inputs: tuple[Tensor]) -> Tensor:
    return halo(inputs[0])


def _crop_pre_hook(halo: Halo, _: nn.Module, inputs: tuple[Tensor]) -> Tensor:
    """Crop the first layer's input locally; every rank loads the whole image."""
    return halo.extended_region.view(inputs[0], halo.full_region)


def _smooth_patch(halo: Halo, window_size: int, values: Tensor) -> Tensor:
    """Smooth a patch for contrast normalization, ignoring positions outside the map."""
    inside_mask = values.new_zeros((1, 1, *halo.extended_region.shape))
    inside_region = halo.extended_region.intersect(halo.full_region)
    inside_region.view(inside_mask, halo.extended_region).fill_(1)
    sums = functional.avg_pool2d(halo(values), window_size, 1)
    counts = functional.avg_pool2d(inside_mask, window_size, 1)
    return sums / counts


def _scale_grad_by_area(area_fraction: float, _: nn.Module, __: Any, output: Tensor) -> None:
    """Scale the output gradient by this rank's share of the map, as its loss is a local mean."""
    if output.requires_grad:
        output.register_hook(lambda gradient: gradient * area_fraction)
