"""Predict a plan for every combination of the swept values."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, product
from math import prod
from typing import Any

from rehearsal.simulator.analyses.named_variants import (
    VARIANT_KEY,
    VariantName,
    expand_variant,
)
from rehearsal.simulator.analyses.one_node_baseline import (
    predict_on_one_node,
)
from rehearsal.simulator.analyses.scaling.point_requests import build_request
from rehearsal.simulator.analyses.scaling.scaling_result import Scaling
from rehearsal.simulator.analyses.scaling.sweep_findings import note_interruption
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.key_aliases import WrittenKey
from rehearsal.simulator.output.reporting.plan_notes import (
    list_default_findings,
)
from rehearsal.simulator.output.reporting.shared_findings import list_shared_findings
from rehearsal.simulator.planning.import_guesses import NICS_KEY, get_written_value
from rehearsal.simulator.planning.parallelism_kinds import (
    KIND_KEY,
    KINDS,
    find_kind,
    is_kind,
    unknown_kind_issue,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.scheme_function_keys import bind_functions
from rehearsal.simulator.planning.sections.short_keys import expand_value_key, is_plan_key
from rehearsal.simulator.planning.text.builtin_types import to_builtin_types
from rehearsal.simulator.planning.text.unknown_keys import unknown_dotted_key_issue
from rehearsal.simulator.planning.variants import (
    BATCH_KEY,
    CLUSTER_SIZE_KEYS,
    DP_SIZE_KEY,
    GROUPS_KEY,
    decides_dp_size,
    derives_dp_size,
    find_dependent_overrides,
    select_size_keys,
)
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.prediction.sweeping.executor import SweepExecutor
from rehearsal.simulator.prediction.sweeping.methods import WithExchange
from rehearsal.simulator.prediction.sweeping.point_evaluation import PointEvaluator, PointRequest
from rehearsal.simulator.prediction.sweeping.point_ranges import (
    ALL_PARTS,
    NOISE,
    UNCERTAINTY,
    reads_all_ranges,
    without_missing_ranges,
)
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, format_settings
from rehearsal.simulator.process.progress import Progress
from rehearsal.simulator.process.resource_limits import SimulationCost, check_limits, cpu_time_limit
from rehearsal.units import Bytes, Seconds

SweepValues = Mapping[Any, Sequence[Any]]
"""Values by key, or by a tuple of keys that change together. Users may also give text."""

MIN_ANALYSIS_TIME: Seconds = 0.01
"""A lower bound on the CPU time of a point that is searched, trained or run."""

_MIN_POINT_TIME: Seconds = 4e-4  # of a collective on one node; a training step takes longer
_MIN_POINT_BYTES: Bytes = 1e3


def sweep_plan(  # noqa: PLR0913 - the arguments of `scale`
    plan: Plan,
    over: SweepValues,
    engine: Engine = "event",
    *,
    name: str = "",
    weak: bool = False,
    energy: bool = False,
    limits: Mapping[str, float] | None = None,
    show: str | None = None,
    on: str | None = None,
    fresh: bool = False,
    keep: Callable[[Scaling], None] | None = None,
) -> Scaling:
    """Predict one plan for every combination of the values in `over`; see `scale`.

    Args:
        name: That of the plan among several, which need no swept key.
    """
    settings = [{}] if name and not over else expand_sweep(over, weak=weak)
    swept_keys = tuple(settings[0])
    changes = [*map(expand_variant, settings)]
    changed_keys = tuple(dict.fromkeys(chain(*changes)))
    notes = _list_size_notes(plan, changes, weak=weak) + list_dropped_findings(plan, changes)
    compares_exchanges = (
        plan.simulates_workers
        or not swept_keys
        or show in {"traffic", "staleness"}
        or any(key.startswith("synchronization.") for key in changed_keys)
        or any(_has_names({each[key] for each in settings}) for key in swept_keys)
    )
    method = WithExchange(engine) if compares_exchanges else engine
    # The text of a sweep over one key has a row for each point, with its standard error.
    is_one_key = sum(len(values) > 1 for values in over.values()) < 2
    eager_parts: tuple[str, ...] = (UNCERTAINTY,)
    if on or reads_all_ranges.get():
        eager_parts = ALL_PARTS
    elif is_one_key:
        eager_parts = (UNCERTAINTY, NOISE)
    requests_or_points = [
        build_request(plan, each, method, eager_parts, weak=weak) for each in settings
    ]
    points = {
        i: entry for i, entry in enumerate(requests_or_points) if isinstance(entry, SweepPoint)
    }
    requests = {
        i: entry for i, entry in enumerate(requests_or_points) if isinstance(entry, PointRequest)
    }
    request_indices = list(requests)

    def build_result(*, is_interrupted: bool) -> Scaling:
        return Scaling(
            plan=plan,
            keys=swept_keys,
            key_groups=list_key_groups(over),
            engine=engine,
            is_weak=weak,
            shows_energy=energy,
            quantity=show,
            limits=limits or {},
            _name=name,
            _method=method,
            _notes=tuple(notes),
            points=tuple(points[index] for index in sorted(points)),
            is_interrupted=is_interrupted,
        )

    may_be_read_late = reads_all_ranges.get() is None and not select_size_keys(changed_keys)
    is_interrupted = False
    with SweepExecutor(on) as executor:
        evaluator = PointEvaluator(plan, executor, is_fresh=fresh)
        try:
            with Progress("scaling", len(settings)) as progress:
                # Points arrive in completion order; `build_result` restores the sweep order.
                for position, point in evaluator.evaluate(list(requests.values())):
                    points[request_indices[position]] = point
                    if may_be_read_late and point.measures and point.plan and point.plan.has_files:
                        predict_on_one_node(point)  # while they are as they were
                    # Invalid points took no time either, so they count as cached.
                    num_cached = len(settings) - len(requests) + evaluator.num_cached
                    progress.update(
                        len(points), format_settings(point.settings), num_cached=num_cached
                    )
                    if keep:
                        keep(build_result(is_interrupted=True))
        except KeyboardInterrupt:
            is_interrupted = True
            notes.append(note_interruption(len(points), len(settings)))
            points.update({i: without_missing_ranges(point) for i, point in points.items()})
    plans = [point.plan for point in points.values() if point.plan]
    notes += [*list_default_findings(*plans), *list_shared_findings(*plans)]
    return build_result(is_interrupted=is_interrupted)


def _has_names(values: Collection[Any]) -> bool:
    return len(values) > 1 and any(isinstance(value, str | bool) for value in values)


def expand_sweep(
    over: SweepValues,
    *,
    weak: bool = False,
    tables: Collection[str] | None = None,
    num_plans: int = 1,
    point_time: Seconds = _MIN_POINT_TIME,
) -> list[dict[str, Any]]:
    """Return the settings of every point, with the last key varying fastest.

    Args:
        tables: The top-level tables to which the keys must belong. Default: any.
        num_plans: The number of plans that get each setting.
        point_time: The least CPU time that the caller spends on one plan and setting.

    Raises:
        PlanError: a key is unknown or has no values, or the points exceed the CPU time limit.
    """
    over = to_builtin_types(over)
    if num_plans > 1 and over == {}:  # the plans are the rows
        return [{}]
    if issues := list(_iter_sweep_issues(over, tables, weak=weak)):
        raise PlanError(issues, "the request")
    check_sweep_size(over, num_plans, point_time)
    assignments_by_group = []
    for group, values in zip(list_key_groups(over, tables), over.values(), strict=True):
        columns = zip(*values, strict=True) if len(group) > 1 else [values]
        rows = zip(*map(bind_functions, group, columns), strict=True)
        assignments_by_group.append([list(zip(group, row, strict=True)) for row in rows])
    # Points are grouped by their settings, which must be hashable.
    settings = [
        {key: tuple(value) if isinstance(value, list) else value for key, value in chain(*pairs)}
        for pairs in product(*assignments_by_group)
    ]
    issues = [issue for each in settings for issue in _iter_conflicts(expand_variant(each))]
    if issues:
        raise PlanError(dict.fromkeys(issues), "the request")
    return settings


def _iter_conflicts(changes: Mapping[str, Any]) -> Iterator[PlanIssue]:
    """Yield the errors in how a point gives its kind of parallelism."""
    if not is_kind(KIND_KEY, changes.get(KIND_KEY)):
        return
    kind = find_kind(changes[KIND_KEY])
    if kind is None:
        yield unknown_kind_issue(changes[KIND_KEY])
        return
    for name, value in KINDS[kind].items():
        if value and f"{KIND_KEY}.{name}" in changes:
            yield PlanIssue(f"{KIND_KEY}.{name}", f"is also set by the kind {kind}", "remove one")


def check_sweep_size(
    over: SweepValues, num_plans: int = 1, point_time: Seconds = _MIN_POINT_TIME
) -> None:
    """Refuse a sweep that could not finish, before its points take any memory."""
    counts = {"plans": num_plans} if num_plans > 1 else {}
    for group, values in over.items():
        counts[f"values of {group if isinstance(group, str) else '+'.join(group)}"] = len(values)
    factors = " x ".join(f"{count:,} {name}" for name, count in counts.items())
    size = prod(counts.values())
    cause = f"{factors} give {size:,} points"
    hint = f"sweep at most {cpu_time_limit() / point_time:,.0f} points"
    cost = SimulationCost(size * point_time, "over", cause, hint, size * _MIN_POINT_BYTES)
    check_limits([cost], "the request")


def list_key_groups(
    over: SweepValues, tables: Collection[str] | None = None
) -> tuple[tuple[str, ...], ...]:
    """Return the swept keys by their canonical names; those that vary together share a tuple."""
    return tuple(_canonical_keys(group, tables) for group in over)


def _canonical_keys(
    group: str | Iterable[str], tables: Collection[str] | None = None
) -> tuple[str, ...]:
    """Return the canonical names of one key, or of keys that vary together."""
    names = [group] if isinstance(group, str) else group
    return tuple(
        name if isinstance(name, WrittenKey) else WrittenKey(expand_value_key(name, tables), name)
        for name in names
    )


def _iter_sweep_issues(
    over: Any, tables: Collection[str] | None, *, weak: bool
) -> Iterator[PlanIssue]:
    if not isinstance(over, Mapping) or not over:
        problem = "has no key to sweep" if not over else "must be a dict of values by key"
        yield PlanIssue("over", problem, 'use e.g. {"cluster.nodes": [8, 16]}')
        return

    # Check the keys by their canonical names, so that an alias cannot hide a duplicate.
    swept_keys = [key for group in over for key in _canonical_keys(group, tables)]
    for key in dict.fromkeys(swept_keys):
        if key == VARIANT_KEY and all(isinstance(value, VariantName) for value in over[key]):
            for changed_key in dict.fromkeys(chain(*(name.changes for name in over[key]))):
                if changed_key in swept_keys:
                    yield PlanIssue(changed_key, "is both swept and set by a variant", "remove one")
        elif not is_plan_key(key) and key != KIND_KEY:
            yield unknown_dotted_key_issue(key)
        elif tables and key.partition(".")[0] not in tables:
            hint = f"sweep keys of {' or '.join(f'[{table}]' for table in tables)}"
            yield PlanIssue(key, "does not belong to this kind of plan", hint)
        elif swept_keys.count(key) > 1:
            yield PlanIssue(key, "is given twice")

    # Check the values. Keys that are swept together need one value each at every point.
    for group, values in over.items():
        key = group if isinstance(group, str) else "+".join(group)
        if isinstance(values, str) or not isinstance(values, Sequence):
            yield PlanIssue(key, f"must be a list of values, got {values!r}")
        elif not values:
            yield PlanIssue(key, "has no values")
        elif key != group and any(
            not isinstance(value, list | tuple) or len(value) != len(group) for value in values
        ):
            yield PlanIssue(key, f"needs {len(group)} values per point, got {values!r}")
    if weak and BATCH_KEY in swept_keys:
        problem = "cannot be swept with weak scaling, which derives it from the GPU count"
        hint = "remove this key from the sweep, or turn off weak scaling"
        yield PlanIssue(BATCH_KEY, problem, hint)


def _list_size_notes(
    plan: Plan, changes: Sequence[Mapping[str, Any]], *, weak: bool
) -> list[Finding]:
    """Return notes on sizes that follow the swept keys in a way that may surprise."""
    notes: list[tuple[str, str]] = []
    keys = {*chain(*changes)}
    varies_world_size = bool(select_size_keys(keys)) or GROUPS_KEY in keys
    is_derived = DP_SIZE_KEY not in keys and any(map(decides_dp_size, keys))
    is_derived &= any(derives_dp_size(plan, each) for each in changes)
    if is_derived and type(get_written_value(dict(plan), DP_SIZE_KEY)) is int:
        stated = f"the plan's {DP_SIZE_KEY} = {plan.parallelism.data}"
        notes.append((DP_SIZE_KEY, f"{stated} is ignored: it is derived from the GPU count"))
    if DP_SIZE_KEY in keys and not varies_world_size and derives_dp_size(plan, changes[0]):
        text = (
            f"the cluster stays at {plan.world_size} GPUs, which {DP_SIZE_KEY} must match;"
            " sweep cluster.nodes to vary the GPU count"
        )
        notes.append((DP_SIZE_KEY, text))
    if weak and not varies_world_size:
        text = "no swept key changes the GPU count, so the batch size is constant"
        notes.append((BATCH_KEY, text))
    has_fixed_generators = plan.rollout and plan.rollout.gpus and "rollout.gpus" not in keys
    if has_fixed_generators and varies_world_size and not weak:
        text = "rollout.gpus is the same at every point: only the trainer grows"
        notes.append(("rollout.gpus", text))
    return [Finding("note", text, key=key, is_relevant=False) for key, text in notes]


def list_dropped_findings(
    plan: Plan | CollectivePlan, settings: Iterable[Mapping[str, Any]]
) -> list[Finding]:
    """Return one detail for each key that is ignored at some values of a swept key."""
    values_by_note: dict[tuple[str, str], dict[str, None]] = {}
    for setting in settings:
        for cause, dependents in find_dependent_overrides(plan, setting).items():
            for key in (
                k for k in dependents if k not in {DP_SIZE_KEY, NICS_KEY, *CLUSTER_SIZE_KEYS}
            ):
                if key == "run.price" and dependents[key] is not None:  # it is that of a group
                    continue
                subject = key if key in setting else f"the plan's {key}"
                note = f"{subject} is ignored where it does not apply, at {cause.split('.')[-1]}"
                values_by_note.setdefault((key, note), {})[str(setting[cause])] = None
    return [
        Finding("unused", f"{note} = {', '.join(values)}", key=key, is_relevant=False)
        for (key, note), values in values_by_note.items()
    ]
