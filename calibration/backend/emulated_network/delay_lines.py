"""Cables with latency, whose frames pass through user space and so need no netem.

Each end of such a cable is a tap device. One thread reads the frames that leave an end, after its
traffic shaper, and writes them to the other end when they are due.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import time
from contextlib import suppress
from heapq import heappop, heappush
from itertools import count
from typing import NoReturn

# From linux/if_tun.h.
_TUNSETIFF = 0x400454CA
_IFF_TAP = 0x0002
_IFF_NO_PI = 0x1000
_MAX_FRAME_BYTES = 65_536


class DelayLines:
    """The tap devices of all cables with latency."""

    def __init__(self) -> None:
        """Start without cables."""
        self._epoll = select.epoll()
        self._far_ends: dict[int, tuple[int, float]] = {}  # with the delay to each [s]

    def connect(self, tap: int, other_tap: int, delay: float) -> None:
        """Join two results of `open_tap` with a one-way delay [s]. Call this before `forward`."""
        self._far_ends |= {tap: (other_tap, delay), other_tap: (tap, delay)}
        for fd in (tap, other_tap):
            self._epoll.register(fd, select.EPOLLIN)

    def forward(self) -> NoReturn:
        """Deliver each frame when it is due, for as long as the process lives."""
        in_flight: list[tuple[float, int, int, bytes]] = []
        sequence_numbers = count()
        while True:
            timeout = max(in_flight[0][0] - time.monotonic(), 0.0) if in_flight else None
            # The timeout of epoll itself is rounded up to milliseconds.
            select.select([self._epoll], [], [], timeout)
            for tap, _ in self._epoll.poll(0):
                far_end, delay = self._far_ends[tap]
                frame = os.read(tap, _MAX_FRAME_BYTES)
                due = time.monotonic() + delay
                heappush(in_flight, (due, next(sequence_numbers), far_end, frame))
            while in_flight and in_flight[0][0] <= time.monotonic():
                *_, far_end, frame = heappop(in_flight)
                with suppress(OSError):  # an end that is down loses the frame
                    os.write(far_end, frame)


def open_tap(name: str) -> int:
    """Create a tap device in this thread's network namespace, and return its file descriptor."""
    fd = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(fd, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TAP | _IFF_NO_PI))
    return fd
