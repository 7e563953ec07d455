"""A plan whose workers are apart or unlike, from its text to a `Prediction`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import astuple, fields, replace
from typing import TYPE_CHECKING

from rehearsal.simulator.planning.hardware import build_cluster
from rehearsal.simulator.planning.narrow_formats import peak_rate
from rehearsal.simulator.planning.node_devices import (
    has_other_devices,
    mean_peak,
    with_smallest_devices,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sample_lengths import useful_fill
from rehearsal.simulator.planning.workers import threads_on, workers_on
from rehearsal.simulator.prediction.defaults import with_micro_batches
from rehearsal.simulator.prediction.intervals.published import step_interval
from rehearsal.simulator.prediction.memory.devices import DevicePeak, fullest_device
from rehearsal.simulator.prediction.memory.parts import Peak
from rehearsal.simulator.prediction.results.metrics import Breakdown
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction
from rehearsal.simulator.prediction.runs.link_use import link_use
from rehearsal.simulator.prediction.runs.own_steps import (
    Predictor,
    common_steps,
    configured_like,
    separate_steps,
    slowdowns,
)
from rehearsal.simulator.prediction.runs.record import RunRecord
from rehearsal.simulator.prediction.runs.run import Run
from rehearsal.simulator.prediction.runs.schemes.scheme import Scheme
from rehearsal.simulator.prediction.runs.schemes.table import SCHEMES
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.transfers import worker_messages
from rehearsal.simulator.prediction.runs.worker import Pace
from rehearsal.simulator.prediction.step.job import plan_profile
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.runs.link_use import LinkUse


def simulate_run(plan: Plan, *, engine: Engine, seed: int, profile: Profile | None) -> Prediction:
    """Prediction of a plan whose scheme is relaxed, or whose nodes are unlike.

    Its step is the time in which all workers together process one global batch.

    Args:
        plan: with such a scheme or cluster.
        engine: that predicts a worker's own step.
        seed: of every random number.
        profile: constants to price with; the device's own if left out.
    """
    setting = setting_of(plan, engine=engine, seed=seed, profile=profile)
    scheme = SCHEMES[plan.synchronization.scheme](setting)
    return _result(setting, scheme, scheme.simulate(), profile)


def setting_of(plan: Plan, *, engine: Engine, seed: int, profile: Profile | None) -> Setting:
    """What a plan's run begins with; see `simulate_run`."""
    scheme_type = SCHEMES[plan.synchronization.scheme]
    is_relaxed = plan.synchronization.spec.is_relaxed
    cluster = build_cluster(plan.cluster, has_grpc=plan.has_grpc, by_host=True)
    count = plan.synchronization.workers or plan.parallelism.data
    workers = workers_on(plan.cluster, count if is_relaxed else plan.cluster.nodes)
    if plan.synchronization.spec.shares_memory:
        workers = threads_on(cluster)
        profile = _shared_memory(profile or plan_profile(plan, cluster), cluster.device)
    predict = Predictor(engine, seed, profile, simulate_run)
    own = common_steps(plan)
    if is_relaxed:
        has_optimizer = scheme_type.has_optimizer
        own = separate_steps(plan, workers, predict, has_optimizer=has_optimizer)
    if has_other_devices(plan.cluster):
        own = configured_like(own, _mixed_worker(plan, own[0].plan))
    steps = {each: predict(each) for each in dict.fromkeys(own)}
    return Setting(
        plan=plan,
        cluster=cluster,
        workers=workers,
        steps=tuple(steps[each] for each in own),
        seed=seed,
        slowdowns=slowdowns(plan.cluster, own[0], steps[own[0]], predict),
    )


def _mixed_worker(plan: Plan, worker: Plan) -> Plan:
    """Plan of a worker on the devices that limit its memory, with defaults resolved."""
    if not plan.synchronization.spec.is_relaxed:
        return with_micro_batches(plan)
    return with_micro_batches(with_smallest_devices(worker, plan.cluster))


def _fullest(setting: Setting, profile: Profile | None) -> tuple[Plan, DevicePeak]:
    """Plan of the worker that is closest to running out of memory, and its peak."""
    step = setting.step
    own = Peak(step.memory, step.memory_rank, step.memory_when)
    if not has_other_devices(setting.plan.cluster):
        return step.job.plan, DevicePeak(own, setting.cluster.device)
    worker = _mixed_worker(setting.plan, step.job.plan)
    found = fullest_device(worker, profile)
    # Only a worker's own prediction counts the buffers of its HOGWILD! threads.
    return worker, found if step.run is None else found._replace(peak=own)


