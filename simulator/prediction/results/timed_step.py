"""The step time of a plan under a given engine, without the rest of a prediction."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from rehearsal.simulator.engines.graph import Graph, Times, raise_deadlock
from rehearsal.simulator.engines.longest_path import longest_path
from rehearsal.simulator.prediction.results.long_step import Ran, Rounds, long_step
from rehearsal.simulator.prediction.results.reading import reading_wait
from rehearsal.simulator.prediction.results.timeline import Timeline, timeline
from rehearsal.simulator.prediction.step.job import Job, ScheduledPlan, in_order, job_graph, priced
from rehearsal.simulator.prediction.step.nic_limit import nic_wait
from rehearsal.simulator.prediction.step.steady import Run, few_rounds
from rehearsal.topologies.units import Seconds


class TimedStep(NamedTuple):
    """A step that an engine has run, and the stalls that are added to its timeline.

    Fields:
        step: the job and its timeline.
        rounds: the shorter steps that it is extrapolated from, or the step itself.
        nic_wait: for NICs that messages share [s].
        input_wait: for the input pipeline [s].
    """

    step: Ran
    rounds: Rounds
    nic_wait: Seconds
    input_wait: Seconds

    @property
    def step_time(self) -> Seconds:
        """Time of the whole step [s]."""
        return self.step[1].step_time + self.nic_wait + self.input_wait


def run_ops(job: Job, engine: Callable[[Graph], Times] = longest_path) -> Run:
    """Run every op of a job.

    Raises:
        DeadlockError: its schedule cannot finish.
    """
    graph = job_graph(job)
    times = engine(graph)
    if min(times.end) < 0:
        raise_deadlock(job.workload, times.end)
    return Run(job, graph, times)


def time_step(
    stages: ScheduledPlan,
    run: Callable[[Job], Run] = run_ops,
    *,
    seed: int = 0,
    is_folded: bool = True,
    may_extrapolate: bool = True,
) -> TimedStep:
    """Time a step, from a few micro-batches if its pipeline reaches a steady state."""

    def spans(job: Job) -> Timeline:
        return timeline(job, run(job).times)

    if is_folded and may_extrapolate:
        steady = few_rounds(stages, run, seed=seed)
        if steady is not None:
            return _with_stalls(*long_step(stages, steady, spans, seed))
    job = priced(in_order(stages), is_folded=is_folded, seed=seed, may_merge=may_extrapolate)
    return whole_step(job, spans(job))


def whole_step(job: Job, spans: Timeline) -> TimedStep:
    """Time a step of which every op was run."""
    step = (job, spans)
    return _with_stalls(step, Rounds(step, step, 0))


def _with_stalls(step: Ran, rounds: Rounds) -> TimedStep:
    job, spans = step
    short, less = rounds.one_more[0], rounds.few[0]
    queued = nic_wait(short, spans.step_time, less, max(rounds.rest - 1, 0))
    wait = reading_wait(job.plan, spans.step_time + queued)
    return TimedStep(step, rounds, queued, wait)
