"""The picklable training job that is sent to each rank, and the report it returns."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fractions import Fraction
from itertools import accumulate, pairwise
from operator import mul
from pathlib import Path
from statistics import fmean
from typing import Any, Literal, NamedTuple, cast

from rehearsal.calibration.backend.async_training.checkpoint import TrainingCheckpoint
from rehearsal.calibration.backend.plan_support.all_reduce_choice import (
    iter_all_reduce_specs,
    select_python_sends,
)
from rehearsal.calibration.backend.training.datasets import DiskDataset
from rehearsal.simulator.engines.routing.message_layout import MessageLayout
from rehearsal.simulator.lowering.cache import get_role_stages
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.planning.post_training.objectives import (
    runs_reference_in_step,
    sequences_per_sample,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow
from rehearsal.simulator.prediction.step.job import Job
from rehearsal.simulator.prediction.step.partitioning import schedule_plan
from rehearsal.simulator.prediction.step.schedule_choice import choose_schedule
from rehearsal.simulator.prediction.workers.push_chunks import PushBucket
from rehearsal.simulator.prediction.workers.scheme_cycle import Recording
from rehearsal.simulator.primitives.schedules.actions import Schedule
from rehearsal.simulator.primitives.scheme_functions.usage import Storage
from rehearsal.simulator.primitives.workload import Axis, Pattern
from rehearsal.simulator.profiles.step_components import KernelClass
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Bytes, Flop, Ratio, Seconds

DeviceName = Literal["cpu", "cuda"]

DROPOUT = 0.1
"""The dropout probability of every model that has dropout, as in GPT-2 and BERT."""

StageBoundary = tuple[tuple[tuple[int, ...], Any, bool], ...]
"""Shape, torch dtype and `requires_grad` of each tensor that a pipeline stage hands on."""

TORCH_DTYPE_NAMES = {
    "fp32": "float32",
    "tf32": "float32",
    "fp16": "float16",
    "bf16": "bfloat16",
    "fixed16": "float32",  # emulated; see `fixed_point`
    "fixed8": "float32",
}
"""The torch dtype name of each precision that real runs support."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingTask:
    """A plan with everything that a rank needs to run it.

    Fields:
        schedules: The passes of each DP replica, which differ under `batch.balance = "time"`.
        stage_layer_ranges: Start and end layer of every virtual stage.
        reference_layer_ranges: The same for the reference model, if one runs in each step.
        warm_up, steps: Numbers of untimed and timed steps.
        samples: Dataset on disk. None means synthetic data.
        timeout: How long a rank waits for another [s].
        return_parameters: Whether reports include the trained parameters.
        is_profiled: Whether an extra step runs under the profiler.
        all_reduce_specs: Algorithm and rank order for each gradient message size. If empty, the
            backend chooses.
        periods: Each worker's steps between parameter exchanges, if they differ.
        worker_shares: How each worker shares its batch among its replicas, if they differ in it.
        worker_buckets: On unequal nodes, `push_buckets` with the times of each worker.
        recording: The scheme, if it is a user's function.
        scripts: What each of its workers knows in advance.
        target_step_times: By worker, the durations to which its steps are padded by sleeping,
            repeated cyclically [s].
        push_buckets: The gradient buckets of independent workers, if they push them singly.
        dropout: Dropout probability. Masks depend on the parallel layout, so only runs without
            dropout can be compared with a single process.
        is_dry_run: Whether tensors are fake, so that their values must not be read.
        boundaries: In a dry run, shapes and dtypes of each stage's inputs and of the final output.
    """

    plan: ResolvedPlan
    schedules: tuple[Schedule, ...]
    stage_layer_ranges: tuple[tuple[int, int], ...]
    reference_layer_ranges: tuple[tuple[int, int], ...] = ()
    device: DeviceName = "cpu"
    warm_up: int = 3
    steps: int = 5
    seed: int = 0
    samples: DiskDataset | None = None
    timeout: Seconds = 60.0
    return_parameters: bool = False
    is_profiled: bool = False
    resume_checkpoint: TrainingCheckpoint | None = None
    checkpoint_path: Path | None = None
    all_reduce_specs: tuple[MessageLayout, ...] = ()
    periods: tuple[int, ...] = ()
    worker_shares: Sequence[WorkerShares] = ()
    worker_buckets: Sequence[tuple[PushBucket, ...]] = ()
    recording: Recording | None = None
    scripts: Sequence[WorkerScript] = ()
    target_step_times: tuple[tuple[Seconds, ...], ...] = ()
    push_buckets: tuple[PushBucket, ...] = ()
    dropout: float = 0.0
    is_dry_run: bool = False
    boundaries: tuple[StageBoundary, ...] = ()

    @property
    def loss_divisor(self) -> float:
        """What every rank divides a micro-batch's loss by: the mean count of a replica.

        The replicas average their gradients, so each sample then has the same weight, however many
        micro-batches its own replica runs.
        """
        return fmean(self.plan.microbatches_per_replica)

    def for_worker(self, index: int) -> TrainingTask:
        """Return the task with the shares and the pushes of one worker of a relaxed scheme."""
        task = self
        if self.worker_buckets:
            task = replace(task, push_buckets=self.worker_buckets[index])
        if self.worker_shares:
            plan, schedules = self.worker_shares[index]
            task = replace(task, plan=plan, schedules=schedules)
        return task


