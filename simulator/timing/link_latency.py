"""What a link's stated latency adds to the latencies of its fit.

A fit already includes some latency, and a plan adds only the rest:

* A built-in fit includes the data sheet's latency. So does a fit to runs or to large messages,
  which cannot tell latency from bandwidth, and a fit without a record of its network.
* A benchmark of small messages includes any latency up to its shortest time.
* If the user stated the benchmark's latency, the fit was made on top of that value. It is then the
  default of every plan.

All code that times a message reads the result from `resolve_latency`. Edges of a graph and links
between sites have latencies of their own, which routes add to it.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.formulas.scalar_or_array import maximum
from rehearsal.simulator.profiles.profile import LinkFit, Profile
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Link
from rehearsal.units import Ratio, Seconds, parse_quantity

# Assumed. With 1 to 5 ms, rings on 16 nodes of 8 GPUs wait only for the mean latency of their hops
# (calibration/published/bagua-relaxed.csv), which is then at least 125 us.
_MAX_PACING_LATENCY = parse_quantity("100 us", "s")


class LinkLatency(NamedTuple):
    """The latency of a link under a profile, relative to the latencies of its fit.

    Fields:
        data_sheet: The latency of the link's type.
        added: What each step of a collective takes beyond the fit; negative for a shorter link.
        added_to_send: The same for a point-to-point message.
        beyond_benchmark: The part of `added` that the user's benchmark did not have.
        minimum: The stated latency, if a benchmark includes some of it. It bounds the times that
            the benchmark may not have measured: sends, and algorithms without a fit.
    """

    data_sheet: Seconds
    added: Seconds
    added_to_send: Seconds
    beyond_benchmark: Seconds = 0.0
    minimum: Seconds = 0.0

    @property
    def one_way(self) -> Seconds:
        """The time of an empty message that no library sends, and so no fit describes."""
        return max(self.data_sheet + self.added, self.minimum)

    @property
    def flight_time(self) -> Seconds:
        """The part of a collective's step during which the sender can go on.

        The fit's latency is mostly the software's time per message. What a plan adds to it is taken
        to be distance.
        """
        return max(self.added, 0.0)

    @property
    def pacing(self) -> Seconds:
        """The time per ring step that an added latency imposes; 0 if none is added."""
        if self.added <= 0:
            return 0.0
        return min(self.data_sheet + self.added, _MAX_PACING_LATENCY)

    def send_flight_time(self, transfer: Seconds) -> Seconds:
        """Return the `flight_time` of a send whose fit alone takes `transfer`."""
        if not self.minimum:
            return self.flight_time
        return max(self.flight_time, self.minimum - transfer)

    def beyond_model(self, included: Seconds) -> Seconds:
        """Return what a step between nodes takes beyond a model that assumes `included`."""
        latency = self.added + max(self.data_sheet - included, 0.0)
        if self.minimum:
            return max(latency, self.minimum - included)
        return latency

    def average_over_ring(self, hop: Seconds, inter_node_fraction: Ratio) -> Seconds:
        """Return a ring's step from an applied fit whose `hop` was measured as the ring's mean.

        Only the hops between nodes are longer than in the benchmark.
        """
        paced = min(self.beyond_benchmark, _MAX_PACING_LATENCY)
        mean = max(inter_node_fraction * self.beyond_benchmark, paced)
        return hop - self.beyond_benchmark + mean

    def apply_to(self, fit: LinkFit) -> LinkFit:
        """Return a fit with this latency.

        If `fit.waits` is nonzero, a collective pipelines its messages and pays the link's latency
        only that many times, instead of in every step.
        """
        if not (self.added or self.added_to_send or self.minimum or fit.waits):
            return fit
        transfer = maximum(fit.transfer + self.added_to_send, self.minimum)
        if fit.waits:
            start = fit.start + fit.waits * self.one_way
            return replace(fit, start=start, transfer=transfer)
        # A plan may state less than the data sheet, of which a fitted step need not contain all.
        start = maximum(fit.start + self.added, 0.0)
        hop = maximum(fit.hop + self.added, 0.0)
        return replace(fit, start=start, hop=hop, transfer=transfer)


def resolve_latency(link: Link, profile: Profile) -> LinkLatency:
    """Apply the module's rule to a link."""
    data_sheet = link.data_sheet_latency
    offset = link.latency_offset
    benchmark = profile.link_benchmarks.get(link.name)
    if benchmark is None:
        return LinkLatency(data_sheet, offset, offset)
    if benchmark.latency is not None:
        latency = link.latency if link.has_stated_latency else benchmark.latency
        added = latency - catalogue.get_link(benchmark.link).latency
        change = latency - benchmark.latency  # the fit's sends include the benchmark's latency
        return LinkLatency(data_sheet, added, change, max(change, 0.0), latency)
    if not link.has_stated_latency:
        return LinkLatency(data_sheet, 0.0, 0.0)
    if benchmark.shortest_time is None:
        return LinkLatency(data_sheet, offset, offset, max(offset, 0.0))
    added = max(link.latency - benchmark.shortest_time, 0.0)
    return LinkLatency(data_sheet, added, added, added, link.latency)
