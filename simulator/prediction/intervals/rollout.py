"""The prediction interval of an RL step, which is based on only a few published runs.

`tests/calibration/test_rl_accuracy.py` checks it against the score files.
"""

from __future__ import annotations

from rehearsal.simulator.prediction.intervals.published import Interval
from rehearsal.topologies.units import Ratio

_BOUNDS: tuple[Ratio, Ratio] = (-0.38, 0.7)
"""The published runs took 0.73 to 1.41 times the prediction. The interval is 1.5 times as wide on
a log scale, because errors will be larger for other frameworks and for guessed response lengths."""


def rollout_interval() -> Interval:
    """Return the 90 % interval. It counts as assumed, because three sources cannot establish it."""
    return Interval("rollout", *_BOUNDS, is_measured=False)
