"""When each worker ends its cycles of steps, which shows whether they are periodic or noisy."""

from __future__ import annotations

from array import array
from itertools import pairwise
from math import isclose, sqrt
from statistics import fmean, stdev

from rehearsal.units import Ratio, Seconds

_NUM_EQUAL_CYCLES = 4  # establish a steady state
_CYCLE_TOLERANCE: Ratio = 1e-8  # allows for the rounding of a late clock
_NUM_BATCHES = 5  # few, so that they are long and nearly independent
_DURATION_TOLERANCE: Ratio = 0.02  # bounds the error of a worker's weight in the mean staleness


class CycleLog:
    """The time and the useful steps of each worker at the end of each of its cycles."""

    def __init__(self, num_workers: int) -> None:
        self._times = [array("d") for _ in range(num_workers)]
        self._steps = [array("q") for _ in range(num_workers)]

    def add(self, worker_index: int, time: Seconds, useful_steps: int) -> None:
        """Record the end of a worker's cycle."""
        self._times[worker_index].append(time)
        self._steps[worker_index].append(useful_steps)

    @property
    def is_periodic(self) -> bool:
        """Whether the last cycles of all workers took one and the same time.

        Workers with different cycle times drift against each other, and may yet collide.
        """
        if len(self._times[0]) <= _NUM_EQUAL_CYCLES:
            return False
        cycle_time = self._times[0][-1] - self._times[0][-2]
        return all(
            len(times) > _NUM_EQUAL_CYCLES
            and all(
                isclose(end - start, cycle_time, rel_tol=_CYCLE_TOLERANCE)
                for start, end in pairwise(times[-_NUM_EQUAL_CYCLES - 1 :])
            )
            for times in self._times
        )

    @property
    def shows_error(self) -> bool:
        """Whether every worker has completed at least two cycles, which can differ."""
        return all(len(times) > 2 for times in self._times)

    @property
    def is_balanced(self) -> bool:
        """Whether all workers were measured for about as many cycles, or for about as long.

        Slow workers end their warm-up late, so a short simulation gives the fast ones too much
        weight.
        """
        counts = [len(times) for times in self._times]
        if max(counts) - min(counts) <= 1:
            return True
        durations = [times[-1] - times[0] if times else 0.0 for times in self._times]
        return isclose(min(durations), max(durations), rel_tol=_DURATION_TOLERANCE)

    def estimate_relative_error(self) -> Ratio:
        """Return the relative standard error of the throughput, by the method of batch means.

        A throughput that is still drifting differs between batches too, and so counts as an error.
        """
        rates = [0.0] * _NUM_BATCHES
        for times, steps in zip(self._times, self._steps, strict=True):
            num_cycles = len(times) - 1
            for batch in range(_NUM_BATCHES if num_cycles > 0 else 0):
                start = num_cycles * batch // _NUM_BATCHES
                end = max(num_cycles * (batch + 1) // _NUM_BATCHES, start + 1)
                rates[batch] += (steps[end] - steps[start]) / (times[end] - times[start])
        return stdev(rates) / fmean(rates) / sqrt(_NUM_BATCHES) if any(rates) else 0.0
