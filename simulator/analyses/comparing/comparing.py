"""`compare(first, second) -> Comparison`: which difference moved what."""

from __future__ import annotations

from dataclasses import astuple, fields

from rehearsal.simulator.analyses.comparing.comparison import (
    Comparison,
    Difference,
    Outcome,
    WholeRun,
)
from rehearsal.simulator.analyses.comparing.differences import (
    Change,
    between,
    comparable,
    differences,
)
from rehearsal.simulator.analyses.comparing.shares import Numbers, num_orders, shares
from rehearsal.simulator.api import simulate
from rehearsal.simulator.errors import PlanError, RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.budget.cost import run_cost
from rehearsal.simulator.prediction.results.prediction import Engine

_Group = tuple[str, ...]
_OF_STEPS = len(fields(Outcome))


def compare(first: Plan, second: Plan, engine: Engine = "event") -> Comparison:
    """Attribute the change in step time and memory to the keys that differ.

    Keys that only form a valid plan when changed together count as one difference. The
    contributions sum to the total change.

    Args:
        first: the baseline plan.
        second: the changed plan.
        engine: `event` or `analytical`, as in `simulate`.

    Raises:
        Infeasible: one of the plans cannot run.
    """
    written = comparable(first, second)
    changed = differences(*written)
    outcomes = _Outcomes(*written, changed, engine)
    groups, parts = _attributed([(key,) for key in changed], outcomes)
    return Comparison(
        first=first,
        second=second,
        engine=engine,
        before=Outcome(*outcomes.of(frozenset())[:_OF_STEPS]),
        after=Outcome(*outcomes.of(frozenset(changed))[:_OF_STEPS]),
        differences=tuple(
            Difference(
                {key: changed[key][:2] for key in group},
                Outcome(*part[:_OF_STEPS]),
                WholeRun(*part[_OF_STEPS:]) if first.run and second.run else None,
            )
            for group, part in zip(groups, parts, strict=True)
        ),
        num_orders=num_orders(len(groups)),
    )


def _attributed(groups: list[_Group], outcomes: _Outcomes) -> tuple[list[_Group], list[Numbers]]:
    """Keys that change together, and the share of each group of them."""

    def value(chosen: frozenset[int]) -> Numbers:
        return outcomes.of(frozenset(key for index in chosen for key in groups[index]))

    try:
        return groups, shares(len(groups), value)
    except _Inseparable as error:
        joined = _joined(groups, error)
    return _attributed(joined, outcomes)


class _Inseparable(Exception):  # noqa: N818 - says what holds
    """Some keys of the second plan make no plan without others of it."""

    def __init__(self, changed: frozenset[str], named: frozenset[str]) -> None:
        super().__init__(changed, named)
        self.changed, self.named = changed, named


class _Outcomes:
    """Predictions with some values of the second plan, each made once."""

    def __init__(
        self, first: Plan, second: Plan, changed: dict[str, Change], engine: Engine
    ) -> None:
        self._first, self._second, self._engine = first, second, engine
        self._changed = changed
        self._known: dict[frozenset[str], Numbers] = {}
        self._steps: dict[frozenset[str], Numbers] = {}  # by the keys they depend on

    def of(self, keys: frozenset[str]) -> Numbers:
        """Fields of an `Outcome`, and of a `WholeRun` if both plans have one.

        These keys are as in the second plan.

        Raises:
            _Inseparable: there is no such plan, or it cannot run.
        """
        if keys not in self._known:
            self._known[keys] = self._predicted(keys)
        return self._known[keys]

    def _predicted(self, keys: frozenset[str]) -> Numbers:
        if keys == self._changed.keys():
            return self._outcome(self._second, keys)
        if not keys:
            return self._outcome(self._first, keys)
        values = {key: self._changed[key].given for key in keys}
        try:
            return self._outcome(between(self._first, values), keys)
        except PlanError as error:
            named = {key for f in error.faults for key in (f.key, *f.involves)}
            raise _Inseparable(keys, frozenset(named)) from None
        except RehearsalError:
            raise _Inseparable(keys, frozenset()) from None

    def _outcome(self, plan: Plan, keys: frozenset[str]) -> Numbers:
        of_steps = frozenset(key for key in keys if not key.startswith("run."))
        if of_steps not in self._steps:
            self._steps[of_steps] = _of_a_step(plan, self._engine)
        step = self._steps[of_steps]
        if not self._first.run or not self._second.run:
            return step
        cost = run_cost(plan, step[0])
        return (*step, cost.time_s, cost.money or 0.0, cost.energy_j or 0.0)


def _of_a_step(plan: Plan, engine: Engine) -> Numbers:
    result = simulate(plan, engine=engine)
    memory = (result.memory_peak_bytes, *result.memory.parts().values())
    *parts, cpu_optimizer, host_copies = astuple(result.breakdown)
    return (result.step_time_s, *parts, *memory, cpu_optimizer, host_copies)


def _joined(groups: list[_Group], error: _Inseparable) -> list[_Group]:
    """Groups with one of the changed and one of the others made one.

    Those that the faults name go first, as these say what does not fit.
    """

    def is_unnamed(group: _Group) -> bool:
        return error.named.isdisjoint(group)

    inside = sorted((g for g in groups if g[0] in error.changed), key=is_unnamed)
    outside = sorted((g for g in groups if g[0] not in error.changed), key=is_unnamed)
    pair = inside[0], outside[0]
    return [pair[0] + pair[1], *(group for group in groups if group not in pair)]
