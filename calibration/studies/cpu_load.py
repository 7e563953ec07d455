"""Saturate every core with small GEMMs and count how many complete.

The drop in their throughput measures the CPU time of communication, whether it is charged to the
sender, to the receiver, or to interrupt handling.
"""

from __future__ import annotations

import os
import time
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from multiprocessing.connection import Connection
from typing import Any

import torch
from torch import multiprocessing

from rehearsal.calibration.emulation.setns import die_with_parent
from rehearsal.calibration.environment import reduce_timing_noise
from rehearsal.topologies.units import Count, Seconds

_STARTUP_TIMEOUT: Seconds = 60.0  # for importing torch
_GEMM_SIZE = 192  # about 0.3 ms, from a core's private cache


class LoadWorkers:
    """Handles to the load processes, one per core."""

    def __init__(self, pipes: list[Connection[Any, Any]]) -> None:
        """Store the pipes to the processes."""
        self._pipes = pipes
        self.num_cores = len(pipes)

    def count_completed(self, timestamps: Sequence[Seconds]) -> list[Count]:
        """Return the number of GEMMs completed between consecutive timestamps.

        Timestamps are from `time.monotonic`. Each call clears the workers' history.
        """
        for pipe in self._pipes:
            pipe.send(tuple(timestamps))
        counts_by_worker = [pipe.recv() for pipe in self._pipes]
        return [float(sum(counts)) for counts in zip(*counts_by_worker, strict=True)]


@contextmanager
def saturate_cores() -> Iterator[LoadWorkers]:
    """Keep every core of this machine busy while in the context."""
    context = multiprocessing.get_context("spawn")
    pipe_pairs = [context.Pipe() for _ in os.sched_getaffinity(0)]
    processes = [
        context.Process(target=_run_gemm_loop, args=(os.getpid(), child_end), daemon=True)
        for _, child_end in pipe_pairs
    ]
    try:
        for process, (_, child_end) in zip(processes, pipe_pairs, strict=True):
            process.start()
            child_end.close()  # so that the child's exit gives EOF
        for parent_end, _ in pipe_pairs:
            if not parent_end.poll(_STARTUP_TIMEOUT):
                raise TimeoutError("the background CPU load processes did not start")
            parent_end.recv()
        yield LoadWorkers([parent_end for parent_end, _ in pipe_pairs])
    finally:
        for process in processes:
            if process.pid is not None:
                process.kill()
                process.join()


def _run_gemm_loop(parent_pid: int, pipe: Connection[Any, Any]) -> None:
    """Run GEMMs until killed, answering queries about their completion times."""
    die_with_parent(parent_pid)
    reduce_timing_noise()
    left, right = torch.rand(_GEMM_SIZE, _GEMM_SIZE), torch.rand(_GEMM_SIZE, _GEMM_SIZE)
    completion_times: list[Seconds] = []
    pipe.send("ready")
    while True:
        torch.mm(left, right)
        completion_times.append(time.monotonic())
        if pipe.poll():
            indices = [bisect_left(completion_times, timestamp) for timestamp in pipe.recv()]
            pipe.send([after - before for before, after in pairwise(indices)])
            completion_times.clear()
