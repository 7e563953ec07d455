"""Split the time and memory change between two plans among their differing keys."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import astuple, fields
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.comparing.comparison import Comparison
from rehearsal.simulator.analyses.comparing.comparison_data import (
    Difference,
    RunTotals,
    StepMetrics,
)
from rehearsal.simulator.analyses.comparing.shapley import (
    MetricVector,
    count_orders,
    shapley_values,
)
from rehearsal.simulator.analyses.dotted_keys import get_by_dotted_key
from rehearsal.simulator.errors import PlanError, RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.variants import COUNT_KEYS, DP_SIZE_KEY, GROUPS_KEY
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction
from rehearsal.simulator.prediction.rollout.record import Phases
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.prediction.sweeping.methods import extract_metrics, with_run_figures
from rehearsal.simulator.prediction.sweeping.point_ranges import (
    RANGE_PARTS,
    RangeSource,
    add_ranges,
    with_ranges,
)
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint
from rehearsal.simulator.prediction.training_run.run_cost import estimate_run_cost

_KeyGroup = tuple[str, ...]
_NUM_STEP_METRICS = len(fields(StepMetrics))
_PHASE_DECIMAL_PLACES = 9
_PHASES = slice(_NUM_STEP_METRICS, _NUM_STEP_METRICS + len(Phases._fields))

_METADATA_KEYS = {"title", "description", "expect", "imported"}
_NODE_KEYS = (GROUPS_KEY, "cluster.device", *COUNT_KEYS)
_AUTOMATIC_KEYS = {
    "batch.micro": ("parallelism.zero", "parallelism.shard", "parallelism.recompute"),
    "parallelism.zero": ("parallelism.shard",),
    "parallelism.recompute": (),
}
"""Keys with automatic defaults, and the keys that are chosen along with each."""


class KeyChange(NamedTuple):
    """The values of a key in two plans; None if unset.

    Fields:
        before, after: The effective values, including defaults.
        explicit: The value as written in the second plan.
    """

    before: Any
    after: Any
    explicit: Any


def _check_cost_and_resolve(plan: Plan) -> ResolvedPlan:
    check_simulation_cost(plan)  # `predict` does not check a resolved plan
    return resolve_plan(plan)


def _has_token_budget(plan: ResolvedPlan) -> bool:
    """Return whether an RL plan leaves `batch.micro` open; no written size means the same."""
    return bool(plan.source.rollout) and not plan.source.is_written("batch.micro")


def pin_automatic_defaults(first: Plan, second: Plan) -> tuple[ResolvedPlan, ResolvedPlan]:
    """Write out a plan's automatically chosen values for keys that only the other plan sets.

    An explicit value is then compared with the value that the other plan runs with.
    """

    def pin_defaults(plan: Plan, other: Plan) -> ResolvedPlan:
        keys_to_pin = {
            pinned_key
            for key, dependent_keys in _AUTOMATIC_KEYS.items()
            if other.is_written(key) and not plan.is_written(key)
            for pinned_key in (key, *dependent_keys)
        }
        resolved = _check_cost_and_resolve(plan)
        if _has_token_budget(resolved):
            return resolved
        pinned_values = {k: v for k, v in automatic_values(resolved).items() if k in keys_to_pin}
        return resolve_plan(plan.replace(pinned_values)) if pinned_values else resolved

    return pin_defaults(first, second), pin_defaults(second, first)


def diff_plans(first: ResolvedPlan, second: ResolvedPlan) -> dict[str, KeyChange]:
    """Return the changes between two plans, by dotted key.

    Derived keys are ignored, and so are defaults that only one plan writes out. The `run` sections
    are compared only if both plans have one.
    """
    has_runs = first.has_run_budget and second.has_run_budget
    ignored_sections = _METADATA_KEYS if has_runs else {*_METADATA_KEYS, "run"}
    first_explicit = first.source.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
    second_explicit = second.source.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
    effective_configs = [
        plan.source.model_dump(by_alias=True, exclude_none=True) for plan in (first, second)
    ]
    for plan, config in zip((first, second), effective_configs, strict=True):
        if _has_token_budget(plan):
            del config["batch"]["micro"]
    changes = {
        key: KeyChange(
            get_by_dotted_key(effective_configs[0], key),
            get_by_dotted_key(effective_configs[1], key),
            explicit,
        )
        for key, explicit in _iter_unequal_values(first_explicit, second_explicit, "")
        if key.partition(".")[0] not in ignored_sections and key != DP_SIZE_KEY
    }
    return {key: change for key, change in changes.items() if change.before != change.after}


def _iter_unequal_values(
    first_config: Mapping[str, Any], second_config: Mapping[str, Any], prefix: str
) -> Iterator[tuple[str, Any]]:
    """Yield each differing dotted key with its value in `second_config`.

    A nested section that only one plan has is yielded as one value, and so is an array of tables,
    except for equally many groups.
    """
    for name in {**first_config, **second_config}:
        key = f"{prefix}{name}"
        # A missing top-level section counts as empty, so that its keys are listed singly.
        default: dict[str, Any] | None = None if prefix or key in _METADATA_KEYS else {}
        first_value = first_config.get(name, default)
        second_value = second_config.get(name, default)
        if isinstance(first_value, Mapping) and isinstance(second_value, Mapping):
            yield from _iter_unequal_values(first_value, second_value, f"{key}.")
        elif key == GROUPS_KEY and len(first_value or ()) == len(second_value or ()):
            for index, tables in enumerate(zip(first_value or (), second_value or (), strict=True)):
                yield from _iter_unequal_values(*tables, f"{key}[{index}].")
        elif first_value != second_value:
            yield key, second_value


def compare_pair(first: Plan, second: Plan, engine: Engine) -> Comparison:
    """Predict two plans and the subsets of their changes; see `compare`."""
    pinned_plans = pin_automatic_defaults(first, second)
    changes = diff_plans(*pinned_plans)
    has_runs = first.has_run_budget and second.has_run_budget
    evaluator = _SubsetEvaluator(*pinned_plans, changes, engine)
    groups, contributions = _attribute_changes(_group_keys(changes), evaluator)
    before, after = evaluator.evaluate(frozenset()), evaluator.evaluate(frozenset(changes))
    has_phases = first.rollout and second.rollout
    return Comparison(
        first=first,
        second=second,
        engine=engine,
        before=StepMetrics(*before[:_NUM_STEP_METRICS]),
        after=StepMetrics(*after[:_NUM_STEP_METRICS]),
        differences=tuple(
            Difference(
                {key: changes[key][:2] for key in group},
                StepMetrics(*contribution[:_NUM_STEP_METRICS]),
                RunTotals(*contribution[_PHASES.stop :]) if has_runs else None,
                Phases(*contribution[_PHASES]) if has_phases else None,
            )
            for group, contribution in zip(groups, contributions, strict=True)
        ),
        phases=(Phases(*before[_PHASES]), Phases(*after[_PHASES])) if has_phases else None,
        num_orders=count_orders(len(groups)),
        _points=evaluator.build_points(),
    )


def _group_keys(keys: Collection[str]) -> list[_KeyGroup]:
    """Return each key alone, except those that only say what `cluster.groups` says."""
    nodes = tuple(key for key in _NODE_KEYS if key in keys) if GROUPS_KEY in keys else ()
    groups: list[_KeyGroup] = [(key,) for key in keys if key not in nodes]
    return [nodes, *groups] if nodes else groups


def _attribute_changes(
    groups: list[_KeyGroup], evaluator: _SubsetEvaluator
) -> tuple[list[_KeyGroup], list[MetricVector]]:
    """Return groups of plan keys and their Shapley values, merging keys only valid together."""

    def evaluate_subset(group_indices: frozenset[int]) -> MetricVector:
        return evaluator.evaluate(
            frozenset(key for index in group_indices for key in groups[index])
        )

    try:
        return groups, shapley_values(len(groups), evaluate_subset)
    except _InseparableKeys as error:
        merged_groups = _merge_groups(groups, error)
    # Each retry has one group fewer and reuses the evaluator's cache.
    return _attribute_changes(merged_groups, evaluator)


class _InseparableKeys(Exception):  # noqa: N818 - control flow, not an error
    """Raised if a subset of the differing plan keys cannot be changed without the others."""

    def __init__(self, changed_keys: frozenset[str], blamed_keys: frozenset[str]) -> None:
        super().__init__(changed_keys, blamed_keys)
        self.changed_keys = changed_keys
        self.blamed_keys = blamed_keys


class _SubsetEvaluator:
    """Predicts and caches the first plan with some keys set to the second plan's values."""

    def __init__(
        self,
        first_plan: ResolvedPlan,
        second_plan: ResolvedPlan,
        changes: dict[str, KeyChange],
        engine: Engine,
    ) -> None:
        self._first = first_plan
        self._second = second_plan
        self._engine = engine
        self._changes = changes
        self._cache: dict[frozenset[str], MetricVector] = {}
        self._steps: dict[frozenset[str], tuple[MetricVector, PointMetrics]] = {}  # without `run.*`

    def evaluate(self, keys: frozenset[str]) -> MetricVector:
        """Return the metrics with `keys` set to their values in the second plan.

        The tuple holds the fields of `StepMetrics` and `Phases`, then those of `RunTotals` if both
        plans have a run length.

        Raises:
            _InseparableKeys: that plan is invalid or cannot run.
        """
        if keys not in self._cache:
            self._cache[keys] = self._evaluate_uncached(keys)
        return self._cache[keys]

    def build_points(self) -> tuple[SweepPoint, SweepPoint]:
        """Return the verdicts, intervals and runs of both plans, once they are evaluated."""
        return self._build_point(self._first, ()), self._build_point(self._second, self._changes)

    def _build_point(self, plan: ResolvedPlan, keys: Iterable[str]) -> SweepPoint:
        _, metrics = self._steps[_step_keys(keys)]
        if plan.source.has_files:  # they may change before a range is read
            metrics = add_ranges(metrics, plan, RANGE_PARTS, self._engine)
        point = SweepPoint(
            settings={},
            devices=metrics.devices,
            plan=plan.source,
            status=metrics.status,
            issues=metrics.launch_issues,
        )
        source = RangeSource(plan.source, with_run_figures(metrics, plan), self._engine)
        return with_ranges(point, RANGE_PARTS, source)

    def _evaluate_uncached(self, keys: frozenset[str]) -> MetricVector:
        if keys == self._changes.keys():
            return self._compute_metrics(self._second, keys)
        if not keys:
            return self._compute_metrics(self._first, keys)
        values = {key: self._changes[key].explicit for key in keys}
        try:
            # The DP size is derived again, since other sizes may have changed.
            plan = self._first.source.replace({DP_SIZE_KEY: None, **values})
            return self._compute_metrics(_check_cost_and_resolve(plan), keys)
        except PlanError as error:
            blamed_keys = {
                key for issue in error.faults for key in (issue.key, *issue.related_keys)
            }
            raise _InseparableKeys(keys, frozenset(blamed_keys)) from None
        except RehearsalError:
            raise _InseparableKeys(keys, frozenset()) from None

    def _compute_metrics(self, plan: ResolvedPlan, keys: frozenset[str]) -> MetricVector:
        step_keys = _step_keys(keys)
        if step_keys not in self._steps:
            result = predict(plan, engine=self._engine)
            self._steps[step_keys] = _to_step_metrics(result), extract_metrics(result)
        step_metrics, metrics = self._steps[step_keys]
        if not (self._first.has_run_budget and self._second.has_run_budget):
            return step_metrics
        cost = estimate_run_cost(plan, step_metrics[0], metrics.breakdown.compute_s)
        return (*step_metrics, cost.time_s, cost.money or 0.0, cost.energy_j or 0.0, cost.goodput)


