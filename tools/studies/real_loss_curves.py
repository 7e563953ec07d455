"""Record the loss curve of a real run.

Workers snapshot their parameters after each synchronization cycle, and servers after each update.
Workers compute real gradients and sleep to reach the plan's step time.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from typing import Any, NamedTuple

import numpy as np
import torch

from rehearsal.calibration.backend.async_training.flat_parameters import flatten_parameters
from rehearsal.calibration.backend.async_training.parameter_server import BucketServers
from rehearsal.calibration.backend.async_training.rank_main import build_worker_or_server
from rehearsal.calibration.backend.async_training.step_timing import sample_step_times
from rehearsal.calibration.backend.async_training.worker_plans import build_local_plan
from rehearsal.calibration.backend.parameter_servers.host import HostProcess
from rehearsal.calibration.backend.processes.local_world import LocalWorld
from rehearsal.calibration.backend.processes.rank_loop import RankContext
from rehearsal.calibration.backend.training.trainer import build_trainer, select_device
from rehearsal.calibration.backend.training.training_task import TrainingTask, build_task
from rehearsal.simulator.analyses.learning.batch_sampler import BatchSampler
from rehearsal.simulator.analyses.learning.problems.digits_mlp import read_digits
from rehearsal.simulator.analyses.learning.problems.problem_protocol import Problem
from rehearsal.simulator.planning.hardware.node_devices import HOMOGENEOUS_OVERRIDES
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray
from rehearsal.units import Count, Seconds


class ParameterSnapshot(NamedTuple):
    """A process's parameters at a time on the clock that all processes share."""

    time: Seconds
    parameters: FloatArray


class LossPoint(NamedTuple):
    """The global model's loss on all samples, at a time since the start [s]."""

    time: Seconds
    loss: float


@dataclass(frozen=True)
class DigitSamples:
    """The digits data set in the order in which the simulator consumes it."""

    sample_indices: IntArray

    def inputs(self, positions: Sequence[int]) -> Any:
        """Return the images at these positions."""
        return read_digits()[0][self.sample_indices[positions]].astype(np.float32)

    def targets(self, positions: Sequence[int]) -> Any:
        """Return the labels at these positions."""
        return read_digits()[1][self.sample_indices[positions]]


def measure_real_curve(  # noqa: PLR0913, PLR0917 - all describe one run
    plan: Plan | ResolvedPlan,
    problem: Problem,
    batches: BatchSampler,
    seed: int,
    num_steps: Count,
    world: LocalWorld,
) -> list[LossPoint]:
    """Run a plan for real and return its loss over time.

    `num_steps` counts steps per worker, or global batches if the plan sets
    `synchronization.portions`. `seed` determines the initial parameters and the step time jitter.
    """
    plan = resolve_plan(plan)
    is_async = plan.synchronization.spec.has_independent_workers
    step_count = int(num_steps)
    num_shards = plan.synchronization.portions or plan.world_size
    batch_indices = [
        batches.sample(k % num_shards, k // num_shards)
        for k in range((step_count + 1) * num_shards)
    ]
    if is_async:
        local_plan = build_local_plan(plan)
    else:
        local_plan = resolve_plan(plan.source.replace(HOMOGENEOUS_OVERRIDES))
    task = build_task(
        build_job(local_plan),
        seed=seed,
        samples=DigitSamples(np.concatenate(batch_indices)),
        target_step_times=sample_step_times(
            plan, seed, 2 * num_steps, includes_communication=is_async
        ),
    )
    num_periods = -(-step_count // plan.synchronization.cycle_steps)
    worker_fn = _run_async_process if is_async else _run_sync_process
    snapshots = world.run(partial(_record_snapshots, worker_fn, task, plan, num_periods))
    return list(_iter_loss_points(plan, problem, snapshots))


def _record_snapshots(
    worker_fn: Callable[..., list[ParameterSnapshot]],
    task: TrainingTask,
    global_plan: ResolvedPlan,
    num_periods: int,
    context: RankContext,
) -> list[ParameterSnapshot]:
    """Set up this process, then run `worker_fn` and return its snapshots."""
    select_device(task, context, global_plan.world_size)
    read_digits()  # load now; it takes as long as several steps
    return worker_fn(task, global_plan, num_periods, context)


def _run_async_process(
    task: TrainingTask, global_plan: ResolvedPlan, num_periods: int, context: RankContext
) -> list[ParameterSnapshot]:
    """Run an asynchronous worker or a server, taking snapshots."""
    runner = build_worker_or_server(task, global_plan, context)
    snapshots: list[ParameterSnapshot] = []
    if isinstance(runner, BucketServers):
        (server,) = runner.servers
        server.on_update = lambda flat_params: snapshots.append(_take_snapshot(flat_params))
        runner.serve()
        return snapshots
    parameters = list(runner.parameters.values())
    runner.barrier()
    snapshots.append(_take_snapshot(flatten_parameters(parameters)))
    for period in range(num_periods):
        runner.prepare_step(period)()
        snapshots.append(_take_snapshot(flatten_parameters(parameters)))
    runner.close()
    return snapshots


def _run_sync_process(
    task: TrainingTask, _: ResolvedPlan, num_periods: int, context: RankContext
) -> list[ParameterSnapshot]:
    """Run a synchronous worker or a host's servers, taking snapshots.

    A worker sleeps before it computes, because its messages follow its gradients immediately.
    """
    runner = build_trainer(task, context)
    runner.barrier()
    if isinstance(runner, HostProcess):
        for period in range(num_periods):
            runner.prepare_step(period)()
        return []
    parameters = list(runner.parameters.values())
    snapshots = [_take_snapshot(flatten_parameters(parameters))]
    step_times = cycle(task.target_step_times[context.rank])
    for period in range(num_periods):
        step = runner.prepare_step(period)
        time.sleep(next(step_times))
        step()
        snapshots.append(_take_snapshot(flatten_parameters(parameters)))
    runner.close()
    return snapshots


def _take_snapshot(flat_params: torch.Tensor) -> ParameterSnapshot:
    now = time.monotonic()
    # `numpy` shares memory with the tensor, which training goes on to overwrite.
    return ParameterSnapshot(now, flat_params.detach().double().numpy().copy())


def _iter_loss_points(
    plan: ResolvedPlan, problem: Problem, snapshots_by_rank: Sequence[Sequence[ParameterSnapshot]]
) -> Iterator[LossPoint]:
    """Yield the loss over time of the global model: the server's, or the workers' mean."""
    workers = snapshots_by_rank[: plan.world_size]
    servers = snapshots_by_rank[plan.world_size :]
    start_time = min(worker_snapshots[0].time for worker_snapshots in workers)
    yield LossPoint(0.0, problem.loss(problem.start))
    sync = plan.synchronization
    if sync.has_central_servers or sync.spec.shares_memory:
        global_snapshots = servers or [worker_snapshots[1:] for worker_snapshots in workers]
        merged = [
            snapshot for worker_snapshots in global_snapshots for snapshot in worker_snapshots
        ]
        for snapshot in sorted(merged, key=lambda snapshot: snapshot.time):
            yield LossPoint(snapshot.time - start_time, problem.loss(snapshot.parameters))
        return
    for worker_snapshots in list(zip(*workers, strict=True))[1:]:
        latest_time = max(snapshot.time for snapshot in worker_snapshots)
        mean_params = np.mean([snapshot.parameters for snapshot in worker_snapshots], axis=0)
        yield LossPoint(latest_time - start_time, problem.loss(mean_params))
