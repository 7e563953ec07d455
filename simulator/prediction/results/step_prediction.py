"""Assemble the `Prediction` of one synchronous training step."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import astuple, fields, replace
from functools import partial

from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.memory.peak import find_peak
from rehearsal.simulator.planning.hardware.node_devices import has_mixed_devices
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.peak_memory import (
    DevicePeak,
    find_device_peaks,
    find_step_peak,
    select_worst_device,
)
from rehearsal.simulator.prediction.results.extrapolation import StepExtrapolation, build_lazy_job
from rehearsal.simulator.prediction.results.flops_utilization import (
    count_step_tokens,
    hardware_flop_utilization,
    model_flop_utilization,
)
from rehearsal.simulator.prediction.results.gpu_types import (
    GpuType,
    list_gpu_types,
    sum_busy_times,
    sum_node_times,
)
from rehearsal.simulator.prediction.results.lazy_fields import (
    compute_once,
    forward_fields,
)
from rehearsal.simulator.prediction.results.measured_job import with_job_factor
from rehearsal.simulator.prediction.results.prediction import Engine, LazyPrediction, Prediction
from rehearsal.simulator.prediction.results.step_breakdown import (
    Breakdown,
    CommTableRow,
    comm_table_from_calls,
    compute_breakdowns,
    compute_stage_wait,
    count_calls,
)
from rehearsal.simulator.prediction.results.timed_step import (
    TimedStep,
    time_balanced_step,
    time_full_step,
    time_step,
)
from rehearsal.simulator.prediction.results.timeline import Timeline, build_timeline
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.prediction.step.op_timings import with_routed_times
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.prediction.step.simulated_step import SimulatedStep, run_ops
from rehearsal.simulator.prediction.verdict import Status, judge_status
from rehearsal.simulator.primitives.workload import HostTask, KernelSequence, iter_leaf_items
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.version import VERSION
from rehearsal.units import Seconds


def predict_step(
    plan: ResolvedPlan,
    *,
    engine: Engine,
    seed: int,
    is_folded: bool = True,
    is_expanded: bool = False,
) -> Prediction:
    """Predict the time and memory of one synchronous step. See `simulate` for the options."""
    # Both engines give the same step, unless it shares links or cores.
    if plan.work_split and is_folded and not (plan.cluster.has_graph or plan.cluster.shared_cores):
        return build_prediction(time_balanced_step(plan), engine, seed, is_expanded=is_expanded)
    # On a graph, the analytical engine needs all spans to find overloaded links.
    needs_all_spans = plan.cluster.has_graph and (is_expanded or engine == "analytical")
    timed_step = time_step(
        partition_plan(plan),
        lambda job: _run_engine(job, engine, is_expanded=is_expanded),
        seed=seed,
        is_folded=is_folded,
        may_extrapolate=not needs_all_spans,
    )
    return build_prediction(timed_step, engine, seed, is_expanded=is_expanded)


def recall_step(plan: ResolvedPlan, step_time: Seconds, engine: Engine) -> Prediction:
    """Return `predict_step` for a plan whose simulated step time is known, as in a table's row.

    The step is simulated again only if more than its time and its memory are read.
    """
    predict = partial(predict_step, engine=engine, seed=0)
    simulate_again = compute_once(lambda: with_job_factor(predict(plan), predict))
    if plan.has_unequal_replicas:  # its memory is that of several classes of replicas
        return simulate_again()
    job = build_lazy_job(partition_plan(plan), seed=0)
    memory = find_step_peak(job).breakdown
    known = {
        "engine": engine,
        "step_time_s": step_time,
        "job": job,
        "memory": memory,
        "memory_peak_bytes": memory.total,
        "provenance": build_provenance(plan, job, seed=0),
        "run": None,
        "rollout": None,
        "gpu_types": (),
    }
    getters = forward_fields(Prediction, simulate_again)
    return LazyPrediction.from_getters(known, {**getters, "status": _judge_status})


def _judge_status(result: Prediction) -> Status:
    is_oom = result.memory.total > result.memory_device.memory
    return judge_status(result.job.resolved, is_oom=is_oom)


def simulate_job(job: Job, engine: Engine, seed: int, *, is_expanded: bool = False) -> Prediction:
    """Predict one step of an already built job. See `simulate` for the options."""
    step_timeline = simulate_timeline(job, engine, is_expanded=is_expanded)
    timed_step = time_full_step(job, step_timeline)
    return build_prediction(timed_step, engine, seed, is_expanded=is_expanded)


def build_prediction(
    timed_step: TimedStep, engine: Engine, seed: int, *, is_expanded: bool = False
) -> Prediction:
    """Build the `Prediction` for a step whose time has already been simulated.

    Step time and throughput are set at once. All other fields are computed on first access.
    """
    job, step_timeline = timed_step.step
    extrapolation = timed_step.extrapolation
    plan = job.resolved
    step_time = timed_step.step_time
    global_batch = plan.batch.global_
    get_peaks = compute_once(lambda: _find_peaks(timed_step))
    get_peak = compute_once(lambda: select_worst_device(get_peaks().values()).peak)
    get_breakdown = compute_once(lambda: _step_breakdown(timed_step))
    eager_fields = {
        "engine": engine,
        "step_time_s": step_time,
        "samples_per_s": global_batch / step_time,
        "tokens_per_s": count_step_tokens(plan) / step_time,
        "world_size": plan.world_size,
        "job": job,
        "timeline": step_timeline,
        "rounds": extrapolation,
        "run": None,
        "is_expanded": is_expanded and engine == "event",
    }
    get_provenance = compute_once(lambda: build_provenance(plan, job, seed))
    if plan.source.has_files:
        get_provenance()  # hash the files now, before they can change
    return LazyPrediction.from_getters(
        eager_fields,
        {
            "status": _judge_status,
            "mfu": lambda _: model_flop_utilization(job, step_time),
            "hfu": lambda _: hardware_flop_utilization(job, step_time),
            "memory": lambda _: get_peak().breakdown,
            "memory_peak_bytes": lambda result: result.memory.total,
            "memory_rank": lambda _: get_peak().rank,
            "memory_when": lambda _: get_peak().location,
            "breakdown": lambda _: get_breakdown(),
            "gpu_types": lambda _: _describe_gpu_types(timed_step, get_peaks),
            "ledger": lambda _: _build_ledger(extrapolation),
            "provenance": lambda _: get_provenance(),
        },
    )


def _find_peaks(timed_step: TimedStep) -> dict[str, DevicePeak]:
    """Return the peak memory of each GPU type."""
    job, _ = timed_step.step
    plan = job.resolved
    if plan.has_unequal_replicas:
        return find_device_peaks(plan)
    peak = find_step_peak(job) if timed_step.extrapolation.num_extra_rounds else find_peak(job)
    return {plan.cluster.device: DevicePeak(peak, job.cluster.device)}


def _describe_gpu_types(
    timed_step: TimedStep, get_peaks: Callable[[], Mapping[str, DevicePeak]]
) -> tuple[GpuType, ...]:
    cluster = timed_step.step[0].resolved.cluster
    if not has_mixed_devices(cluster):
        return ()
    busy_times = sum_busy_times(timed_step.extrapolation)
    peaks = {name: peak.breakdown.total for name, (peak, _) in get_peaks().items()}
    return list_gpu_types(cluster, timed_step.step_time, busy_times, peaks)


def _build_ledger(extrapolation: StepExtrapolation) -> tuple[CommTableRow, ...]:
    dims = extrapolation.longer[0].resolved.parallelism.parallel_dims
    calls = extrapolation.extrapolate_totals(lambda job, _: count_calls(job.workload, dims))
    if extrapolation.classes:  # their shares add up to whole calls, except for rounding
        calls = {call: round(count) for call, count in calls.items()}
    return comm_table_from_calls(calls)


def _mean_breakdown(timed_step: TimedStep) -> Breakdown:
    """Return the mean breakdown of classes of replicas, which wait for the slowest."""
    totals = [0.0] * len(fields(Breakdown))
    for step, share in timed_step.classes:
        breakdown = _step_breakdown(step)
        wait = breakdown.synchronization_s + timed_step.step_time - step.step_time
        for index, time in enumerate(astuple(replace(breakdown, synchronization_s=wait))):
            totals[index] += share * time
    return Breakdown(*totals)


def _step_breakdown(timed_step: TimedStep) -> Breakdown:
    """Return the full step's time breakdown, including NIC and data loader waits."""
    _, extrapolation, nic_wait, input_wait, classes = timed_step
    if classes:
        return _mean_breakdown(timed_step)
    job, timeline = extrapolation.longer
    breakdown, *window_breakdowns = compute_breakdowns(timeline, extrapolation.windows)
    # The breakdown is that of the longer step, which already has one extra round.
    num_rounds = extrapolation.num_extra_rounds - 1
    if window_breakdowns:
        per_round = _add_waits(window_breakdowns[0], extrapolation.tail_per_round)
        components = zip(astuple(breakdown), astuple(per_round), strict=True)
        breakdown = Breakdown(*(time + num_rounds * round_time for time, round_time in components))
    if job.resolved.parallelism.pipeline > 1:
        stage_wait = compute_stage_wait(timeline, extrapolation.windows, num_rounds)
        # Messages in flight hide a part of that wait, which then counts as communication.
        uneven = min(stage_wait, max(breakdown.bubble_s, 0.0))
        schedule_bubble = breakdown.bubble_s - uneven
        breakdown = replace(breakdown, schedule_bubble_s=schedule_bubble, uneven_stages_s=uneven)
    if job.node_costs:  # ranks in lockstep were all simulated as the slowest of them
        node_times = sum_node_times(extrapolation).values()
        wait = sum(times.lockstep_wait for times in node_times) / job.resolved.world_size
        breakdown = replace(
            breakdown,
            compute_s=breakdown.compute_s - wait,
            synchronization_s=breakdown.synchronization_s + wait,
        )
    # The CPU optimizer and host copies block like kernels, so they were counted as compute.
    if extrapolation.shorter[0].plan.training.offloads:
        waits = extrapolation.extrapolate_totals(_offload_wait_times)
        breakdown = replace(
            breakdown,
            compute_s=breakdown.compute_s - waits["update"] - waits["copy"],
            cpu_optimizer_s=waits["update"],
            host_copies_s=waits["copy"],
        )
    return _add_waits(breakdown, nic_wait, input_wait)


