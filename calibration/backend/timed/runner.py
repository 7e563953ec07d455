"""Replay a job's messages on an emulated or real network, sleeping in place of its kernels."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

from rehearsal.calibration.backend.emulated_network.emulated_cluster import build_emulated_topology
from rehearsal.calibration.backend.emulated_network.network import EmulatedNetwork
from rehearsal.calibration.backend.emulated_network.traffic_shaping import TrafficShaping
from rehearsal.calibration.backend.errors import ExecutionError
from rehearsal.calibration.backend.processes.local_world import LocalWorld, WorldTimeouts
from rehearsal.calibration.backend.processes.plan_ranks import PlanRanks
from rehearsal.calibration.backend.processes.rank_loop import RankFn
from rehearsal.calibration.backend.processes.rank_placement import emulated_slots
from rehearsal.calibration.backend.timed.rank_programs import (
    MessageKind,
    RankProgram,
    build_rank_programs,
)
from rehearsal.calibration.backend.timed.task import (
    ReplayOptions,
    TimedRankResult,
    run_rank_program,
)
from rehearsal.calibration.backend.timelines.activity_log import ActivityLog, run_logged, split_logs
from rehearsal.calibration.host_resources import count_usable_cores
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow
from rehearsal.simulator.prediction.results.timeline import Span, Timeline
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.units import Bytes, BytesPerSecond, Count, Ratio, Seconds

_DEFAULT_TIMEOUT: Seconds = 60.0
_BURST_TIME: Seconds = 5e-4
_MIN_BURST_BYTES = 1_500  # one Ethernet MTU


class TimedExecution(NamedTuple):
    """The step times and traffic measured by replaying a job on an emulated network.

    Fields:
        step_times: Duration of every step after the warm-up step.
        wire_bytes: Bytes that all ranks sent in one step.
        cpu_share: Fraction of the machine's CPUs that the ranks kept busy.
        load: The load average at the start of the run.
        timeline: The timeline of the median step.
        logs: What each rank did when; empty unless asked for.
    """

    step_times: tuple[Seconds, ...]
    wire_bytes: Bytes
    comm_table: tuple[CommTableRow, ...]
    cpu_share: Ratio
    load: float
    timeline: Timeline
    logs: Sequence[ActivityLog] = ()

    @property
    def step_time(self) -> Seconds:
        """The median step time [s]."""
        return median(self.step_times)


def run_timed(  # noqa: PLR0913 - all but the job are options
    job: Job,
    *,
    repeats: Count = 3,
    slowdowns: Sequence[Sequence[Ratio]] = (),
    link_shape: TrafficShaping | None = None,
    timeout: Seconds = _DEFAULT_TIMEOUT,
    make_context: Callable[[EmulatedNetwork, LocalWorld], AbstractContextManager[object]]
    | None = None,
    on_progress: Callable[[str], None] = lambda _: None,
    is_logged: bool = False,
) -> TimedExecution:
    """Replay a job on an emulated network: send its messages, and sleep for its kernels.

    Args:
        job: A job that simulates every rank, on an explicit network topology.
        repeats: Number of timed steps; an odd number has an exact median.
        slowdowns: For each rank, a further factor on its kernel times in each step, for jitter.
        link_shape: Traffic shaping of the links. Defaults to `default_link_shape`.
        timeout: Per message [s].
        make_context: Builds a context around the execution, for example to inject faults.
        on_progress: Receives the progress messages of rank 0.
        is_logged: Whether the result has the ranks' `logs`.

    Raises:
        UnrunnableError: The job has communication that cannot be executed.
        EmulationUnavailable: This machine cannot emulate a network.
        RankError: A rank failed.
        ExecutionError: A rank received wrong data.
    """
    rank_programs = build_rank_programs(job)
    load_average = os.getloadavg()[0]
    with create_network(job.resolved, link_shape) as network, TemporaryDirectory() as directory:
        options = ReplayOptions(repeats, timeout, slowdowns, network.max_latency, Path(directory))
        rank_slots = emulated_slots(network, range(len(rank_programs)))
        timeouts = WorldTimeouts(timeout, max(WorldTimeouts().heartbeat, timeout))
        with LocalWorld(
            rank_slots, timeouts=timeouts, failure_hint=network.describe_down_links
        ) as world:
            context = make_context(network, world) if make_context else nullcontext()
            with context:
                task = _build_task(rank_programs, options, is_logged=is_logged)
                results, logs = split_logs(world.run(task, on_progress=on_progress))
    return _aggregate_results(job, results, load_average)._replace(logs=logs)


def run_timed_on_ranks(  # noqa: PLR0913 - the options of `run_timed`
    job: Job,
    ranks: PlanRanks,
    *,
    repeats: Count,
    slowdowns: Sequence[Sequence[Ratio]],
    timeout: Seconds,
    on_progress: Callable[[str], None],
    is_logged: bool = False,
) -> TimedExecution:
    """Replay a job as `run_timed` does, but in a launched job, whose rank 0 gets the logs."""
    options = ReplayOptions(repeats, timeout, slowdowns)
    task = _build_task(build_rank_programs(job), options, is_logged=is_logged)
    load_average = os.getloadavg()[0]

    def summarize(results: Sequence[TimedRankResult]) -> TimedExecution:
        timed_execution = _aggregate_results(job, results, load_average)
        # The spans are too many to send to every process.
        return timed_execution._replace(timeline=replace(timed_execution.timeline, spans=()))

    outcomes = ranks.run(task, "gloo", on_progress)
    results, logs = split_logs(outcomes or [])
    return ranks.combine(results or None, summarize)._replace(logs=logs)


def _build_task(
    programs: Sequence[RankProgram], options: ReplayOptions, *, is_logged: bool
) -> RankFn:
    task = partial(run_rank_program, rank_programs=programs, options=options)
    return partial(run_logged, task) if is_logged else task


def create_network(plan: ResolvedPlan, shaping: TrafficShaping | None = None) -> EmulatedNetwork:
    """Return a plan's emulated network, by default with the bursts of its slowest link."""
    topology = build_emulated_topology(plan)
    return EmulatedNetwork(topology, shaping or default_link_shape(topology.bandwidth.min()))


