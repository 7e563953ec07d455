"""Score predictions against every row of published measurements.

    report = score_files(["calibration/published"])
    print(report.text())

Errors are predicted / measured - 1. Rows that constants were fitted to, and rows with an invalid
plan, are reported separately. If an organisation's runs were used to fit the shared parameters, its
files are predicted with parameters fitted without them.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice

from rehearsal.calibration.score_files.kernel_plan import (
    KernelPlan,
    build_kernel_plan,
    is_kernel_plan,
)
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.score_files.records import (
    CLASS_QUANTITIES,
    CONSTANT_MFU,
    QUANTITIES,
    SPEEDUPS,
    Baseline,
    ScoreFile,
    ScoreRow,
)
from rehearsal.calibration.scoring.component_predictions import (
    ComponentPrediction,
    predict_kernel,
    predict_kernel_classes,
)
from rehearsal.calibration.scoring.cross_validation_folds import load_held_out_values
from rehearsal.calibration.scoring.error_statistics import constant_mfu, summarize
from rehearsal.calibration.scoring.file_scores import BaselineScore, FileScore
from rehearsal.calibration.scoring.predictions import (
    CollectivePrediction,
    TrainingPrediction,
    predict_quantities,
)
from rehearsal.calibration.scoring.report import (
    ScoreReport,
)
from rehearsal.calibration.scoring.row_scores import Comparison, RowScore, get_source
from rehearsal.simulator.errors import PlanError, PlanIssue, RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.toml_positions import build_key_locator, split_key
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan, is_collective
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.simulator.process.progress import Progress
from rehearsal.simulator.profiles.slowdowns import ParameterValues

_AnyPlan = Plan | CollectivePlan | KernelPlan
_PlannedRow = tuple[ScoreFile, ScoreRow, _AnyPlan | str]
_PredictionOrReason = TrainingPrediction | CollectivePrediction | ComponentPrediction | str


def score_files(
    paths: Sequence[str | os.PathLike[str]], *, rows: bool = False, engine: Engine = "analytical"
) -> ScoreReport:
    """Score the predictions for score files and return a report.

    Args:
        paths: Score files, folders or glob patterns.
        rows: Whether the report lists every row.
        engine: The simulation engine.

    Raises:
        PlanError: Lists every issue of every file.
        KeyboardInterrupt: Only before the first row is done. A later interrupt returns a partial
            report.
    """
    files = read_score_files(paths)
    all_rows = _build_all_plans(files)
    predictions: list[_PredictionOrReason] = []
    held_out_values = load_held_out_values()
    is_interrupted = False
    with gc_disabled(), Progress("scoring", len(all_rows)) as progress:
        try:
            for num_done, (file, row, plan) in enumerate(all_rows):
                progress.update(num_done, row.id)
                values = held_out_values.get(file.organisation)
                predictions.append(_try_predict(plan, row, engine, values))
        except KeyboardInterrupt:
            is_interrupted = True
    if is_interrupted and not predictions:
        raise KeyboardInterrupt
    prediction_iter = iter(predictions)
    return ScoreReport(
        files=tuple(
            _score_file(file, file_predictions)
            for file in files
            if (file_predictions := list(islice(prediction_iter, len(file.rows))))
        ),
        engine=engine,
        has_rows=rows,
        is_interrupted=is_interrupted,
    )


def build_row_plan(file: ScoreFile, row: ScoreRow) -> Plan | CollectivePlan:
    """Build the plan of a score file row from the base plan and the row's overrides."""
    plan_class = CollectivePlan if is_collective(file.plan) else Plan
    return plan_class.from_mapping(file.plan, row.overrides)


def _build_any_plan(file: ScoreFile, row: ScoreRow) -> _AnyPlan:
    if is_kernel_plan(file.plan):
        return build_kernel_plan(file.plan, row.overrides)
    return build_row_plan(file, row)


def _build_all_plans(files: Iterable[ScoreFile]) -> list[_PlannedRow]:
    """Return each row with its file, and with its plan or an error text.

    Raises:
        PlanError: A file's base plan is invalid.
    """
    plans: list[_PlannedRow] = []
    base_issues: list[PlanIssue] = []
    invalid_paths: list[str] = []
    for file in files:
        common_issues: list[PlanIssue] | None = None
        for row in file.rows:
            row_issues: Sequence[PlanIssue] = ()
            try:
                plans.append((file, row, _build_any_plan(file, row)))
            except PlanError as error:
                row_issues = error.faults
                plans.append((file, row, "; ".join(issue.format() for issue in row_issues)))
            # Blame the base plan only for issues that every row has.
            non_override_issues = [
                issue
                for issue in row_issues
                if not issue.override and issue.key not in row.overrides
            ]
            candidates = non_override_issues if common_issues is None else common_issues
            common_issues = [issue for issue in candidates if issue in non_override_issues]
        if common_issues:
            invalid_paths.append(file.path)
            base_issues += [_locate_base_issue(file, issue) for issue in common_issues]
    if base_issues:
        raise PlanError(base_issues, ", ".join(invalid_paths))
    return plans


