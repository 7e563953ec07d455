"""Others at work on the same machine while one is measured.

Cores share caches, memory and the heat that they may give off, so that a kernel takes
longer while its neighbours compute too, even by the clock of its own thread. Ranks that
run on all cores at once are predicted from kernels that were measured under such load.
"""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.synchronize import Semaphore

from rehearsal.calibration.machine.clock import Clock
from rehearsal.calibration.machine.shapes import GRIDS
from rehearsal.calibration.machine.sweep import Sweep
from rehearsal.calibration.measuring_conditions import quieten
from rehearsal.simulator.process.child_process import deaf_children, run_as_child
from rehearsal.topologies.units import Count, Seconds

_PATIENCE: Seconds = 60.0  # for torch to be loaded


@contextmanager
def under_load(others: Count, grid: str) -> Iterator[None]:
    """Have other processes measure the same, over and over, inside a block.

    Args:
        others: processes beside this one [1].
        grid: which sizes they compute, a name of `shapes.GRIDS`.
    """
    context = multiprocessing.get_context("spawn")
    with deaf_children():
        begun = context.Semaphore(0)  # whose tracker is a process too
    processes = [
        context.Process(target=run_as_child, args=(__name__, "_work", grid, begun), daemon=True)
        for _ in range(int(others))
    ]
    try:
        with deaf_children():
            for process in processes:
                process.start()
        for _ in processes:
            begun.acquire(timeout=_PATIENCE)
        yield
    finally:
        for process in processes:
            if process.pid is not None:
                process.kill()
                process.join()


def _work(grid: str, begun: Semaphore) -> None:
    """Compute until killed."""
    quieten()
    begun.release()
    while True:
        Sweep(clock=Clock("cpu"), say=_hear).run(GRIDS[grid])


def _hear(_: str) -> None:
    """Say nothing."""
