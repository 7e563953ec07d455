"""Flows that have their links to themselves and need only one timer each.

Most messages of a training step meet no other, so their end is known at their start. They become
ordinary flows only if another flow joins one of their links.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from rehearsal.simulator.engines.network.fair_rates import Flows
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Ratio, Seconds, SecondsPerByte


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class UncontendedFlow:
    """A flow that is alone on its links.

    Fields:
        size, max_rate: Bytes and rate limit on its busiest link.
        start, end: Times of its transfer if it stays alone.
        done: Event that triggers at its end.
    """

    flow: Flows
    size: Bytes
    max_rate: BytesPerSecond
    start: Seconds
    end: Seconds
    done: Any
    cpu_per_byte: SecondsPerByte = 0.0

    @property
    def link(self) -> IntArray:
        """The links that it crosses."""
        return self.flow.link

    @property
    def fraction(self) -> FloatArray:
        """The bytes on each link relative to the busiest link."""
        return self.flow.fraction

    @property
    def cpu_demand(self) -> Count:
        """The number of CPU cores that it keeps busy."""
        return float(self.cpu_per_byte * self.size * self.fraction.sum() / (self.end - self.start))

    def progress(self, now: Seconds) -> Ratio:
        """Return the fraction of its bytes that has been sent."""
        return (now - self.start) / (self.end - self.start)


class UncontendedFlows:
    """The active uncontended flows, indexed by link."""

    def __init__(self, num_links: int) -> None:
        self._flows: dict[int, UncontendedFlow] = {}
        self._next_id = 0
        self._flow_by_link = np.full(num_links, -1)

    def add(self, flow: UncontendedFlow) -> int:
        """Register a flow on its links and return its id."""
        flow_id, self._next_id = self._next_id, self._next_id + 1
        self._flows[flow_id] = flow
        self._flow_by_link[flow.link] = flow_id
        return flow_id

    def pop(self, flow_id: int) -> UncontendedFlow | None:
        """Remove and return a flow; None if it has become contended in the meantime."""
        flow = self._flows.pop(flow_id, None)
        if flow is not None:
            self._flow_by_link[flow.link] = -1
        return flow

    def ids_on_links(self, links: IntArray) -> list[int]:
        """Return the ids of the flows on any of these links."""
        if not self._flows:
            return []
        link_owners = np.unique(self._flow_by_link[links])
        flow_ids: list[int] = link_owners[link_owners >= 0].tolist()
        return flow_ids

    def cpu_demand(self) -> Count:
        """Return the number of CPU cores that the flows keep busy."""
        return sum(flow.cpu_demand for flow in self._flows.values() if flow.cpu_per_byte)

    def add_bytes_carried(self, total: FloatArray, now: Seconds) -> None:
        """Add the bytes that these flows have put on each link so far to `total`."""
        for flow in self._flows.values():
            total[flow.link] += flow.fraction * flow.size * flow.progress(now)
