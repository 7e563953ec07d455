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

from rehearsal.calibration.modules import LayerModule
from rehearsal.calibration.modules.initial import keep_rows
from rehearsal.calibration.modules.maps import Contrasted, LocalFilters
from rehearsal.calibration.torch_engine.carried import carried_by, count
from rehearsal.models.model import Model
from rehearsal.models.operators import Elementwise, LocallyConnected, Sliding, Split
from rehearsal.models.operators.windows import bounds, rank_grid


class Region(NamedTuple):
    """A rectangle of a feature map."""

    rows: range
    columns: range

    @property
    def shape(self) -> tuple[int, int]:
        """Height and width [1]."""
        return len(self.rows), len(self.columns)

    def overlap(self, other: Region) -> Region:
        """The intersection, which may be empty."""
        sides = zip(self, other, strict=True)
        return Region(*(range(max(a.start, b.start), min(a.stop, b.stop)) for a, b in sides))

    def view(self, maps: Tensor, covered: Region) -> Tensor:
        """This region of `maps`, a tensor that holds the region `covered`."""
        rows, columns = (
            slice(own.start - outer.start, own.start - outer.start + len(own))
            for own, outer in zip(self, covered, strict=True)
        )
        return maps[..., rows, columns]


def patches(sides: tuple[int, int], ranks: int) -> list[Region]:
    """Each rank's patch of a map with this height and width."""
    grid = rank_grid(ranks)
    rows, columns = bounds(sides[0], grid.rows), bounds(sides[1], grid.columns)
    cells = {rank: cell for cell, rank in grid.ranks().items()}
    return [Region(rows[cells[n][0]], columns[cells[n][1]]) for n in range(ranks)]


class Halo:
    """Extends a rank's input patch to all that its windows read.

    Fields:
        whole, held, read: the input map, this rank's patch, and the extended patch.
            Where `read` lies outside the map, it is filled with zeros.
        output: this rank's patch of the output.
    """

    def __init__(self, sliding: Sliding, group: dist.ProcessGroup) -> None:
        """Find the borders that this rank sends and receives."""
        held = patches(sliding.inputs, group.size())
        outputs = patches(sliding.outputs, group.size())
        read = [Region(*map(sliding.reads, (0, 1), patch)) for patch in outputs]
        own, self._group = group.rank(), group
        self.whole = Region(*map(range, sliding.inputs))
        self.held, self.read, self.output = held[own], read[own], outputs[own]
        self._lent = [self.held.overlap(each) for each in read]
        self._borrowed = [self.read.overlap(each) for each in held]
        pairs = permutations(range(group.size()), 2)
        self._crossing = sum(prod(held[a].overlap(read[b]).shape) for a, b in pairs)

    def __call__(self, patch: Tensor) -> Tensor:
        """The extended patch, with autograd support."""
        extended: Tensor = _Exchange.apply(patch, self)
        return extended

    def extend(self, patch: Tensor) -> Tensor:
        """Receive the neighbors' borders."""
        sent = [region.view(patch, self.held) for region in self._lent]
        return self._exchange(sent, self._borrowed, self.read)

    def fold(self, gradient: Tensor) -> Tensor:
        """Add the neighbors' gradients of this rank's borders to its own."""
        sent = [region.view(gradient, self.read) for region in self._borrowed]
        return self._exchange(sent, self._lent, self.held)

    def _exchange(self, sent: list[Tensor], regions: list[Region], target: Region) -> Tensor:
        """Send one tensor to each rank, and add up the regions that arrive."""
        group, own = self._group, self._group.rank()
        kept, batch = sent[own], sent[own].shape[:2]
        result = kept.new_zeros((*batch, *target.shape))
        regions[own].view(result, target).copy_(kept)
        blocks = [each.flatten() for each in sent]
        sizes = [prod((*batch, *region.shape)) for region in regions]
        blocks[own], sizes[own] = blocks[own][:0], 0
        leaving, arriving = torch.cat(blocks), kept.new_empty(sum(sizes))
        with carried_by(group):
            dist.all_to_all_single(arriving, leaving, sizes, [len(each) for each in blocks], group)
        size = group.size() * leaving.nbytes
        if dist.get_backend(group) == "fake":  # a dry run: this rank stands for all
            size = self._crossing * prod(batch) * leaving.element_size()
        count("neighbour-exchange", "tensor", group.size(), size)
        for region, block in zip(regions, arriving.split(sizes), strict=True):
            if len(block):
                region.view(result, target).add_(block.view(*batch, *region.shape))
        return result


class _Exchange(torch.autograd.Function):
    @staticmethod
    @override
    def forward(ctx: Any, patch: Tensor, halo: Halo) -> Tensor:
        ctx.halo = halo
        return halo.extend(patch)

    @staticmethod
    @override
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        return ctx.halo.fold(gradients[0]), None


def partition(
    layers: Sequence[LayerModule], model: Model, group: dist.ProcessGroup
) -> Iterator[nn.Parameter]:
    """Restrict locally connected layers to this rank's patch; yield their weights."""
    for layer in layers:
        for step in layer.steps:
            operator, module = step.operator, layer.get_submodule(step.module)
            if operator.split is not Split.PLACES:
                continue
            assert isinstance(operator, LocallyConnected | Elementwise), operator
            assert operator.sliding is not None, "it is partitioned by its windows"
            halo = Halo(operator.sliding, group)
            if isinstance(module, LocalFilters):
                _keep_filters(module, halo, group.size())
                yield module.weight
            elif isinstance(module, Contrasted):
                module.smoothed = partial(_smoothed, halo, module.side)  # type: ignore[method-assign]
            else:
                module.register_forward_pre_hook(partial(_extended, halo))
            if layer.layer == model.layers[-1] and step is layer.steps[-1]:
                share = prod(halo.output.shape) / prod(operator.sliding.outputs)
                module.register_forward_hook(partial(_weighted, share))


def _keep_filters(module: LocalFilters, halo: Halo, ranks: int) -> None:
    operator = module.operator
    width = operator.output[1]
    rows, columns = halo.output
    places = [row * width + column for row in rows for column in columns]
    keep_rows(module.weight, places, prod(operator.sliding.patch(ranks)))
    module.output = halo.output.shape
    hook = _extended if operator.needs_input_gradient else _cropped
    module.register_forward_pre_hook(partial(hook, halo))


def _extended(halo: Halo, _: nn.Module, inputs: tuple[Tensor]) -> Tensor:
    return halo(inputs[0])


def _cropped(halo: Halo, _: nn.Module, inputs: tuple[Tensor]) -> Tensor:
    """Every rank loads the whole image, so the first layer needs no exchange."""
    return halo.read.view(inputs[0], halo.whole)


def _smoothed(halo: Halo, side: int, values: Tensor) -> Tensor:
    """`Contrasted.smoothed` on a patch; positions outside the map do not count."""
    is_inside = values.new_zeros((1, 1, *halo.read.shape))
    halo.read.overlap(halo.whole).view(is_inside, halo.read).fill_(1)
    sums, counts = (functional.avg_pool2d(each, side, 1) for each in (halo(values), is_inside))
    return sums / counts


def _weighted(share: float, _: nn.Module, __: Any, output: Tensor) -> None:
    """A rank's loss is the mean over its patch; weight its gradient by the area."""
    if output.requires_grad:
        output.register_hook(lambda gradient: gradient * share)