def default_link_shape(bandwidth: BytesPerSecond) -> TrafficShaping:
    """Return traffic shaping for back-to-back messages on links of `bandwidth` [B/s].

    The shaper lets a burst through at once, which would hide the next message's transfer time (3 ms
    for 20 kB at 50 Mbit/s). The burst is therefore limited to what a link carries in half a
    millisecond.
    """
    return TrafficShaping(burst=max(_MIN_BURST_BYTES, round(bandwidth * _BURST_TIME)))


def _aggregate_results(
    job: Job, results: Sequence[TimedRankResult], load_average: float
) -> TimedExecution:
    errors = [
        f"rank {rank}: {error}"
        for rank, result in enumerate(results)
        for error in result.data_errors
    ]
    if errors:
        raise ExecutionError("; ".join(errors))
    timelines = [_build_timeline(job, results, k) for k in range(len(results[0].op_times_by_step))]
    step_times = [timeline.step_time for timeline in timelines]
    num_cores = count_usable_cores()
    cpu_fraction = sum(result.cpu_time for result in results) / (sum(step_times) * num_cores)
    median_index = sorted(range(len(step_times)), key=step_times.__getitem__)[len(step_times) // 2]
    wire_bytes = sum(result.wire_bytes for result in results)
    return TimedExecution(
        tuple(step_times),
        wire_bytes,
        _build_comm_table(results),
        cpu_fraction,
        load_average,
        timelines[median_index],
    )


def _build_comm_table(results: Sequence[TimedRankResult]) -> tuple[CommTableRow, ...]:
    """Sum one step's bytes and calls over all ranks, by collective type and mesh axis."""
    sizes_by_kind: dict[MessageKind, list[Bytes]] = defaultdict(list)
    for result in results:
        for kind, rank_sizes in result.message_sizes.items():
            sizes_by_kind[kind] += rank_sizes
    return tuple(
        CommTableRow(*kind, sum(sizes_by_kind[kind]), len(sizes_by_kind[kind]))
        for kind in sorted(sizes_by_kind)
    )


def _build_timeline(job: Job, results: Sequence[TimedRankResult], step_index: int) -> Timeline:
    """Build a step's timeline, in which a collective ends separately on each rank."""
    spans = []
    for index, op in enumerate(job.workload.ops):
        compute_time = float(job.timings[op.sequence].compute_time)
        for rank in op.ranks:
            ready, end = results[rank].op_times_by_step[step_index][index]
            comm_time = 0.0 if compute_time else end - ready
            spans.append(Span(op, rank, ready, end, compute_time, comm_time))
    step_time = max(span.end for span in spans)
    sim_ranks = job.workload.sim_ranks
    return Timeline(sim_ranks, tuple(spans), step_time, (0.0,) * len(sim_ranks))
