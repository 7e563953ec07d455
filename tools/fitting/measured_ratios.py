"""Find the series and pairs of runs in the published tables, and predict them.

A series is one job at two sizes that are at least four times apart. A pair is two runs on equally
many GPUs that differ in one setting, such as the micro-batch size or the GPU type. Two
runs that differ in their scheme may also differ in its settings and in the library. Sizes are the
runs of one job, each against the smallest that has several GPUs and is at most half as large.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import combinations
from math import ceil, log
from typing import Any, Literal, NamedTuple

from rehearsal.calibration.score_files.records import ScoreFile, ScoreRow
from rehearsal.calibration.scoring.cross_validation_folds import load_held_out_values
from rehearsal.calibration.scoring.score import build_row_plan
from rehearsal.simulator.planning.hardware.node_devices import has_mixed_devices
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.variants import CLUSTER_SIZE_KEYS
from rehearsal.simulator.prediction.freeze import build_plan_profile
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.sweeping.methods import predict_metrics
from rehearsal.simulator.prediction.sweeping.point_ranges import FABRIC, HOST_PARTS, add_ranges
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.simulator.prediction.sweeping.ratio_range import SERIES_SIZE_RATIO, has_other_scheme
from tools.fitting.observed_step_times import timed_quantity

RatioKind = Literal["series", "pairs", "schemes", "sizes"]

_MAX_RATIOS = 12  # of each kind per table, evenly spaced
# These change along with the size, the micro-batch size or the GPU type.
_DEPENDENT_KEYS = {"batch.global", "parallelism.data", "parallelism.shard", "cluster.fabric"}
_OTHER_JOB_KEYS = {"model.name", "device_step.time"}
_SCHEME_KEYS = ("synchronization.", "training.library", "training.framework")


class PublishedRun(NamedTuple):
    """A row of a table with a measured time or rate; `settings` has its plan's keys as written."""

    row: ScoreRow
    plan: Plan
    settings: Mapping[str, Any]


def find_ratios(file: ScoreFile) -> Iterator[tuple[RatioKind, PublishedRun, PublishedRun]]:
    """Yield a table's ratios of all kinds, each with the smaller run first."""
    runs = sorted(_iter_runs(file), key=lambda run: run.plan.world_size)
    by_kind: dict[RatioKind, list[tuple[PublishedRun, PublishedRun]]] = defaultdict(list)
    for first, second in combinations(runs, 2):
        if kind := _classify(first, second):
            by_kind[kind].append((first, second))
        is_same_job = all(key.startswith(_SCHEME_KEYS) for key in _find_changes(first, second))
        if is_same_job and has_other_scheme(first.plan, second.plan):
            yield "schemes", first, second
    for kind, ratios in by_kind.items():
        for first, second in ratios[:: ceil(len(ratios) / _MAX_RATIOS)]:
            yield kind, first, second
    for second in runs:
        jobs = (run for run in runs if run.plan.world_size > 1 and _is_same_job(run, second))
        if (first := next(jobs, second)).plan.world_size <= second.plan.world_size / 2:
            yield "sizes", first, second


def _iter_runs(file: ScoreFile) -> Iterator[PublishedRun]:
    for row in file.rows:
        if timed_quantity(file, row) and isinstance(plan := build_row_plan(file, row), Plan):
            if has_mixed_devices(plan.cluster):  # no constant is fitted to such runs
                continue
            settings = {
                f"{name}.{key}": value
                for name, section in plan.model_dump(by_alias=True, exclude_unset=True).items()
                if isinstance(section, dict)
                for key, value in section.items()
            }
            yield PublishedRun(row, plan, settings)


def _find_changes(first: PublishedRun, second: PublishedRun) -> set[str]:
    one = first.settings
    other = second.settings
    changed = {key for key in {*one, *other} if one.get(key) != other.get(key)}
    return changed - _DEPENDENT_KEYS or changed


def _is_same_job(first: PublishedRun, second: PublishedRun) -> bool:
    return _find_changes(first, second) <= CLUSTER_SIZE_KEYS


def _classify(first: PublishedRun, second: PublishedRun) -> RatioKind | None:
    chosen = _find_changes(first, second)
    size_ratio = second.plan.world_size / first.plan.world_size
    if size_ratio >= SERIES_SIZE_RATIO and _is_same_job(first, second):
        return "series"
    return "pairs" if size_ratio == len(chosen) == 1 and not chosen & _OTHER_JOB_KEYS else None


def predict_steps(file: ScoreFile, run: PublishedRun) -> tuple[SweepPoint, float]:
    """Return a run's prediction without its source, and the log of measured ÷ predicted time."""
    plan = resolve_plan(run.plan)
    quantity = timed_quantity(file, run.row)
    if not plan.simulates_workers and (values := load_held_out_values().get(file.organisation)):
        plan = plan.with_profile(build_plan_profile(plan, values))
    metrics = add_ranges(predict_metrics(plan, "analytical"), plan, [FABRIC, *HOST_PARTS])
    assert quantity
    measured = run.row.measured[quantity]
    if quantity == "tokens_per_s_per_device":
        quantity = "tokens_per_s"
        measured = measured * metrics.devices
    error = log(measured / getattr(metrics, quantity))
    point = SweepPoint(
        settings={}, devices=metrics.devices, plan=plan.source, status="completed", measures=metrics
    )
    return point, error if quantity == "step_time_s" else -error
