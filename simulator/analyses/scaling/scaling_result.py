"""The result of `scale`: its points, table rows and conclusion."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.efficiency_baselines import find_reference
from rehearsal.simulator.analyses.one_node_baseline import predict_on_one_node
from rehearsal.simulator.analyses.point_columns import (
    BREAKDOWN,
    CROSS_SITE_BYTES,
    JOB_COLUMNS,
    MEMORY,
    RUN_COLUMNS,
    UTILIZATION_COLUMNS,
    PointColumn,
    list_fit_columns,
    list_speed_columns,
    list_worker_columns,
)
from rehearsal.simulator.analyses.point_unknowns import ALL_UNKNOWNS, UNKNOWN_COLUMNS
from rehearsal.simulator.analyses.reported import Publishable
from rehearsal.simulator.analyses.reproducing.question import Question
from rehearsal.simulator.analyses.scaling.baseline_names import name_baseline
from rehearsal.simulator.analyses.scaling.differing_defaults import (
    list_kept_columns,
    list_sweep_defaults,
)
from rehearsal.simulator.analyses.scaling.exchange_columns import (
    ALGORITHM,
    ALGORITHM_TIMES,
    BYTES_SENT,
    EXCHANGE_COLUMNS,
    SPECTRAL_GAP,
)
from rehearsal.simulator.analyses.scaling.quantities import TIE_TOLERANCE, list_quantities
from rehearsal.simulator.analyses.scaling.scaling_data import (
    ScalingData,
    build_baselines,
    get_scans,
)
from rehearsal.simulator.analyses.scaling.scaling_limit import SizeIncrease, find_scaling_limit
from rehearsal.simulator.analyses.scaling.scaling_report import (
    arrange_points,
    build_bare_report,
    build_scaling_report,
    build_view,
    draw_scalings,
    list_sweep_effects,
    name_predicted_plans,
)
from rehearsal.simulator.analyses.scaling.thresholds.record import (
    Threshold,
    list_thresholds,
)
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.table import Column, build_row
from rehearsal.simulator.planning.network.unseen_links import may_gain_from_custom_algorithm
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.sweeping.point_ranges import complete_ranges
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint, short_names
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.units import Ratio

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Scaling(ScalingData, Publishable):
    """Result of `scale`: one prediction per combination of the swept values.

    Speedup is tokens/s, or else samples/s, relative to a baseline point, and efficiency is
    speedup divided by the ratio of GPU counts. Points that differ only in their size and layout
    are one job. If the GPU count varies, a job's baseline is its fastest layout on the fewest GPUs
    that it fits on. Otherwise the speedup is over the first point of the same model that can run,
    and the efficiency is relative to the job's fastest layout with the same work per GPU on one
    node. Rows give the 90 % range of each ratio as `speedup_low`, `speedup_high`, `efficiency_low`
    and `efficiency_high`. If several layouts share a baseline, `efficiency_baseline` names it.
    If a point has other GPU types than its baseline, each GPU counts by the speed of its type.

    A sweep over names or `[synchronization]` keys adds `bytes_per_step` (sent per GPU),
    `cables_per_node`, `period`, `workers`, the mean `staleness`, `tie` (the keys over
    which a step time changes by less than 1 %), gossip's `spectral_gap`, and the `algorithm` of the
    collectives that take longest. On a graph without switches and across sites, rows add
    `library_step_time_s` and `fastest_step_time_s`, the times with NCCL's algorithms and with any.
    A default that differs between rows and moves a result by over 5 % has a column under its key.
    With `bytes_per_step`, rows also have `inter_node_bytes_per_step`, which is per node. If a few
    workers take most steps or the start decides a time, rows have `fast_workers_step_share`
    and `random_start_step_time_s`. Every row names its `largest_unknown`, and the measurement that
    would narrow its interval as `next_step`.

    Fields:
        plan: the base plan.
        keys: the swept keys; the last one varies fastest.
        engine: the prediction engine that was used.
        is_weak: whether the global batch size grew with the GPU count.
        points: the predictions, in sweep order.
        is_interrupted: whether Ctrl-C ended the sweep early.
        key_groups: the swept keys, with those that vary together in one tuple.
        shows_energy: whether the report has the energy of each run.
        quantity: what the table and the plot show. None if the sweep chooses.
        limits: those of `within`, in SI base units; `throughput_share` for a share of the best.
    """

    _question: Question | None = None

    @property
    def title(self) -> str:
        """Heading of the report."""
        return build_view([self]).title

    @property
    def answer(self) -> str:
        """The lines above the table: a threshold, or which point is best, and why."""
        return Answer("", [], build_view([self]).list_answers()).conclusion

    @property
    def thresholds(self) -> tuple[Threshold, ...]:
        """Where each curve meets the limits, stops fitting, becomes the best or stops paying."""
        return list_thresholds(get_scans([self]))

    @property
    def reference(self) -> PointMetrics | None:
        """Metrics of the first point that fits in memory, else of the first point."""
        point = find_reference(self.points)
        return point.measures if point else None

    @property
    def stop(self) -> SizeIncrease | None:
        """The increase in GPU count from which none gives a 1.5x speedup per doubling, or None."""
        return find_scaling_limit(self.points)

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per point, in SI base units; None for missing predictions."""
        columns = self._list_columns()
        return [{**point.settings, **build_row(columns, point)} for point in self.points]

    def _list_columns(self) -> list[PointColumn]:
        """Return the columns that follow the swept values, which read every range."""
        complete_ranges(self.points)
        has_run = self.plan.has_run_budget or any(
            key.startswith("run") for key in self.changed_keys
        )
        # A partial table is saved after Ctrl-C, so it waits for no further prediction.
        one_node = (lambda _: None) if self.is_interrupted else predict_on_one_node
        baselines = build_baselines([self], one_node)
        columns = [
            *list_sweep_defaults([self]),
            *list_kept_columns(arrange_points([self]).kept_by_point),
            *JOB_COLUMNS,
            *list_speed_columns(self.points, baselines),
        ]
        if any(map(baselines.has_other_layouts, self.points)):
            columns.append(Column("efficiency_baseline", None, partial(name_baseline, baselines)))
        columns += list_worker_columns(self.points)
        columns += UTILIZATION_COLUMNS
        columns += self._list_communication_columns()
        columns += [MEMORY, *list_fit_columns(self.points)]
        if has_run:
            columns += RUN_COLUMNS
        return [*columns, *UNKNOWN_COLUMNS]

    def _list_communication_columns(self) -> list[PointColumn]:
        columns = [CROSS_SITE_BYTES]
        if any(point.measures and point.measures.exchange for point in self.points):
            ties = self._find_ties()
            tie: PointColumn = Column("tie", None, lambda point: ties.get(id(point), ""))
            columns += [BYTES_SENT, *EXCHANGE_COLUMNS, SPECTRAL_GAP, tie, ALGORITHM]
        if any(point.plan and may_gain_from_custom_algorithm(point.plan) for point in self.points):
            columns += ALGORITHM_TIMES
        return columns

    def _find_ties(self) -> dict[int, str]:
        """Name the keys over which a point's step time ties with another's, by the point's id."""
        grid = arrange_points([self])
        step_time = list_quantities([self])["step_time"]
        ties = {}
        names = short_names(self.keys)
        for position, point in grid.points.items():
            ties[id(point)] = ", ".join(
                "+".join(map(names.__getitem__, axis.keys)) if len(axis.keys) <= 2 else axis.name
                for axis in grid.axes
                if any(
                    other is not point
                    and point.is_feasible
                    and other.is_feasible
                    and step_time.measure_spread([point, other]) < TIE_TOLERANCE
                    for other in grid.get_line(axis, position).values()
                )
            )
        return ties

    def relative(self, point: SweepPoint) -> tuple[Ratio | None, Ratio | None]:
        """Return a point's speedup and scaling efficiency; None for both without a baseline."""
        baselines = build_baselines([self])
        return baselines.get_ratio(point), baselines.get_ratio(point, per_gpu=True)

    @property
    def assumptions(self) -> list[Assumption]:
        """What the plan leaves unstated, each with its effect on one row; predicted when read."""
        return [effect.assumption for effect in list_sweep_effects([self])]

    def text(self, *, energy: bool = False, explain: bool = False) -> str:
        """Return the report that `simulate scale` prints: the answer, a table, and findings.

        Args:
            energy: with `[run]`, show the energy of each run.
            explain: give each point a row with all its figures, and add all `findings`.
        """
        return build_scaling_report([self], has_energy=energy, explain=explain).text(
            explain=explain
        )

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        columns = [*self._list_columns(), BREAKDOWN, ALL_UNKNOWNS]
        return {
            "schema_version": SCHEMA_VERSION,
            "title": self.title,
            "engine": self.engine,
            "keys": list(self.keys),
            "is_weak": self.is_weak,
            "is_interrupted": self.is_interrupted,
            "notes": list(self.notes),
            "points": [
                {"set": dict(point.settings), **build_row(columns, point)} for point in self.points
            ],
            "stops_paying": self._scaling_limit_to_json(),
            "answer": self.answer,
            "learn_command": self.learn_command,
            "thresholds": [threshold.to_json() for threshold in self.thresholds],
            "findings": self.findings.to_json(),
            "assumptions": [*map(asdict, self.assumptions)],
        }

    def _scaling_limit_to_json(self) -> dict[str, Any] | None:
        limit = self.stop
        if limit is None:
            return None
        low, high = limit.range_per_doubling
        return {
            "devices": limit.before.devices,
            "set": dict(limit.before.settings),
            "next_devices": limit.after.devices,
            "gain": limit.gain,
            "gain_per_doubling": limit.gain_per_doubling,
            "gain_per_doubling_low": low,
            "gain_per_doubling_high": high,
            "part": limit.bottleneck,
            "device_seconds_per_sample": [limit.cost_before, limit.cost_after],
            "share_of_loss": limit.loss_fraction,
        }

    def _list_named_plans(self) -> tuple[dict[str, Plan], Engine]:
        """Return what `plot_timeline` draws."""
        return name_predicted_plans([self]), self.engine

    @override
    def _name_base_plans(self) -> dict[str, Plan]:
        return {self.name: self.plan}

    @override
    def _draw(self) -> Figure:
        return draw_scalings([self])

    @override
    def __repr__(self) -> str:
        return f"<Scaling: {self.title}, {len(self.points)} points>"

    @override
    def _build_report(self) -> Answer:
        return build_scaling_report([self], is_complete=True)

    @override
    def _build_bare_report(self) -> Answer:
        return build_bare_report([self])