def _locate_base_issue(file: ScoreFile, issue: PlanIssue) -> PlanIssue:
    """Return an error in a score file's `[plan]` section with its line and column."""
    (line, column), _ = build_key_locator(file.text)(("plan", *split_key(issue.key)))
    return PlanIssue(
        f"plan.{issue.key}", issue.problem, issue.hint, override=f"{file.path}:{line}:{column}"
    )


def _try_predict(
    plan: _AnyPlan | str, row: ScoreRow, engine: Engine, values: ParameterValues | None
) -> _PredictionOrReason:
    if isinstance(plan, str):
        return plan
    try:
        if isinstance(plan, KernelPlan):
            return predict_kernel(plan)
        if isinstance(plan, Plan) and row.measured.keys() & CLASS_QUANTITIES:
            return predict_kernel_classes(plan)
        return predict_quantities(plan, engine, values=values)
    except RehearsalError as error:
        return f"cannot run: {error}"


def _score_file(file: ScoreFile, predictions: Sequence[_PredictionOrReason]) -> FileScore:
    """Compare a score file's rows with their predictions, as far as those were computed."""
    rows_and_predictions = list(zip(file.rows, predictions, strict=False))
    prediction_by_id = {
        row.id: prediction
        for row, prediction in rows_and_predictions
        if isinstance(prediction, TrainingPrediction)
    }
    is_memory_file = _scores_memory(file)
    row_scores = tuple(
        _score_row(file, row, prediction, prediction_by_id, is_memory_file=is_memory_file)
        for row, prediction in rows_and_predictions
    )
    baselines = [_score_baseline(baseline, row_scores) for baseline in file.baselines]
    return FileScore(file=file, rows=row_scores, baselines=tuple(filter(None, baselines)))


def _score_row(
    file: ScoreFile,
    row: ScoreRow,
    predicted: _PredictionOrReason,
    prediction_by_id: Mapping[str, TrainingPrediction],
    *,
    is_memory_file: bool,
) -> RowScore:
    source = get_source(file)
    if isinstance(predicted, str):
        return RowScore(row=row, source=source, reason=f"{row.location}: {predicted}")
    if row.is_oom:
        return RowScore(row=row, source=source, prediction=predicted)
    names = [name for name in predicted.quantities if name in row.measured]
    # Move the file's main quantity to the front; the sort is stable.
    names.sort(key=lambda name: name != file.quantity)
    comparisons = []
    reason = "the row has no measured value"
    if unpredicted := ", ".join(name for name in row.measured if name not in names):
        reason = f"{unpredicted} is not predicted for this plan"
    for name in names:
        if name not in SPEEDUPS:
            value = predicted.quantity(name)
        elif row.relative_to == row.id:
            reason = "it is the baseline for speedups"
            continue
        elif row.relative_to not in prediction_by_id:
            reason = f"its baseline row {row.relative_to} has no prediction"
            continue
        else:
            rate_name = SPEEDUPS[name]
            baseline = prediction_by_id[row.relative_to]
            value = predicted.quantity(rate_name) / baseline.quantity(rate_name)
        comparisons.append(Comparison(quantity=name, measured=row.measured[name], predicted=value))
    main = next((c for c in comparisons if _is_memory(c.quantity) == is_memory_file), None)
    return RowScore(
        row=row,
        source=source,
        main=main,
        others=tuple(comparison for comparison in comparisons if comparison is not main),
        prediction=predicted,
        interval=predicted.interval,
        reason="" if comparisons else reason,
    )


def _scores_memory(file: ScoreFile) -> bool:
    """Return whether a file's main error is of memory; it never mixes memory and speed."""
    if file.quantity:
        return _is_memory(file.quantity)
    return all(_is_memory(name) for row in file.rows for name in row.measured)


def _is_memory(quantity: str) -> bool:
    return QUANTITIES[quantity] == "B"


def _score_baseline(baseline: Baseline, rows: Iterable[RowScore]) -> BaselineScore | None:
    """Return a baseline predictor's errors, or None if it lacks fitted or held-out rows."""
    if baseline.compute != CONSTANT_MFU:
        assert baseline.mape is not None
        return BaselineScore(baseline=baseline, mape=baseline.mape)
    timed_rows = [
        (score.row, score.prediction.ideal_time_s, score.row.measured["step_time_s"])
        for score in rows
        if isinstance(score.prediction, TrainingPrediction) and "step_time_s" in score.row.measured
    ]
    fit_times = [(ideal_time, time) for row, ideal_time, time in timed_rows if row.is_fit]
    if not fit_times:
        return None
    mfu = constant_mfu(*zip(*fit_times, strict=True))
    errors = summarize(
        [
            (row.id, ideal_time / mfu / time - 1)
            for row, ideal_time, time in timed_rows
            if not row.is_fit
        ]
    )
    if errors is None:
        return None
    return BaselineScore(baseline=baseline, mape=errors.mape, errors=errors, fitted_mfu=mfu)
