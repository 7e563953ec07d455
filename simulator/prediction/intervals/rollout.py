"""The prediction interval of an RL step, and the little data behind it.

`tests/calibration/test_rl_accuracy.py` checks these figures against the score files.
"""

from __future__ import annotations

from rehearsal.simulator.prediction.intervals.published import Interval
from rehearsal.topologies.units import Ratio

NUM_RUNS, NUM_SOURCES = 23, 3
MEDIAN_ERROR: Ratio = 0.15
"""Of the step time, with the software parameters fitted without each run's source."""

_BOUNDS: tuple[Ratio, Ratio] = (-0.35, 0.8)


def rollout_interval() -> Interval:
    """Return the 90 % interval. It counts as assumed, because three sources cannot establish it."""
    return Interval("rollout", *_BOUNDS, is_measured=False)
