"""Predict a plan with asynchronous, local-update or heterogeneous workers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import astuple, fields, replace

from rehearsal.simulator.engines.mapping.hash_draws import rank_hashes
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.memory.breakdown import PeakMemory
from rehearsal.simulator.memory.host_memory import estimate_server_bytes
from rehearsal.simulator.memory.nccl_buffers import estimate_buffer_growth
from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.planning.hardware.node_devices import (
    HOMOGENEOUS_OVERRIDES,
    has_mixed_devices,
    mean_peak_flops,
    with_smallest_devices,
    with_uniform_device,
)
from rehearsal.simulator.planning.network.random_draws import NO_DRAWS, Draws, has_open_hash
from rehearsal.simulator.planning.network.worker_layout import (
    even_worker_layout,
    thread_worker_layout,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.post_training.objectives import sequences_per_sample
from rehearsal.simulator.planning.precision.low_precision import peak_flops
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sample_lengths import non_padding_work_fractions
from rehearsal.simulator.prediction.intervals.host_range import run_time_range
from rehearsal.simulator.prediction.intervals.published import step_interval
from rehearsal.simulator.prediction.intervals.wire_time import compute_wire_time, limit_to_wire
from rehearsal.simulator.prediction.peak_memory import DevicePeak, find_worst_device
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.prediction.runs.context import RunContext
from rehearsal.simulator.prediction.runs.node_links import NodeLinks
from rehearsal.simulator.prediction.runs.outer_step import OuterStep
from rehearsal.simulator.prediction.runs.record import RunLinkUsage, RunRecord
from rehearsal.simulator.prediction.runs.run_simulation import RunSimulation
from rehearsal.simulator.prediction.runs.schemes.base import SchemeTiming
from rehearsal.simulator.prediction.runs.schemes.scheme_registry import SCHEMES
from rehearsal.simulator.prediction.runs.step_messages import find_slowest_workers
from rehearsal.simulator.prediction.runs.worker_steps import (
    PlacedWorkerPlan,
    WorkerStepPredictor,
    build_placed_worker_plan,
    compute_node_slowdowns,
)
from rehearsal.simulator.prediction.runs.worker_transfers import build_worker_message_stats
from rehearsal.topologies.graphs import PartitionError
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Seconds


def simulate_run(plan: ResolvedPlan, *, engine: Engine, seed: int) -> Prediction:
    """Predict a plan whose workers are not in lockstep, or whose nodes differ.

    The step time is the time in which all workers together process one global batch. `engine`
    predicts each worker's local step.

    Raises:
        Infeasible: Failed links separate the workers.
    """
    try:
        context = build_run_context(plan, engine=engine, seed=seed)
        scheme = SCHEMES[plan.synchronization.implementation](context)
        return _build_run_prediction(context, scheme, scheme.simulate())
    except PartitionError as error:
        raise Infeasible(str(error)) from None


def build_run_context(plan: ResolvedPlan, *, engine: Engine, seed: int) -> RunContext:
    """Assign workers to nodes and predict each one's local step. See `simulate_run`."""
    context = _build_context(plan, engine, seed, NO_DRAWS)
    is_open = not seed and has_open_hash(plan.cluster)
    if not (is_open and context.sync.spec.has_independent_workers and context.node_links):
        return context
    # Only a run shows who sends how much to whom, on which a typical ECMP hash depends.
    pilot = SCHEMES[context.sync.implementation](context).simulate()
    draws = rank_hashes(context.node_links.routed_network, [pilot.list_host_traffic()])
    return _build_context(plan, engine, seed, draws)


def _build_context(plan: ResolvedPlan, engine: Engine, seed: int, hash_draws: Draws) -> RunContext:
    has_independent_workers = plan.synchronization.spec.has_independent_workers
    cluster = build_cluster(plan.cluster, has_grpc=plan.source.has_grpc, by_host=True)
    num_workers = plan.synchronization.workers or plan.parallelism.data
    workers = even_worker_layout(
        plan.cluster, num_workers if has_independent_workers else plan.cluster.nodes
    )
    profile = plan.explicit_profile
    if plan.synchronization.spec.shares_memory:
        workers = thread_worker_layout(cluster)
        profile = _per_core_profile(plan.profile, cluster.device)
    predict = WorkerStepPredictor(engine, seed, profile, simulate_run, seed or hash_draws.typical)
    if has_independent_workers:
        has_optimizer = SCHEMES[plan.synchronization.implementation].has_optimizer
        placed = build_placed_worker_plan(plan, workers, predict, has_optimizer=has_optimizer)
    else:  # all nodes step together, so each is a worker with the whole job's plan
        placed = PlacedWorkerPlan(plan.source.replace(HOMOGENEOUS_OVERRIDES))
    if has_mixed_devices(plan.cluster):  # every worker needs the memory settings of the smallest
        mixed = _mixed_device_worker_plan(plan, placed.plan).source
        placed = placed._replace(plan=with_uniform_device(placed.plan, mixed.cluster.device, mixed))
    step = predict(placed)
    context = RunContext(
        plan=plan,
        cluster=cluster,
        workers=workers,
        worker_steps=(step,) * workers.num_workers,
        seed=seed,
        hash_draws=hash_draws,
        node_slowdowns=compute_node_slowdowns(plan, placed, step, predict),
    )
    return _predict_faster_workers(context, placed, predict)


