"""The network on which a profile's links or runs were measured.

Fitted constants are shares of a line rate. With the network that they were fitted on, they are an
absolute rate, which `timing/measured_network_rates.py` carries over to the network of any other
plan.
"""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple

from pydantic import Field

from rehearsal.parsing.toml_section import Quantity, Section
from rehearsal.units import BytesPerSecond, Ratio

MIN_PLAUSIBLE_SHARE: Ratio = 0.5
"""If a measurement reaches less of a guessed line rate, the guess was probably too high."""

_MAX_MEASURED_RANGE: Ratio = 1.4  # a wider `time_range` leaves the rate open
_Count = Annotated[int, Field(ge=1, le=2**24)]
_Speedup = Annotated[float, Field(ge=1e-5, le=1)]
_Slowdown = Annotated[float, Field(ge=1, le=1e5)]
_TimeRange = Annotated[tuple[_Speedup, _Slowdown], Field(strict=False)]  # TOML gives a list


class MeasuredNetwork(Section):
    """The `[cluster]` of a measurement between nodes.

    Fields:
        link: Empty for the device's default.
        device, gpus_per_node, nics_per_node: None if they are unknown.
        nodes: The most nodes that took part.
        bandwidth, latency: What the user stated of the link, if anything.
        is_link_stated, is_nic_count_stated: False for a value that was only assumed.
        is_absolute: False if the line rate is unknown, or a run hardly depends on the network. Such
            a fit is a share of any line rate.
        rate: About what each node sent, from which a plan's default number of NICs follows.
        pattern, size: The collective among all GPUs that took most of the time, if its time may
            mean another rate on other NICs. Their latency differs, and NCCL may choose a tree.
        nic_rate: The rate that a benchmark's efficiencies are shares of: the line rate of a NIC,
            or that of the device's PCIe slots.
        shortest_time: That of a benchmark's fastest collective, which includes the link's latency.
        time_range: The factors on the fitted time per byte that the measurement cannot rule out.
            They are far from 1 if it hardly depends on the network.
    """

    link: str
    device: str | None = None
    nodes: _Count
    gpus_per_node: _Count | None = None
    nics_per_node: _Count | None = None
    bandwidth: Annotated[float | None, Quantity("B/s")] = None
    latency: Annotated[float | None, Quantity("s", is_positive=False)] = None
    is_link_stated: bool = False
    is_nic_count_stated: bool = False
    is_absolute: bool = False
    rate: Annotated[float | None, Quantity("B/s")] = None
    pattern: Literal["all-reduce", "all-gather"] = "all-reduce"
    size: Annotated[float | None, Quantity("B")] = None
    nic_rate: Annotated[float | None, Quantity("B/s")] = None
    shortest_time: Annotated[float | None, Quantity("s")] = None
    time_range: _TimeRange = (1.0, 1.0)

    @property
    def is_line_rate_stated(self) -> bool:
        """Whether the user named the line rate of a NIC, by its link or its bandwidth."""
        return self.is_link_stated or self.bandwidth is not None

    @property
    def is_lower_bound(self) -> bool:
        """Whether the measurement hardly depends on the network, and so only bounds its rate."""
        fast, slow = self.time_range
        return slow / fast > _MAX_MEASURED_RANGE


RateOutcome = Literal["measured", "kept", "capped", "scaled", "share", "unused"]
"""What became of a measured rate on a plan's network.

measured: That network may well be the measured one.
kept: It is faster, but the line rate of the measurement is unknown.
capped, scaled: Its line rate is below the measured rate, or above a stated line rate.
share: The fit is not absolute, and moved with the line rate.
unused: It is of another kind.
"""


class FollowedRate(NamedTuple):
    """A measurement, its rate per node and direction, and what a prediction made of it."""

    network: MeasuredNetwork
    rate: BytesPerSecond
    outcome: RateOutcome
