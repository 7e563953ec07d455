"""Keep the other CPU cores busy while kernels are benchmarked.

Cores share caches, memory bandwidth and a thermal budget, so a kernel is slower, even in thread
time, while other cores compute. Jobs with a rank on every core are predicted from kernels measured
under such load.
"""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.synchronize import Semaphore

from rehearsal.calibration.environment import reduce_timing_noise
from rehearsal.calibration.machine.benchmark_grids import GRIDS
from rehearsal.calibration.machine.kernel_sweep import KernelSweep
from rehearsal.calibration.machine.timer import BenchmarkTimer
from rehearsal.simulator.process.child_process import block_termination_signals, run_as_child
from rehearsal.topologies.units import Count, Seconds

_STARTUP_TIMEOUT: Seconds = 60.0  # for importing torch


@contextmanager
def background_load(num_processes: Count, grid: str) -> Iterator[None]:
    """Run the benchmark grid in a loop in other processes while in the context."""
    context = multiprocessing.get_context("spawn")
    with block_termination_signals():
        started = context.Semaphore(0)  # starts the resource tracker, another child
    processes = [
        context.Process(
            target=run_as_child, args=(__name__, "_run_benchmarks", grid, started), daemon=True
        )
        for _ in range(int(num_processes))
    ]
    try:
        with block_termination_signals():
            for process in processes:
                process.start()
        for _ in processes:
            started.acquire(timeout=_STARTUP_TIMEOUT)
        yield
    finally:
        for process in processes:
            if process.pid is not None:
                process.kill()
                process.join()


def _run_benchmarks(grid: str, started: Semaphore) -> None:
    """Run benchmarks until killed."""
    reduce_timing_noise()
    started.release()
    while True:
        KernelSweep(timer=BenchmarkTimer("cpu"), log=_discard_log).run(GRIDS[grid])


def _discard_log(_: str) -> None:
    """Ignore a progress message."""