class WorkerShares(NamedTuple):
    """The local plan of a worker on unequal nodes, and the schedules of its replicas."""

    plan: ResolvedPlan
    schedules: tuple[Schedule, ...]


def total_num_steps(warm_up: int, steps: int) -> int:
    """Return the warm-up and timed steps, plus one each for `Recorder` and profiler."""
    return warm_up + 1 + steps + 1


class WorkerScript(NamedTuple):
    """What a worker of a scheme function takes from a run without values.

    Fields:
        received: The vectors that it receives, whose buffers it must post before they arrive.
        kernel_times: The predicted time of the operators before each batch, if compute is timed.
    """

    received: Sequence[Storage]
    kernel_times: Sequence[Seconds] = ()


class ProfiledSpan(NamedTuple):
    """One operator or collective in a profiled step.

    Fields:
        stream: `compute` or `communication`.
        start, end: Seconds since the start of the step.
        kind: The type of a collective, such as `all-to-all`, or empty.
    """

    name: str
    stream: str
    start: Seconds
    end: Seconds
    kind: str = ""


ProfiledSpans = tuple[ProfiledSpan, ...]


class StepProfile(NamedTuple):
    """The timeline of a profiled step, and on a GPU the time of each class of kernels in it."""

    spans: ProfiledSpans = ()
    kernel_times: Mapping[KernelClass, Seconds] = {}


class CommStats(NamedTuple):
    """Total bytes and calls of one rank for one collective type on one mesh axis.

    Fields:
        pattern: The collective. A point-to-point message counts only on its sender.
        group_size: Number of ranks that record the same call.
    """

    pattern: str
    axis: Axis
    group_size: int
    total_bytes: int | Fraction
    num_calls: int


