"""Loss against simulated time, and what follows from it."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from rehearsal.topologies.units import PerSecond, Seconds

_SETTLED = 20  # the loss in the end is the mean of one in so many points, the last


class Point(NamedTuple):
    """How far a run was at some moment.

    Fields:
        time: of the clock [s].
        updates: of what workers share [1].
        samples: that workers have computed gradients of [1].
        loss: over all samples of the problem [1].
    """

    time: Seconds
    updates: int
    samples: int
    loss: float


@dataclass(frozen=True, slots=True, eq=False)
class Curve:
    """What a run has learnt, and when.

    Fields:
        points: in order of time, the first before any step.
        updates_per_s: hardware efficiency: updates of what workers share [1/s].
        samples_per_s: that workers compute gradients of [1/s].
        diverged_at: when the loss was out of bounds; None if it never was [s].
    """

    points: Sequence[Point]
    updates_per_s: PerSecond
    samples_per_s: PerSecond
    diverged_at: Seconds | None = None

    @property
    def final_loss(self) -> float:
        """Mean loss of the last points [1]."""
        count = max(len(self.points) // _SETTLED, 1)
        return sum(point.loss for point in self.points[-count:]) / count

    def reaches(self, target: float) -> Point | None:
        """First point whose loss is no higher than a target, None if there is none."""
        return next((point for point in self.points if point.loss <= target), None)

    def holds(self, target: float) -> bool:
        """Whether the run ends with a loss no higher than a target."""
        return self.diverged_at is None and self.final_loss <= target

    def loss_at(self, time: Seconds) -> float:
        """Loss of the last point before some moment [1]."""
        place = bisect_right(self.points, time, key=lambda point: point.time)
        return self.points[max(place - 1, 0)].loss

    def to_json(self) -> dict[str, Any]:
        """Plain data: a list for each field."""
        times, updates, samples, losses = zip(*self.points, strict=True)
        return {
            "time_s": list(times),
            "updates": list(updates),
            "samples": list(samples),
            "loss": list(losses),
        }
