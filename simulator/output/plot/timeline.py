"""Choose what `plot_timeline` draws: the ops of a step, the workers of a scheme, or RL phases."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Protocol, runtime_checkable

from matplotlib.figure import Figure

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.output.plot.rollout_timeline import draw_rollout_timeline
from rehearsal.simulator.output.plot.step_timeline import draw_step_timeline
from rehearsal.simulator.output.plot.style import format_plot_title, render_figure
from rehearsal.simulator.output.plot.worker_panels import draw_worker_panels
from rehearsal.simulator.output.reporting.key_words import name_value
from rehearsal.simulator.output.reporting.labels import cluster_noun
from rehearsal.simulator.output.reporting.plan_names import name_plans, name_scheme
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_source import PlanSource, to_plan
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction
from rehearsal.simulator.prediction.workers.record_workers import (
    predict_worker_step,
    record_side_by_side,
    shows_workers,
)
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.units import Ratio, format_quantity

_MAX_PANELS = 16
_MIN_SHOWN_FRACTION: Ratio = 0.1

PlanOrResult = Prediction | PlanSource


@runtime_checkable
class PlanTable(Protocol):
    """A result that has several plans, such as a sweep."""

    def _list_named_plans(self) -> tuple[Mapping[str, PlanOrResult], Engine]:
        """Return the plans that have a prediction, by name, and the engine that made it."""


def plot_timeline(
    result: PlanOrResult | Iterable[PlanOrResult] | Mapping[str, PlanOrResult] | PlanTable,
    path: str | os.PathLike[str] | None = None,
    *,
    worker: int | None = None,
) -> Figure:
    """Plot what workers and servers do over a few periods, and save it to `path` if given.

    Each worker has a row with its steps and waits, and each message is an arrow. Of more than 16
    workers, a few are shown, with the slowest among them. If all replicas are alike and all-reduce
    in every step, the plot shows the ops of one step by rank and stream instead. A plan with
    `[rollout]` shows its generators and its trainer over a few RL steps.

    Args:
        result: a plan, or a result of `simulate`. A result of `scale` or `compare`, a list of
            results or plans, or a dict of them by name gives up to 16 panels on one time axis.
        worker: show the ops of this worker's step instead, by pipeline stage and stream. All
            workers of a synchronous job share one step.

    Raises:
        UnknownFormat: `path` does not end in `.svg` or `.png`.
        PlanError: there are too many panels, one is an RL job, or there is no such worker.
    """
    if isinstance(result, Plan | str | os.PathLike):
        result = predict(to_plan(result))
    if not isinstance(result, Prediction):
        _check_type(result)
        if worker is not None:
            raise _refuse("worker", "requires one result of simulate", "leave it out")
        return render_figure(partial(_draw_side_by_side, result), path)
    if worker is not None:
        return render_figure(partial(_draw_worker_step, result, worker), path)
    if shows_workers(result):
        return render_figure(partial(_draw_panels, {name_scheme(result.plan): result}), path)
    if result.rollout:
        return render_figure(partial(draw_rollout_timeline, result), path)
    return render_figure(partial(_draw_worker_step, result, 0), path)


def _check_type(jobs: object) -> None:
    if not isinstance(jobs, Iterable | PlanTable):
        hint = "pass a result of simulate, scale or compare, or a list of results or plans"
        raise _refuse("result", f"cannot plot a value of type {type(jobs).__name__}", hint)


def _draw_worker_step(result: Prediction, worker: int) -> Figure:
    num_workers = result.run.workers.num_workers if result.run else 1
    if not _is_relaxed(result):  # a row is a node or a replica
        num_workers = max(num_workers, result.plan.parallelism.data)
    if worker not in range(num_workers):
        raise _refuse("worker", f"there is no worker {worker!r}", f"use 0 to {num_workers - 1}")
    step = result.rollout.update if result.rollout else predict_worker_step(result, worker)
    subject = f"one step of worker {worker}," if _is_relaxed(result) else "one step of"
    step_time = format_quantity(step.step_time_s, "s")
    return draw_step_timeline(step, f"{format_plot_title(result)}: {subject} {step_time}")


def _is_relaxed(result: Prediction) -> bool:
    return result.plan.synchronization.spec.has_independent_workers


def _draw_side_by_side(
    jobs: Iterable[PlanOrResult] | Mapping[str, PlanOrResult] | PlanTable,
) -> Figure:
    engine: Engine = "event"
    if isinstance(jobs, PlanTable):
        jobs, engine = jobs._list_named_plans()  # noqa: SLF001 - not public API
    sources = list(jobs.values() if isinstance(jobs, Mapping) else jobs)
    if not 0 < len(sources) <= _MAX_PANELS:
        problem = f"the timeline would have {len(sources):,} panels"
        raise _refuse("", problem, f"plot 1 to {_MAX_PANELS} plans at a time")
    results = [
        each if isinstance(each, Prediction) else predict(to_plan(each), engine=engine)
        for each in sources
    ]
    names = jobs if isinstance(jobs, Mapping) else name_plans([each.plan for each in results])
    return _draw_panels(dict(zip(map(str, names), results, strict=True)))


@gc_disabled()
def _draw_panels(results: Mapping[str, Prediction]) -> Figure:
    timelines = record_side_by_side(list(results.values()))
    headings = [_describe_panel(name, result) for name, result in results.items()]
    titles = {format_plot_title(result) for result in results.values()}
    title = titles.pop() if len(titles) == 1 else "Workers over time"
    schemes = {result.plan.synchronization.scheme for result in results.values()}
    if len(results) > len(schemes) == 1:  # the headings of a sweep have only the swept keys
        title += f": {name_value('synchronization.scheme', schemes.pop())}"
    return draw_worker_panels(dict(zip(headings, timelines, strict=True)), title)


def _describe_panel(name: str, result: Prediction) -> str:
    facts = [f"step time {format_quantity(result.step_time_s, 's')}"]
    if result.status != "completed":
        facts.append(result.status.replace("_", " "))
    if _is_relaxed(result):
        facts += _iter_worker_facts(result)
    return f"{name}: {', '.join(facts)}"


def _iter_worker_facts(result: Prediction) -> Iterator[str]:
    """Yield what the rows of a relaxed scheme do not show."""
    record = result.run
    assert record is not None
    if staleness := record.all_staleness.mean:
        yield f"mean staleness {staleness:,.1f}"
    if (num_devices := record.workers.devices_per_worker) > 1:
        yield f"{num_devices:,} {cluster_noun(result.plan.cluster)}s per worker"
    own_messages = (row for row in result.messages[0] if row not in record.messages)
    exposed_time = result.job_factor * sum(row.exposed_s for row in own_messages)
    if (fraction := exposed_time / record.step_time_s) > _MIN_SHOWN_FRACTION:
        yield f"{fraction:.0%} of a step is communication within its worker"
    if 0 < result.plan.synchronization.synchronous_share < 1:
        yield "drawn in the phase with local steps"


def _refuse(key: str, problem: str, hint: str) -> PlanError:
    return PlanError([PlanIssue(key, problem, hint)], "the request")
