"""Find the series and pairs of runs in the published tables, and predict them.

A series is one job at two sizes that are at least four times apart. A pair is two runs on equally
many GPUs that differ in one setting, such as the micro-batch size or the GPU type.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import combinations
from math import ceil, log
from typing import Any, Literal, NamedTuple

from rehearsal.calibration.score_files.records import ScoreFile, ScoreRow
from rehearsal.calibration.scoring.cross_validation_folds import load_held_out_values
from rehearsal.calibration.scoring.row_scores import timed_quantity
from rehearsal.calibration.scoring.score import build_row_plan
from rehearsal.simulator.analyses.ratio_range import SERIES_SIZE_RATIO
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.variants import CLUSTER_SIZE_KEYS
from rehearsal.simulator.prediction.freeze import build_plan_profile
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.sweeping.methods import predict_metrics
from rehearsal.simulator.prediction.sweeping.point_ranges import FABRIC, add_ranges
from rehearsal.simulator.prediction.sweeping.points import SweepPoint

RatioKind = Literal["series", "pairs"]

_MAX_RATIOS = 12  # of each kind per table, evenly spaced
# These change along with the size, the micro-batch size or the GPU type.
_DEPENDENT_KEYS = {"batch.global", "parallelism.data", "parallelism.shard", "cluster.fabric"}
_OTHER_JOB_KEYS = {"model.name", "device_step.time"}


class PublishedRun(NamedTuple):
    """A row of a table with a measured time or rate; `settings` has its plan's keys as written."""

    row: ScoreRow
    plan: Plan
    settings: Mapping[str, Any]


def find_ratios(file: ScoreFile) -> Iterator[tuple[RatioKind, PublishedRun, PublishedRun]]:
    """Yield a table's series and pairs, each with the smaller run first."""
    runs = sorted(_iter_runs(file), key=lambda run: run.plan.world_size)
    by_kind: dict[RatioKind, list[tuple[PublishedRun, PublishedRun]]] = defaultdict(list)
    for first, second in combinations(runs, 2):
        if kind := _classify(first, second):
            by_kind[kind].append((first, second))
    for kind, ratios in by_kind.items():
        for first, second in ratios[:: ceil(len(ratios) / _MAX_RATIOS)]:
            yield kind, first, second


def _iter_runs(file: ScoreFile) -> Iterator[PublishedRun]:
    for row in file.rows:
        if timed_quantity(file, row) and isinstance(plan := build_row_plan(file, row), Plan):
            settings = {
                f"{name}.{key}": value
                for name, section in plan.model_dump(by_alias=True, exclude_unset=True).items()
                if isinstance(section, dict)
                for key, value in section.items()
            }
            yield PublishedRun(row, plan, settings)


def _classify(first: PublishedRun, second: PublishedRun) -> RatioKind | None:
    one, other = first.settings, second.settings
    changed = {key for key in {*one, *other} if one.get(key) != other.get(key)}
    chosen = changed - _DEPENDENT_KEYS or changed
    size_ratio = second.plan.world_size / first.plan.world_size
    if size_ratio >= SERIES_SIZE_RATIO and chosen <= CLUSTER_SIZE_KEYS:
        return "series"
    return "pairs" if size_ratio == len(chosen) == 1 and not chosen & _OTHER_JOB_KEYS else None


def predict_run(file: ScoreFile, run: PublishedRun) -> tuple[SweepPoint, float]:
    """Return a run's prediction without its source, and the log of measured ÷ predicted time."""
    plan, quantity = resolve_plan(run.plan), timed_quantity(file, run.row)
    if not plan.is_run and (values := load_held_out_values().get(file.organisation)):
        plan = plan.with_profile(build_plan_profile(plan, values))
    metrics = add_ranges(predict_metrics(plan, "analytical"), plan, [FABRIC])
    assert quantity
    measured = run.row.measured[quantity]
    if quantity == "tokens_per_s_per_device":
        quantity, measured = "tokens_per_s", measured * metrics.devices
    error = log(measured / getattr(metrics, quantity))
    point = SweepPoint(
        settings={}, devices=metrics.devices, plan=plan.source, status="completed", measures=metrics
    )
    return point, error if quantity == "step_time_s" else -error
