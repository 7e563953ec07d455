"""Track the speed of a CPU core, so that timings taken at different moments can be compared.

A core's clock and the load on its sibling hyperthread change within seconds, on a cloud machine by
a quarter. A fixed reference kernel between the benchmarks shows the speed of the moment.
"""

from __future__ import annotations

import statistics
import time

import torch

from rehearsal.units import Ratio, Seconds

_WIDTH = 128  # the operands stay in the L2 cache, so the previous benchmark does not matter
_CALLS_PER_SAMPLE = 4
_NUM_INITIAL_SAMPLES = 5


class ReferenceKernel:
    """A small GEMM and normalization, whose time changes only with the core's speed."""

    def __init__(self) -> None:
        """Allocate the operands."""
        self._matrix = torch.linspace(-1, 1, _WIDTH**2).view(_WIDTH, _WIDTH)

    def __call__(self) -> None:
        """Run the kernels once."""
        torch.nn.functional.layer_norm(self._matrix @ self._matrix, (_WIDTH,))

    def measure(self) -> Seconds:
        """Return the thread time of one call with warm caches."""
        self()
        start = time.thread_time()
        for _ in range(_CALLS_PER_SAMPLE):
            self()
        return (time.thread_time() - start) / _CALLS_PER_SAMPLE


class CoreSpeed:
    """The slowdowns of a core since the start of a calibration.

    Fields:
        initial_time: The reference kernel's time at the start, which slowdowns refer to [s].
        slowdowns: All samples so far.
    """

    def __init__(self) -> None:
        """Time the reference kernel."""
        self._reference = ReferenceKernel()
        self.initial_time = statistics.median(
            self._reference.measure() for _ in range(_NUM_INITIAL_SAMPLES)
        )
        self.slowdowns: list[Ratio] = []

    def sample(self) -> Ratio:
        """Measure, record and return the present slowdown."""
        self.slowdowns.append(self._reference.measure() / self.initial_time)
        return self.slowdowns[-1]

    @property
    def mean_slowdown(self) -> Ratio:
        """The factor from times at the initial speed to times at the mean speed."""
        return statistics.fmean(self.slowdowns or [1.0])
