"""The arrangement and the footnotes that the text, HTML and plot of a sweep share."""

from __future__ import annotations

from rehearsal.simulator.analyses.scaling.scaling_data import ScalingData
from rehearsal.simulator.analyses.scaling.sweep_axes import build_grid, list_axes
from rehearsal.simulator.analyses.scaling.ties import explain_ties
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, group_by_curve_label

_MAX_CURVES = 6  # with more, a grid replaces their plot and the sentence on each


class SweepView:
    """A sweep's grid, and why its points fail or tie.

    Args:
        numbers: The number of each footnote, if several sweeps share a table. New ones are added.

    Fields:
        grid: None for fewer than two categorical axes.
        has_curves: Whether there are several GPU counts, and few enough curves over them to plot.
        footnotes: Each reason once, after its number.
    """

    def __init__(self, scaling: ScalingData, numbers: dict[str, int] | None = None) -> None:
        self.scaling, points = scaling, scaling.points
        axes = list_axes(scaling.key_groups, points)
        self.grid, self._ties = build_grid(axes, points), explain_ties(axes, points)
        self._curves = group_by_curve_label(points)
        num_sizes = len({point.measures.devices for point in points if point.measures})
        self.has_curves = num_sizes > 1 and (not self.grid or len(self._curves) <= _MAX_CURVES)
        self._numbers = {} if numbers is None else numbers
        for point in points:
            for reason in self._list_reasons(point):
                self._numbers.setdefault(reason, len(self._numbers) + 1)
        self.footnotes = [f"[{number}] {reason}" for reason, number in self._numbers.items()]

    def list_conclusions(self, *, of_each_curve: bool = True) -> list[str]:
        """Return the overall answer, then that of each curve unless the grid replaces them."""
        prefixes = tuple(f"{label}: " for label in self._curves)
        lines = self.scaling.answer.splitlines()
        overall = [line for line in lines if not line.startswith(prefixes)]
        of_curves = [line for line in lines if line.startswith(prefixes)]
        return (
            overall + of_curves if (of_each_curve and self.has_curves) or not overall else overall
        )

    def list_headlines(self) -> list[str]:
        """Return the few lines of the answer that caption a plot."""
        lines = self.list_conclusions(of_each_curve=False)
        return [line for line in lines if not line.startswith(("Shortest run", "Longest run"))]

    def explain_ties(self, point: SweepPoint) -> str:
        """Return why a point ties with others; empty if it does not."""
        return " | ".join(self._ties.get(id(point), ()))

    def cite(self, point: SweepPoint) -> str:
        """Return the numbers of a point's footnotes, such as ` [1, 3]`."""
        numbers = sorted(map(self._numbers.__getitem__, self._list_reasons(point)))
        return f" {numbers}" if numbers else ""

    def _list_reasons(self, point: SweepPoint) -> list[str]:
        return [*filter(None, (point.reason or self.explain_ties(point)).split(" | "))]
