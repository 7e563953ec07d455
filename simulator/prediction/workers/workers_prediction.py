"""Predict a plan with asynchronous, local-update or heterogeneous workers."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import astuple, fields, replace
from math import inf
from statistics import fmean

from rehearsal.simulator.engines.routing.typical_ecmp_hash import rank_hashes
from rehearsal.simulator.errors import Infeasible, PlanError
from rehearsal.simulator.memory.host_memory import HostMemory, estimate_server_bytes
from rehearsal.simulator.memory.nccl_buffers import estimate_buffer_growth
from rehearsal.simulator.memory.oom_risk import fit_verdict
from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster, with_one_device
from rehearsal.simulator.planning.hardware.domain_plan import merge_domains
from rehearsal.simulator.planning.hardware.node_devices import (
    NodeKind,
    build_device,
    has_equal_steps,
    has_mixed_devices,
    list_node_kinds,
    mean_peak_flops,
    node_device_names,
    rank_links,
    with_smallest_devices,
    with_uniform_device,
)
from rehearsal.simulator.planning.network.typical_random_graph import NO_DRAWS, Draws, has_open_hash
from rehearsal.simulator.planning.network.worker_layout import (
    even_worker_layout,
    thread_worker_layout,
)
from rehearsal.simulator.planning.post_training.objectives import sequences_per_sample
from rehearsal.simulator.planning.precision.low_precision import peak_flops
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sample_lengths import non_padding_work_fractions
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.gpu_types import GpuType, list_gpu_types, sum_busy_times
from rehearsal.simulator.prediction.results.lazy_fields import (
    LazyFields,
    compute_once,
    forward_fields,
)
from rehearsal.simulator.prediction.results.prediction import (
    Engine,
    LazyPrediction,
    Prediction,
    is_out_of_memory,
)
from rehearsal.simulator.prediction.results.step_breakdown import Breakdown
from rehearsal.simulator.prediction.results.step_prediction import predict_step
from rehearsal.simulator.prediction.verdict import judge_status
from rehearsal.simulator.prediction.work_balance import balances_stages
from rehearsal.simulator.prediction.workers.context import SimulationContext, slice_worker_nodes
from rehearsal.simulator.prediction.workers.inter_node_share import compute_inter_node_share
from rehearsal.simulator.prediction.workers.node_links import NodeLinks
from rehearsal.simulator.prediction.workers.outer_step import OuterStep
from rehearsal.simulator.prediction.workers.record import MeanLinkUsage, WorkersRecord
from rehearsal.simulator.prediction.workers.schemes.base import SchemeTiming
from rehearsal.simulator.prediction.workers.schemes.scheme_registry import SCHEMES
from rehearsal.simulator.prediction.workers.step_messages import find_slowest_workers
from rehearsal.simulator.prediction.workers.step_time_noise import compute_node_loads
from rehearsal.simulator.prediction.workers.worker_simulation import WorkerSimulation
from rehearsal.simulator.prediction.workers.worker_steps import (
    PlacedWorkerPlan,
    WorkerStepPredictor,
    build_placed_worker_plan,
    move_worker_to_nodes,
)
from rehearsal.simulator.prediction.workers.worker_transfers import build_worker_message_stats
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.topologies.graphs import PartitionError
from rehearsal.topologies.hardware import Cluster, Device
from rehearsal.units import Bytes, Count, Ratio, Seconds


def simulate_workers(
    plan: ResolvedPlan, *, engine: Engine, seed: int, **step_options: bool
) -> Prediction:
    """Predict a plan whose workers are not in lockstep, or whose nodes differ.

    The step time is the time in which all workers together process one global batch. `engine`
    predicts each worker's local step. If all steps are equal, `predict_step` gets `step_options`.

    Raises:
        Infeasible: Failed links separate the workers.
    """
    if has_equal_steps(plan.source):
        return _add_workers_record(
            predict_step(plan, engine=engine, seed=seed, **step_options), seed
        )
    try:
        contexts = _list_contexts(with_merged_domains(plan), engine, seed)
        results = [_simulate_context(each, plan) for each in contexts]
    except PartitionError as error:
        raise Infeasible(str(error)) from None
    return min(results, key=_rank_simulation)


def with_merged_domains(plan: ResolvedPlan) -> ResolvedPlan:
    """Return the plan to simulate, whose nodes are NVLink domains if workers exchange in them."""
    merged = merge_domains(plan.source)
    return resolve_plan(merged, plan.explicit_profile) if merged else plan


def _simulate_context(context: SimulationContext, stated: ResolvedPlan | None = None) -> Prediction:
    scheme = SCHEMES[context.sync.implementation](context)
    return _build_prediction(context, scheme, scheme.simulate_long_run(), stated or context.plan)


class _LazyRecord(LazyFields, WorkersRecord):
    """A simulation that runs when one of its results is first read."""

    __slots__ = ("_getters",)


def _add_workers_record(step: Prediction, seed: int) -> Prediction:
    """Return a synchronous step on unequal nodes, with `run` for how long each node waits."""
    plan = step.job.resolved
    simulate = compute_once(lambda: _simulate_context(_build_common_context(plan, step, seed)))
    known = {
        "resolved": plan,
        "resolved_memory_plan": plan,
        "cluster": _build_host_cluster(plan),
        "step_time_s": step.step_time_s,
        "worker_plans": (plan,),
        "link_usage": None,
        "messages": (),
        "host_memory": None,
        "num_periods": 0,
    }
    getters = forward_fields(WorkersRecord, lambda: simulate().run)
    getters["memory_device"] = lambda _: step.memory_device
    return LazyPrediction.from_getters(
        {"run": _LazyRecord.from_getters(known, getters)},
        forward_fields(Prediction, lambda: step),
    )


def build_simulation_context(plan: ResolvedPlan, *, engine: Engine, seed: int) -> SimulationContext:
    """Assign workers to nodes and predict each one's local step. See `simulate_workers`."""
    contexts = _list_contexts(plan, engine, seed)
    if len(contexts) == 1:
        return contexts[0]
    return min(contexts, key=lambda context: _rank_simulation(_simulate_context(context)))


