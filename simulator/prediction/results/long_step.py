"""A long step that is known from two short ones, and run in full if anybody looks.

Once a pipeline is full, each further round of micro-batches adds the same to every sum
over a step (`step/steady.py`). Only who asks for its ops or its spans, as a
trace does, waits for all rounds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from functools import partial
from typing import Any, TypeVar

from typing_extensions import override

from rehearsal.simulator.lowering.known import known_workload
from rehearsal.simulator.prediction.results.timeline import LaterTimeline, Timeline, timeline
from rehearsal.simulator.prediction.results.unread import Unread, once
from rehearsal.simulator.prediction.step.job import Job, ScheduledPlan, priced
from rehearsal.simulator.prediction.step.prices import prices_of
from rehearsal.simulator.prediction.step.scheduling import scheduled
from rehearsal.simulator.prediction.step.steady import Steady, Window

_SCHEDULED = tuple(each.name for each in fields(ScheduledPlan))

K = TypeVar("K")
T = TypeVar("T")
Ran = tuple[Job, Timeline]
"""A job and how it went."""


@dataclass(frozen=True, slots=True, eq=False)
class Rounds:
    """Two short steps that say all about a long one, or twice the step itself.

    Fields:
        few: with few rounds of micro-batches.
        one_more: with a round more.
        rest: rounds beyond those of `few` [1].
        windows: when one of them begins and ends on each rank of `one_more` [s].
        lag: exposed communication that each of them adds to the end of the step [s].
    """

    few: Ran
    one_more: Ran
    rest: int
    windows: tuple[Window, ...] = ()
    lag: float = 0.0
    _derived: dict[object, Any] = field(default_factory=dict, init=False, repr=False)

    @override
    def __reduce__(self) -> tuple[type[Rounds], tuple[object, ...]]:
        """Pickle without the derived values, whose keys may be lambdas."""
        return Rounds, (self.few, self.one_more, self.rest, self.windows, self.lag)

    def derived(self, function: Callable[[Rounds], T]) -> T:
        """`function(self)`, computed once: reports ask again, and it reads every op."""
        if function not in self._derived:
            self._derived[function] = function(self)
        value: T = self._derived[function]
        return value

    def total(self, sums: Callable[[Job, Timeline], Mapping[K, Any]]) -> dict[K, Any]:
        """Sums over the long step; whole numbers stay whole.

        Args:
            sums: over a short one.
        """
        if sums not in self._derived:
            self._derived[sums] = self._total(sums)
        return dict(self._derived[sums])

    def _total(self, sums: Callable[[Job, Timeline], Mapping[K, Any]]) -> Mapping[K, Any]:
        few = sums(*self.few)
        if not self.rest:
            return few
        more = sums(*self.one_more)
        return {
            key: few.get(key, 0) + self.rest * (value - few.get(key, 0))
            for key, value in more.items()
        }


def long_step(
    base: ScheduledPlan, steady: Steady, run: Callable[[Job], Timeline], seed: int = 0
) -> tuple[Ran, Rounds]:
    """A long step and its rounds, run as far as somebody looks at them.

    Args:
        base: the long step, in no order yet.
        steady: a short one that says how it goes.
        run: goes through all of a job.
        seed: of hashed routes.
    """
    spans = timeline(steady.run.job, steady.run.times)
    order = {"rows": lambda job: scheduled(job.plan, job.stages, job.pricer)}
    job = _later_job(base, order, seed)
    time = spans.step_time + steady.more * steady.round_time
    known = {"roles": spans.roles, "begins": spans.begins, "step_time": time}
    run_all = once(lambda: run(job))
    of_ops = ("spans", "busy")
    whole = LaterTimeline.made(known, {name: partial(_read, run_all, name) for name in of_ops})
    less = _later_job(steady.less, {}, seed)
    run_less = once(lambda: run(less))
    few = LaterTimeline.made(
        {}, {name: partial(_read, run_less, name) for name in (*known, *of_ops)}
    )
    rounds = Rounds(
        (less, few), (steady.run.job, spans), steady.more + 1, steady.windows, steady.lag
    )
    return (job, whole), rounds


def _read(run: Callable[[], Timeline], name: str, _: object) -> Any:
    """A value of spans that are run for it."""
    return getattr(run(), name)


def _later_job(
    base: ScheduledPlan, unread: Mapping[str, Callable[[Job], object]], seed: int
) -> Job:
    """A job whose ops are written out when they are first asked for.

    Args:
        base: whose they are.
        unread: what else is worked out then.
        seed: of hashed routes.
    """
    known = {name: getattr(base, name) for name in _SCHEDULED}
    ops: dict[str, Callable[[Job], object]]
    if base.plan.cluster.has_graph:
        names = ("workload", "prices", "routed")
        ops = {name: partial(_priced, seed, names, name) for name in names}
    else:
        known["routed"] = None
        ops = {
            "workload": lambda job: known_workload(job.plan, job.stages, job.rows),
            "prices": lambda job: prices_of(job.pricer, job.workload),
        }
    return _LaterJob.made(
        {name: value for name, value in known.items() if name not in unread}, {**ops, **unread}
    )


def _priced(seed: int, names: Sequence[str], name: str, job: Job) -> object:
    """A value of a job on a graph, of which the others are known then, too."""
    found = priced(job, seed=seed)
    for each in names:
        object.__setattr__(job, each, getattr(found, each))
    return getattr(found, name)


class _LaterJob(Unread, Job):
    """The same, as a record."""

    __slots__ = ("_unread",)
