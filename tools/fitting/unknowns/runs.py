"""Predict the published runs of the fit, and how far each unknown moves them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from math import log
from pathlib import Path
from typing import NamedTuple

from rehearsal.calibration.data_folders import PUBLISHED_DIR
from rehearsal.calibration.score_files.parser import read_score_files
from rehearsal.calibration.score_files.records import ScoreFile, ScoreRow
from rehearsal.calibration.scoring.cross_validation_folds import load_held_out_values
from rehearsal.calibration.scoring.row_scores import get_source
from rehearsal.calibration.scoring.score import build_row_plan
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import build_plan_profile
from rehearsal.simulator.prediction.intervals.facts import describe_training
from rehearsal.simulator.prediction.intervals.measured_unknowns import narrow_unknown
from rehearsal.simulator.prediction.intervals.shifts import (
    OTHER_PREDICTIONS,
    Comparison,
    build_comparison,
)
from rehearsal.simulator.prediction.intervals.step_time_bound import compute_wire_time
from rehearsal.simulator.prediction.intervals.table import Unknown, select_unknowns
from rehearsal.simulator.prediction.intervals.uncertainty import Uncertainty
from rehearsal.simulator.prediction.intervals.workload_categories import list_workloads
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.flops_utilization import model_flop
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.simulator.process.progress import Progress
from rehearsal.units import PerSecond, Ratio
from tools.fitting.observed_step_times import timed_quantity

TABLES_DIR = Path(__file__).with_name("tables")

# These were first scored without tuning too, and were bundled later. They are predicted with the
# parameters that were fitted without their source.
_BUNDLED_TABLES = (
    "aleph-alpha-13b",
    "apertus",
    "automodel-lora",
    "aws-b300-moe",
    "fast-dit",
    "fast-llm",
    "fms-acceleration",
    "gpt2-from-scratch",
    "lambda-llama-405b",
    "lumi-gpt",
    "modalities",
    "nebius-deepseek",
    "torchtitan-gb200",
    "tpu-recipes",
    "trl-million",
    "ultrascale-1b",
    "ultrascale-8b",
    "xtuner-qwen3",
)

_FACTORS = (0.3, 0.55, 0.75, 0.9, 1.0, 1.15, 1.4, 1.9, 2.8, 4.5)


class Curve(NamedTuple):
    """The shift of one unknown at each value of `list_values`, and its instance."""

    shifts: tuple[float, ...]
    instance: str


class Run(NamedTuple):
    """A published run and its prediction.

    Fields:
        source: Who measured it. All tables of a source are left out together.
        error: The log of measured ÷ predicted time.
        lowest: The least possible time ÷ the predicted one.
        kinds: The kinds of job that it counts as; `dense` for dense pretraining.
        curves: By the name of each unknown that applies.
    """

    table: str
    source: str
    row_id: str
    plan: Plan
    error: float
    samples_per_s: PerSecond
    lowest: Ratio
    kinds: tuple[str, ...]
    curves: Mapping[str, Curve]


def list_tables() -> list[Path]:
    """Return the score files of the fit."""
    bundled = [PUBLISHED_DIR / f"{name}.toml" for name in _BUNDLED_TABLES]
    return [*sorted(TABLES_DIR.glob("*.toml")), *bundled]


def list_values(unknown: Unknown) -> list[float]:
    """Return the values of an unknown between which the fit interpolates its shifts."""
    if not unknown.prior:
        return [unknown.fast, unknown.slow]
    values = {1.0}
    values |= {x for x in _FACTORS if x < 1} if "fast" in unknown.prior else {unknown.fast}
    values |= {x for x in _FACTORS if x > 1} if "slow" in unknown.prior else {unknown.slow}
    return sorted(values)


def predict_tables(paths: Sequence[Path]) -> list[Run]:
    """Return the timed training runs of some score files, as far as they can be predicted."""
    files = read_score_files(paths)
    runs: list[Run] = []
    with Progress("predicting", len(files)) as progress:
        for num_done, file in enumerate(files):
            progress.update(num_done, Path(file.path).stem)
            with gc_disabled():
                runs += _iter_runs(file)
    return runs


def _iter_runs(file: ScoreFile) -> Iterator[Run]:
    for row in file.rows:
        if row.is_oom or not timed_quantity(file, row):
            continue
        try:
            plan = build_row_plan(file, row)
            if isinstance(plan, Plan):
                yield _predict_run(file, row, plan)
        except RehearsalError:  # `simulate score` lists such rows
            continue


def _predict_run(file: ScoreFile, row: ScoreRow, written: Plan) -> Run:
    plan = resolve_plan(written)
    values = load_held_out_values().get(file.organisation)
    if values and Path(file.path).parent == PUBLISHED_DIR and not plan.simulates_workers:
        plan = plan.with_profile(build_plan_profile(plan, values))
    result = predict(plan, engine="analytical")
    facts = describe_training(result)
    compare = build_comparison(result)
    curves = {}
    for unknown in select_unknowns(facts):
        narrowed = narrow_unknown(unknown, plan)
        if narrowed.varies and narrowed.varies[0] not in OTHER_PREDICTIONS:
            shifts = _tabulate(narrowed, compare)
            curves[unknown.name] = Curve(shifts, facts.describe_instance(unknown))
    return Run(
        table=Path(file.path).stem,
        source=get_source(file),
        row_id=row.id,
        plan=plan.source,
        error=_find_error(file, row, result),
        samples_per_s=result.samples_per_s,
        lowest=Uncertainty((), compute_wire_time(result) / result.step_time_s).lowest,
        kinds=_list_kinds(result),
        curves=curves,
    )


def _tabulate(unknown: Unknown, compare: Comparison) -> tuple[float, ...]:
    return tuple(log(compare(unknown, value)) for value in list_values(unknown))


def _find_error(file: ScoreFile, row: ScoreRow, result: Prediction) -> float:
    quantity = timed_quantity(file, row)
    assert quantity is not None
    measured = row.measured[quantity]
    if quantity == "step_time_s":
        return log(measured / result.step_time_s)
    rates = {
        "samples_per_s": result.samples_per_s,
        "tokens_per_s": result.tokens_per_s,
        "tokens_per_s_per_device": result.tokens_per_s / result.world_size,
        "flop_per_s": model_flop(result.job) / result.step_time_s,
        "mfu": result.mfu,
    }
    return log(rates[quantity] / measured)


def _list_kinds(result: Prediction) -> tuple[str, ...]:
    kinds = tuple(kind for kind in list_workloads(result.job) if kind != "very-large")
    is_plain = result.job.profile.is_layered and not (result.run or result.rollout)
    return kinds or (("dense",) if is_plain else ())