def _list_contexts(plan: ResolvedPlan, engine: Engine, seed: int) -> list[SimulationContext]:
    """Return a simulation's context, and that with even stages if balanced ones may be slower.

    A worker balances its own step. Only a simulation shows what its exchanges then cost, which wait
    for the stage with the most parameters.
    """
    context = _build_typical_context(plan, engine, seed)
    if not (context.sync.spec.has_independent_workers and balances_stages(plan)):
        return [context]
    try:
        source = plan.source.replace({"parallelism.balance": None})
        even = _build_typical_context(resolve_plan(source, plan.explicit_profile), engine, seed)
    except PlanError:  # the layers cannot be split evenly
        return [context]
    if _list_stage_sizes(even) == _list_stage_sizes(context):
        return [context]
    return [context, replace(even, plan=plan)]


def _list_stage_sizes(context: SimulationContext) -> list[list[int]]:
    return [step.job.layers_per_stage for step in context.worker_steps]


def _rank_simulation(result: Prediction) -> Seconds:
    """Return a sort key that puts the fastest run first, and any that is OOM last."""
    if is_out_of_memory(result):
        return inf
    return result.step_time_s


def _build_typical_context(plan: ResolvedPlan, engine: Engine, seed: int) -> SimulationContext:
    """Return a simulation's context, under a typical ECMP hash unless `seed` chooses one."""
    context = _build_context(plan, engine, seed, NO_DRAWS)
    is_open = not seed and has_open_hash(plan.cluster)
    if not (is_open and context.sync.spec.has_independent_workers and context.node_links):
        return context
    # Only a simulation shows who sends how much to whom, on which a typical ECMP hash depends.
    pilot = SCHEMES[context.sync.implementation](context).simulate()
    draws = rank_hashes(context.node_links.routed_network, [pilot.list_host_traffic()])
    return _build_context(plan, engine, seed, draws)


def _build_host_cluster(plan: ResolvedPlan) -> Cluster:
    """Return the hosts over which workers exchange: those of the type with the slowest links."""
    sections = [plan.cluster]
    if has_mixed_devices(plan.cluster):
        names = sorted(set(node_device_names(plan.cluster)))
        sections = [with_one_device(plan.cluster, name) for name in names]
    clusters = (
        build_cluster(each, has_grpc=plan.source.has_grpc, by_host=True) for each in sections
    )
    precision = plan.training.precision
    return min(clusters, key=lambda each: (rank_links(each), peak_flops(each.device, precision)))


def _build_common_context(plan: ResolvedPlan, step: Prediction, seed: int) -> SimulationContext:
    """Return the context of nodes that step together, so that each is a worker with one step."""
    workers = even_worker_layout(plan.cluster, plan.cluster.nodes)
    return SimulationContext(
        plan=plan,
        cluster=_build_host_cluster(plan),
        workers=workers,
        worker_steps=(step,) * workers.num_workers,
        seed=seed,
        node_loads=tuple(compute_node_loads(step, list_node_kinds(plan.cluster))),
    )


