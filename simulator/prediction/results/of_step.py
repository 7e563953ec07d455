"""The prediction of one synchronous training step."""

from __future__ import annotations

import sys
from dataclasses import fields, replace

from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.longest_path import longest_path
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sample_lengths import useful_fill
from rehearsal.simulator.prediction.intervals.published import step_interval
from rehearsal.simulator.prediction.memory.peak import peak, step_peak
from rehearsal.simulator.prediction.results.long_step import Rounds
from rehearsal.simulator.prediction.results.metrics import (
    Breakdown,
    LedgerRow,
    breakdowns,
    calls_of,
    ledger_rows,
)
from rehearsal.simulator.prediction.results.offload_time import with_offload
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction
from rehearsal.simulator.prediction.results.reading import with_reading
from rehearsal.simulator.prediction.results.timed_step import (
    TimedStep,
    run_ops,
    time_step,
    whole_step,
)
from rehearsal.simulator.prediction.results.timeline import Timeline, timeline
from rehearsal.simulator.prediction.results.unread import Unread, once
from rehearsal.simulator.prediction.results.utilization import (
    hardware_flop_utilization,
    model_flop_utilization,
)
from rehearsal.simulator.prediction.step.job import Job, staged
from rehearsal.simulator.prediction.step.steady import Run
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.simulator.version import VERSION
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Seconds


def predict_step(  # noqa: PLR0913 - a plan and five options
    plan: Plan,
    *,
    engine: Engine,
    seed: int,
    is_folded: bool = True,
    is_expanded: bool = False,
    profile: Profile | None = None,
) -> Prediction:
    """Predict one step of a plan whose micro-batch size is set; see `simulate`."""
    # The longest path on a graph says which links are overbooked, and needs all spans.
    needs_all = plan.cluster.has_graph and (is_expanded or engine == "analytical")
    timed = time_step(
        staged(plan, profile),
        lambda job: _run(job, engine, is_expanded=is_expanded),
        seed=seed,
        is_folded=is_folded,
        may_extrapolate=not needs_all,
    )
    return prediction_of(timed, engine, seed, is_expanded=is_expanded)


def simulate_job(job: Job, engine: Engine, seed: int, *, is_expanded: bool = False) -> Prediction:
    """Prediction of one step of a job; for the other arguments see `simulate`."""
    spans = run(job, engine, is_expanded=is_expanded)
    return prediction_of(whole_step(job, spans), engine, seed, is_expanded=is_expanded)


def prediction_of(
    timed: TimedStep, engine: Engine, seed: int, *, is_expanded: bool = False
) -> Prediction:
    """Prediction of a step, which is looked at no closer than its rounds.

    Its time is known; the rest is worked out when somebody reads it.
    """
    (job, spans), rounds, queued, wait = timed
    plan = job.plan
    step_time = timed.step_time
    samples = plan.batch.global_
    tokens = job.model.tokens_per_sample * useful_fill(plan).tokens
    fullest = once(lambda: step_peak(job) if rounds.rest else peak(job))
    parts = once(
        lambda: with_reading(_with_queue(with_offload(_breakdown(rounds), rounds), queued), wait)
    )
    interval = once(lambda: step_interval(plan, job, parts))
    known = {
        "engine": engine,
        "step_time_s": step_time,
        "samples_per_s": samples / step_time,
        "tokens_per_s": samples * tokens / step_time,
        "world_size": plan.world_size,
        "job": job,
        "timeline": spans,
        "rounds": rounds,
        "run": None,
        "is_expanded": is_expanded and engine == "event",
    }
    made = once(lambda: provenance(plan, job, seed))
    if plan.has_files:
        made()  # what they contain is part of it
    return _LazyPrediction.made(
        known,
        {
            "status": lambda result: (
                "completed" if result.memory.total <= job.cluster.device.memory else "out_of_memory"
            ),
            "mfu": lambda _: model_flop_utilization(job, step_time),
            "hfu": lambda _: hardware_flop_utilization(job, step_time),
            "memory": lambda _: fullest().parts,
            "memory_peak_bytes": lambda result: result.memory.total,
            "memory_rank": lambda _: fullest().rank,
            "memory_when": lambda _: fullest().when,
            "breakdown": lambda _: parts(),
            "ledger": lambda _: _ledger(rounds, plan.parallelism.degrees),
            "provenance": lambda _: made(),
            "interval_s": lambda _: interval().around(step_time),
            "interval_kind": lambda _: interval().kind,
            "is_interval_measured": lambda _: interval().is_measured,
        },
    )


class _LazyPrediction(Unread, Prediction):
    """A prediction whose fields are computed on first access."""

    __slots__ = ("_unread",)


def _breakdown(rounds: Rounds) -> Breakdown:
    """Parts of a step: those of a short one, and of each further round."""
    _, spans = rounds.one_more
    parts, *others = breakdowns(spans, rounds.windows)
    if not others:
        return parts
    further, more = _with_queue(others[0], rounds.lag), rounds.rest - 1
    names = [field.name for field in fields(Breakdown)]
    return Breakdown(*(getattr(parts, n) + more * getattr(further, n) for n in names))


def _with_queue(parts: Breakdown, queued: Seconds) -> Breakdown:
    """Parts of a step whose messages also wait for the NICs that they share."""
    exposed = parts.exposed_communication_s + queued
    return replace(parts, exposed_communication_s=exposed) if queued else parts


def _ledger(rounds: Rounds, degrees: Degrees) -> tuple[LedgerRow, ...]:
    """Messages of a step, by pattern and axis."""
    return ledger_rows(rounds.total(lambda job, _: calls_of(job.workload, degrees)))


def run(job: Job, engine: Engine, *, is_expanded: bool = False) -> Timeline:
    """Spans of a job under an engine; see `simulate`."""
    return timeline(job, _run(job, engine, is_expanded=is_expanded).times)


def _run(job: Job, engine: Engine, *, is_expanded: bool = False) -> Run:
    if engine == "analytical":
        return run_ops(job)
    if not job.routed:
        return run_ops(job, simulate_events)
    from rehearsal.simulator.prediction.contention import simulate_contended  # noqa: PLC0415 - NumPy

    # Rule out a deadlock before messages share the network.
    graph = run_ops(job, lambda graph: longest_path(replace(graph, pace=None))).graph
    times = simulate_contended(job, job.routed, graph, is_expanded=is_expanded)
    return Run(job, graph, times)


def provenance(plan: Plan, job: Job, seed: int) -> dict[str, str | int]:
    """Versions, profile and seed with which the same prediction can be made again."""
    return {
        "rehearsal": VERSION,
        "python": sys.version.split()[0],
        "plan_sha256": plan.content_hash,
        "profile": job.profile.name,
        "seed": seed,
    }
