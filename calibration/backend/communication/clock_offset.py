"""Relate the monotonic clocks of ranks on several machines."""

from __future__ import annotations

import time

import torch
from torch import distributed

from rehearsal.calibration.backend.processes.rank_loop import RankContext
from rehearsal.units import Seconds

_NUM_CLOCK_PROBES = 8


def measure_clock_offset(rank_context: RankContext) -> Seconds:
    """Return how far rank 0's monotonic clock is ahead of this rank's; all ranks call this.

    As in NTP, the shortest of several round trips is taken to be symmetric.
    """
    clock = torch.zeros(1, dtype=torch.float64)
    if rank_context.rank == 0:
        for peer in range(1, rank_context.world_size):
            for _ in range(_NUM_CLOCK_PROBES):
                distributed.recv(clock, peer)
                distributed.send(clock.fill_(time.monotonic()), peer)
        return 0.0
    offset_by_round_trip = {}
    for _ in range(_NUM_CLOCK_PROBES):
        sent = time.monotonic()
        distributed.send(clock, 0)
        distributed.recv(clock, 0)
        received = time.monotonic()
        offset_by_round_trip[received - sent] = float(clock) - (sent + received) / 2
    return offset_by_round_trip[min(offset_by_round_trip)]