def _add_waits(breakdown: Breakdown, nic_wait: Seconds, input_wait: Seconds = 0.0) -> Breakdown:
    """Count queueing for shared NICs as exposed communication, and add the data loader."""
    return replace(
        breakdown,
        exposed_communication_s=breakdown.exposed_communication_s + nic_wait,
        data_loading_s=input_wait,
    )


def simulate_timeline(job: Job, engine: Engine, *, is_expanded: bool = False) -> Timeline:
    """Simulate a job with `engine` and return its timeline."""
    return build_timeline(job, _run_engine(job, engine, is_expanded=is_expanded).times)


def _run_engine(job: Job, engine: Engine, *, is_expanded: bool = False) -> SimulatedStep:
    if engine == "analytical":
        return run_ops(job)
    if not job.routed:
        return run_ops(job, simulate_events)
    from rehearsal.simulator.prediction.background_traffic import simulate_contended  # noqa: PLC0415 - NumPy

    return simulate_contended(job, job.routed, is_expanded=is_expanded)


def build_provenance(plan: ResolvedPlan, job: Job, seed: int) -> dict[str, str | int]:
    """Return the versions, plan hash, calibration profile and seed behind a prediction."""
    return {
        "rehearsal": VERSION,
        "python": sys.version.split()[0],
        "plan_sha256": plan.source.content_hash,
        "profile": job.profile.name,
        "seed": seed,
    }