def build_comm_table(reports: Iterable[RankReport]) -> tuple[CommTableRow, ...]:
    """Sum the communication of all ranks, counting each collective once per group."""
    totals_by_collective: dict[tuple[str, Axis], list[Fraction]] = {}
    for report in reports:
        for stats in report.comm_stats:
            totals = totals_by_collective.setdefault(
                (stats.pattern, stats.axis), [Fraction(), Fraction()]
            )
            # Fractions keep the sum exact, because it is compared with the prediction for equality.
            totals[0] += Fraction(stats.total_bytes, stats.group_size)
            totals[1] += Fraction(stats.num_calls, stats.group_size)
    return tuple(
        CommTableRow(cast("Pattern", pattern), axis, float(num_bytes), int(num_calls))
        for (pattern, axis), (num_bytes, num_calls) in sorted(totals_by_collective.items())
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class RankReport:
    """The communication, FLOPs, memory, step times and losses that one rank measured.

    Fields:
        comm_stats, flop: This rank's communication and FLOPs in one step.
        transport_bytes: Bytes of the sends that implement one step's parameter-server pushes and
            pulls.
        parameters: Local parameter count.
        memory_peak: Peak bytes of live tensors in one step.
        times: Duration of each timed step [s].
        allocated_peak, reserved_peak: GPU allocator peaks in the timed steps [B].
        environment: Device name, backend and library versions.
        spans, kernel_times: The `StepProfile` of one untimed step, or of one period.
        period: The steps in that profile.
        profile_failure: Why there is no profile, although the task asked for one.
        losses: Mean loss of each step; empty on ranks that compute no loss.
        loss_weight: The number of micro-batches in each of these means.
        gradient_norm: Global norm in the last step, without other ranks' shards of experts and of
            layers split by output feature.
        trained_parameters: Final parameters, by their names in the full model.
        staleness: On a parameter server, a histogram of the number of updates between a worker's
            pull and its push, until the first worker has finished its timed steps.
        dropped_fraction: The share of the timed gradients that a server dropped.
        python_sends: The algorithms that ran in place of NCCL's all-reduce.
    """

    comm_stats: tuple[CommStats, ...]
    flop: Flop
    parameters: int
    memory_peak: Bytes
    times: tuple[Seconds, ...]
    allocated_peak: Bytes | None = None
    reserved_peak: Bytes | None = None
    environment: Mapping[str, str] = field(default_factory=dict)
    transport_bytes: Bytes = 0
    spans: ProfiledSpans = ()
    kernel_times: Mapping[KernelClass, Seconds] = field(default_factory=dict)
    period: float = 1
    profile_failure: str = ""
    losses: tuple[float, ...] = ()
    loss_weight: int = 1
    gradient_norm: float = 0.0
    trained_parameters: Mapping[str, Any] = field(default_factory=dict)
    staleness: Mapping[int, int] | None = None
    dropped_fraction: Ratio = 0.0
    python_sends: Iterable[str] = ()


def build_task(job: Job, **task_fields: Any) -> TrainingTask:
    """Build the `TrainingTask` of a simulated job; `task_fields` set its other fields."""
    reference_stages: tuple[LoweredStage, ...] = ()
    if runs_reference_in_step(job.resolved.training):
        _, reference_stages = get_role_stages(job.resolved, job.stages, "reference")
    device = task_fields.get("device", "cpu")
    return TrainingTask(
        plan=job.resolved,
        schedules=list_replica_schedules(job),
        stage_layer_ranges=layer_ranges(job.stages),
        reference_layer_ranges=layer_ranges(reference_stages),
        all_reduce_specs=select_python_sends(iter_all_reduce_specs(job), job.resolved, device),
        **task_fields,
    )


def list_replica_schedules(job: ScheduledPlan) -> tuple[Schedule, ...]:
    """Return the pipeline schedule of each DP replica."""
    counts = job.resolved.microbatches_per_replica
    if len(set(counts)) == 1:
        return (job.schedule,) * len(counts)
    schedule_by_count = {
        count: choose_schedule(
            job.resolved.with_microbatch_count(count), job.stages, job.cost_model
        )
        for count in set(counts)
    }
    return tuple(schedule_by_count[count] for count in counts)


def list_worker_shares(worker_plans: Sequence[ResolvedPlan]) -> list[WorkerShares]:
    """Return the `worker_shares` of a task, given the local plan of each worker."""
    if len({plan.microbatches_per_replica for plan in worker_plans}) <= 1:
        return []
    shares_by_plan = {
        plan: WorkerShares(plan, list_replica_schedules(schedule_plan(plan)))
        for plan in set(worker_plans)
    }
    return [shares_by_plan[plan] for plan in worker_plans]


def average_losses(losses_and_weights: Iterable[tuple[Sequence[float], int]]) -> tuple[float, ...]:
    """Return each step's loss on the global batch, from each rank's losses and `loss_weight`.

    >>> average_losses([((1.0, 2.0), 3), ((), 0), ((5.0, 2.0), 1)])
    (2.0, 2.0)
    """
    # Parameter servers and the ranks of earlier pipeline stages compute no loss.
    reported = [(losses, weight) for losses, weight in losses_and_weights if losses]
    weights = [weight for _, weight in reported]
    losses_by_step = zip(*(losses for losses, _ in reported), strict=True)
    # Unlike `fmean`, this accepts infinite losses of both signs.
    return tuple(sum(map(mul, losses, weights)) / sum(weights) for losses in losses_by_step)


def layer_ranges(stages: tuple[LoweredStage, ...]) -> tuple[tuple[int, int], ...]:
    """Return the start and end layer of every stage."""
    return tuple(pairwise(accumulate((len(each.stage.layers) for each in stages), initial=0)))


def num_sequences(plan: ResolvedPlan) -> int:
    """Return the rows of a global batch: its samples, or both sequences of each DPO pair."""
    return plan.batch.global_ * sequences_per_sample(plan.training)
