"""The timing of a kernel sequence on the device and on the host that launches it.

The host launches kernels in order. The device runs each kernel once it is launched and the previous
one has finished. With the fields of `OpTiming`, this reduces to

    device end = max(device ready + device_time, host start + end_if_idle)
    host end = host start + host_time

Two timings combine into one, so a whole pipeline stage is timed exactly without simulating its
kernels.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import astuple, dataclass, replace

from rehearsal.simulator.formulas.scalar_or_array import maximum, minimum
from rehearsal.units import Count, Ratio, Seconds


# Never mutated, but not frozen: a frozen dataclass is four times slower to create.
@dataclass(slots=True)
class OpTiming:
    """The timing of a sequence of kernels and messages on one rank.

    Fields:
        device_time: Sum of the device times of all items.
        end_if_idle: Time from the first launch to the last item's end, if the device starts idle.
        host_time: Host time to launch all items.
        compute_time: The kernels' part of `device_time`.
        comm_time: The rest: messages, and the slowdown of kernels that overlap them.
        overlapped_time: The part of `compute_time` that overlaps one of the messages.
        flight_time: How long after the end an asynchronous send, the last item, arrives.
    """

    device_time: Seconds
    end_if_idle: Seconds
    host_time: Seconds
    compute_time: Seconds
    comm_time: Seconds
    overlapped_time: Seconds = 0.0
    flight_time: Seconds = 0.0

    def followed_by(self, other: OpTiming) -> OpTiming:
        """Return the combined timing of these kernels followed by those of `other`."""
        return concat_timings((self, other))

    def overlapped_with(self, other: OpTiming, slowdown: Ratio = 0.0) -> OpTiming:
        """Return the timing of this message overlapped with the kernels `other`.

        The kernels are launched after the message, and later work waits for both. With slowdown κ,
        message time m and kernel time c, the kernels complete m / (1 + κ) of their work during the
        message and then continue at full rate:

        device_time = max(m, m + c - m / (1 + κ)) = max(m, c + m · κ / (1 + κ))
        """
        overlapped_work = self.device_time / (1.0 + slowdown)
        device_time = maximum(
            self.device_time, other.device_time + (self.device_time - overlapped_work)
        )
        end_if_idle = maximum(self.end_if_idle, self.host_time + other.end_if_idle)
        return OpTiming(
            device_time,
            maximum(end_if_idle, self.host_time + device_time),
            self.host_time + other.host_time,
            other.compute_time,
            device_time - other.compute_time,
            minimum(overlapped_work, other.compute_time),
        )

    def slowed_by(self, factor: Ratio) -> OpTiming:
        """Return the timing on a node whose GPU and host both take `factor` times as long."""
        return OpTiming(*(factor * time for time in astuple(self)))

    def repeat(self, count: Count) -> OpTiming:
        """Return the timing of `count` ≥ 1 consecutive repetitions.

        Each further repetition adds max(device_time, host_time), because the slower of device and
        host sets the pace.
        """
        return OpTiming(
            count * self.device_time,
            self.end_if_idle + (count - 1) * maximum(self.device_time, self.host_time),
            count * self.host_time,
            count * self.compute_time,
            count * self.comm_time,
            count * self.overlapped_time,
            self.flight_time,
        )


def concat_timings(timings: Iterable[OpTiming]) -> OpTiming:
    """Return the combined timing of kernel sequences that run one after another."""
    device_time = end_if_idle = host_time = compute_time = comm_time = overlapped_time = 0.0
    flight_time = 0.0
    for timing in timings:
        # Must come first: it needs the host time before this sequence.
        end_if_idle = maximum(end_if_idle + timing.device_time, host_time + timing.end_if_idle)
        device_time = device_time + timing.device_time
        host_time = host_time + timing.host_time
        compute_time = compute_time + timing.compute_time
        comm_time = comm_time + timing.comm_time
        overlapped_time = overlapped_time + timing.overlapped_time
        flight_time = timing.flight_time
    return OpTiming(
        device_time, end_if_idle, host_time, compute_time, comm_time, overlapped_time, flight_time
    )


def kernel_timing(device_time: Seconds, host_time: Seconds) -> OpTiming:
    """Build the `OpTiming` of one kernel from its device time and host launch time."""
    return OpTiming(device_time, host_time + device_time, host_time, device_time, 0.0)


def message_timing(device_time: Seconds, host_time: Seconds) -> OpTiming:
    """Build the `OpTiming` of one message that runs on the compute stream."""
    return OpTiming(device_time, host_time + device_time, host_time, 0.0, device_time)


def make_blocking(timing: OpTiming) -> OpTiming:
    """Return the timing of a kernel or message that the host waits for.

    The host time then includes the device time, so nothing is launched ahead. Pipeline sends are
    not timed this way: both ends wait anyway, and waiting twice overestimates BigScience's step
    times by 13 %.
    """
    return replace(timing, host_time=timing.host_time + timing.device_time)
