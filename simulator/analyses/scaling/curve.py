"""The scaling curve: its points, its rows as plain data, and its answer in words."""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.scaling.answer import answers, labelled_curves
from rehearsal.simulator.analyses.scaling.stopping import Step, stop
from rehearsal.simulator.analyses.scaling.table import html_table, text_report
from rehearsal.simulator.output.reporting.frames import Tabular
from rehearsal.simulator.output.reporting.plain import csv_text
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.sweeping.points import SIZES, Measures, Point, same_work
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
    points: tuple[Point, ...]
    is_interrupted: bool = False

    @property
    def title(self) -> str:
        """Heading of the report and the plot."""
        kind = "weak scaling" if self.is_weak else "scaling"
        name = self.plan.title or self.plan.build_model().name
        return f"{name}: {kind} over {', '.join(self.keys)}"

    @property
    def reference(self) -> Measures | None:
        """Metrics of the first point that fits in memory, else of the first point."""
        return _first(self.points)

    @property
    def stop(self) -> Step | None:
        """The first size increase below 1.5x speedup per doubling, or None."""
        return stop(self.points)

    @property
    def answer(self) -> str:
        """The conclusion as text: how far each curve scales, and its bottleneck."""
        return answers(self.points, is_interrupted=self.is_interrupted)

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per point, in SI base units; None for missing predictions."""
        return [self._row(point) for point in self.points]

    def _row(self, point: Point) -> dict[str, Any]:
        plan, measures = point.plan, point.measures
        speedup, efficiency = self.relative(point)
        return {
            **point.settings,
            "devices": point.devices,
            "data": plan.parallelism.data if plan else None,
            "batch_global": plan.batch.global_ if plan else None,
            "status": point.status,
            "step_time_s": measures and measures.step_time_s,
            "interval_low_s": measures and measures.interval_s[0],
            "interval_high_s": measures and measures.interval_s[1],
            "samples_per_s": measures and measures.samples_per_s,
            "tokens_per_s": measures and measures.tokens_per_s,
            "speedup": speedup,
            "efficiency": efficiency,
            "mfu": measures and measures.mfu,
            "exposed_communication_share": (measures and measures.share("exposed_communication_s")),
            "bubble_share": measures and measures.share("bubble_s"),
            "host_share": measures and measures.share("host_s"),
            "memory_peak_bytes": measures and measures.memory_peak_bytes,
            "reason": point.reason,
        }

    def relative(self, point: Point) -> tuple[Ratio | None, Ratio | None]:
        """Return a point's speedup and efficiency, or None if it has no baseline."""
        measures, base = point.measures, self._base(point)
        if measures is None or base is None:
            return None, None
        speedup = measures.samples_per_s / base.samples_per_s
        return speedup, speedup * base.devices / measures.devices

    def _base(self, point: Point) -> Measures | None:
        """Point with which another is compared."""
        measures = point.measures
        alike = [p for p in self.points if measures and _is_like(p, measures)]
        if len({p.measures.devices for p in self.points if p.measures}) == 1:
            return _first(alike)
        if len(labelled_curves(self.points)) > 1:
            alike = [p for p in alike if _others(p) == _others(point)]
        return _first(sorted(alike, key=lambda one: one.devices or 0))

    def text(self) -> str:
        """Return the report that `simulate scale` prints, at most 80 columns wide.

        Columns that do not fit are omitted; `rows` has all of them. Points are sorted
        by GPU count, then by throughput.
        """
        return text_report(self)

    def to_csv(self) -> str:
        """Return `rows` as CSV with a header line."""
        return csv_text(self.rows)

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
            "points": [self._json_point(point) for point in self.points],
            "stops_paying": self._json_stop(),
            "answer": self.answer,
        }

    def _json_point(self, point: Point) -> dict[str, Any]:
        row = self._row(point)
        values = {key: row[key] for key in row if key not in point.settings}
        measures = point.measures
        parts = asdict(measures.breakdown) if measures else None
        return {"set": dict(point.settings), **values, "breakdown": parts}

    def _json_stop(self) -> dict[str, Any] | None:
        step = self.stop
        if step is None:
            return None
        return {
            "devices": step.before.devices,
            "set": dict(step.before.settings),
            "next_devices": step.after.devices,
            "gain": step.gain,
            "gain_per_doubling": step.gain_per_doubling,
            "part": step.part,
            "device_seconds_per_sample": [step.cost_before, step.cost_after],
            "share_of_loss": step.share,
        }

    def plot(self, path: str | os.PathLike[str] | None = None) -> Figure:
        """Plot the scaling curves, and save the figure to `path` if given.

        Raises:
            UnknownFormat: the file extension of `path` is not supported.
        """
        from rehearsal.simulator.analyses.scaling.drawing import draw  # noqa: PLC0415 - same
        from rehearsal.simulator.output.plot.style import finished  # noqa: PLC0415 - matplotlib is heavy

        return finished(lambda: draw(self), path)

    @override
    def __repr__(self) -> str:
        """One line; `text()` is the whole table."""
        return f"<Scaling: {self.title}, {len(self.points)} points>"

    def _repr_html_(self) -> str:
        """Table and answer for a notebook."""
        return html_table(self)


def _first(points: Iterable[Point]) -> Measures | None:
    """The first prediction, of those that fit in memory if any does."""
    predictions = [(p.measures, p.is_feasible) for p in points if p.measures]
    return next(
        (measures for measures, fits in predictions if fits),
        predictions[0][0] if predictions else None,
    )


def _is_like(point: Point, measures: Measures) -> bool:
    """Whether a point has a prediction of samples that cost as much."""
    return point.measures is not None and same_work(point.measures, measures)


def _others(point: Point) -> dict[str, Any]:
    """Settings of a point beside the number of devices."""
    return {k: v for k, v in point.settings.items() if k not in SIZES}


def name_of(plan: Plan) -> str:
    """Title of a plan, or the name of its model."""
    return plan.title or plan.build_model().name