def _build_context(
    plan: ResolvedPlan, engine: Engine, seed: int, hash_draws: Draws
) -> SimulationContext:
    """Return a context whose workers' automatic settings leave room for their scheme's buffers.

    Those buffers follow from a worker's plan, so a worker that they put at risk chooses again.
    """
    context = _build_context_beside(plan, engine, seed, hash_draws, scheme_bytes=0.0)
    if not (context.sync.spec.has_independent_workers and plan.source.automatic_keys):
        return context
    scheme_bytes = _count_scheme_bytes(context, SCHEMES[context.sync.implementation](context))
    fullest = _find_fullest_step(context)
    memory = replace(fullest.memory, buffers=fullest.memory.buffers + scheme_bytes)
    if not scheme_bytes or fit_verdict(memory, fullest.memory_device.memory) == "yes":
        return context
    return _build_context_beside(plan, engine, seed, hash_draws, scheme_bytes)


def _count_scheme_bytes(context: SimulationContext, scheme: SchemeTiming) -> Bytes:
    return scheme.buffer_bytes + context.error_feedback_bytes


def _build_context_beside(
    plan: ResolvedPlan, engine: Engine, seed: int, hash_draws: Draws, scheme_bytes: Bytes
) -> SimulationContext:
    sync = plan.synchronization
    profile = plan.explicit_profile
    if not sync.spec.has_independent_workers:
        quiet_cluster = plan.cluster.model_copy(update={"jitter": 0.0, "pauses": None})
        noiseless = replace(plan, source=plan.source.model_copy(update={"cluster": quiet_cluster}))
        return _build_common_context(plan, predict_step(noiseless, engine=engine, seed=seed), seed)
    cluster = _build_host_cluster(plan)
    workers = even_worker_layout(plan.cluster, sync.workers or plan.parallelism.data)
    if sync.spec.shares_memory:
        workers = thread_worker_layout(cluster)
        profile = _per_core_profile(plan.profile, cluster.device)
    predict = WorkerStepPredictor(
        engine, seed, profile, simulate_workers, seed or hash_draws.typical, scheme_bytes
    )
    has_optimizer = SCHEMES[sync.implementation].has_optimizer
    placed = build_placed_worker_plan(plan, workers, predict, has_optimizer=has_optimizer)
    if has_mixed_devices(plan.cluster):  # every worker needs the memory settings of the smallest
        smallest = with_smallest_devices(placed.plan, plan.cluster)
        mixed = resolve_plan(smallest, profile, scheme_bytes=scheme_bytes).source
        placed = placed._replace(plan=with_uniform_device(placed.plan, mixed.cluster.device, mixed))
    context = SimulationContext(
        plan=plan,
        cluster=cluster,
        workers=workers,
        worker_steps=(),
        seed=seed,
        hash_draws=hash_draws,
        node_loads=(),
    )
    return _predict_workers(context, placed, predict)


def _predict_workers(
    context: SimulationContext, placed: PlacedWorkerPlan, predict: WorkerStepPredictor
) -> SimulationContext:
    """Give each worker the step of its own nodes. Workers on equal nodes share a prediction."""
    node_kinds = list_node_kinds(context.plan.cluster)
    steps_by_kinds: dict[tuple[NodeKind, ...], tuple[Prediction, ...]] = {}
    loads_by_kinds: dict[tuple[NodeKind, ...], list[Ratio]] = {}
    steps = []
    node_loads = [1.0] * len(node_kinds)
    for worker in range(context.num_workers):
        nodes = slice_worker_nodes(context.workers, worker)
        kinds = node_kinds[nodes]
        if kinds not in steps_by_kinds:
            own = move_worker_to_nodes(context.plan, placed, kinds, predict)
            step = predict(own)
            equal = replace(context, worker_steps=(step,) * context.num_workers)
            steps_by_kinds[kinds] = _predict_faster_workers(equal, own, predict).worker_steps
            loads_by_kinds[kinds] = compute_node_loads(step, kinds)
        steps.append(steps_by_kinds[kinds][worker])
        node_loads[nodes] = loads_by_kinds[kinds]
    return replace(context, worker_steps=tuple(steps), node_loads=tuple(node_loads))