def _shared_memory(profile: Profile, device: Device) -> Profile:
    """A device's profile for one core, while all others use its memory as well."""
    cores = device.num_units
    return replace(
        profile,
        memory_efficiency=profile.memory_efficiency / cores,
        maps_efficiency=(profile.maps_efficiency or profile.memory_efficiency) / cores,
        scores_efficiency=profile.scores_efficiency / cores,
        loss_efficiency=profile.loss_efficiency / cores,
    )


def _result(setting: Setting, scheme: Scheme, run: Run, profile: Profile | None) -> Prediction:
    """Prediction of one step of a worker, turned into that of all of them."""
    step, plan = setting.step, setting.plan
    paces = run.paces
    steps_per_s = sum(pace.steps for pace in paces)
    lost = sum(pace.lost for pace in paces) / steps_per_s
    worker, (peak, device) = _fullest(setting, profile)
    record = RunRecord(
        plan=plan,
        cluster=setting.cluster,
        workers=setting.workers,
        memory_plan=worker,
        memory_device=device,
        step_time_s=step.step_time_s,
        paces=paces,
        staleness=tuple(worker.staleness for worker in run.workers),
        updates_per_s=(1 - lost) * steps_per_s / scheme.steps_per_update,
        lost=lost,
        exchanged=scheme.exchanged(),
        period=sum(scheme.periods()),
        neighbors=scheme.neighbors,
        collisions=scheme.collisions,
        links=_link_use(setting, scheme, paces),
    )
    useful = (1 - record.lost) * steps_per_s
    step_time = setting.steps_per_batch / useful
    exposed = max(1 - record.computing - record.waiting, 0.0) * step_time
    rows = worker_messages(scheme.transfers(paces), plan.world_size, step_time, exposed)
    speed = step.step_time_s / step_time
    work = setting.steps_per_batch / setting.workers.count * setting.keys.support
    interval = step_interval(plan, step.job, lambda: step.breakdown)
    kept = scheme.device_bytes + setting.error_bytes
    memory = replace(peak.parts, buffers=peak.parts.buffers + kept)
    fits = memory.total <= device.memory
    peaks = peak_rate(setting.cluster.device, plan.training.precision) / mean_peak(plan)
    return replace(
        step,
        status="completed" if fits else "out_of_memory",
        step_time_s=step_time,
        samples_per_s=plan.batch.global_ / step_time,
        tokens_per_s=plan.batch.global_
        * step.job.model.tokens_per_sample
        * useful_fill(plan).tokens
        / step_time,
        mfu=step.mfu * speed * work * peaks,
        hfu=step.hfu * speed * work * peaks,
        world_size=plan.world_size,
        memory_peak_bytes=memory.total,
        memory=memory,
        memory_rank=peak.rank,
        memory_when=peak.when,
        breakdown=_breakdown(setting.steps, record, step_time),
        interval_s=interval.around(step_time),
        interval_kind=interval.kind,
        is_interval_measured=interval.is_measured,
        provenance={**step.provenance, "plan_sha256": plan.content_hash},
        run=replace(record, messages=rows),
    )


def _link_use(setting: Setting, scheme: Scheme, paces: Sequence[Pace]) -> LinkUse | None:
    """What workers put on the links of the plan's graph, if it has one."""
    if setting.links is None or not setting.keys.spec.is_relaxed:
        return None  # what it sums is part of a step
    return link_use(setting, scheme, setting.links, paces)


def _breakdown(steps: Sequence[Prediction], record: RunRecord, step_time: Seconds) -> Breakdown:
    """Parts of workers' steps, and what exchanges and others add to them."""
    sums = [0.0] * len(fields(Breakdown))
    for step in dict.fromkeys(steps):
        mine = zip(steps, record.paces, strict=True)
        computing = sum(pace.computing for each, pace in mine if each is step)
        scale = computing / len(steps) * step_time / step.step_time_s
        own = astuple(step.breakdown)
        sums = [total + scale * part for total, part in zip(sums, own, strict=True)]
    parts = Breakdown(*sums)
    exchanging = 1 - record.computing - record.waiting
    return replace(
        parts,
        exposed_communication_s=parts.exposed_communication_s + exchanging * step_time,
        synchronization_s=parts.synchronization_s + record.waiting * step_time,
    )
