"""The parts of a point's ranges that need further predictions, and are estimated when read.

A part is a field of `PointMetrics`. Workers and the disk cache hold plain metrics, in which a
missing part has a placeholder. Results hold the lazy metrics of `with_ranges`.
"""

# ruff: noqa: PLC0415 - only runs and graphs need NumPy

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, fields, replace
from typing import Any

from typing_extensions import override

from rehearsal.simulator.algorithms.collectives.algorithm_choice import FASTEST_ALGORITHM
from rehearsal.simulator.planning.hardware.node_devices import has_equal_steps
from rehearsal.simulator.planning.network.auto_algorithm import ALGORITHM_KEY
from rehearsal.simulator.planning.network.typical_random_graph import has_open_hash
from rehearsal.simulator.planning.network.unseen_links import may_gain_from_custom_algorithm
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.intervals.draw_range import (
    choose_cluster_draws,
    list_other_draws,
    may_have_other_draws,
)
from rehearsal.simulator.prediction.intervals.formula import Shift
from rehearsal.simulator.prediction.intervals.step_uncertainty import (
    find_uncertainty,
    shift_to_draws,
)
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.proposals import Baseline, predict_draw_ratios, resolve_proposal
from rehearsal.simulator.prediction.results.lazy_fields import LazyFields, new_lazy
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.results.worker_balance import may_depend_on_start
from rehearsal.simulator.prediction.sweeping.executor import SweepExecutor
from rehearsal.simulator.prediction.sweeping.points import (
    PointMetrics,
    RunFigures,
    SweepPoint,
    with_work_split,
)
from rehearsal.simulator.prediction.training_run.run_range import estimate_run_range
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.simulator.process.progress import Progress
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.units import Seconds

UNCERTAINTY = "uncertainty"
NOISE = "standard_error_s"
DRAWS = "draw_ratios"
ALGORITHM = "algorithm_ratio"
_RANDOM_START = "random_start_step_time_s"  # comes with the noise
_DRAW_SHIFTS = "draw_shifts"  # comes with the draws
RANGE_PARTS = (UNCERTAINTY, NOISE, DRAWS)
ALL_PARTS = (*RANGE_PARTS, ALGORITHM)

reads_all_ranges: ContextVar[bool | None] = ContextVar("reads_all_ranges", default=None)
"""What `reading_at_once` has declared. None if results may be read at any later time."""


@contextmanager
def reading_at_once(*, all_ranges: bool = False) -> Iterator[None]:
    """Declare that the block's results are read before a plan's files can change, and how fully."""
    token = reads_all_ranges.set(all_ranges)
    try:
        yield
    finally:
        reads_all_ranges.reset(token)


def _add_uncertainty(plan: ResolvedPlan, metrics: PointMetrics, engine: Engine) -> PointMetrics:
    result = predict(plan, engine=engine)  # as before, so that its steps may still be cached
    return replace(metrics, uncertainty=find_uncertainty(result))


def _add_replicates(plan: ResolvedPlan, metrics: PointMetrics, engine: Engine) -> PointMetrics:
    from rehearsal.simulator.prediction.workers.standard_error import run_replicates

    error, drifted = run_replicates(plan, metrics.step_time_s, engine)
    return replace(metrics, standard_error_s=error, random_start_step_time_s=drifted)


def _add_draws(plan: ResolvedPlan, metrics: PointMetrics, engine: Engine) -> PointMetrics:
    if has_open_hash(plan.cluster):
        # Without other draws, a ratio of 1 marks this part as known.
        ratios = predict_draw_ratios(predict(plan, engine=engine)) or (1.0,)
    else:
        draws = list_other_draws(choose_cluster_draws(plan.cluster))
        ratios = tuple(_predict_time(plan, draw, engine) / metrics.step_time_s for draw in draws)
    return replace(metrics, draw_ratios=ratios, draw_shifts=shift_to_draws(plan, ratios))


def _add_algorithm(plan: ResolvedPlan, metrics: PointMetrics, engine: Engine) -> PointMetrics:
    time = _predict_time(plan, {ALGORITHM_KEY: FASTEST_ALGORITHM}, engine)
    return replace(metrics, algorithm_ratio=time / metrics.step_time_s)


def _predict_time(plan: ResolvedPlan, overrides: dict[str, Any], engine: Engine) -> Seconds:
    return Baseline(engine).predict(resolve_proposal(plan, overrides)).step_time_s


_ESTIMATORS: dict[str, Callable[[ResolvedPlan, PointMetrics, Engine], PointMetrics]] = {
    UNCERTAINTY: _add_uncertainty,
    NOISE: _add_replicates,
    DRAWS: _add_draws,
    ALGORITHM: _add_algorithm,
}


def _is_missing(part: str, plan: Plan, metrics: PointMetrics) -> bool:
    if part == ALGORITHM:
        return metrics.algorithm_ratio is None and may_gain_from_custom_algorithm(plan)
    if part == DRAWS:
        return not metrics.draw_ratios and may_have_other_draws(plan.cluster)
    return getattr(metrics, part) is None and (part != NOISE or not has_equal_steps(plan))


@gc_disabled()
def add_ranges(
    metrics: PointMetrics, plan: ResolvedPlan, parts: Collection[str], engine: Engine = "event"
) -> PointMetrics:
    """Return plain metrics with those of `parts` that they lacked."""
    for part in parts:
        if _is_missing(part, plan.source, metrics):
            metrics = _ESTIMATORS[part](plan, metrics, engine)
    return metrics