def _predict_faster_workers(
    context: SimulationContext, placed: PlacedWorkerPlan, predict: WorkerStepPredictor
) -> SimulationContext:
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


def _find_fullest_step(context: SimulationContext) -> Prediction:
    """Return the step of the worker that is closest to OOM."""
    if not context.plan.cluster.has_unequal_nodes:
        return context.median_step
    steps = dict.fromkeys(context.worker_steps)
    by_name = sorted(steps, key=lambda step: step.memory_device.name)  # so that ties have no order
    return max(by_name, key=lambda step: step.memory.total / step.memory_device.memory)


def _describe_gpu_types(
    context: SimulationContext, record: WorkersRecord, step_time: Seconds, extra_bytes: Bytes
) -> tuple[GpuType, ...]:
    """Return the GPU types of a mixed run, whose scheme adds `extra_bytes` to each peak."""
    cluster = context.plan.cluster
    if not has_mixed_devices(cluster):
        return ()
    num_steps: dict[Prediction, Count] = defaultdict(float)
    for step, rates in zip(context.worker_steps, record.worker_rates, strict=True):
        num_steps[step] += rates.steps_per_s * step_time
    if not context.sync.spec.has_independent_workers:  # its nodes share one step
        num_steps[context.median_step] = 1.0
    busy_times: dict[str, Seconds] = defaultdict(float)
    peaks: dict[str, Bytes] = defaultdict(float)
    for step, count in num_steps.items():
        own_peaks = {gpus.name: gpus.memory_peak_bytes for gpus in step.gpu_types}
        for name, time in sum_busy_times(step.known_from).items():
            busy_times[name] += count * time
            peaks[name] = max(peaks[name], own_peaks.get(name, step.memory.total) + extra_bytes)
    return list_gpu_types(cluster, step_time, busy_times, peaks)


def _compare_peak_rates(plan: ResolvedPlan, step: Prediction) -> Ratio:
    """Return the mean peak FLOP/s of a worker's GPU types, relative to that of the whole job."""
    if not has_mixed_devices(plan.cluster):
        return 1.0
    devices = [build_device(plan.cluster, name) for name in node_device_names(step.plan.cluster)]
    rate = fmean(peak_flops(device, plan.training.precision) for device in devices)
    return rate / mean_peak_flops(plan.source)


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