def _predict_faster_workers(
    context: RunContext, placed: PlacedWorkerPlan, predict: WorkerStepPredictor
) -> RunContext:
    """Give their own step to the workers whose cables are faster or less shared than others'.

    Workers that are routed together take the time of the slowest, so the rest are predicted again.
    """
    if placed.placement is None:
        return context
    links = NodeLinks.from_plan(context.plan, context.cluster, context.profile, context.hash_seed)
    steps = list(context.worker_steps)
    workers = list(range(context.num_workers))
    while True:
        slowest = set(find_slowest_workers(steps[workers[0]].job, links, workers))
        if not (workers := [worker for worker in workers if worker not in slowest]):
            return replace(context, worker_steps=tuple(steps))
        copies = tuple(placed.placement.copies[worker] for worker in workers)
        step = predict(placed._replace(placement=placed.placement._replace(copies=copies)))
        for worker in workers:
            steps[worker] = step


def _mixed_device_worker_plan(plan: ResolvedPlan, worker_plan: Plan) -> ResolvedPlan:
    """Return a worker's plan on its smallest devices, with defaults resolved."""
    if not plan.synchronization.spec.has_independent_workers:
        return plan
    return resolve_plan(with_smallest_devices(worker_plan, plan.cluster), plan.explicit_profile)


def _find_peak_memory(context: RunContext) -> tuple[ResolvedPlan, DevicePeak]:
    """Return the plan and the memory peak of the worker that is closest to OOM."""
    step = context.median_step
    step_peak = PeakMemory(step.memory, step.memory_rank, step.memory_when)
    if not has_mixed_devices(context.plan.cluster):
        return step.job.resolved, DevicePeak(step_peak, context.cluster.device)
    worker_plan = _mixed_device_worker_plan(context.plan, step.job.plan)
    device_peak = find_worst_device(worker_plan)
    # Only a worker's own prediction counts the buffers of its HOGWILD! threads.
    return worker_plan, device_peak if step.run is None else device_peak._replace(peak=step_peak)


def _per_core_profile(profile: Profile, device: Device) -> Profile:
    """Return the calibration profile of one CPU core, with its share of memory bandwidth."""
    num_cores = device.num_units
    return replace(
        profile,
        memory_efficiency=profile.memory_efficiency / num_cores,
        maps_efficiency=(profile.maps_efficiency or profile.memory_efficiency) / num_cores,
        scores_efficiency=profile.scores_efficiency / num_cores,
        loss_efficiency=profile.loss_efficiency / num_cores,
    )


