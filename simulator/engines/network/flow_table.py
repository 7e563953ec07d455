"""The active flows of the NumPy-based rate solver, as arrays in order of arrival.

A flow's progress is updated only when its rate changes, so rounding errors do not accumulate in
between.
"""

from __future__ import annotations

import numpy as np

from rehearsal.simulator.engines.network.fair_rates import Flows, fair_rates
from rehearsal.topologies.graphs.ragged_arrays import (
    BoolArray,
    FloatArray,
    IntArray,
    expand_groups,
    segment_sum,
)
from rehearsal.units import BytesPerSecond, Count, Seconds, SecondsPerByte


class FlowTable:
    """The sizes, rates and progress of the active network flows, as parallel arrays.

    Fields:
        size: Bytes on a link with a fraction of 1; infinite if the flow never ends.
        remaining, sent: Bytes remaining and sent at `last_update`.
        last_update: When the rate was last set [s].
        batch_id, batch_index: The flow's batch, and its index in that batch.
        cpu_per_byte: CPU time per byte and link [s/B].
    """

    def __init__(self) -> None:
        no_indices = np.zeros(0, np.int64)
        zeros = np.zeros(0)
        self.flows = Flows(np.zeros(1, np.int64), no_indices, zeros, zeros)
        self.size = self.max_rate = self.remaining = self.sent = zeros
        self.last_update = self.rate = self.cpu_per_byte = zeros
        self.batch_id = self.batch_index = no_indices

    def __len__(self) -> int:
        """Return the number of active flows."""
        return len(self.size)

    def add(  # noqa: PLR0913 - the columns of the table
        self,
        flows: Flows,
        size: FloatArray,
        max_rate: BytesPerSecond | FloatArray,
        now: Seconds,
        batch_id: int,
        *,
        cpu_per_byte: SecondsPerByte | FloatArray = 0.0,
    ) -> None:
        """Add flows with a rate of zero."""
        num_flows = len(size)
        existing_flows = self.flows
        self.flows = Flows(
            np.concatenate(
                [existing_flows.offsets, flows.offsets[1:] + existing_flows.offsets[-1]]
            ),
            np.concatenate([existing_flows.link, flows.link]),
            np.concatenate([existing_flows.fraction, flows.fraction]),
            np.concatenate([existing_flows.weight, flows.weight]),
        )
        zeros = np.zeros(num_flows)
        self.size = np.concatenate([self.size, size])
        self.remaining = np.concatenate([self.remaining, size])
        self.sent = np.concatenate([self.sent, zeros])
        self.rate = np.concatenate([self.rate, zeros])
        self.max_rate = np.concatenate([self.max_rate, np.full(num_flows, max_rate)])
        self.last_update = np.concatenate([self.last_update, np.full(num_flows, now)])
        self.batch_id = np.concatenate([self.batch_id, np.full(num_flows, batch_id, np.int64)])
        self.batch_index = np.concatenate([self.batch_index, np.arange(num_flows)])
        self.cpu_per_byte = np.concatenate([self.cpu_per_byte, np.full(num_flows, cpu_per_byte)])

    def remove(self, is_removed: BoolArray) -> None:
        """Remove the flows where `is_removed` is true."""
        keep = ~is_removed
        self.flows = select_flows(self.flows, np.flatnonzero(keep))
        for name in ("size", "max_rate", "remaining", "sent"):
            setattr(self, name, getattr(self, name)[keep])
        for name in ("last_update", "rate", "batch_id", "batch_index", "cpu_per_byte"):
            setattr(self, name, getattr(self, name)[keep])

    def end_times(self) -> FloatArray:
        """Return the end time of each flow at its current rate."""
        with np.errstate(divide="ignore", invalid="ignore"):
            ends: FloatArray = self.last_update + self.remaining / self.rate
        ends[self.rate <= 0] = np.inf
        return ends

    def bytes_sent(self, now: Seconds) -> FloatArray:
        """Return the bytes that each flow has sent on its busiest link until `now`."""
        sent_since = np.zeros(len(self)) + self.rate * (now - self.last_update)
        return np.minimum(self.sent + sent_since, self.size)

    def set_rates(self, indices: IntArray, rates: FloatArray, now: Seconds) -> None:
        """Set the rates of some flows from `now` on; unchanged flows are not touched."""
        is_new = rates != self.rate[indices]
        indices = indices[is_new]
        rates = rates[is_new]
        sent_since = self.rate[indices] * (now - self.last_update[indices])
        self.remaining[indices] = np.maximum(self.remaining[indices] - sent_since, 0.0)
        self.sent[indices] += sent_since
        self.last_update[indices] = now
        self.rate[indices] = rates

    def cpu_demand(self) -> Count:
        """Return the number of CPU cores that the flows keep busy."""
        hop_demand = np.repeat(self.rate * self.cpu_per_byte, np.diff(self.flows.offsets))
        return float(hop_demand @ self.flows.fraction)

    def sum_by_link(self, amounts: FloatArray, num_links: int) -> FloatArray:
        """Spread one amount per flow over its links, and return the sum on each link."""
        hop_amounts = np.repeat(amounts, np.diff(self.flows.offsets))
        return segment_sum(self.flows.link, hop_amounts * self.flows.fraction, num_links)


