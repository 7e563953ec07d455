"""Evaluate sweep points, with caching. Errors become the status of a point."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, fields, replace
from itertools import starmap
from typing import Any, NamedTuple

from rehearsal.simulator.engines.op_graph import DeadlockError
from rehearsal.simulator.errors import PlanError, PlanIssue, RehearsalError
from rehearsal.simulator.planning.import_guesses import get_written_value
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.own_graphs import GRAPH_KEYS, OwnGraph
from rehearsal.simulator.planning.text.file_references import has_files, with_file_digests
from rehearsal.simulator.planning.text.overrides import nest_overrides
from rehearsal.simulator.planning.variants import is_size_key
from rehearsal.simulator.planning.work_split import WorkSplit
from rehearsal.simulator.prediction.intervals.formula import Shift
from rehearsal.simulator.prediction.intervals.uncertainty import Uncertainty
from rehearsal.simulator.prediction.resolve import resolve_plan, with_activation_offload
from rehearsal.simulator.prediction.results.exchange import Exchange
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.prediction.results.worker_balance import Imbalance
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.prediction.sweeping.cache import UNSAVED_PREFIX, SharedResults, SweepCache
from rehearsal.simulator.prediction.sweeping.executor import SweepExecutor
from rehearsal.simulator.prediction.sweeping.methods import PredictionMethod, predict_metrics
from rehearsal.simulator.prediction.sweeping.point_ranges import (
    UNCERTAINTY,
    RangeSource,
    add_ranges,
    get_range_source,
    iter_completed,
    reads_all_ranges,
    with_ranges,
)
from rehearsal.simulator.prediction.sweeping.points import (
    PointMetrics,
    PointStatus,
    RunFigures,
    SweepPoint,
    describe_issues,
    list_issues,
)
from rehearsal.simulator.primitives.scheme_functions.function import SchemeFunction
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.simulator.profiles.profile import Profile

_SHARED_LOWERING_KEYS = ("cluster.", "run.", "batch.global")


class PointRequest(NamedTuple):
    """The base plan, overrides and prediction method of one configuration in a sweep.

    Fields:
        settings: The swept values that label the configuration.
        changes: All overrides of `plan` by dotted key, including `settings`.
        devices: Devices in the cluster. None if the settings do not determine it.
        parts: The parts of its ranges that the point has, as for `with_ranges`.
        eager_parts: Those to estimate with the point, while its lowering is cached.
        profile: Replaces the plan's own calibration profile.
    """

    plan: Plan
    settings: Mapping[str, Any]
    changes: Mapping[str, Any]
    method: PredictionMethod
    devices: int | None
    parts: Sequence[str] = ()
    eager_parts: Sequence[str] = ()
    profile: Profile | None = None

    @property
    def engine(self) -> Engine:
        """The engine of replicates and other draws."""
        method = self.method
        return method if isinstance(method, str) else getattr(method, "engine", "event")


class PointEvaluator:
    """Predicts the configurations in a sweep of one plan, reusing cached results.

    Args:
        is_fresh, shared: As for `SweepCache`.

    Fields:
        cache: The plan's file of results.
        num_cached: Number of points served from the cache.
    """

    def __init__(
        self,
        plan: Plan,
        executor: SweepExecutor,
        *,
        is_fresh: bool = False,
        shared: SharedResults | None = None,
    ) -> None:
        explicit_keys = plan.model_dump(by_alias=True, exclude_unset=True)
        plan_key = f"{plan.content_hash} {json.dumps(explicit_keys, default=repr)}"
        if has_function(plan):
            plan_key = UNSAVED_PREFIX
        self._executor = executor
        self.cache = SweepCache(plan_key, is_fresh=is_fresh, shared=shared)
        self.num_cached = 0
        # By the id of a point's plan, which the entry keeps alive.
        self._requests: dict[int, tuple[Plan | None, PointRequest]] = {}

    def evaluate(self, requests: Sequence[PointRequest]) -> Iterator[tuple[int, SweepPoint]]:
        """Yield `(request index, sweep point)` as predictions complete, cached ones first.

        Requests that differ only in their labels share one prediction.
        """
        requests = [*map(_with_file_ranges, requests)]
        indices_by_key: dict[str, list[int]] = {}
        for index in _group_by_workload(requests):
            indices_by_key.setdefault(_cache_key(requests[index]), []).append(index)
        cached = []
        uncached = []
        for key, indices in indices_by_key.items():
            if entry := self.cache.get(key):
                request = requests[indices[0]]
                cached.append((key, self._defer(_from_cache_entry(request, entry), request, key)))
            else:
                uncached.append(key)

        def label(key: str, point: SweepPoint) -> Iterator[tuple[int, SweepPoint]]:
            for index in indices_by_key[key]:
                yield index, replace(point, settings=requests[index].settings)

        eager_parts = {part for request in requests for part in request.eager_parts}
        for position in iter_completed([point for _, point in cached], eager_parts, self._executor):
            self.num_cached += 1
            yield from label(*cached[position])
        pending = [requests[indices_by_key[key][0]] for key in uncached]
        for position, point in self._executor.map_unordered(predict_point, pending):
            key = uncached[position]
            # Do not cache a plan rejected by this process's limits, which may be raised.
            if point.status != "invalid" or point.plan is None:
                self.cache.put(key, _to_cache_entry(point, point.measures))
            yield from label(key, self._defer(point, pending[position], key))

    def _defer(self, point: SweepPoint, request: PointRequest, key: str) -> SweepPoint:
        """Return a point whose missing ranges are estimated when read, and then cached."""
        self._requests[id(point.plan)] = point.plan, request
        if not ((plan := point.plan) and point.measures):
            return point
        plan_hash = plan.has_files and plan.content_hash

        def store(metrics: PointMetrics) -> None:
            if not plan.has_files or plan.content_hash == plan_hash:
                self.cache.put(key, _to_cache_entry(point, metrics))

        source = RangeSource(plan, point.measures, request.engine, request.profile, store)
        return with_ranges(point, request.parts, source)

    def dump_point(self, point: SweepPoint) -> dict[str, Any]:
        """Return a point that `evaluate` has predicted as JSON data; its settings may differ."""
        source = get_range_source(point)
        _, request = self._requests[id(point.plan)]
        labels = {"settings": point.settings, "devices": point.devices, "changes": request.changes}
        entry = _to_cache_entry(point, source.known if source else point.measures)
        return {**entry, **labels, "key": _cache_key(request)}

    def load_point(self, plan: Plan, entry: Mapping[str, Any]) -> SweepPoint:
        """Rebuild a point of `plan` from the result of `dump_point`, with ranges cached since."""
        settings = {
            key: tuple(value) if isinstance(value, list) else value
            for key, value in entry["settings"].items()
        }
        request = PointRequest(plan, settings, entry["changes"], "event", entry["devices"])
        key = entry["key"]
        return self._defer(_from_cache_entry(request, self.cache.get(key) or entry), request, key)


def has_function(plan: Plan) -> bool:
    """Return whether a plan's scheme or graph is a function, so that its results are not saved."""
    graphs = (get_written_value(dict(plan), key) for key in GRAPH_KEYS)
    return plan.synchronization.is_function or any(getattr(g, "function", None) for g in graphs)


