"""The prediction interval of an RL step, and the little data behind it.

`tests/calibration/test_rl_accuracy.py` checks these figures against the score files.
"""

from __future__ import annotations

from rehearsal.simulator.prediction.intervals.published import Interval
from rehearsal.topologies.units import Ratio

NUM_RUNS, NUM_SOURCES = 23, 3
MEDIAN_ERROR: Ratio = 0.09
"""Of the step time, with the software parameters fitted without each run's source."""

_BOUNDS: tuple[Ratio, Ratio] = (-0.38, 0.7)
"""Those runs took 0.73 to 1.41 times the prediction. The bounds are 1.5 times as far on a log
scale, because other frameworks, and response lengths that are only guessed, must differ more."""


def rollout_interval() -> Interval:
    """Return the 90 % interval. It counts as assumed, because three sources cannot establish it."""
    return Interval("rollout", *_BOUNDS, is_measured=False)
