"""The result of `learn`: loss curves as a table, a plot and JSON."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.analyses.learning.learning_findings import Run, list_learning_findings
from rehearsal.simulator.analyses.learning.loss_curve import LossCurve
from rehearsal.simulator.analyses.point_columns import format_label
from rehearsal.simulator.analyses.reported import Reported
from rehearsal.simulator.output.findings.answer import Answer
from rehearsal.simulator.output.reporting.table_formatting import format_rate, format_seconds
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH
from rehearsal.simulator.output.table import Column, Table, is_constant
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.units import Ratio

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def _format_loss(row: Mapping[str, Any]) -> str:
    if row["diverged_at_s"] is None:
        return f"{row['final_loss']:.3g}"
    return f"diverged at {format_seconds(row['diverged_at_s'])}"


def _declare_column(key: str, heading: str, format_value: Any, **options: Any) -> Column[Any]:
    return Column(None, heading, itemgetter(key), format_value, role="answer", **options)


_LABEL_COLUMNS: list[Column[Any]] = [
    Column(None, "", itemgetter(0), is_redundant=is_constant, role="label", is_text=True),
    Column(None, "plan", itemgetter(1), format_label, role="label", is_text=True),
]
_COLUMNS = [
    _declare_column("scheme", "scheme", str, is_text=True, priority=5),
    _declare_column("workers", "workers", "{:,}".format, priority=2),
    _declare_column("rate", "lr", "{:.3g}".format),
    Column(None, "loss", _format_loss, role="answer"),
    _declare_column("time_to_target_s", "time to target", format_seconds),
    _declare_column("updates_per_s", "updates/s", format_rate, priority=4),
    _declare_column("updates_to_target", "updates needed", "{:,}".format, priority=6),
    _declare_column("samples_to_target", "samples needed", "{:,}".format, priority=1),
    _declare_column("spectral_gap", "spectral gap", "{:.3g}".format, is_optional=True, priority=3),
]


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class TrainingResult:
    """The loss curves from training under one plan, one per learning rate.

    Fields:
        settings: The swept values that were applied to the plan, by dotted key.
        lr: The learning rate that reached the target loss first or, if none did, had the lowest
            final loss.
        curve: The loss curve at `lr`.
        lr_trials: Each learning rate with its curve. The others stop early once one has converged.
        spectral_gap: Of the gossip graph's mixing matrix. None for other schemes.
    """

    plan: Plan
    settings: Mapping[str, Any]
    workers: int
    lr: float
    curve: LossCurve
    lr_trials: tuple[tuple[float, LossCurve], ...]
    spectral_gap: Ratio | None = None

    @property
    def is_largest_rate(self) -> bool:
        """Whether `lr` is the largest of several rates tried, and its run did not diverge."""
        rates = {lr for lr, _ in self.lr_trials}
        return len(rates) > 1 and self.lr == max(rates) and self.curve.diverged_at is None

    def to_json(self, target: float) -> dict[str, Any]:
        """Return JSON-serializable data in SI units, for the target loss `target`."""
        curve = self.curve
        target_point = self.curve.reaches(target)
        return {
            "plan": self.plan.title,
            "settings": dict(self.settings),
            "scheme": self.plan.synchronization.scheme,
            "workers": self.workers,
            "rate": self.lr,
            "is_largest_rate": self.is_largest_rate,
            "diverged_at_s": curve.diverged_at,
            "final_loss": curve.final_loss,
            "time_to_target_s": target_point and target_point.time,
            "updates_to_target": target_point and target_point.updates,
            "samples_to_target": target_point and target_point.samples,
            "updates_per_s": curve.updates_per_s,
            "samples_per_s": curve.samples_per_s,
            "spectral_gap": self.spectral_gap,
            "curve": curve.to_json(),
            "tried": [
                {"rate": lr, "diverged_at_s": trial_curve.diverged_at}
                for lr, trial_curve in self.lr_trials
            ],
        }


@dataclass(frozen=True, slots=True, kw_only=True, eq=False, repr=False)
class Learning(Reported):
    """Result of `learn`: one loss curve per plan on the same task.

    Fields:
        problem: name of the task.
        target: the target loss.
        plans: the result of each plan, in the order given.
    """

    problem: str
    target: float
    plans: tuple[TrainingResult, ...]

    @property
    def panels(self) -> dict[str, dict[str, TrainingResult]]:
        """Results grouped by the swept values, then by plan title or scheme name.

        Duplicate names are numbered.
        """
        panels: dict[str, dict[str, TrainingResult]] = {}
        for result in self.plans:
            panel = panels.setdefault(", ".join(map(str, result.settings.values())), {})
            name = title = result.plan.title or result.plan.synchronization.scheme
            while name in panel:
                name = f"{title} ({len(panel) + 1})"
            panel[name] = result
        return panels

    @property
    @override
    def rows(self) -> list[dict[str, Any]]:
        """One dictionary per plan and combination of swept values, in SI base units."""
        nested = {"settings", "curve", "tried"}
        return [
            {
                **result.settings,
                **{k: v for k, v in result.to_json(self.target).items() if k not in nested},
            }
            for result in self.plans
        ]

    def text(self) -> str:
        """Return the report that `simulate learn` prints."""
        return self._build_report().text()

    @override
    def _build_report(self) -> Answer:
        panels = self.panels
        rows = {id(result): row for row, result in enumerate(self.plans)}
        runs = [
            Run(
                rows[id(result)],
                values if len(panels) > 1 else "",
                name,
                result.to_json(self.target),
            )
            for values, panel in panels.items()
            for name, result in panel.items()
        ]
        table = Table.build(_LABEL_COLUMNS, [(run.panel, run.name) for run in runs])
        table |= Table.build(_COLUMNS, [run.figures for run in runs])
        title = f"{self.problem}: loss against simulated time, target {self.target:g}"
        return Answer(
            title, [table.hide_constants().fit(REPORT_WIDTH)], list_learning_findings(runs)
        )

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data, in SI base units."""
        return {
            "schema_version": SCHEMA_VERSION,
            "problem": self.problem,
            "target": self.target,
            "plans": [result.to_json(self.target) for result in self.plans],
            "findings": self.findings.to_json(),
        }

    @override
    def _draw(self) -> Figure:
        from rehearsal.simulator.analyses.learning.loss_plot import draw_loss_curves  # noqa: PLC0415 - matplotlib is heavy

        curves = {title: _label_curves(panel) for title, panel in self.panels.items()}
        return draw_loss_curves(self.problem, curves, self.target)

    @override
    def __repr__(self) -> str:
        return f"<Learning: {self.problem}, {len(self.plans)} plans>"


def _label_curves(panel: Mapping[str, TrainingResult]) -> dict[str, LossCurve]:
    """Label curves by their plans' titles or, if those repeat, by how the plans synchronize."""
    plans = [result.plan for result in panel.values()]
    labels = [_describe_synchronization(plan) for plan in plans]
    has_distinct_titles = len({plan.title for plan in plans}) == len(plans)
    if has_distinct_titles or len(set(labels)) < len(plans):
        labels = list(panel)
    return dict(zip(labels, (result.curve for result in panel.values()), strict=True))


def _describe_synchronization(plan: Plan) -> str:
    section = plan.synchronization
    settings = section.model_dump(include=set(section.spec.keys), exclude_unset=True)
    return ", ".join([section.scheme, *(f"{key} = {value}" for key, value in settings.items())])
