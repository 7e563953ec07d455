"""Generate the `tc` commands that limit a link to its bandwidth.

A *fair* link is an htb token bucket with one class per pair of hosts. It serves the pairs
round-robin, so an aggressive sender gains nothing. Short packets have priority, or ACKs would queue
behind the reverse traffic. A *first-come* link is a single tbf queue, and TCP decides how it is
shared.

Limits: fairness holds between pairs of hosts. The connections of one pair share a FIFO queue.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple

from rehearsal.units import BytesPerSecond, Count, Ratio, convert_to_unit

Queueing = Literal["fair", "first-come"]

_ETHERNET_HEADER_BYTES = 14  # as the kernel counts them
_TCP_IP_HEADER_BYTES = 52  # IPv4, TCP and timestamps
# htb class IDs. Class 1 is the whole link.
_DEFAULT_CLASS = 2  # packets that match no filter
_SHORT_PACKET_CLASS = 3  # packets below 128 bytes
_FIRST_PAIR_CLASS = 16


class TrafficShaping(NamedTuple):
    """Traffic shaping and TCP settings for all links.

    Fields:
        mtu: Large packets cost less CPU per byte, which lets the machine keep several links at full
            rate [B].
        burst: Token bucket size, at least two packets [B].
        queue_length: Packets per link, or per pair of hosts on a fair link.
        tcp_window: TCP's send buffer per flow, beyond what the latency of its route needs [B].
        congestion_control: `reno`, `cubic` or another algorithm of the kernel.
        num_retries: TCP retries on a dead link. A connection fails after about 0.4 s · 2^retries.
    """

    queueing: Queueing = "fair"
    mtu: int = 9_000
    burst: int = 20_000
    queue_length: int = 2_000
    tcp_window: int = 262_144
    congestion_control: str = "reno"
    num_retries: Count = 4

    @property
    def payload_fraction(self) -> Ratio:
        """The fraction of the shaped rate that is TCP payload, ignoring ACKs."""
        return (self.mtu - _TCP_IP_HEADER_BYTES) / self.frame_bytes

    @property
    def frame_bytes(self) -> int:
        """The size of a full packet as the shaper counts it [B]."""
        return self.mtu + _ETHERNET_HEADER_BYTES


class ShapedLink(NamedTuple):
    """One direction of a cable, with the rate limit that `tc` applies to it.

    Fields:
        bandwidth: Rate limit [B/s].
        address_pairs: (sender, receiver) addresses of the traffic on this link.
    """

    interface: str
    bandwidth: BytesPerSecond
    address_pairs: Sequence[tuple[str, str]]


def build_tc_commands(link: ShapedLink, shaping: TrafficShaping) -> list[str]:
    """Return the `tc -batch` commands that shape a link."""
    generate_commands = _fair_commands if shaping.queueing == "fair" else _first_come_commands
    return list(generate_commands(link, shaping))


def _first_come_commands(link: ShapedLink, shaping: TrafficShaping) -> Iterable[str]:
    limits = f"burst {shaping.burst} limit {shaping.queue_length * shaping.frame_bytes}"
    yield (f"qdisc add dev {link.interface} root handle 1: tbf rate {_format_rate(link)} {limits}")


def _fair_commands(link: ShapedLink, shaping: TrafficShaping) -> Iterable[str]:
    interface = link.interface
    rate = _format_rate(link)
    bucket_options = f"burst {shaping.burst} cburst {shaping.burst} quantum {shaping.frame_bytes}"
    # With almost no guaranteed rate, classes borrow all bandwidth round-robin.
    class_options = f"htb rate 8kbit ceil {rate} {bucket_options}"
    pair_class_ids = range(_FIRST_PAIR_CLASS, _FIRST_PAIR_CLASS + len(link.address_pairs))
    classes = [
        (_DEFAULT_CLASS, 1),
        (_SHORT_PACKET_CLASS, 0),
        *((class_id, 1) for class_id in pair_class_ids),
    ]
    yield f"qdisc add dev {interface} root handle 1: htb default {_DEFAULT_CLASS:x}"
    yield (
        f"class add dev {interface} parent 1: classid 1:1 htb "
        f"rate {rate} ceil {rate} {bucket_options}"
    )
    for class_id, priority in classes:
        class_spec = f"dev {interface} parent 1:1 classid 1:{class_id:x}"
        yield f"class add {class_spec} {class_options} prio {priority}"
        yield f"qdisc add dev {interface} parent 1:{class_id:x} pfifo limit {shaping.queue_length}"
    filter_prefix = f"filter add dev {interface} parent 1: protocol ip"
    # Bytes 2-3 of the IP header are the total length; the mask matches lengths below 128.
    yield f"{filter_prefix} prio 1 u32 match u16 0 0xff80 at 2 flowid 1:{_SHORT_PACKET_CLASS:x}"
    for class_id, (sender, receiver) in zip(pair_class_ids, link.address_pairs, strict=True):
        pair_match = f"match ip src {sender}/32 match ip dst {receiver}/32"
        yield f"{filter_prefix} prio 2 u32 {pair_match} flowid 1:{class_id:x}"


def _format_rate(link: ShapedLink) -> str:
    return f"{round(convert_to_unit(link.bandwidth, 'B/s') * 8)}bit"
