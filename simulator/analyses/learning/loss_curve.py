"""Loss as a function of simulated time."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from rehearsal.units import PerSecond, Seconds

_FINAL_LOSS_DIVISOR = 20  # the final loss averages the last 1/20 of the points


class LossPoint(NamedTuple):
    """One point of a loss curve: simulated time, training progress and loss.

    Fields:
        updates: Updates of the shared parameters so far.
        samples: Samples processed by all workers so far.
        loss: Loss over the full dataset.
    """

    time: Seconds
    updates: int
    samples: int
    loss: float


@dataclass(frozen=True, slots=True, eq=False)
class LossCurve:
    """The loss curve and throughput of a training run.

    Fields:
        points: In time order. The first point precedes all steps.
        updates_per_s: Updates of the shared parameters per second.
        diverged_at: Time at which the loss diverged, or None.
    """

    points: Sequence[LossPoint]
    updates_per_s: PerSecond
    samples_per_s: PerSecond
    diverged_at: Seconds | None = None

    @property
    def final_loss(self) -> float:
        """Mean loss of the last 5 % of the points."""
        num_tail_points = max(len(self.points) // _FINAL_LOSS_DIVISOR, 1)
        return sum(point.loss for point in self.points[-num_tail_points:]) / num_tail_points

    def reaches(self, target: float) -> LossPoint | None:
        """Return the first point whose loss is at most `target`, or None."""
        return next((point for point in self.points if point.loss <= target), None)

    def has_converged(self, target: float) -> bool:
        """Whether the run ends with a loss of at most `target`."""
        return self.diverged_at is None and self.final_loss <= target

    def to_json(self) -> dict[str, Any]:
        """Return the times, update counts, sample counts and losses as JSON lists."""
        times, updates, samples, losses = zip(*self.points, strict=True)
        return {
            "time_s": list(times),
            "updates": list(updates),
            "samples": list(samples),
            "loss": list(losses),
        }