def _build_prediction(
    context: SimulationContext,
    scheme: SchemeTiming,
    simulation: WorkerSimulation,
    plan: ResolvedPlan,
) -> Prediction:
    """Turn the prediction of one worker's step into that of all workers of the user's `plan`."""
    step = context.median_step
    worker_rates = simulation.worker_rates
    steps_per_s = sum(rates.steps_per_s for rates in worker_rates)
    lost_fraction = sum(rates.lost_steps_per_s for rates in worker_rates) / steps_per_s
    fullest = _find_fullest_step(context)
    memory = fullest.memory
    device = fullest.memory_device if has_mixed_devices(plan.cluster) else context.cluster.device
    scheme_bytes = _count_scheme_bytes(context, scheme)
    memory_plan = fullest.job.resolved
    if scheme_bytes != memory_plan.scheme_bytes:  # remedies must leave room for them
        memory_plan = replace(memory_plan, scheme_bytes=scheme_bytes)
    link_usage = None
    # A synchronous all-reduce is part of the step, so only independent workers add traffic.
    if context.node_links is not None and context.sync.spec.has_independent_workers:
        link_usage = MeanLinkUsage(context.node_links, simulation.compute_link_rates())
    record = WorkersRecord(
        resolved=plan,
        cluster=context.cluster,
        workers=context.workers,
        resolved_memory_plan=memory_plan,
        memory_device=device,
        step_time_s=step.step_time_s,
        worker_rates=worker_rates,
        staleness=tuple(worker.staleness for worker in simulation.workers),
        updates_per_s=(1 - lost_fraction) * steps_per_s / scheme.steps_per_update,
        lost_fraction=lost_fraction,
        exchanges_per_period=scheme.exchanges_per_period(),
        steps_per_period=sum(scheme.steps_per_period()),
        neighbors=scheme.neighbors,
        collisions=scheme.collisions,
        rounds_examined=scheme.rounds_examined,
        inter_node_share=compute_inter_node_share(simulation),
        worker_plans=tuple(each.job.resolved for each in dict.fromkeys(context.worker_steps)),
        link_usage=link_usage,
        hash_draws=context.hash_draws,
        num_periods=simulation.num_periods,
    )
    useful_steps_per_s = (1 - record.lost_fraction) * steps_per_s
    step_time = context.steps_per_batch / useful_steps_per_s
    exposed_time = max(1 - record.compute_fraction - record.wait_fraction, 0.0) * step_time
    breakdown = _workers_breakdown(context, record, step_time)
    if scheme.codec_time:  # no faster network would shorten it
        exposed_time = max(exposed_time - scheme.codec_time, 0.0)
        breakdown = replace(
            breakdown,
            compute_s=breakdown.compute_s + scheme.codec_time,
            exposed_communication_s=breakdown.exposed_communication_s - scheme.codec_time,
        )
    outer_memory = HostMemory()
    if context.sync.all_reduces_parameters:
        outer_step = OuterStep(context)
        outer_memory = outer_step.host_memory
        exposed_time -= breakdown.exposed_communication_s
        breakdown = outer_step.split_exchange_time(breakdown)
        exposed_time = max(exposed_time + breakdown.exposed_communication_s, 0.0)
        if device.shares_host_memory:
            memory = replace(memory, host=memory.host + outer_memory.total)
    record = replace(record, host_memory=_sum_host_memory(plan, step, outer_memory))
    if device.shares_host_memory and context.sync.has_central_servers:
        memory = replace(memory, host=memory.host + estimate_server_bytes(plan))
    message_stats = build_worker_message_stats(
        scheme.transfers(worker_rates), plan.world_size, step_time, exposed_time
    )
    relative_speed = step.step_time_s / step_time
    work_per_worker = context.steps_per_batch / context.num_workers * context.sync.support
    memory = replace(memory, buffers=memory.buffers + scheme_bytes)
    # A worker's own plan lacks the long links between workers.
    nccl_bytes = estimate_buffer_growth(plan) - estimate_buffer_growth(step.job.resolved)
    memory = replace(memory, overhead=memory.overhead + max(nccl_bytes, 0.0))
    padded_tokens = plan.batch.global_ * step.job.model.tokens_per_sample
    padded_tokens *= sequences_per_sample(plan.training)
    peak_ratio = _compare_peak_rates(plan, step)
    extra_bytes = memory.total - fullest.memory.total
    return replace(
        step,
        status=judge_status(plan, is_oom=memory.total > device.memory),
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
        memory_rank=fullest.memory_rank,
        memory_when=fullest.memory_when,
        breakdown=breakdown,
        gpu_types=_describe_gpu_types(context, record, step_time, extra_bytes),
        provenance={**step.provenance, "plan_sha256": plan.source.content_hash},
        run=replace(record, messages=message_stats),
    )


def _sum_host_memory(plan: ResolvedPlan, step: Prediction, outer: HostMemory) -> HostMemory:
    """Return a node's host RAM, from that of a worker's step and that per GPU of the outer step."""
    worker_gpus = min(step.plan.cluster.gpus_per_node, step.world_size)
    sizes = zip(astuple(step.host_memory), astuple(outer), strict=True)
    per_gpu = (local / worker_gpus + extra for local, extra in sizes)
    return HostMemory(*(plan.cluster.gpus_per_node * size for size in per_gpu))


def _workers_breakdown(
    context: SimulationContext, record: WorkersRecord, step_time: Seconds
) -> Breakdown:
    """Return the mean breakdown of the local steps, plus exchange and wait time."""
    steps = context.worker_steps
    totals = [0.0] * len(fields(Breakdown))
    wait_time = record.wait_fraction * step_time
    for step in dict.fromkeys(steps):
        workers = [worker for worker, own_step in enumerate(steps) if own_step is step]
        compute_fraction = sum(record.worker_rates[worker].compute_fraction for worker in workers)
        own_time = step.step_time_s
        if step.job.resolved.has_unequal_replicas:
            own_time = fmean(map(context.noiseless_step_time, workers))
        scale = compute_fraction / len(steps) * step_time / own_time
        # The step's own breakdown already has the wait of its faster nodes.
        wait_time -= scale * (step.step_time_s - own_time)
        for index, component in enumerate(astuple(step.breakdown)):
            totals[index] += scale * component
    breakdown = Breakdown(*totals)
    exchange_fraction = 1 - record.compute_fraction - record.wait_fraction
    return replace(
        breakdown,
        exposed_communication_s=breakdown.exposed_communication_s + exchange_fraction * step_time,
        synchronization_s=breakdown.synchronization_s + wait_time,
    )