def _build_run_prediction(
    context: RunContext, scheme: SchemeTiming, run: RunSimulation
) -> Prediction:
    """Turn the prediction of one worker's step into that of the whole run."""
    step = context.median_step
    plan = context.plan
    worker_rates = run.worker_rates
    steps_per_s = sum(rates.steps_per_s for rates in worker_rates)
    lost_fraction = sum(rates.lost_steps_per_s for rates in worker_rates) / steps_per_s
    worker_plan, (peak, device) = _find_peak_memory(context)
    memory = peak.breakdown
    link_usage = None
    # A synchronous all-reduce is part of the step, so only independent workers add traffic.
    if context.node_links is not None and context.sync.spec.has_independent_workers:
        link_usage = RunLinkUsage(context.node_links, run.compute_link_rates())
    record = RunRecord(
        resolved=plan,
        cluster=context.cluster,
        workers=context.workers,
        resolved_memory_plan=worker_plan,
        memory_device=device,
        step_time_s=step.step_time_s,
        worker_rates=worker_rates,
        staleness=tuple(worker.staleness for worker in run.workers),
        updates_per_s=(1 - lost_fraction) * steps_per_s / scheme.steps_per_update,
        lost_fraction=lost_fraction,
        exchanges_per_period=scheme.exchanges_per_period(),
        steps_per_period=sum(scheme.steps_per_period()),
        neighbors=scheme.neighbors,
        collisions=scheme.collisions,
        rounds_examined=scheme.rounds_examined,
        pairs=scheme.list_pairs(),
        link_usage=link_usage,
        hash_draws=context.hash_draws,
    )
    useful_steps_per_s = (1 - record.lost_fraction) * steps_per_s
    step_time = context.steps_per_batch / useful_steps_per_s
    exposed_time = max(1 - record.compute_fraction - record.wait_fraction, 0.0) * step_time
    breakdown = _run_breakdown(context.worker_steps, record, step_time)
    if scheme.codec_time:  # no faster network would shorten it
        exposed_time = max(exposed_time - scheme.codec_time, 0.0)
        breakdown = replace(
            breakdown,
            compute_s=breakdown.compute_s + scheme.codec_time,
            exposed_communication_s=breakdown.exposed_communication_s - scheme.codec_time,
        )
    if context.sync.all_reduces_parameters:
        outer_step = OuterStep(context)
        exposed_time -= breakdown.exposed_communication_s
        breakdown = outer_step.split_exchange_time(breakdown)
        exposed_time = max(exposed_time + breakdown.exposed_communication_s, 0.0)
        record = replace(record, host_memory=outer_step.add_host_memory(step.host_memory))
        if device.shares_host_memory:
            memory = replace(memory, host=memory.host + outer_step.host_memory.total)
    if device.shares_host_memory and context.sync.has_central_servers:
        memory = replace(memory, host=memory.host + estimate_server_bytes(plan))
    message_stats = build_worker_message_stats(
        scheme.transfers(worker_rates), plan.world_size, step_time, exposed_time
    )
    relative_speed = step.step_time_s / step_time
    work_per_worker = context.steps_per_batch / context.num_workers * context.sync.support
    host_range = run_time_range(plan, breakdown)
    interval = step_interval(plan, step.job, lambda: step.breakdown, host_range)
    extra_buffer_bytes = scheme.buffer_bytes + context.error_feedback_bytes
    memory = replace(memory, buffers=memory.buffers + extra_buffer_bytes)
    # A worker's own plan lacks the long links between workers.
    nccl_bytes = estimate_buffer_growth(plan) - estimate_buffer_growth(step.job.resolved)
    memory = replace(memory, overhead=memory.overhead + max(nccl_bytes, 0.0))
    padded_tokens = plan.batch.global_ * step.job.model.tokens_per_sample
    padded_tokens *= sequences_per_sample(plan.training)
    fits = memory.total <= device.memory
    peak_ratio = peak_flops(context.cluster.device, plan.training.precision) / mean_peak_flops(plan)
    result = replace(
        step,
        status="completed" if fits else "out_of_memory",
        step_time_s=step_time,
        samples_per_s=plan.batch.global_ / step_time,
        tokens_per_s=padded_tokens
        * non_padding_work_fractions(plan.batch, plan.built_model).token_fraction
        / step_time,
        mfu=step.mfu * relative_speed * work_per_worker * peak_ratio,
        hfu=step.hfu * relative_speed * work_per_worker * peak_ratio,
        world_size=plan.world_size,
        memory_peak_bytes=memory.total,
        memory=memory,
        memory_rank=peak.rank,
        memory_when=peak.location,
        breakdown=breakdown,
        interval_s=interval.around(step_time),
        interval_kind=interval.kind,
        is_interval_measured=interval.is_measured,
        provenance={**step.provenance, "plan_sha256": plan.source.content_hash},
        run=replace(record, messages=message_stats),
    )
    interval = limit_to_wire(interval, step_time, compute_wire_time(result))
    return replace(result, interval_s=interval.around(step_time))


def _run_breakdown(steps: Sequence[Prediction], record: RunRecord, step_time: Seconds) -> Breakdown:
    """Return the mean breakdown of the local steps, plus exchange and wait time."""
    totals = [0.0] * len(fields(Breakdown))
    for step in dict.fromkeys(steps):
        steps_and_rates = zip(steps, record.worker_rates, strict=True)
        compute_fraction = sum(
            rates.compute_fraction for worker_step, rates in steps_and_rates if worker_step is step
        )
        scale = compute_fraction / len(steps) * step_time / step.step_time_s
        for index, component in enumerate(astuple(step.breakdown)):
            totals[index] += scale * component
    breakdown = Breakdown(*totals)
    exchange_fraction = 1 - record.compute_fraction - record.wait_fraction
    return replace(
        breakdown,
        exposed_communication_s=breakdown.exposed_communication_s + exchange_fraction * step_time,
        synchronization_s=breakdown.synchronization_s + record.wait_fraction * step_time,
    )