def _step_keys(keys: Iterable[str]) -> frozenset[str]:
    return frozenset(key for key in keys if not key.startswith("run."))


def _to_step_metrics(result: Prediction) -> MetricVector:
    parts = result.memory.parts()
    parts["buffers"] += parts.pop("generator", 0.0) + parts.pop("host", 0.0)  # both are optional
    memory = (result.memory_peak_bytes, *parts.values())
    # `StepMetrics` lists the times that few plans have last, after the memory fields.
    times = astuple(result.breakdown)
    phases = result.rollout.phases if result.rollout else [0.0] * len(Phases._fields)
    # A phase is a difference of clock times, whose rounding error would show as a contribution.
    rounded = (round(time, _PHASE_DECIMAL_PLACES) for time in phases)
    return (result.step_time_s, *times[:6], *memory, *times[6:], *rounded)


def _merge_groups(groups: list[_KeyGroup], error: _InseparableKeys) -> list[_KeyGroup]:
    """Merge a group of changed plan keys with an unchanged group that they depend on.

    Groups that the validation errors name are preferred, since they conflict.
    """

    def is_unblamed(group: _KeyGroup) -> bool:
        return error.blamed_keys.isdisjoint(group)

    changed = sorted((group for group in groups if group[0] in error.changed_keys), key=is_unblamed)
    unchanged = sorted(
        (group for group in groups if group[0] not in error.changed_keys), key=is_unblamed
    )
    pair = changed[0], unchanged[0]
    return [pair[0] + pair[1], *(group for group in groups if group not in pair)]