def build_single_flow(
    links: IntArray, sizes: FloatArray, weight: Count
) -> tuple[Flows, FloatArray]:
    """Build one flow from its bytes per link; also return the bytes on its busiest link."""
    if _has_duplicates(links):
        raise ValueError("a link appears twice in one job; sum its bytes")
    link = links[sizes > 0]
    size = sizes[sizes > 0]
    peak_bytes = size.max(initial=0.0)
    fraction = size / peak_bytes if len(link) else size
    flow = Flows(np.array([0, len(link)]), link, fraction, np.array([weight], np.float64))
    return flow, np.array([peak_bytes])


def _has_duplicates(links: IntArray) -> bool:
    """Return whether a link appears twice, without sorting a possibly long array."""
    positions = np.arange(len(links))
    last_position = np.empty(links.max(initial=-1) + 1, np.int64)
    last_position[links] = positions
    return bool((last_position[links] != positions).any())


def select_flows(flows: Flows, indices: IntArray) -> Flows:
    """Return the flows at `indices`, in that order."""
    _, positions = expand_groups(flows.offsets, indices)
    offsets = np.zeros(len(indices) + 1, np.int64)
    np.cumsum(flows.offsets[indices + 1] - flows.offsets[indices], out=offsets[1:])
    return Flows(offsets, flows.link[positions], flows.fraction[positions], flows.weight[indices])


def connected_flows(flows: Flows, links: BoolArray) -> BoolArray:
    """Return a mask of the flows that reach the masked `links` through shared links."""
    is_connected: BoolArray = np.zeros(len(flows.weight), bool)
    is_reached = links.copy()
    hops_per_flow = np.diff(flows.offsets)
    while True:
        # `reduceat` is wrong for empty segments, so every flow must have a link.
        new_is_connected: BoolArray = np.logical_or.reduceat(
            is_reached[flows.link], flows.offsets[:-1]
        )
        if new_is_connected.all() or np.array_equal(new_is_connected, is_connected):
            return new_is_connected
        is_connected = new_is_connected
        is_reached[flows.link[np.repeat(is_connected, hops_per_flow)]] = True


def capped_fair_rates(flows: Flows, max_rate: FloatArray, bandwidth: FloatArray) -> FloatArray:
    """Return the max-min fair rates of flows, each at most its `max_rate`.

    A finite cap is modelled as a private link of the flow.
    """
    link = flows.link
    capacity = bandwidth
    if len(capacity) > 2 * len(link):  # drop idle links, so that few flows stay cheap
        is_used = np.zeros(len(capacity), bool)
        is_used[link] = True
        link = (np.cumsum(is_used) - 1)[link]
        capacity = capacity[is_used]
    offsets = flows.offsets
    fraction = flows.fraction
    capped = np.flatnonzero(np.isfinite(max_rate))
    if len(capped):
        link = np.insert(link, offsets[capped + 1], len(capacity) + np.arange(len(capped)))
        fraction = np.insert(fraction, offsets[capped + 1], 1.0)
        capacity = np.concatenate([capacity, max_rate[capped]])
        offsets = offsets.copy()
        offsets[1:] += np.cumsum(np.isfinite(max_rate))
    return fair_rates(Flows(offsets, link, fraction, flows.weight), capacity)
