"""What several plans have learnt: a table, a picture, and plain data."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.learning.curve import Curve
from rehearsal.simulator.output.reporting.columns import aligned, rate
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.topologies.units import format_quantity

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_NOTHING = "–"
_HEADINGS = (
    *("plan", "scheme", "workers", "lr", "loss", "time to target"),
    *("updates/s", "updates to target", "samples to target"),
)


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Learnt:
    """What the workers of a plan have learnt.

    Fields:
        plan: of the run.
        settings: values of it that are compared.
        workers: that compute gradients [1].
        rate: the best of those that were tried.
        curve: at these.
        others: every rate that was tried, with its curve; it ends where the best one
            has reached the target.
    """

    plan: Plan
    settings: Mapping[str, Any]
    workers: int
    rate: float
    curve: Curve
    others: tuple[tuple[float, Curve], ...]

    def to_json(self, target: float) -> dict[str, Any]:
        """Plain data in SI units.

        Args:
            target: loss that is waited for [1].
        """
        curve, reached = self.curve, self.curve.reaches(target)
        return {
            "plan": self.plan.title,
            "settings": dict(self.settings),
            "scheme": self.plan.synchronization.scheme,
            "workers": self.workers,
            "rate": self.rate,
            "diverged_at_s": curve.diverged_at,
            "final_loss": curve.final_loss,
            "time_to_target_s": reached and reached.time,
            "updates_to_target": reached and reached.updates,
            "samples_to_target": reached and reached.samples,
            "updates_per_s": curve.updates_per_s,
            "samples_per_s": curve.samples_per_s,
            "curve": curve.to_json(),
            "tried": [
                {"rate": rate, "diverged_at_s": tried.diverged_at} for rate, tried in self.others
            ],
        }


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Learning:
    """Result of `learn`: one loss curve per plan on the same task.

    Fields:
        problem: name of the task.
        target: the target loss.
        plans: the result of each plan, in the order given.
    """

    problem: str
    target: float
    plans: tuple[Learnt, ...]

    @property
    def panels(self) -> dict[str, dict[str, Learnt]]:
        """Results grouped by the swept values, then by plan title or scheme name.

        Duplicate names are numbered.
        """
        found: dict[str, dict[str, Learnt]] = {}
        for each in self.plans:
            panel = found.setdefault(", ".join(map(str, each.settings.values())), {})
            name = title = each.plan.title or each.plan.synchronization.scheme
            while name in panel:
                name = f"{title} ({len(panel) + 1})"
            panel[name] = each
        return found

    def text(self) -> str:
        """Return the table that `simulate learn` prints."""
        rows: list[tuple[str, ...]] = [("", *_HEADINGS)]
        for values, panel in self.panels.items():
            rows += [(values, *self._row(name, each)) for name, each in panel.items()]
        if len(self.panels) == 1:
            rows = [row[1:] for row in rows]
        heading = f"{self.problem}: loss against simulated time, target {self.target:g}"
        return "\n".join(
            [
                heading,
                *(
                    f"  {line}"
                    for line in aligned(rows, num_left=len(rows[0]) - len(_HEADINGS) + 2)
                ),
            ]
        )

    def _row(self, name: str, learnt: Learnt) -> tuple[str, ...]:
        curve, reached = learnt.curve, learnt.curve.reaches(self.target)
        loss, to_target = f"{curve.final_loss:.3g}", _NOTHING
        if curve.diverged_at is not None:
            loss = f"diverged at {format_quantity(curve.diverged_at, 's')}"
        if reached is not None:
            to_target = format_quantity(reached.time, "s")
        return (
            name,
            learnt.plan.synchronization.scheme,
            f"{learnt.workers:,}",
            f"{learnt.rate:.3g}",
            loss,
            to_target,
            rate(curve.updates_per_s),
            f"{reached.updates:,}" if reached else _NOTHING,
            f"{reached.samples:,}" if reached else _NOTHING,
        )

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        return {
            "schema_version": SCHEMA_VERSION,
            "problem": self.problem,
            "target": self.target,
            "plans": [each.to_json(self.target) for each in self.plans],
        }

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Plot loss against simulated time, and save the figure to `path` if given.

        Raises:
            UnknownFormat: the file extension of `path` is not supported.
        """
        from rehearsal.simulator.analyses.learning.drawing import draw_learning  # noqa: PLC0415 - matplotlib is heavy
        from rehearsal.simulator.output.plot.style import finished  # noqa: PLC0415 - same

        return finished(lambda: draw_learning(self), path)

    @override
    def __repr__(self) -> str:
        """One line; `text()` is the whole table."""
        return f"<Learning: {self.problem}, {len(self.plans)} plans>"
