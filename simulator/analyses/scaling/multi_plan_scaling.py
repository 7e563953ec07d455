"""Run the same scaling sweep on several plans, for one table and one plot."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.scaling.scaling_report import build_scaling_report, plot_scalings
from rehearsal.simulator.analyses.scaling.scaling_result import Scaling
from rehearsal.simulator.analyses.scaling.sweep import SweepValues, sweep_plan
from rehearsal.simulator.output.notebook import notebook_html
from rehearsal.simulator.output.reporting.dataframes import Tabular
from rehearsal.simulator.output.reporting.labels import plan_name
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.version import SCHEMA_VERSION

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class ScalingStudy(Tabular):
    """Result of `scale` for a list of plans: their scaling curves, each with its own baseline.

    Fields:
        scalings: One result per plan, in order. The last one may be interrupted.
    """

    scalings: tuple[Scaling, ...]

    @property
    def is_interrupted(self) -> bool:
        """Whether the user interrupted the study before all points were predicted."""
        return any(scaling.is_interrupted for scaling in self.scalings)

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per sweep point of every plan, with the plan's name first."""
        rows = [
            {"plan": plan_name(scaling.plan), **row}
            for scaling in self.scalings
            for row in scaling.rows
        ]
        # Only plans with `[run]` have its columns.
        empty_row = dict.fromkeys(name for row in rows for name in row)
        return [empty_row | row for row in rows]

    def text(self, *, energy: bool = False, explain: bool = False) -> str:
        """Return one report of all plans, as `Scaling.text` does for one."""
        return build_scaling_report(self.scalings, has_energy=energy, explain=explain).text()

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        return {
            "schema_version": SCHEMA_VERSION,
            "is_interrupted": self.is_interrupted,
            "scalings": [scaling.to_json() for scaling in self.scalings],
        }

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Plot the sweep with the plan as a further key, and save the figure to `path` if given.

        Raises:
            UnknownFormat: the file extension of `path` is not supported.
        """
        return plot_scalings(self.scalings, path)

    @override
    def __repr__(self) -> str:
        names = ", ".join(plan_name(scaling.plan) for scaling in self.scalings)
        return f"<ScalingStudy: {names}, {len(self.rows)} points>"

    @notebook_html
    def _repr_html_(self) -> str:
        return build_scaling_report(self.scalings).to_html()


def run_study(  # noqa: PLR0913 - as `scale`
    plans: Iterable[Plan],
    over: SweepValues,
    engine: Engine = "event",
    *,
    weak: bool = False,
    energy: bool = False,
    show: str | None = None,
    on: str | None = None,
    fresh: bool = False,
    on_progress: Callable[[ScalingStudy], None] | None = None,
) -> ScalingStudy:
    """Run the same `scale` sweep on each plan.

    `on_progress` receives the partial result after each point.

    Raises:
        PlanError: a key is unknown or has no values.
        NoCluster: the cluster at `on` cannot be reached.

    >>> run_study([alexnet, resnet], {"cluster.nodes": [1, 8]})  # doctest: +SKIP
    """
    scalings: list[Scaling] = []

    def report_progress(current: Scaling) -> None:
        if on_progress:
            on_progress(ScalingStudy(scalings=(*scalings, current)))

    for plan in plans:
        scalings.append(
            sweep_plan(
                plan,
                over,
                engine,
                weak=weak,
                energy=energy,
                show=show,
                on=on,
                fresh=fresh,
                keep=report_progress,
            )
        )
        if scalings[-1].is_interrupted:
            break
    return ScalingStudy(scalings=tuple(scalings))
