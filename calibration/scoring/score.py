"""How good are the predictions? Every row of published measurements, predicted.

    report = score_files(["calibration/published"])
    print(report.text())

Errors are signed fractions, predicted ÷ measured - 1. The numbers that count are over
rows that nothing was fitted on; the fitted rows stand apart. A row whose plan is
invalid is counted and named, and predicted nowhere. A file whose organisation took part
in the joint fit is predicted with the parameters that were fitted without it.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice

from rehearsal.calibration.score_files.files import read_score_files
from rehearsal.calibration.score_files.records import (
    CONSTANT_MFU,
    SPEEDUPS,
    Baseline,
    Row,
    ScoreFile,
)
from rehearsal.calibration.scoring.coverage import of_others, source_of
from rehearsal.calibration.scoring.folds import left_out_values
from rehearsal.calibration.scoring.predictions import CollectivePrediction, Prediction, predict
from rehearsal.calibration.scoring.scores import (
    BaselineScore,
    Comparison,
    FileScore,
    RowScore,
    ScoreReport,
)
from rehearsal.calibration.scoring.statistics import constant_mfu, summarize
from rehearsal.simulator.errors import Fault, PlanError, RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.positions import finder, key_path
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan, is_collective
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.process.collector import collector_paused
from rehearsal.simulator.process.progress import Progress
from rehearsal.topologies.layers import Values

_Plan = Plan | CollectivePlan
_Predicted = Prediction | CollectivePrediction | str
"""A prediction, or why there is none."""


def score_files(
    paths: Sequence[str | os.PathLike[str]], *, rows: bool = False, engine: Engine = "analytical"
) -> ScoreReport:
    """Report on score files, folders of them, or patterns.

    Args:
        paths: what to score.
        rows: list every row.
        engine: that predicts.

    Raises:
        PlanError: with every fault of every file.
        KeyboardInterrupt: before any row was done; later ones end the report early.
    """
    files = read_score_files(paths)
    plans = _checked_plans(files)
    rows_of_files = [(file, *entry) for file in files for entry in plans[file.path]]
    predicted: list[_Predicted] = []
    is_interrupted = False
    with collector_paused(), Progress("scoring", len(rows_of_files)) as progress:
        try:
            for done, (file, row, plan) in enumerate(rows_of_files):
                progress.show(done, row.id)
                predicted.append(_predicted(plan, engine, left_out_values(file)))
        except KeyboardInterrupt:
            is_interrupted = True
    if is_interrupted and not predicted:
        raise KeyboardInterrupt
    rest = iter(predicted)
    return ScoreReport(
        files=tuple(
            _score(file, reached)
            for file in files
            if (reached := list(islice(rest, len(file.rows))))
        ),
        engine=engine,
        has_rows=rows,
        is_interrupted=is_interrupted,
    )


def row_plan(file: ScoreFile, row: Row) -> _Plan:
    """Plan of a row: of training, or of a collective.

    Raises:
        PlanError: it is invalid.
    """
    kind = CollectivePlan if is_collective(file.plan) else Plan
    return kind.from_mapping(file.plan, row.overrides)


def _checked_plans(files: Iterable[ScoreFile]) -> dict[str, list[tuple[Row, _Plan | str]]]:
    """Rows of each file, by path, with their plans or why there is none.

    Raises:
        PlanError: what all rows share is at fault.
    """
    plans: dict[str, list[tuple[Row, _Plan | str]]] = {}
    shared: list[Fault] = []
    sources: list[str] = []
    for file in files:
        row_plans: list[tuple[Row, _Plan | str]] = []
        common: list[Fault] | None = None
        for row in file.rows:
            row_faults: Sequence[Fault] = ()
            try:
                row_plans.append((row, row_plan(file, row)))
            except PlanError as error:
                row_faults = error.faults
                row_plans.append((row, "; ".join(fault.text() for fault in row_faults)))
            of_base = [fault for fault in row_faults if not fault.given]
            known = of_base if common is None else common
            common = [fault for fault in known if fault in of_base]
        if common:
            sources.append(file.path)
            shared += [_in_base(file, fault) for fault in common]
        plans[file.path] = row_plans
    if shared:
        raise PlanError(shared, ", ".join(sources))
    return plans


def _in_base(file: ScoreFile, fault: Fault) -> Fault:
    """A fault of the [plan] table at its place in the file."""
    (line, column), _ = finder(file.text)(("plan", *key_path(fault.key)))
    return Fault(
        f"plan.{fault.key}", fault.problem, fault.remedy, given=f"{file.path}:{line}:{column}"
    )


def _predicted(plan: _Plan | str, engine: Engine, values: Values | None) -> _Predicted:
    if isinstance(plan, str):
        return plan
    try:
        return predict(plan, engine, values=values)
    except RehearsalError as error:
        return f"cannot run: {error}"


def _score(file: ScoreFile, predicted: Sequence[_Predicted]) -> FileScore:
    """A file's rows beside their predictions; there may be fewer of these."""
    reached = list(zip(file.rows, predicted, strict=False))
    known = {row.id: p for row, p in reached if isinstance(p, Prediction)}
    rows = tuple(_row_score(file, row, p, known) for row, p in reached)
    baselines = [_baseline_score(baseline, rows) for baseline in file.baselines]
    return FileScore(
        file=file, rows=rows, baselines=tuple(baseline for baseline in baselines if baseline)
    )