def _offload_wait_times(job: Job, _timeline: Timeline) -> dict[str, Seconds]:
    """Return the mean time that a GPU waits for the CPU optimizer and for host copies."""
    sim_ranks = job.workload.sim_ranks
    waits = {"update": 0.0, "copy": 0.0}
    num_gpus = sum(sim_rank.multiplicity for sim_rank in sim_ranks)
    op_counts = Counter((op.sequence, rank) for op in job.workload.ops for rank in op.ranks)
    for rank, sim_rank in enumerate(sim_ranks):
        calls = [(sequence, n) for (sequence, own_rank), n in op_counts.items() if own_rank == rank]
        for _, own_model, own_gpus in job.list_gpus(sim_rank):
            cost_model = with_routed_times(own_model, job.routed)
            for kind, time in _iter_offload_times(cost_model, calls):
                waits[kind] += time * own_gpus / num_gpus
    return waits


def _iter_offload_times(
    cost_model: CostModel, calls: Iterable[tuple[KernelSequence, int]]
) -> Iterator[tuple[str, Seconds]]:
    for sequence, num_ops in calls:
        for item, phase, count in iter_leaf_items(sequence.items, sequence.phase):
            if isinstance(item, HostTask) and item.kind in {"update", "copy"}:
                yield item.kind, num_ops * count * cost_model.item_timing(item, phase).device_time
