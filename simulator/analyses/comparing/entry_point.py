"""`compare`: explain the difference between two plans, or between the first and several others."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, overload

from rehearsal.simulator.analyses.comparing.attribution import compare_pair
from rehearsal.simulator.analyses.comparing.comparison import Comparison
from rehearsal.simulator.analyses.learn_command import PlanOrigin
from rehearsal.simulator.analyses.plan_lists import name_listed_plans
from rehearsal.simulator.analyses.reproducing.question import records_question
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import with_absolute_paths
from rehearsal.simulator.planning.plan_source import PlanSource, to_plan
from rehearsal.simulator.planning.text.overrides import Overrides
from rehearsal.simulator.prediction.results.prediction import Engine
from rehearsal.simulator.process.progress import show_elapsed_time

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.comparing.comparison_study import ComparisonStudy

_LIST_HINT = "pass all plans as one list, as in compare([a, b, c])"


@overload
def compare(
    first: PlanSource,
    second: PlanSource | None = None,
    engine: Engine = "event",
    *,
    overrides: Overrides | None = None,
) -> Comparison: ...


@overload
def compare(
    first: list[Any] | tuple[PlanSource, ...],
    second: None = None,
    engine: Engine = "event",
    *,
    overrides: Overrides | None = None,
) -> ComparisonStudy: ...


@records_question()
def compare(
    first: PlanSource | list[Any] | tuple[PlanSource, ...],
    second: PlanSource | None = None,
    engine: Engine = "event",
    *,
    overrides: Overrides | None = None,
) -> Comparison | ComparisonStudy:
    """Attribute the change in step time, memory and cost to the keys that differ.

    Keys that only form a valid plan when changed together count as one difference. The
    contributions sum to the total change.

    Args:
        first: the baseline plan. A list of plans gives a `ComparisonStudy`, which compares each
            with the first.
        second: the changed plan. Default: `first` with `overrides`.
        engine: `event` or `analytical`, as in `simulate`.
        overrides: values by key. With several plans, they apply to all.

    Raises:
        Infeasible: one of the plans cannot run.

    >>> compare(plan, overrides={"device": "h200", "precision": "fp8"})  # doctest: +SKIP
    """
    if _is_plan(engine):
        raise _refuse("engine", "must be event or analytical, and not a plan", _LIST_HINT)
    if isinstance(first, list | tuple):
        if second is not None:
            raise _refuse("second", "cannot follow a list of plans", _LIST_HINT)
        if len(first) < 2:
            raise _refuse("first", "nothing to compare", "list at least two plans")
        return _compare_with_first(first, engine, overrides)
    if second is None and not overrides:
        raise _refuse("second", "nothing to compare", "pass a second plan, or overrides={...}")
    sources = [first] if second is None else [first, second]
    before = _load(first, None if second is None else overrides)
    after = _load(sources[-1], overrides)
    with show_elapsed_time("comparing"):
        return with_origins(compare_pair(before, after, engine), sources, overrides)


def _compare_with_first(
    sources: Sequence[PlanSource], engine: Engine, overrides: Overrides | None
) -> ComparisonStudy:
    from rehearsal.simulator.analyses.comparing.comparison_study import ComparisonStudy  # noqa: PLC0415 - two plans need nothing of `scale`

    plans = [_load(source, overrides) for source in sources]
    names = name_listed_plans(plans, sources)
    with show_elapsed_time("comparing"):
        comparisons = [compare_pair(plans[0], plan, engine) for plan in plans[1:]]
    study = ComparisonStudy(
        plans=dict(zip(names, plans, strict=True)),
        comparisons=dict(zip(names[1:], comparisons, strict=True)),
    )
    return with_study_origins(study, sources, overrides)


def _is_plan(engine: object) -> bool:
    return not isinstance(engine, str) or engine.endswith(".toml")


def _load(source: PlanSource, overrides: Overrides | None) -> Plan:
    return with_absolute_paths(to_plan(source, overrides))


def _refuse(key: str, problem: str, hint: str) -> PlanError:
    return PlanError([PlanIssue(key, problem, hint)], "the request")


def with_origins(
    comparison: Comparison, sources: Sequence[PlanSource], overrides: Overrides | None
) -> Comparison:
    """Return a comparison that knows its one or two sources, for the commands in its findings."""
    is_pair = len(sources) > 1
    before = PlanOrigin.of(sources[0], overrides if is_pair else None)
    names = name_listed_plans([comparison.first, comparison.second], sources) if is_pair else []
    origins = before, PlanOrigin.of(sources[-1], overrides)
    return replace(comparison, _origins=origins, _names=tuple(names))


def with_study_origins(
    study: ComparisonStudy, sources: Sequence[PlanSource], overrides: Overrides | None
) -> ComparisonStudy:
    """Return a study whose plans have the names and the origins of their sources."""
    plans = [*study.plans.values()]
    names = name_listed_plans(plans, sources)
    comparisons = [
        with_origins(comparison, [sources[0], source], overrides)
        for comparison, source in zip(study.comparisons.values(), sources[1:], strict=True)
    ]
    return replace(
        study,
        plans=dict(zip(names, plans, strict=True)),
        comparisons=dict(zip(names[1:], comparisons, strict=True)),
    )
