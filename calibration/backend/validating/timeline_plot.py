"""`validate --plot-timeline`: draw each run's predicted workers above the measured ones."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from rehearsal.calibration.backend.errors import ExecutionError
from rehearsal.calibration.backend.validating.sweep_result import SweepValidation
from rehearsal.calibration.backend.validating.validation import ExecutionComparison, Validation
from rehearsal.simulator.output.plot.worker_panels import plot_measured_workers
from rehearsal.simulator.prediction.workers.record_workers import record_workers


def plot_timelines(report: SweepValidation | Validation, path: Path) -> None:
    """Draw a pair of panels for each plan, or for each point of a sweep that has run."""
    if isinstance(report, SweepValidation):
        runs = [(point.label, point.comparison) for point in report.points if point.comparison]
        _plot(runs, report.title, path)
    elif len(report.comparisons) == 1:
        (run,) = report.comparisons
        _plot([("", run)], run.predicted.plan.title or run.name, path)
    else:
        runs = [(run.name, run) for run in report.comparisons]
        _plot(runs, "Predicted and measured workers", path)


def _plot(runs: Sequence[tuple[str, ExecutionComparison]], title: str, path: Path) -> None:
    pairs = [
        (name, record_workers(run.predicted), run.measured.worker_timeline)
        for name, run in runs
        if run.measured.worker_timeline
    ]
    if not pairs:
        raise ExecutionError("no timeline was drawn, because a rank of each run has failed")
    # The report compares no times in that case, so the picture must not seem to.
    remarks = dict.fromkeys(remark for _, run in runs for remark in run.other_hardware)
    plot_measured_workers(pairs, "; ".join([title, *remarks]), path)
