"""The scaling curve: its points, its rows as plain data, and its answer in words."""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.scaling.answer import answers
from rehearsal.simulator.analyses.scaling.stopping import Step, stop
from rehearsal.simulator.analyses.scaling.table import html_table, text_report
from rehearsal.simulator.output.reporting.frames import Tabular
from rehearsal.simulator.output.reporting.plain import csv_text
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.sweeping.points import (
    SIZES,
    Measures,
    Point,
    same_work,
)
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.topologies.units import Ratio

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Scaling(Tabular):
    """Predictions of a plan over ranges of some keys.

    Speed-up is samples per second over those of a reference, and efficiency is speed-up
    over the ratio of devices. Where the number of devices varies, the reference of a
    point is that of fewest devices with the same values of all other keys; else it is
    the first point that can run. Points of models that need other FLOP for a sample are
    never compared.

    Fields:
        plan: where the other values come from.
        keys: dotted keys that vary, the last one fastest.
        engine: which engine predicted.
        is_weak: whether the batch grew with the devices.
        notes: what else was changed, in words.
        points: in the order asked for.
        is_interrupted: whether points are missing because somebody stopped it.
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
        """What reports and plots are headed with."""
        kind = "weak scaling" if self.is_weak else "scaling"
        name = self.plan.title or self.plan.build_model().name
        return f"{name}: {kind} over {', '.join(self.keys)}"

    @property
    def reference(self) -> Measures | None:
        """The first point that can run; one that fits in memory, if one does."""
        return _first(self.points)

    @property
    def stop(self) -> Step | None:
        """The first step that does not pay, as `scaling/stopping.py` has it."""
        return stop(self.points)

    @property
    def answer(self) -> str:
        """The point where each curve stops paying and why, in words."""
        return answers(self.points, is_interrupted=self.is_interrupted)

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One flat row a point, in SI base units; None where nothing was predicted."""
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
            "exposed_communication_share": (
                measures and measures.share("exposed_communication_s")
            ),
            "bubble_share": measures and measures.share("bubble_s"),
            "host_share": measures and measures.share("host_s"),
            "memory_peak_bytes": measures and measures.memory_peak_bytes,
            "reason": point.reason,
        }

    def relative(self, point: Point) -> tuple[Ratio | None, Ratio | None]:
        """Speed-up and efficiency of a point; None where there are none."""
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
        alike = [p for p in alike if _others(p) == _others(point)]
        return _first(sorted(alike, key=lambda one: one.devices or 0))

    def text(self) -> str:
        """Heading, notes, table and answer, at most 80 columns wide.

        Columns that do not fit are in `rows`. Of as many devices, the fastest come
        first.
        """
        return text_report(self)

    def to_csv(self) -> str:
        """Rows under their names; empty where nothing was predicted."""
        return csv_text(self.rows)

    def to_json(self) -> dict[str, Any]:
        """Plain data, every number in SI base units."""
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
        """Curve as a matplotlib figure, written to `path` if given.

        Raises:
            UnknownFormat: the suffix of `path` is none that is written.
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