@dataclass(slots=True)
class RangeSource:
    """What is known of a point's ranges, and how to estimate the rest.

    Fields:
        plan: The point's plan, which has its automatic choices.
        known: Plain metrics.
        on_update: Receives `known` whenever it gains a part.
        one_node: The baseline of the point's efficiency, once it is known.
        effects: Those of the point's assumptions, by the keys that were asked for.
    """

    plan: Plan
    known: PointMetrics
    engine: Engine = "event"
    profile: Profile | None = None
    on_update: Callable[[PointMetrics], None] = lambda _: None
    one_node: SweepPoint | None = None
    effects: dict[tuple[str, ...], list[Any]] = field(default_factory=dict)

    def build_task(self, parts: Collection[str]) -> _Task | None:
        """Return the argument of `_run_task`, or None if no part is missing."""
        missing = [part for part in parts if _is_missing(part, self.plan, self.known)]
        return (self.known, self.plan, self.profile, missing, self.engine) if missing else None

    def update(self, metrics: PointMetrics) -> None:
        """Keep the result of a task."""
        self.known = metrics
        self.on_update(metrics)

    def read(self, part: str) -> Any:
        """Return a part, and estimate it first if it is missing."""
        if task := self.build_task([part]):
            self.update(_run_task(task))
        return getattr(self.known, part)


_Task = tuple[PointMetrics, Plan, Profile | None, list[str], Engine]


def _run_task(task: _Task) -> PointMetrics:
    metrics, plan, profile, parts, engine = task
    return add_ranges(metrics, with_work_split(freeze_plan(plan, profile), metrics), parts, engine)


def _bound_run(metrics: PointMetrics, run: RunFigures | None) -> RunFigures | None:
    """Add the duration and cost at the bounds of the step time's interval, and their budgets."""
    if run is None or run.duration_s is None:
        return run
    run_range = estimate_run_range(
        metrics.whole_uncertainty, run.duration_s, run.cost_usd, run.reservation_s
    )
    return run._replace(**run_range._asdict())


def _read_random_start(metrics: _LazyMetrics) -> Seconds | None:
    source = metrics.source
    if NOISE not in metrics.parts or not may_depend_on_start(source.plan, metrics.breakdown):
        return None
    source.read(NOISE)
    return source.known.random_start_step_time_s


def _read_draw_shifts(metrics: _LazyMetrics) -> tuple[Shift, ...]:
    return metrics.source.known.draw_shifts if metrics.draw_ratios else ()


class _LazyMetrics(LazyFields, PointMetrics):
    """Metrics whose `parts` are read from a `source`. Copies and pickles have all their values."""

    __slots__ = ("parts", "source")
    parts: Collection[str]
    source: RangeSource
    _getters = {  # noqa: RUF012 - a constant
        UNCERTAINTY: lambda self: self.source.read(UNCERTAINTY),
        NOISE: lambda self: self.source.read(NOISE) if NOISE in self.parts else None,
        DRAWS: lambda self: self.source.read(DRAWS) if DRAWS in self.parts else (),
        ALGORITHM: lambda self: self.source.read(ALGORITHM) if ALGORITHM in self.parts else None,
        _DRAW_SHIFTS: _read_draw_shifts,
        _RANDOM_START: _read_random_start,
        "run": lambda self: _bound_run(self, self.source.known.run),
    }

    @override
    def __repr__(self) -> str:
        return super().__repr__().replace(type(self).__name__, PointMetrics.__name__, 1)


_PLAIN_FIELDS = {each.name for each in fields(PointMetrics)} - _LazyMetrics._getters.keys()  # noqa: SLF001


def with_ranges(
    point: SweepPoint, parts: Collection[str], source: RangeSource | None = None
) -> SweepPoint:
    """Return a point whose uncertainty and further `parts` are estimated when read.

    Args:
        source: By default that of an earlier call, whose parts then stay.
    """
    if source is None:
        if (source := get_range_source(point)) is None:
            return point
        parts = (*parts, *_get_parts(point))
    known = {name: getattr(source.known, name) for name in _PLAIN_FIELDS}
    parts = [part for part in ALL_PARTS if part in (UNCERTAINTY, *parts)]
    return replace(point, measures=new_lazy(_LazyMetrics, **known, parts=parts, source=source))


def get_range_source(point: SweepPoint) -> RangeSource | None:
    """Return the source of a point's ranges; None if its metrics are not lazy."""
    return getattr(point.measures, "source", None)


def _get_parts(point: SweepPoint) -> Collection[str]:
    return getattr(point.measures, "parts", ())


def without_missing_ranges(point: SweepPoint) -> SweepPoint:
    """Return a point that will run no further replicates or draws, for an interrupted sweep."""
    if (source := get_range_source(point)) is None:
        return point
    return with_ranges(point, [part for part in ALL_PARTS if not source.build_task([part])], source)


def iter_completed(
    points: Sequence[SweepPoint], parts: Collection[str], executor: SweepExecutor
) -> Iterator[int]:
    """Estimate the missing `parts` of lazy points; yield each point's index once it has them."""
    pending = []
    for index, point in enumerate(points):
        source = get_range_source(point)
        if source and (task := source.build_task([p for p in _get_parts(point) if p in parts])):
            pending.append((index, source, task))
        else:
            yield index
    for position, metrics in executor.map_unordered(_run_task, [task for *_, task in pending]):
        index, source, _ = pending[position]
        source.update(metrics)
        yield index


def complete_ranges(
    points: Sequence[SweepPoint], parts: Collection[str] = ALL_PARTS, on: str | None = None
) -> None:
    """Estimate what a table is about to read from all its points, in parallel and with progress."""
    points = [*{id(point.measures): point for point in points}.values()]  # some share a prediction
    with SweepExecutor(on) as executor, Progress("ranges", len(points)) as progress:
        for num_done, _ in enumerate(iter_completed(points, parts, executor), 1):
            progress.update(num_done)