def _with_file_ranges(request: PointRequest) -> PointRequest:
    """Estimate ranges with the point if its files may have changed by the time they are read."""
    if reads_all_ranges.get() is None and (request.plan.has_files or _digest_files(request)):
        return request._replace(eager_parts=(UNCERTAINTY, *request.parts))
    return request


def _group_by_workload(requests: Sequence[PointRequest]) -> list[int]:
    """Reorder requests so that those that share their lowering find it in the caches."""
    groups: dict[str, list[int]] = {}
    for index, request in enumerate(requests):
        workload_changes = [
            change
            for change in request.changes.items()
            if not change[0].startswith(_SHARED_LOWERING_KEYS) or is_size_key(change[0])
        ]
        groups.setdefault(repr(workload_changes), []).append(index)
    return [index for group in groups.values() for index in group]


def _digest_files(request: PointRequest) -> dict[str, Any] | None:
    """Return a request's overrides with hashes for the files they name; None without files."""
    override_data = nest_overrides(request.changes)
    return with_file_digests(override_data) if has_files(override_data) else None


def _cache_key(request: PointRequest) -> str:
    parts = [request.method, request.changes, _digest_files(request), request.profile]
    parts += [g.function or g.table for g in request.changes.values() if isinstance(g, OwnGraph)]
    key = json.dumps(parts, default=repr)
    table = request.changes.get("synchronization")
    scheme = table.get("scheme") if isinstance(table, Mapping) else None
    scheme = request.changes.get("synchronization.scheme", scheme)
    if isinstance(scheme, SchemeFunction) or callable(scheme):
        return f"{UNSAVED_PREFIX}{hash(getattr(scheme, 'snapshot', scheme))} {key}"
    if " at 0x" in key:  # an address means nothing in a later process
        return UNSAVED_PREFIX + key
    return key