def _row_score(
    file: ScoreFile, row: Row, predicted: _Predicted, known: Mapping[str, Prediction]
) -> RowScore:
    if isinstance(predicted, str):
        return RowScore(row=row, reason=f"{row.place}: {predicted}")
    if row.is_oom:
        return RowScore(row=row, prediction=predicted)
    names = [name for name in predicted.quantities if name in row.measured]
    if file.quantity in names:
        names.sort(key=lambda name: name != file.quantity)
    comparisons = []
    absent = ", ".join(name for name in row.measured if name not in names)
    reason = (
        f"{absent} is not predicted for this plan" if absent else "the row has no measured value"
    )
    for name in names:
        if name not in SPEEDUPS:
            value = predicted.quantity(name)
        elif row.relative_to == row.id:
            reason = "it is the baseline for speedups"
            continue
        elif row.relative_to not in known:
            reason = f"its baseline row {row.relative_to} has no prediction"
            continue
        else:
            rate = SPEEDUPS[name]
            value = predicted.quantity(rate) / known[row.relative_to].quantity(rate)
        comparisons.append(Comparison(quantity=name, measured=row.measured[name], predicted=value))
    return RowScore(
        row=row,
        main=comparisons[0] if comparisons else None,
        others=tuple(comparisons[1:]),
        prediction=predicted,
        interval=predicted.interval and of_others(predicted.interval, source_of(file)),
        reason="" if comparisons else reason,
    )


def _baseline_score(baseline: Baseline, rows: Iterable[RowScore]) -> BaselineScore | None:
    """A baseline's errors; None if there are no rows to compute them on."""
    if baseline.compute != CONSTANT_MFU:
        assert baseline.mape is not None
        return BaselineScore(baseline=baseline, mape=baseline.mape)
    times = [
        (score.row, score.prediction, score.row.measured["step_time_s"])
        for score in rows
        if isinstance(score.prediction, Prediction) and "step_time_s" in score.row.measured
    ]
    fitted = [(p.ideal_time_s, time) for row, p, time in times if row.is_fit]
    if not fitted:
        return None
    constant = constant_mfu(*map(list, zip(*fitted, strict=True)))
    errors = summarize(
        [(row.id, p.ideal_time_s / constant / time - 1) for row, p, time in times if not row.is_fit]
    )
    if errors is None:
        return None
    return BaselineScore(baseline=baseline, mape=errors.mape, errors=errors, constant=constant)
