"""What independent workers take from the prediction: step times, periods and algorithms.

Under `--compute timed`, a worker computes real gradients of a small model, then sleeps until its
step should end.
"""

from __future__ import annotations

import time
from dataclasses import replace
from itertools import chain, islice, product
from statistics import fmean

from rehearsal.calibration.backend.plan_support.all_reduce_choice import iter_all_reduce_specs
from rehearsal.calibration.backend.training.training_task import (
    TrainingTask,
    WorkerScript,
)
from rehearsal.simulator.algorithms.collectives.algorithm_choice import UNNAMED_ALGORITHMS
from rehearsal.simulator.engines.routing.message_layout import MessageLayout
from rehearsal.simulator.lowering.message_ops import SentMessage
from rehearsal.simulator.planning.network.worker_layout import is_model_parallel
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.parameter_averaging import (
    averaging_payload_bytes,
)
from rehearsal.simulator.prediction.workers.scheme_recording import record_scheme
from rehearsal.simulator.prediction.workers.scheme_rounds import RoundLog
from rehearsal.simulator.prediction.workers.schemes.asynchronous_diloco import (
    local_steps_per_worker,
)
from rehearsal.simulator.prediction.workers.schemes.local_sgd import get_parameter_chunks
from rehearsal.simulator.prediction.workers.step_time_noise import non_communication_time
from rehearsal.simulator.prediction.workers.vector_costs import list_collectives, time_vector_work
from rehearsal.simulator.prediction.workers.worker_all_reduce import WorkerAllReduce
from rehearsal.simulator.prediction.workers.workers_prediction import build_simulation_context
from rehearsal.simulator.primitives.workload import Message, SimulatedRank
from rehearsal.units import Bytes, Count, Ratio, Seconds

_SEED_OFFSET = 1  # so that a run and its prediction draw different noise


def sample_step_times(
    plan: ResolvedPlan, seed: int, max_steps: Count, *, includes_communication: bool = True
) -> tuple[tuple[Seconds, ...], ...]:
    """Sample every worker's step times from the simulator's model [s].

    Args:
        includes_communication: Whether the times include a step's own communication.
    """
    simulation = build_simulation_context(plan, engine="event", seed=seed)
    simulation = replace(simulation, seed=seed + _SEED_OFFSET)
    num_samples = int(max_steps) if simulation.has_noise else 1
    step = simulation.median_step
    comm_time = 0.0 if includes_communication else step.step_time_s - non_communication_time(step)
    return tuple(
        tuple(
            step_time - comm_time
            for step_time in islice(simulation.iter_step_times(worker), num_samples)
        )
        for worker in range(simulation.workers.num_workers)
    )


def sample_slowdowns(plan: ResolvedPlan, seed: int, num_steps: Count) -> list[list[Ratio]]:
    """Sample the factor that jitter and pauses put on each node's compute in a synchronous step.

    A node's GPU type and its slowdown are not in it, since the times of its ops have them.
    """
    if not (plan.cluster.jitter or plan.cluster.pauses):
        return []
    context = build_simulation_context(plan, engine="event", seed=seed)
    compute_time = non_communication_time(context.median_step)
    times_by_node = sample_step_times(plan, seed, num_steps, includes_communication=False)
    return [
        [time / (load * compute_time) for time in times]
        for load, times in zip(context.node_loads, times_by_node, strict=True)
    ]


def count_period_steps(plan: ResolvedPlan, seed: int = 0) -> int:
    """Return a worker's steps in the period that is run and timed as a unit, or their mean."""
    if not plan.synchronization.is_function:
        return plan.synchronization.cycle_steps
    return max(round(fmean(record_scheme(plan, seed).period_steps)), 1)


def build_worker_scripts(
    plan: ResolvedPlan, seed: int, num_periods: int, *, is_timed: bool
) -> tuple[WorkerScript, ...]:
    """Run a scheme function without values, and return what each real worker must know of that.

    Raises:
        PlanError: Any worker has a fault in the lead-in or in that many periods.
    """
    if not plan.synchronization.is_function:
        return ()
    recording = record_scheme(plan, seed)
    log = RoundLog(recording.program)
    rounds = log.extend(len(recording.lead_in) + num_periods * recording.period_rounds)
    if not is_timed:
        return tuple(map(WorkerScript, log.received))
    times = time_vector_work(build_simulation_context(plan, engine="event", seed=seed), rounds)
    return tuple(
        WorkerScript(received, [times[action.work] for row in rounds for action in row[rank]])
        for rank, received in enumerate(log.received)
    )


def dynamic_worker_periods(plan: ResolvedPlan, seed: int) -> tuple[int, ...]:
    """Return each worker's local steps between exchanges; empty without `dynamic_steps`."""
    if not plan.synchronization.dynamic_steps:
        return ()
    return local_steps_per_worker(build_simulation_context(plan, engine="event", seed=seed))


def list_averaging_specs(plan: ResolvedPlan, seed: int) -> tuple[MessageLayout, ...]:
    """Return the algorithm and rank order of each collective within and between workers."""
    sync = plan.synchronization
    is_fixed = plan.cluster.has_graph or sync.bandwidth or sync.algorithm not in UNNAMED_ALGORITHMS
    if not (is_fixed and (sync.all_reduces_parameters or sync.is_function)):
        return ()
    context = build_simulation_context(plan, engine="event", seed=seed)
    job = context.median_step.job
    rank = SimulatedRank(0, 0, 0, 1)
    layouts = list(iter_all_reduce_specs(job))
    for all_reduce, size in _list_averages(context):
        layouts += all_reduce.list_layouts(size) if all_reduce.group_size > 1 else []
        if job.routed and job.plan.world_size > 1 and not is_model_parallel(job.plan.parallelism):
            # A worker's replicas average one shard each, and then share them.
            gather = Message("parameters", "all-gather", "data", size)
            layout = job.routed.builder.message_layout(SentMessage(gather, (rank,)))
            layouts += layout.split_groups() if layout else []
    return tuple(layout for layout in layouts if layout.has_disjoint_groups)


def _list_averages(context: SimulationContext) -> list[tuple[WorkerAllReduce, Bytes]]:
    """Return the distinct collectives between workers, with their sizes."""
    if context.sync.is_function:
        forms = record_scheme(context.plan, context.seed).list_averaged_forms()
        return [*dict.fromkeys(chain(*list_collectives(context, forms).values()))]
    payload_bytes = averaging_payload_bytes(context)
    sizes = dict.fromkeys(payload_bytes * chunk.fraction for chunk in get_parameter_chunks(context))
    all_reduce = WorkerAllReduce(context, method=context.sync.payload)
    return [*product([all_reduce, all_reduce.intra_group], sizes)]


def stagger_start(global_task: TrainingTask, worker: int) -> None:
    """Stagger the start of fully asynchronous workers, as the prediction assumes.

    Otherwise they would need many periods to drift out of lockstep.
    """
    sync = global_task.plan.synchronization
    if sync.spec.never_waits(sync):
        step_times = global_task.target_step_times
        time.sleep(worker * step_times[0][0] / len(step_times))
