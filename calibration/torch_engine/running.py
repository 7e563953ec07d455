"""`simulate run`: a plan on torch.distributed, bare or emulated, real or timed."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Literal

from rehearsal.calibration.torch_engine.apart.checkpoint import load
from rehearsal.calibration.torch_engine.apart.plans import (
    as_processes,
    has_shards,
    own_plan,
    spared,
)
from rehearsal.calibration.torch_engine.apart.timing import step_paces, unlike_periods
from rehearsal.calibration.torch_engine.data.choosing import samples_of
from rehearsal.calibration.torch_engine.device_limits import refuse_device
from rehearsal.calibration.torch_engine.errors import UnrunnableError, require_torch
from rehearsal.calibration.torch_engine.launched_runs import rank_order, require_shared_files
from rehearsal.calibration.torch_engine.measurement import Measured, measured_of
from rehearsal.calibration.torch_engine.module_plans import absolute_target, refuse_module
from rehearsal.calibration.torch_engine.parameter_servers.processes import num_processes, places_of
from rehearsal.calibration.torch_engine.plan_keys import as_run, removed_keys
from rehearsal.calibration.torch_engine.processes.gpus import (
    Backend,
    gpu_backend,
    gpus_of_ranks,
    ranks_per_gpu,
)
from rehearsal.calibration.torch_engine.processes.launch import launch_of
from rehearsal.calibration.torch_engine.processes.resources import (
    Resources,
    free_memory,
    require_room,
)
from rehearsal.calibration.torch_engine.processes.slots import host_slots, in_hosts, slots
from rehearsal.calibration.torch_engine.processes.torchrun import LaunchedWorld
from rehearsal.calibration.torch_engine.processes.world import Limits, World
from rehearsal.calibration.torch_engine.refusals import refuse
from rehearsal.calibration.torch_engine.task import DROPOUT, Device, Report, assign, num_steps
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.network import num_network_nodes
from rehearsal.simulator.prediction.defaults import with_micro_batches
from rehearsal.simulator.prediction.step.job import Job, prepare
from rehearsal.simulator.pricing.servers import server_nodes
from rehearsal.topologies.units import Seconds

__all__ = ["Options", "as_run", "refuse_many", "run", "world_of"]

Network = Literal["host", "emulated"]
Compute = Literal["real", "timed"]
_RANKS_PER_CORE = 8  # that compute; each has torch and its part of the model
_MOST_RANKS = 256  # each is a process and a pipe, and select() takes 1,024 of these


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """How a plan is run.

    Fields:
        steps: that are timed [1].
        warm_up: before them; DDP settles its buckets in two [1].
        network: this machine's own, or one emulated from the plan's graph.
        compute: whether kernels run, or ranks wait as long as they should take.
        device: what computes.
        backend: for its tensors; by default NCCL on GPUs and Gloo on CPUs.
        patience: of a rank for another [s].
        seed: of parameters and data.
        is_profiled: whether a further step is taken apart.
        data: file or folder of samples; None for random numbers.
        checkpoint: file for what workers learn that exchange parameters.
        resume: such a file, from which they go on.
        module: `FILE.py:FUNCTION` that builds the module of a captured model.
    """

    steps: int = 5
    warm_up: int = 3
    network: Network = "host"
    compute: Compute = "real"
    device: Device = "cpu"
    backend: Backend | None = None
    patience: Seconds = 60.0
    seed: int = 0
    is_profiled: bool = True
    data: Path | None = None
    checkpoint: Path | None = None
    resume: Path | None = None
    module: str | None = None


def run(plan: Plan, options: Options = Options()) -> Measured:
    """Run a plan and return what was measured.

    Under torchrun or srun every rank calls this and gets the result; only that of rank
    0 has the spans.

    Raises:
        MissingOptional: torch is not installed.
        UnrunnableError: there is no such device.
        Infeasible: the ranks do not fit on this machine.
        PlanError: something in the plan cannot be run.
        RankError: a rank failed.
    """
    require_torch()
    _refuse_files(plan, options)
    if options.module and (options.data or options.compute == "timed"):
        raise UnrunnableError(
            "--module computes on its own example inputs; remove --data and --compute"
        )
    is_apart = plan.synchronization.spec.is_relaxed
    is_timed = options.compute == "timed"
    if options.network == "emulated" and launch_of() is not None:
        raise UnrunnableError(
            "--network emulated starts its own ranks; run it without torchrun or srun"
        )
    if is_timed and not is_apart:
        return _timed(with_micro_batches(plan), options)
    measured = _real(with_micro_batches(as_run(plan)), options)
    return replace(measured, changes=removed_keys(plan))


def _real(plan: Plan, options: Options) -> Measured:
    """Run a plan whose removed keys are replaced and whose defaults are chosen."""
    is_apart, is_timed = (plan.synchronization.spec.is_relaxed, options.compute == "timed")
    refuse_module(plan, options.module)
    refuse(plan, is_timed=is_timed)
    plan = as_processes(plan)
    launched, order = _join(plan, options)
    period = plan.synchronization.cycle_steps  # steps that are run and timed as one
    steps, warm_up = (-(-n // period) for n in (options.steps, options.warm_up))
    begun = load(options.resume, plan) if options.resume else None
    samples = None
    if options.data is not None:
        total = period * num_steps(warm_up, steps) + (begun.steps if begun else 0)
        batch, model = plan.batch.global_, plan.build_model()
        samples = samples_of(options.data, model, batch, total, options.seed)
    pace: tuple[tuple[Seconds, ...], ...] = ()
    if is_timed:
        pace = step_paces(plan, options.seed, period * num_steps(warm_up, steps))
    job = prepare(own_plan(plan) if is_apart else plan)
    task = assign(
        job,
        device=options.device,
        steps=steps,
        warm_up=warm_up,
        seed=options.seed,
        samples=samples,
        patience=options.patience,
        is_profiled=options.is_profiled and not is_timed,
        periods=unlike_periods(plan, options.seed),
        pace=pace,
        dropout=DROPOUT,
        begun=begun,
        kept=options.checkpoint and options.checkpoint.absolute(),
    )
    refuse_device(task, plan, options.backend)
    backend = _checked_backend(job, plan, options, launched, order)
    # By name: only ranks load torch.
    train = partial(_train_apart, task, plan) if is_apart else partial(_train, task)
    if options.module:
        train = partial(_train_module, task, absolute_target(options.module))
    if launched is None:
        with world_of(plan, options) as world:
            reports = world.run(train, backend=backend, spared=spared(plan))
        return measured_of(plan, period * warm_up, reports)
    gathered = launched.run(train, backend, order)
    own = measured_of(plan, period * warm_up, gathered) if gathered else None
    shared = launched.all_gather(own and replace(own, spans=()))[0]
    assert shared is not None, "rank 0 has the reports"
    return own or shared


def _join(plan: Plan, options: Options) -> tuple[LaunchedWorld | None, list[int]]:
    """The launched job, if this process is in one, and the order of its ranks."""
    launch = launch_of()
    if launch is None:
        _refuse_many(plan, options)
        return None, list(range(num_processes(plan)))
    world = LaunchedWorld(launch, options.patience)
    order = rank_order(plan, world.nodes)
    require_shared_files(world, options.checkpoint, options.resume)
    return world, order


def _checked_backend(
    job: Job, plan: Plan, options: Options, world: LaunchedWorld | None, order: list[int]
) -> str:
    """Backend of the run, once it is clear that the devices hold its ranks."""
    if options.device != "cuda":
        here = world.nodes.count(world.launch.node) if world else len(order)
        require_room(job, "cpu", Resources(free_memory(), here))
        return "gloo"
    gpus = gpus_of_ranks(order[: plan.world_size], world)
    backend = gpu_backend(gpus, options.backend)
    room = Resources(min(gpu.free for gpu in gpus), ranks_per_gpu(gpus))
    require_room(job, "cuda", room)
    return backend


def _refuse_files(plan: Plan, options: Options) -> None:
    """Refuse to keep what nobody learns, or where it cannot be written.

    Raises:
        UnrunnableError: so it is.
    """
    given = {"--checkpoint": options.checkpoint, "--resume": options.resume}
    for name in (name for name, path in given.items() if path is not None):
        if not plan.synchronization.spec.is_relaxed or options.compute == "timed":
            raise UnrunnableError(
                f"{name} requires a scheme that exchanges parameters, such as"
                " local-sgd; change synchronization.scheme, or remove the option"
            )
        if has_shards(plan):
            raise UnrunnableError(
                f"{name} does not support model-parallel workers; remove the option"
            )
    path = options.checkpoint
    if path is not None and (path.is_dir() or not os.access(path.parent, os.W_OK)):
        raise UnrunnableError(f"--checkpoint {path}: the path is not writable")


def _kept(path: Path | None, plan: Plan) -> str:
    """What to say of a file when a run has failed."""
    if path is None or not path.exists():
        return ""
    steps = load(path, plan).steps
    return f"use --resume {path} to continue from the checkpoint at step {steps}"


def refuse_many(count: int) -> None:
    """Refuse more local processes than this machine can watch.

    Raises:
        UnrunnableError: there are more.
    """
    if count > _MOST_RANKS:
        raise UnrunnableError(
            f"the plan has {count} ranks, but at most {_MOST_RANKS} processes can be"
            " started locally; use a smaller cluster, or launch with torchrun"
        )


def _refuse_many(plan: Plan, options: Options) -> None:
    """Refuse more processes than this machine can watch, or carry.

    Raises:
        UnrunnableError: there are more.
    """
    refuse_many(num_processes(plan))
    cores = os.cpu_count() or 1
    if options.compute == "real" and plan.world_size > _RANKS_PER_CORE * cores:
        raise UnrunnableError(
            f"the plan has {plan.world_size} ranks for {cores} CPU cores, but the"
            f" limit is {_RANKS_PER_CORE} ranks per core; use a smaller cluster,"
            " launch with torchrun, or use --compute timed"
        )


def _train(task: Any, member: Any) -> Report:
    report: Report = import_module("rehearsal.calibration.torch_engine.training").train(
        task, member
    )
    return report


def _train_module(task: Any, target: str, member: Any) -> Report:
    training = import_module("rehearsal.calibration.torch_engine.module_training")
    report: Report = training.train_module(task, target, member)
    return report


def _train_apart(task: Any, whole: Plan, member: Any) -> Report:
    training = import_module("rehearsal.calibration.torch_engine.apart.training")
    report: Report = training.train_apart(task, whole, member)
    return report


@contextmanager
def world_of(plan: Plan, options: Options) -> Iterator[World]:
    """Start the ranks of a plan where they belong."""
    limits = Limits(waiting=options.patience, silence=5 * options.patience)
    if options.network == "host":
        what = "server on" if plan.synchronization.has_central_servers else "host of"
        places = (*slots(plan.world_size), *host_slots(places_of(plan).hosts, what))
        kept = partial(_kept, options.checkpoint, plan)
        with World(places, limits=limits, hint=kept) as world:
            yield world
        return
    timed = import_module("rehearsal.calibration.torch_engine.timed.running")
    emulation = import_module("rehearsal.calibration.emulation.network")
    cluster = plan.build_cluster()
    servers, nodes = places_of(plan).hosts, plan.cluster.nodes
    is_dedicated = plan.synchronization.dedicated_servers
    beside = places_of(plan).servers if is_dedicated else 0
    section = plan.cluster
    if num_network_nodes(section) < nodes + beside:  # else the graph has spare hosts
        section = section.model_copy(update={"nodes": nodes + beside})
    cables = timed.cables(section)  # refuses a single node, which has no network
    shape = timed.shape_at(cluster.network.bandwidth)
    with emulation.EmulatedNetwork(cables, shape) as network:
        hosts = [rank // cluster.devices_per_node for rank in range(plan.world_size)]
        if beside:
            hosts += [*range(servers - beside), *range(nodes, nodes + beside)]
        elif plan.synchronization.has_central_servers:
            hosts += server_nodes(servers, nodes)
        else:
            hosts += range(servers)
        hint = partial(timed.unplugged, network)
        with World(in_hosts(network, hosts), limits=limits, hint=hint) as world:
            yield world


def _timed(plan: Plan, options: Options) -> Measured:
    """Run a plan's messages on an emulated network while its kernels are waited for."""
    if options.data is not None:
        raise UnrunnableError("--compute timed reads no data; remove --data")
    if options.network != "emulated":
        raise UnrunnableError("--compute timed requires --network emulated")
    job: Job = prepare(plan, is_folded=False)
    timed = import_module("rehearsal.calibration.torch_engine.timed.running").run_timed(
        job, repeats=options.steps
    )
    return Measured(
        times=timed.step_times,
        warm_up=1,
        world_size=plan.world_size,
        samples=plan.batch.global_,
        tokens=plan.batch.global_ * job.model.tokens_per_sample,
        ledger=timed.ledger,
    )
