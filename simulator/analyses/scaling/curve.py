"""The result of `scale`: its points, table rows and conclusion."""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.scaling.conclusion import format_conclusion, labelled_curves
from rehearsal.simulator.analyses.scaling.report import format_scaling, format_scaling_html
from rehearsal.simulator.analyses.scaling.scaling_limit import SizeIncrease, find_scaling_limit
from rehearsal.simulator.output.reporting.dataframes import Tabular
from rehearsal.simulator.output.reporting.text_encoding import format_csv
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.sweeping.points import (
    CLUSTER_SIZE_KEYS,
    PointMetrics,
    SweepPoint,
    have_same_sample_flop,
)
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.topologies.units import Ratio

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Scaling(Tabular):
    """Result of `scale`: one prediction per combination of the swept values.

    Speedup is throughput relative to a baseline point, and efficiency is speedup
    divided by the ratio of GPU counts. If the GPU count varies, a point's baseline has
    the fewest GPUs and the same values for all other keys. Otherwise the baseline is
    the first point that can run. Models with different FLOPs per sample are never
    compared.

    Fields:
        plan: the base plan.
        keys: the swept keys; the last one varies fastest.
        engine: the prediction engine that was used.
        is_weak: whether the global batch size grew with the GPU count.
        notes: descriptions of other keys that the sweep adjusted.
        points: the predictions, in sweep order.
        is_interrupted: whether Ctrl-C ended the sweep early.
    """

    plan: Plan
    keys: tuple[str, ...]
    engine: Engine
    is_weak: bool
    notes: tuple[str, ...]
    points: tuple[SweepPoint, ...]
    is_interrupted: bool = False

    @property
    def title(self) -> str:
        """Heading of the report and the plot."""
        kind = "weak scaling" if self.is_weak else "scaling"
        name = self.plan.title or self.plan.build_model().name
        return f"{name}: {kind} over {', '.join(self.keys)}"

    @property
    def reference(self) -> PointMetrics | None:
        """Metrics of the first point that fits in memory, else of the first point."""
        return _first_metrics(self.points)

    @property
    def stop(self) -> SizeIncrease | None:
        """The first size increase below 1.5x speedup per doubling, or None."""
        return find_scaling_limit(self.points)

    @property
    def answer(self) -> str:
        """The conclusion as text: how far each curve scales, and its bottleneck."""
        return format_conclusion(self.points, is_interrupted=self.is_interrupted)

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per point, in SI base units; None for missing predictions."""
        return [self._build_row(point) for point in self.points]

    def _build_row(self, point: SweepPoint) -> dict[str, Any]:
        plan, metrics = point.plan, point.measures
        speedup, efficiency = self.relative(point)
        return {
            **point.settings,
            "devices": point.devices,
            "data": plan.parallelism.data if plan else None,
            "batch_global": plan.batch.global_ if plan else None,
            "status": point.status,
            "step_time_s": metrics and metrics.step_time_s,
            "interval_low_s": metrics and metrics.interval_s[0],
            "interval_high_s": metrics and metrics.interval_s[1],
            "samples_per_s": metrics and metrics.samples_per_s,
            "tokens_per_s": metrics and metrics.tokens_per_s,
            "speedup": speedup,
            "efficiency": efficiency,
            "mfu": metrics and metrics.mfu,
            "exposed_communication_share": (
                metrics and metrics.time_fraction("exposed_communication_s")
            ),
            "bubble_share": metrics and metrics.time_fraction("bubble_s"),
            "host_share": metrics and metrics.time_fraction("host_s"),
            "memory_peak_bytes": metrics and metrics.memory_peak_bytes,
            "reason": point.reason,
        }

    def relative(self, point: SweepPoint) -> tuple[Ratio | None, Ratio | None]:
        """Return a point's speedup and efficiency, or None if it has no baseline."""
        metrics, baseline = point.measures, self._find_baseline(point)
        if metrics is None or baseline is None:
            return None, None
        speedup = metrics.samples_per_s / baseline.samples_per_s
        return speedup, speedup * baseline.devices / metrics.devices

    def _find_baseline(self, point: SweepPoint) -> PointMetrics | None:
        """Return the metrics that the speedup of `point` is relative to."""
        metrics = point.measures
        comparable = [other for other in self.points if metrics and _has_same_flops(other, metrics)]
        if len({other.measures.devices for other in self.points if other.measures}) == 1:
            return _first_metrics(comparable)
        if len(labelled_curves(self.points)) > 1:
            comparable = [
                other
                for other in comparable
                if _non_size_settings(other) == _non_size_settings(point)
            ]
        return _first_metrics(sorted(comparable, key=lambda other: other.devices or 0))

    def text(self) -> str:
        """Return the report that `simulate scale` prints, at most 80 columns wide.

        Columns that do not fit are omitted; `rows` has all of them. Points are sorted
        by GPU count, then by throughput.
        """
        return format_scaling(self)

    def to_csv(self) -> str:
        """Return `rows` as CSV with a header line."""
        return format_csv(self.rows)

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        return {
            "schema_version": SCHEMA_VERSION,
            "title": self.title,
            "engine": self.engine,
            "keys": list(self.keys),
            "is_weak": self.is_weak,
            "is_interrupted": self.is_interrupted,
            "notes": list(self.notes),
            "points": [self._point_to_json(point) for point in self.points],
            "stops_paying": self._limit_to_json(),
            "answer": self.answer,
        }

    def _point_to_json(self, point: SweepPoint) -> dict[str, Any]:
        row = self._build_row(point)
        values = {key: row[key] for key in row if key not in point.settings}
        metrics = point.measures
        breakdown = asdict(metrics.breakdown) if metrics else None
        return {"set": dict(point.settings), **values, "breakdown": breakdown}

    def _limit_to_json(self) -> dict[str, Any] | None:
        limit = self.stop
        if limit is None:
            return None
        return {
            "devices": limit.before.devices,
            "set": dict(limit.before.settings),
            "next_devices": limit.after.devices,
            "gain": limit.gain,
            "gain_per_doubling": limit.gain_per_doubling,
            "part": limit.bottleneck,
            "device_seconds_per_sample": [limit.cost_before, limit.cost_after],
            "share_of_loss": limit.loss_fraction,
        }

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Plot the scaling curves, and save the figure to `path` if given.

        Raises:
            UnknownFormat: the file extension of `path` is not supported.
        """
        from rehearsal.simulator.analyses.scaling.drawing import draw_scaling  # noqa: PLC0415 - same
        from rehearsal.simulator.output.plot.style import render_figure  # noqa: PLC0415 - matplotlib is heavy

        return render_figure(lambda: draw_scaling(self), path)

    @override
    def __repr__(self) -> str:
        """Return a one-line summary."""
        return f"<Scaling: {self.title}, {len(self.points)} points>"

    def _repr_html_(self) -> str:
        """Render the table and conclusion in a notebook."""
        return format_scaling_html(self)


def _first_metrics(points: Iterable[SweepPoint]) -> PointMetrics | None:
    """Return the metrics of the first feasible point, else of the first predicted."""
    predictions = [(point.measures, point.is_feasible) for point in points if point.measures]
    return next(
        (metrics for metrics, fits in predictions if fits),
        predictions[0][0] if predictions else None,
    )


def _has_same_flops(point: SweepPoint, metrics: PointMetrics) -> bool:
    """Whether `point` was predicted and has the same FLOPs per sample as `metrics`."""
    return point.measures is not None and have_same_sample_flop(point.measures, metrics)


def _non_size_settings(point: SweepPoint) -> dict[str, Any]:
    """Return the swept values of a point that do not set the device count."""
    return {k: v for k, v in point.settings.items() if k not in CLUSTER_SIZE_KEYS}


def plan_name(plan: Plan) -> str:
    """Return the plan's title, or else its model's name."""
    return plan.title or plan.build_model().name
