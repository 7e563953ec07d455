"""Simulate a prediction's workers again, with a log, and return their `WorkerTimeline`.

A prediction keeps no log, so that it costs nothing unless a picture or a trace is asked for. The
same plan and seed give the same simulation.

Limits: of post-local SGD, only the phase with local steps is recorded.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain
from statistics import fmean

from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.prediction.results.prediction import Prediction, get_resolved_plan
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.schemes.scheme_registry import SCHEMES
from rehearsal.simulator.prediction.workers.synchronous_timeline import split_synchronous_steps
from rehearsal.simulator.prediction.workers.worker_log import LoggedWorker
from rehearsal.simulator.prediction.workers.worker_timeline import (
    WorkerMessage,
    WorkerTimeline,
    time_few_periods,
)
from rehearsal.simulator.prediction.workers.workers_prediction import (
    build_simulation_context,
    with_merged_domains,
)
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.units import Count, Seconds

_MAX_EXTRA_STEPS = 50_000  # of all workers, to fill the time axis of another plan; a few seconds
_RUN_ON_FRACTION = 0.05  # of a picture's time, between two checks whether it is complete


def shows_workers(result: Prediction) -> bool:
    """Return whether a plan's workers say more than the ops of one step.

    They do not if the plan has one replica, or only equal ones that all-reduce in every step.
    """
    plan = get_resolved_plan(result)
    sync = plan.synchronization
    if result.rollout:
        return False
    if sync.spec.reduces_in_step:
        return result.run is not None and plan.parallelism.data > 1 and plan.cluster.nodes > 1
    return True


def record_workers(result: Prediction) -> WorkerTimeline:
    """Return the spans and messages of the simulation on which a prediction rests."""
    return record_side_by_side([result])[0]


@gc_disabled()
def record_side_by_side(results: Sequence[Prediction]) -> list[WorkerTimeline]:
    """Return the timelines of some predictions, each as long as a few periods of any of them.

    Raises:
        PlanError: One is an RL job.
    """
    if any(result.rollout for result in results):
        problem = "an RL job has a trainer and generators instead of workers"
        hint = "plot_timeline draws them for one plan at a time"
        raise PlanError([PlanIssue("rollout", problem, hint)], "the request")
    recorders = [_Recorder(result) for result in results]
    duration = max(recorder.few_periods for recorder in recorders)
    for recorder in recorders:
        recorder.run_until(duration)
    return [recorder.build_timeline() for recorder in recorders]


def predict_worker_step(result: Prediction, worker: int) -> Prediction:
    """Return the local step of a relaxed scheme's worker, or else the step that all share."""
    if not result.plan.synchronization.spec.has_independent_workers:
        return result
    return _rebuild_context(result).worker_steps[worker]


def _rebuild_context(result: Prediction) -> SimulationContext:
    plan = get_resolved_plan(result)
    if result.run:
        plan = with_merged_domains(plan)
    return build_simulation_context(plan, engine=result.engine, seed=int(result.provenance["seed"]))


class _Recorder:
    """A logged simulation that has measured its workers, and can run on."""

    def __init__(self, result: Prediction) -> None:
        context = replace(_rebuild_context(result), keeps_log=True)
        self._simulation = SCHEMES[context.sync.implementation](context).simulate()
        self._workers = [w for w in self._simulation.workers if isinstance(w, LoggedWorker)]
        self._job_factor = result.job_factor
        # Running on must not change the figures.
        self._timed = tuple(worker.timed for worker in self._workers)
        self._updates = tuple(chain.from_iterable(each.timed_updates for each in self._workers))
        rates = [worker.measure_rates().steps_per_s for worker in self._workers]
        slowest = min(filter(None, rates))
        self._period_steps: Count = self._simulation.period
        if self._simulation.is_lockstep:  # a slow worker gets fewer portions of a batch
            self._period_steps = round(self._period_steps * slowest / fmean(rates), 6)
        self.few_periods = self._job_factor * time_few_periods(self._period_steps, 1 / slowest)

    def run_until(self, time: Seconds) -> None:
        """Run on until every worker's spans reach a time, but for at most `_MAX_EXTRA_STEPS`."""
        env = self._simulation.env
        time /= self._job_factor
        steps_per_s = sum(worker.steps for worker in self._workers) / env.now
        limit = env.now + _MAX_EXTRA_STEPS / steps_per_s
        # A wait is logged when it ends, which can be well after that time.
        while env.now < limit and any(worker.logged_until < time for worker in self._workers):
            env.run(until=min(max(env.now, time) + _RUN_ON_FRACTION * time, limit))

    def build_timeline(self) -> WorkerTimeline:
        """Return all that has happened so far."""
        context = self._simulation.context
        log = self._simulation.log
        assert log is not None
        timeline = WorkerTimeline(
            noun="thread" if context.sync.spec.shares_memory else "worker",
            num_servers=len(context.servers.nodes) if context.sync.uses_servers else 0,
            period_steps=self._period_steps,
            timed=self._timed,
            spans=tuple(
                chain(*(worker.spans for worker in self._workers), log.list_server_spans())
            ),
            messages=tuple(self._add_staleness(log.messages)),
            collectives=tuple(log.collectives),
            updates=self._updates,
        )
        if not context.sync.spec.has_independent_workers:
            timeline = split_synchronous_steps(timeline, context)
        if self._job_factor == 1:
            return timeline
        return timeline.map_times(lambda time: self._job_factor * time)

    def _add_staleness(self, messages: Sequence[WorkerMessage]) -> Iterator[WorkerMessage]:
        """Yield the messages, except the last pushes, whose staleness is not yet known."""
        num_pushes = [0] * len(self._workers)
        for message in messages:
            if message.op != "push":
                yield message
                continue
            known = self._workers[message.sender].push_staleness
            if num_pushes[message.sender] < len(known):
                yield message._replace(staleness=known[num_pushes[message.sender]])
            num_pushes[message.sender] += 1
