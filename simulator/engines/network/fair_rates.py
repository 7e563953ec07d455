"""Max-min fair rates of flows over links, by progressive filling.

All rates rise in proportion to their weights until a link saturates. Its flows are then settled:
they keep their rates while the others continue. A link's level is the rate per weight at which it
would saturate:

    level = spare bandwidth / Σ over unsettled flows of weight · fraction

Each iteration saturates every link that has the lowest level on the routes of all its flows. That
gives the same rates as one level at a time, in fewer iterations.

For vectorization, flows with similar hop counts form a block: a matrix with one column per flow and
one row per hop.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import reduce
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rehearsal.topologies.graphs.ragged_arrays import (
    BoolArray,
    FloatArray,
    IntArray,
    expand_groups,
    segment_sum,
)

_LEVEL_TOLERANCE = 1.0 + 2.0**-44  # closer levels count as equal
_MAX_EXACT_INTEGER = 2.0**53  # sums of integers below this are exact
_MAX_PADDING_FACTOR = 2  # split a block that padding would enlarge by more than this factor


class Flows(NamedTuple):
    """A set of network flows and the links that each crosses, in CSR format.

    Fields:
        offsets: Start of each flow's entries in `link` and `fraction`, plus the final end.
        fraction: Positive fraction of the flow's rate that crosses each link.
        weight: Positive weight of each flow; rates rise in proportion to it.
    """

    offsets: IntArray
    link: IntArray
    fraction: FloatArray
    weight: FloatArray


def fair_rates(flows: Flows, bandwidth: FloatArray) -> FloatArray:
    """Return the weighted max-min fair rate of every flow [B/s].

    Each flow has a saturated link on which no flow has a higher rate per weight. A flow without
    links has an infinite rate. Bandwidths must be positive.

    Assumes: flows reach any rate at once, without slow start or losses.

    Source: Bertsekas and Gallager, Data Networks, section 6.5.2, from memory. The rounds by local
    minima are derived above and tested against a slow reference.
    """
    return progressive_fill(flows, bandwidth)[0]


def progressive_fill(flows: Flows, bandwidth: FloatArray) -> tuple[FloatArray, int]:
    """Return each flow's max-min fair rate and the number of progressive-filling rounds."""
    settled_level = np.full(len(flows.weight), np.inf)  # at which each flow settles
    if not len(flows.link):
        return settled_level, 0
    # In this unit, demands are often integers, whose sums are exact.
    weight = flows.weight / (flows.weight.min() * flows.fraction.min())
    blocks = list(_iter_blocks(flows._replace(weight=weight), len(bandwidth)))
    link_state = _LinkState.from_blocks(blocks, bandwidth)
    num_rounds = 0
    # Links without unsettled flows divide by zero, but their levels are never read.
    with np.errstate(divide="ignore", invalid="ignore"):
        while blocks:
            num_rounds += 1
            levels = link_state.levels(blocks)
            bottlenecks = [_find_bottlenecks(block, levels) for block in blocks]
            is_saturated = link_state.saturated(bottlenecks)
            remaining_blocks = []
            for block, bottleneck in zip(blocks, bottlenecks, strict=True):
                settled, unsettled = _split_settled(block, bottleneck, is_saturated)
                settled_levels = bottleneck.level.take(settled)
                settled_level[block.flow.take(settled)] = settled_levels
                if len(unsettled):
                    remaining_blocks.append(block.select(unsettled))
                elif len(blocks) == 1:
                    break
                if len(settled):
                    link_state.settle(block.select(settled), settled_levels)
            blocks = remaining_blocks
    return settled_level * weight, num_rounds


class _FlowBlock(NamedTuple):
    """Flows whose rates are not yet fixed, as a matrix with one column per flow.

    Fields:
        link: Link of each hop, one row per hop, padded with an index past the last link.
        demand: Weight · fraction of each hop; broadcast if rows or columns are equal.
    """

    flow: IntArray
    link: IntArray
    demand: FloatArray

    def broadcast_to_hops(self, values: FloatArray) -> FloatArray:
        """Broadcast values shaped like `demand` to all hops, flattened like `link`."""
        num_rows, num_flows = self.link.shape
        if len(values) < num_rows:
            values = values.repeat(num_rows, axis=0)
        if values.shape[1] < num_flows:
            values = values.repeat(num_flows, axis=1)
        return values.ravel()

    def select(self, columns: IntArray) -> _FlowBlock:
        """Return a block with only the flows at the given column indices."""
        is_broadcast = self.demand.shape[1] == 1
        demand = self.demand if is_broadcast else self.demand.take(columns, axis=1)
        return _FlowBlock(self.flow.take(columns), self.link.take(columns, axis=1), demand)


class _Bottlenecks(NamedTuple):
    """Each flow's lowest saturation rate per weight, and the hops and links that set it."""

    level: FloatArray
    hop: IntArray
    link: IntArray


