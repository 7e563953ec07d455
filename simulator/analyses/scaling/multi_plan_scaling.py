"""Run the same scaling sweep on several plans, for one table and one plot."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.named_variants import PLAN_KEY
from rehearsal.simulator.analyses.offers.offer_report import list_break_even_columns
from rehearsal.simulator.analyses.plan_lists import name_listed_plans
from rehearsal.simulator.analyses.reported import Publishable
from rehearsal.simulator.analyses.reproducing.question import Question
from rehearsal.simulator.analyses.scaling.answers.plans import list_missed_limits
from rehearsal.simulator.analyses.scaling.scaling_data import get_scans
from rehearsal.simulator.analyses.scaling.scaling_report import (
    build_bare_report,
    build_scaling_report,
    build_view,
    draw_scalings,
    list_sweep_effects,
    name_predicted_plans,
)
from rehearsal.simulator.analyses.scaling.scaling_result import Scaling
from rehearsal.simulator.analyses.scaling.sweep import SweepValues, sweep_plan
from rehearsal.simulator.analyses.scaling.sweep_offers import list_sweep_break_evens
from rehearsal.simulator.analyses.scaling.thresholds.record import (
    Threshold,
    list_thresholds,
)
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.reporting.plan_names import list_differing_keys
from rehearsal.simulator.output.table import build_row
from rehearsal.simulator.planning.parallelism_kinds import is_layout_key
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.variants import COUNT_KEYS
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.version import SCHEMA_VERSION

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class ScalingStudy(Publishable):
    """Result of `scale` for a list of plans: their scaling curves.

    Each plan has its own baseline, but plans that differ only in their layout share one.

    Fields:
        scalings: One result per plan, in order. The last one may be interrupted.
    """

    scalings: tuple[Scaling, ...]
    _question: Question | None = None

    @property
    def thresholds(self) -> tuple[Threshold, ...]:
        """As for `Scaling`; `at` also names the `plan`. Offers have their break-even prices."""
        prices = (each.threshold for each in list_sweep_break_evens(self.scalings))
        return (*list_thresholds(get_scans(self.scalings)), *prices)

    @property
    def is_interrupted(self) -> bool:
        """Whether the user interrupted the study before all points were predicted."""
        return any(scaling.is_interrupted for scaling in self.scalings)

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per sweep point of every plan, with the plan's name first.

        With limits and no swept key, `meets_limits` says whether a plan meets them all.
        """
        rows = [{PLAN_KEY: each.name, **row} for each in self.scalings for row in each.rows]
        if self.scalings[0].limits and not self.scalings[0].keys:
            view = build_view(self.scalings)
            missed = list_missed_limits(view.grid, view.limits)
            for row, point in zip(rows, view.grid.points.values(), strict=True):
                row["meets_limits"] = not missed[id(point)]
        if break_evens := list_sweep_break_evens(self.scalings):
            columns = list_break_even_columns(break_evens)
            for row, scaling in zip(rows, self.scalings, strict=True):
                row.update(build_row(columns, scaling.points[0]))
        # Only plans with `[run]` have its columns.
        empty_row = dict.fromkeys(_merge_column_names(rows))
        return [empty_row | row for row in rows]

    @property
    def assumptions(self) -> list[Assumption]:
        """What the plan leaves unstated, each with its effect on one row; predicted when read."""
        return [effect.assumption for effect in list_sweep_effects(self.scalings)]

    def text(self, *, energy: bool = False, explain: bool = False) -> str:
        """Return one report of all plans, as `Scaling.text` does for one."""
        return build_scaling_report(self.scalings, has_energy=energy, explain=explain).text(
            explain=explain
        )

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        return {
            "schema_version": SCHEMA_VERSION,
            "is_interrupted": self.is_interrupted,
            "rows": self.rows,
            "scalings": [scaling.to_json() for scaling in self.scalings],
            "thresholds": [threshold.to_json() for threshold in self.thresholds],
            "findings": self.findings.to_json(),
        }

    def _list_named_plans(self) -> tuple[dict[str, Plan], Engine]:
        """Return what `plot_timeline` draws."""
        return name_predicted_plans(self.scalings), self.scalings[0].engine

    @override
    def _name_base_plans(self) -> dict[str, Plan]:
        return {scaling.name: scaling.plan for scaling in self.scalings}

    @override
    def _draw(self) -> Figure:
        return draw_scalings(self.scalings)

    @override
    def __repr__(self) -> str:
        names = ", ".join(scaling.name for scaling in self.scalings)
        return f"<ScalingStudy: {names}, {sum(len(s.points) for s in self.scalings)} points>"

    @override
    def _build_report(self) -> Answer:
        return build_scaling_report(self.scalings, is_complete=True)

    @override
    def _build_bare_report(self) -> Answer:
        return build_bare_report(self.scalings)


def _merge_column_names(rows: Iterable[dict[str, Any]]) -> list[str]:
    """Return the names in all rows. One that earlier rows lack follows its own predecessor."""
    names: list[str] = []
    for row in rows:
        position = 0
        for name in row:
            if name not in names:
                names.insert(position, name)
            position = names.index(name) + 1
    return names


def run_study(
    plans: Sequence[Plan],
    over: SweepValues,
    engine: Engine = "event",
    *,
    on_progress: Callable[[ScalingStudy], None] | None = None,
    **options: Any,
) -> ScalingStudy:
    """Run the same sweep on each plan, with the `options` of `sweep_plan`.

    `on_progress` receives the partial result after each point.
    """
    scalings: list[Scaling] = []

    def report_progress(current: Scaling) -> None:
        if on_progress:
            on_progress(ScalingStudy(scalings=(*scalings, current)))

    for name, plan in zip(_name_plans(plans), plans, strict=True):
        keep = report_progress if on_progress else None
        scalings.append(sweep_plan(plan, over, engine, name=name, keep=keep, **options))
        if scalings[-1].is_interrupted:
            break
    _join_layouts(scalings)
    return ScalingStudy(scalings=tuple(scalings))


def _name_plans(plans: Sequence[Plan]) -> list[str]:
    """Name several plans, which know the files that they came from."""
    if len(plans) == 1:
        return [""]
    paths = [getattr(plan, "read_path", None) for plan in plans]
    return name_listed_plans(plans, [path and _shorten_path(path) for path in paths])


def _shorten_path(path: Path) -> Path:
    return path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path


def _join_layouts(scalings: Sequence[Scaling]) -> None:
    """Let the sweeps of plans that are layouts of one job share their baselines."""
    for scaling in scalings:
        # Weak scaling starts from the plan's own size, so there even a swept size is another job.
        replaces_size = not scaling.is_weak and not scaling.changed_keys.isdisjoint(COUNT_KEYS)
        ignored = COUNT_KEYS if replaces_size else ()
        peers: list[SweepPoint] = []
        for other in scalings:
            keys = list_differing_keys([scaling.plan, other.plan])
            if all(is_layout_key(key) or key in ignored for key in keys):
                peers += other.points
        if len(peers) > len(scaling.points):
            object.__setattr__(scaling, "_peers", tuple(peers))  # `replace` would read lazy notes