def _to_cache_entry(point: SweepPoint, known: PointMetrics | None) -> dict[str, Any]:
    """Return a sweep point's status, plain metrics and automatically chosen settings."""
    plan = point.plan
    metrics = None
    if known:
        metrics = _shallow_dict(known) | {"breakdown": _shallow_dict(known.breakdown)}
        metrics["launch_issues"] = [*map(asdict, known.launch_issues)]
    return {
        "status": point.status,
        "issues": [*map(asdict, point.issues)],
        "measures": metrics,
        "micro": plan and plan.batch.micro,
        "zero": plan and plan.parallelism.zero,
        "shard": plan and plan.parallelism.shard,
        "recompute": plan and plan.parallelism.recompute,
        "offload": plan and plan.training.offload_activations,
    }


def _shallow_dict(record: PointMetrics | Breakdown) -> dict[str, Any]:
    """Like `asdict`, but without the deep copy that would take 3 % of a sweep."""
    return {field.name: getattr(record, field.name) for field in fields(record)}


def _from_cache_entry(request: PointRequest, cache_entry: Mapping[str, Any]) -> SweepPoint:
    """Rebuild a point from the result of `_to_cache_entry`."""
    plan = None
    changes = request.changes
    # The entry stores the automatic defaults, because choosing them again is slow.
    if cache_entry["micro"]:
        plan = request.plan.replace(changes) if changes else request.plan
        if plan.parallelism.zero != cache_entry["zero"]:
            plan = plan.with_divided_states(cache_entry["zero"], cache_entry["shard"])
        if plan.parallelism.recompute != cache_entry["recompute"]:
            plan = plan.with_recomputation()
        if plan.batch.micro != cache_entry["micro"]:
            plan = plan.with_micro_batches(cache_entry["micro"])
        if plan.training.offload_activations != cache_entry["offload"]:
            plan = with_activation_offload(plan)
    metrics = None
    if stored_metrics := cache_entry["measures"]:
        breakdown = Breakdown(**stored_metrics["breakdown"])
        run = stored_metrics["run"] and RunFigures(*stored_metrics["run"])
        exchange = stored_metrics["exchange"] and Exchange(*stored_metrics["exchange"])
        restored = {
            "breakdown": breakdown,
            "launch_issues": _load_issues(stored_metrics["launch_issues"]),
            "run": run,
            "exchange": exchange,
            "imbalance": stored_metrics["imbalance"] and Imbalance(*stored_metrics["imbalance"]),
            "worker_choices": tuple(map(tuple, stored_metrics["worker_choices"])),
            "draw_ratios": tuple(stored_metrics["draw_ratios"]),
            "draw_shifts": tuple(starmap(Shift, stored_metrics["draw_shifts"])),
        }
        if uncertainty := stored_metrics["uncertainty"]:
            shifts, wire_share = uncertainty
            restored["uncertainty"] = Uncertainty(tuple(starmap(Shift, shifts)), wire_share)
        if split := stored_metrics["work_split"]:
            restored["work_split"] = WorkSplit(*(counts and tuple(counts) for counts in split))
        metrics = PointMetrics(**{**stored_metrics, **restored})
    return SweepPoint(
        settings=request.settings,
        devices=request.devices,
        plan=plan,
        status=cache_entry["status"],
        issues=_load_issues(cache_entry["issues"]),
        measures=metrics,
    )


def _load_issues(entries: Iterable[dict[str, Any]]) -> tuple[PlanIssue, ...]:
    issues = (PlanIssue(**entry) for entry in entries)
    return tuple(replace(issue, related_keys=tuple(issue.related_keys)) for issue in issues)


@gc_disabled()
def predict_point(request: PointRequest) -> SweepPoint:
    """Predict the sweep point that a request describes."""
    point_plan = None
    metrics = None
    try:
        point_plan = request.plan.replace(request.changes) if request.changes else request.plan
        check_simulation_cost(point_plan)  # choosing defaults is slow on such a plan, too
        resolved = resolve_plan(point_plan, request.profile)
        point_plan = resolved.source
        has_uncertainty = UNCERTAINTY in request.eager_parts
        metrics = predict_metrics(resolved, request.method, has_uncertainty=has_uncertainty)
        if not metrics.is_estimate:  # nobody reads the ranges of an estimate
            metrics = add_ranges(metrics, resolved, request.eager_parts, request.engine)
        status: PointStatus = metrics.status
        issues = metrics.launch_issues
    except PlanError as error:
        status = "invalid"
        issues = error.faults
    except MemoryError:
        status = "invalid"
        issues = (PlanIssue("", "its simulation needs more RAM than is available"),)
    except DeadlockError as error:
        status = "deadlock"
        issues = list_issues(error)
    except RehearsalError as error:
        status = "infeasible"
        issues = list_issues(error)
    return SweepPoint(
        settings=request.settings,
        devices=request.devices,
        plan=point_plan,
        status=status,
        issues=issues,
        measures=metrics,
    )


def describe_error(error: RehearsalError) -> str:
    """Return in one line why a sweep point has no prediction."""
    return describe_issues(list_issues(error))