@dataclass(slots=True)
class _LinkState:
    """The spare bandwidth and remaining flows of each link during progressive filling.

    Fields:
        demand: Sum of weight · fraction over the unsettled flows; aliases `num_unsettled` if every
            term is 1.
        is_exact: Whether the terms are integers, so that `demand` can be updated incrementally.
    """

    spare_bandwidth: FloatArray
    num_unsettled: IntArray
    demand: FloatArray | IntArray
    is_exact: bool

    @classmethod
    def from_blocks(cls, blocks: list[_FlowBlock], bandwidth: FloatArray) -> _LinkState:
        """Build the initial link state, in which no flow's rate is fixed yet."""
        num_unsettled = _count_hops([block.link for block in blocks], len(bandwidth) + 1)
        num_unsettled[-1] = -1  # so that the padding link never saturates
        spare_bandwidth = np.append(bandwidth, np.inf)
        if all((block.demand == 1.0).all() for block in blocks):
            return cls(spare_bandwidth, num_unsettled, num_unsettled, is_exact=True)
        demand = _total_demand(blocks, len(num_unsettled))
        is_integral = not any((block.demand % 1.0).any() for block in blocks)
        is_exact = is_integral and bool(demand.max() < _MAX_EXACT_INTEGER)
        return cls(spare_bandwidth, num_unsettled, demand, is_exact)

    def levels(self, blocks: list[_FlowBlock]) -> FloatArray:
        """Return the rate per unit of flow weight at which each link would saturate."""
        if not self.is_exact:
            self.demand = _total_demand(blocks, len(self.spare_bandwidth))
        levels: FloatArray = self.spare_bandwidth / self.demand
        levels[-1] = np.inf
        return levels

    def saturated(self, bottlenecks: list[_Bottlenecks]) -> BoolArray:
        """Return a mask of the links that are the bottleneck of all flows that cross them."""
        links = [bottleneck.link for bottleneck in bottlenecks]
        return np.equal(_count_hops(links, len(self.spare_bandwidth)), self.num_unsettled)

    def settle(self, flows: _FlowBlock, level: FloatArray) -> None:
        """Fix the rates of `flows` and subtract their load from their links' spare bandwidth."""
        link = flows.link.ravel()
        load = flows.broadcast_to_hops(flows.demand * level)
        self.spare_bandwidth -= np.bincount(link, load, len(self.spare_bandwidth))
        np.subtract.at(self.num_unsettled, link, 1)
        # If both are one array, the line above has already updated the demand.
        if self.is_exact and self.demand is not self.num_unsettled:
            np.subtract.at(self.demand, link, flows.broadcast_to_hops(flows.demand))


def _count_hops(links: list[IntArray], num_links: int) -> IntArray:
    return reduce(np.add, [np.bincount(link.ravel(), None, num_links) for link in links])


def _total_demand(blocks: list[_FlowBlock], num_links: int) -> FloatArray:
    block_demands = [
        segment_sum(block.link.ravel(), block.broadcast_to_hops(block.demand), num_links)
        for block in blocks
    ]
    return reduce(np.add, block_demands)


def _find_bottlenecks(block: _FlowBlock, levels: FloatArray) -> _Bottlenecks:
    hop_levels = levels.take(block.link)
    # Rounding can make the spare bandwidth of a saturated link negative.
    lowest_level = np.maximum(hop_levels.min(axis=0), 0.0)
    hop = (hop_levels <= lowest_level * _LEVEL_TOLERANCE).ravel().nonzero()[0]
    return _Bottlenecks(lowest_level, hop, block.link.ravel().take(hop))


def _split_settled(
    block: _FlowBlock, bottleneck: _Bottlenecks, is_saturated: BoolArray
) -> tuple[IntArray, IntArray]:
    """Return the columns of the flows that a saturated link limits, and of the others."""
    is_on_saturated = np.zeros(block.link.shape, bool)
    saturated_hops = bottleneck.hop.take(is_saturated.take(bottleneck.link).nonzero()[0])
    is_on_saturated.ravel()[saturated_hops] = True
    is_settled = np.logical_or.reduce(is_on_saturated, axis=0)
    return is_settled.nonzero()[0], (~is_settled).nonzero()[0]


def _iter_blocks(flows: Flows, padding_link: int) -> Iterator[_FlowBlock]:
    """Yield flows with links in one block, or bucketed by log₂ of their hop count."""
    num_hops = flows.offsets[1:] - flows.offsets[:-1]
    if len(num_hops) * num_hops.max() <= _MAX_PADDING_FACTOR * len(flows.link) and num_hops.all():
        yield _build_block(np.arange(len(num_hops)), flows, padding_link)
        return
    hop_count_exponent = np.frexp(num_hops)[1]  # 0 without hops
    for exponent in range(1, hop_count_exponent.max() + 1):
        flow = (hop_count_exponent == exponent).nonzero()[0]
        if len(flow):
            _, hop = expand_groups(flows.offsets, flow)
            offsets = np.append(0, num_hops[flow].cumsum())
            link = flows.link[hop]
            fraction = flows.fraction[hop]
            weight = flows.weight[flow]
            yield _build_block(flow, Flows(offsets, link, fraction, weight), padding_link)


def _build_block(flow: IntArray, flows: Flows, padding_link: int) -> _FlowBlock:
    num_hops = flows.offsets[1:] - flows.offsets[:-1]
    link = _pad_by_hop(flows.link, num_hops, padding_link)
    demand = flows.weight[None]
    if (flows.fraction != 1.0).any():
        demand = _pad_by_hop(flows.fraction, num_hops, 0.0) * demand
    elif (demand == demand[0, 0]).all():
        demand = demand[:, :1]
    return _FlowBlock(flow, link, demand)


def _pad_by_hop(values: NDArray[Any], num_hops: IntArray, padding: float) -> NDArray[Any]:
    """Arrange per-hop values with one padded column per flow."""
    max_hops = int(num_hops.max())
    if max_hops * len(num_hops) == len(values):
        return values.reshape(-1, max_hops).T.copy()
    padded = np.full((len(num_hops), max_hops), padding, values.dtype)
    padded[np.arange(max_hops) < num_hops[:, None]] = values
    return padded.T.copy()
