"""Points from a plan and its changes; what cannot run becomes a reason."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields
from typing import Any, NamedTuple

from rehearsal.simulator.engines.graph import DeadlockError
from rehearsal.simulator.errors import Fault, PlanError, RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.file_references import fingerprinted, has_files
from rehearsal.simulator.planning.text.overrides import overridden, overrides_from
from rehearsal.simulator.prediction.defaults import with_micro_batches
from rehearsal.simulator.prediction.effort import check_effort
from rehearsal.simulator.prediction.results.metrics import Breakdown
from rehearsal.simulator.prediction.sweeping.cores import Cores
from rehearsal.simulator.prediction.sweeping.kept import Kept
from rehearsal.simulator.prediction.sweeping.measuring import Method, measured
from rehearsal.simulator.prediction.sweeping.points import Measures, Point, PointStatus


class Question(NamedTuple):
    """What is to be predicted.

    Fields:
        plan: where the other values come from.
        settings: what the point is called.
        changes: dotted keys and their values, those of `settings` among them.
        method: of the prediction.
        devices: in the cluster; None where the settings do not say [1].
    """

    plan: Plan
    settings: Mapping[str, Any]
    changes: Mapping[str, Any]
    method: Method
    devices: int | None


class Predictions:
    """Points of one plan, those known from earlier sweeps among them.

    Args:
        plan: of all questions.
        cores: where they are answered.
        is_fresh: whether to predict again what is known.

    Fields:
        num_known: points that were [1].
    """

    def __init__(self, plan: Plan, cores: Cores, *, is_fresh: bool = False) -> None:
        given = plan.model_dump(by_alias=True, exclude_unset=True)
        name = f"{plan.content_hash} {json.dumps(given, default=repr)}"
        self._cores, self._kept = cores, Kept(name, is_fresh=is_fresh)
        self.num_known = 0

    def each(
        self, questions: Sequence[Question], *, is_open: bool = False
    ) -> Iterator[tuple[int, Point]]:
        """Position and answer of each question, as they come; see `Cores.each`."""
        names = [_name(question) for question in questions]
        unknown = []
        for index, question in enumerate(questions):
            if (found := self._kept.get(names[index])) is None:
                unknown.append(index)
            else:
                self.num_known += 1
                yield index, _restored(question, found)
        asked = [questions[index] for index in unknown]
        results = self._cores.each(answered, asked, is_open=is_open)
        for place, point in results:
            index = unknown[place]
            # A valid plan is refused only under this process's limits, which may rise.
            if point.status != "invalid" or point.plan is None:
                self._kept.put(names[index], _plain(point))
            yield index, point


def _name(question: Question) -> str:
    """Cache key of a point: its changes, and the content of the files they name."""
    tables, _ = overridden({}, overrides_from(question.changes))
    files = fingerprinted(tables) if has_files(tables) else None
    return json.dumps([question.method, question.changes, files], default=repr)


def answered(question: Question) -> Point:
    """Point that a question asks for."""
    return predicted(*question[:-1], devices=question.devices)


def _plain(point: Point) -> dict[str, Any]:
    """All of a point that a question does not say."""
    plan, measures = point.plan, None
    if point.measures:
        breakdown = _shallow_dict(point.measures.breakdown)
        measures = _shallow_dict(point.measures) | {"breakdown": breakdown}
    return {
        "status": point.status,
        "reason": point.reason,
        "measures": measures,
        "micro": plan and plan.batch.micro,
        "zero": plan and plan.parallelism.zero,
        "shard": plan and plan.parallelism.shard,
        "recompute": plan and plan.parallelism.recompute,
    }


def _shallow_dict(record: Measures | Breakdown) -> dict[str, Any]:
    """`asdict` without its deep copy, which would take 3 % of a sweep."""
    return {field.name: getattr(record, field.name) for field in fields(record)}


def _restored(question: Question, plain: Mapping[str, Any]) -> Point:
    """The point that `_plain` was made of."""
    plan, changes = None, question.changes
    if plain["micro"]:
        plan = question.plan.replace(changes) if changes else question.plan
        if plan.parallelism.zero != plain["zero"]:
            plan = plan.with_divided_states(plain["zero"], plain["shard"])
        if plan.parallelism.recompute != plain.get("recompute", "none"):
            plan = plan.with_recomputation()
        if plan.batch.micro != plain["micro"]:
            plan = plan.with_micro_batches(plain["micro"])
    measures = None
    if found := plain["measures"]:
        parts, interval = Breakdown(**found["breakdown"]), tuple(found["interval_s"])
        measures = Measures(**{**found, "breakdown": parts, "interval_s": interval})
    return Point(
        settings=question.settings,
        devices=question.devices,
        plan=plan,
        status=plain["status"],
        reason=plain["reason"],
        measures=measures,
    )


def predicted(
    plan: Plan,
    settings: Mapping[str, Any],
    changes: Mapping[str, Any],
    method: Method,
    *,
    devices: int | None,
) -> Point:
    """Prediction of `plan` under some changes.

    Args:
        plan: where the other values come from.
        settings: what the point is called.
        changes: dotted keys and their values, those of `settings` among them.
        method: of the prediction.
        devices: in the cluster; None where the settings do not say [1].
    """
    changed = None
    measures = None
    reason = ""
    try:
        changed = plan.replace(changes) if changes else plan
        check_effort(changed)  # choosing defaults is slow on such a plan, too
        changed = with_micro_batches(changed)
        measures = measured(changed, method)
        status: PointStatus = "completed" if measures.fits else "out_of_memory"
    except PlanError as error:
        status, reason = "invalid", " | ".join(_said(f) for f in error.faults)
    except MemoryError:
        status, reason = "invalid", "its simulation needs more RAM than is available"
    except DeadlockError as error:
        status, reason = "deadlock", str(error)
    except RehearsalError as error:
        status, reason = "infeasible", " ".join(str(error).split())
    return Point(
        settings=settings,
        devices=devices,
        plan=changed,
        status=status,
        reason=reason,
        measures=measures,
    )


def _said(fault: Fault) -> str:
    """A fault without the request that brought it: the row shows it."""
    remedy = f"; {fault.remedy}" if fault.remedy else ""
    return f"{fault.key}: {fault.problem}{remedy}"
