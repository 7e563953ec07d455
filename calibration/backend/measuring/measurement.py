"""The measured result of a real run, the counterpart of a prediction."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import accumulate, pairwise
from statistics import fmean, harmonic_mean, median
from typing import Any, NamedTuple

from rehearsal.calibration.backend.async_training.worker_plans import devices_per_worker
from rehearsal.calibration.backend.plan_support.plan_as_run import JobGap
from rehearsal.calibration.backend.plan_support.plan_key_support import KeyChange
from rehearsal.calibration.backend.processes.cpu_load import CoreSupply
from rehearsal.calibration.backend.processes.failures import WorkerExit
from rehearsal.calibration.backend.training.training_task import (
    ProfiledSpan,
    ProfiledSpans,
    RankReport,
    average_losses,
    build_comm_table,
    num_sequences,
)
from rehearsal.calibration.mock_gpu import is_mock_device
from rehearsal.simulator.analyses.traces.interval_union import IntervalUnion
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.work_split import WorkSplit
from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow
from rehearsal.simulator.prediction.rollout.record import Phases
from rehearsal.simulator.prediction.workers.worker_timeline import WorkerTimeline
from rehearsal.simulator.profiles.step_components import KernelClass
from rehearsal.units import Bytes, Count, Flop, PerSecond, Ratio, Seconds


class MeasuredBreakdown(NamedTuple):
    """Step time by activity, averaged over ranks; the fields add up to the step.

    Fields:
        compute_s: Time in which a torch operator runs.
        exposed_communication_s: Time without compute in which this rank communicates. With a
            pipeline, sends and receives do not count.
        other_s: Python overhead and pipeline bubbles.
    """

    compute_s: Seconds
    exposed_communication_s: Seconds
    other_s: Seconds


class RolloutMeasurement(NamedTuple):
    """What a run of an RL plan measures besides its steps.

    Fields:
        logprob_gap: The largest difference between the trainer's and a generator's log-probability
            of a token that was sampled from the same weights; None if nothing was sampled.
    """

    scheme: str
    phases: Phases
    logprob_gap: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class ExecutionMeasurement:
    """The measurements of one real run.

    Fields:
        step_times: Duration of each timed step on the slowest rank. With independent workers, one
            value per `period` steps: the time in which they together complete one step per worker,
            or the batch that they share.
        warm_up: Number of untimed steps at the start.
        samples, tokens: Size of the global batch.
        comm_table: Communication of `period` steps.
        flop: FLOPs of all ranks in one step. None if no kernels ran.
        parameters: Parameter count, summed over all ranks.
        memory_peak_bytes: Maximum over ranks of the allocator's peak (GPU) or of the live tensors
            (CPU). None if no kernels ran.
        memory_allocated_bytes: That peak if it is the allocator's; None on a CPU. In RL it is the
            peak of the update, without the weights of a colocated generator.
        memory_reserved_bytes: The allocator's peak including its cache. None on a CPU and in RL.
        environment: Device name, backend and library versions on rank 0.
        rank_devices: The device of each worker rank; empty if all have the same.
        breakdown: The median step time by activity. None if no step was profiled.
        kernel_times: On GPUs, the time per step of each class of kernels in the profiled step.
        overlapped_fraction: The share of the compute time that communication overlapped there.
        failures: Why an observation is missing, by its name in a one-rank job.
        spans: Compute and communication intervals of one profiled step, by rank.
        worker_timeline: The spans and messages of the timed steps. None unless they were asked for,
            and in RL or if a rank has failed. The JSON omits it.
        period: Steps between parameter exchanges.
        is_periodic: Whether all periods have the same messages, unlike with random peers.
        failed_workers: Workers that died while the others continued.
        worker_steps_per_s: Throughput of each worker until the first one finishes.
        staleness: Histogram of how many parameter-server updates happen between a worker's pull and
            its push, until the first worker finishes; in RL, of the steps between a sample's first
            token and its update.
        dropped_fraction: Fraction of steps whose gradients the servers dropped.
        changes: Plan keys that were overridden for this run.
        chosen_keys: The automatic choices with which it ran, such as `batch.micro`.
        work_split: The shares of its stages and replicas, where they were unequal.
        gap: The predictions of the plan as written and as run, if any key was overridden.
        num_nodes: The nodes that ran it. None if this machine stood in for the plan's nodes.
        ranks_per_gpu: The most ranks that took turns on one GPU. Above 1, times mean nothing.
        has_replayed_kernels: Whether ranks waited for the predicted time of their kernels.
        cores: The CPU cores of the machine that was worst off. None if no system reported them.
    """

    step_times: tuple[Seconds, ...]
    warm_up: int
    world_size: int
    samples: Count
    tokens: Count
    comm_table: tuple[CommTableRow, ...]
    flop: Flop | None = None
    parameters: Count | None = None
    memory_peak_bytes: Bytes | None = None
    memory_allocated_bytes: Bytes | None = None
    memory_reserved_bytes: Bytes | None = None
    environment: Mapping[str, str] = field(default_factory=dict)
    rank_devices: tuple[str, ...] = ()
    breakdown: MeasuredBreakdown | None = None
    kernel_times: Mapping[KernelClass, Seconds] = field(default_factory=dict)
    overlapped_fraction: Ratio = 0.0
    failures: Mapping[str, str] = field(default_factory=dict)
    losses: tuple[float, ...] = ()
    spans: tuple[ProfiledSpans, ...] = ()
    worker_timeline: WorkerTimeline | None = None
    period: int = 1
    is_periodic: bool = True
    failed_workers: tuple[WorkerExit, ...] = ()
    worker_steps_per_s: tuple[PerSecond, ...] = ()
    staleness: Mapping[int, int] = field(default_factory=dict)
    dropped_fraction: Ratio = 0.0
    changes: tuple[KeyChange, ...] = ()
    chosen_keys: Mapping[str, Any] = field(default_factory=dict)
    work_split: WorkSplit = WorkSplit()  # noqa: RUF009 - a tuple
    gap: JobGap | None = None
    rollout: RolloutMeasurement | None = None
    num_nodes: int | None = None
    ranks_per_gpu: int = 1
    has_replayed_kernels: bool = False
    cores: CoreSupply | None = None

    @property
    def is_mock(self) -> bool:
        """Whether the run was on the mock GPU, so that its times mean nothing."""
        return is_mock_device(self.environment.get("device", ""))

    @property
    def has_real_times(self) -> bool:
        """Whether each rank had a real device to itself, without which its times mean nothing."""
        return not self.is_mock and self.ranks_per_gpu == 1

    @property
    def core_shortage(self) -> CoreSupply | None:
        """The `cores`, if they were too few for the times to test a prediction."""
        return self.cores if self.cores and self.cores.is_short and self.has_real_times else None

    @property
    def step_time_s(self) -> Seconds:
        """The median step time [s]; the mean if periods differ, or in RL, which has bursts."""
        return (fmean if self.rollout or not self.is_periodic else median)(self.step_times)

    @property
    def mean_staleness(self) -> float:
        """The mean of the `staleness` histogram."""
        return fmean(self.staleness.keys(), list(self.staleness.values()))

    @property
    def interval_s(self) -> tuple[Seconds, Seconds]:
        """The fastest and the slowest step time [s]."""
        return min(self.step_times), max(self.step_times)

    @property
    def samples_per_s(self) -> PerSecond:
        """Training throughput at the median step time [samples/s]."""
        return self.samples / self.step_time_s

    def to_json(self) -> dict[str, Any]:
        """Return the measurements as JSON-serializable data, in SI base units."""
        document: dict[str, Any] = {
            "status": "completed",
            "engine": "torch",
            "is_mock": self.is_mock,
            "step_time_s": self.step_time_s,
            "interval_s": list(self.interval_s),
            "step_times_s": list(self.step_times),
            "warm_up_steps": self.warm_up,
            "samples_per_s": self.samples_per_s,
            "tokens_per_s": self.tokens / self.step_time_s,
            "world_size": self.world_size,
            "nodes": self.num_nodes,
            "compute": "timed" if self.has_replayed_kernels else "real",
            "cores": self.cores and self.cores._asdict(),
            "got_cores": self.core_shortage is None,
            "memory_peak_bytes": self.memory_peak_bytes,
            "memory_allocated_bytes": self.memory_allocated_bytes,
            "memory_reserved_bytes": self.memory_reserved_bytes,
            "environment": dict(self.environment),
            "flop": self.flop,
            "parameters": self.parameters,
            "breakdown": self.breakdown._asdict() if self.breakdown else None,
            "failures": dict(self.failures),
            "changed_keys": [change._asdict() for change in self.changes],
            "chosen_keys": dict(self.chosen_keys),
            "jobs": self.gap.to_json() if self.gap else None,
            "losses": losses_to_json(self.losses),
            "ledger": [asdict(row) for row in self.comm_table],
        }
        if self.rank_devices:
            document["rank_devices"] = list(self.rank_devices)
        if self.ranks_per_gpu > 1:
            document["ranks_per_gpu"] = self.ranks_per_gpu
        document |= work_split_to_json(self.work_split)
        if self.kernel_times:
            document["kernel_times_s"] = dict(self.kernel_times)
            document["overlapped_fraction"] = self.overlapped_fraction
        if self.rollout:
            scheme, phases, logprob_gap = self.rollout
            document["phases"] = phases._asdict()
            document["rollout"] = {"scheme": scheme, "logprob_gap": logprob_gap}
        if self.period > 1:
            document["period"] = self.period
        if self.failed_workers:
            document["deaths"] = [worker._asdict() for worker in self.failed_workers]
        if self.worker_steps_per_s:
            document["steps_per_s"] = list(self.worker_steps_per_s)
        if self.dropped_fraction:
            document["lost"] = self.dropped_fraction
        if self.staleness:
            document["staleness"] = {str(age): n for age, n in sorted(self.staleness.items())}
        return document


def work_split_to_json(split: WorkSplit) -> dict[str, Any]:
    """Return the entry that a run's JSON has if its stages or replicas had unequal shares."""
    shares = {name: list(values) for name, values in split._asdict().items() if values}
    return {"work_split": shares} if shares else {}


def losses_to_json(losses: Sequence[float]) -> list[float | None]:
    """Return losses for JSON, which has no NaN or infinity; those become null."""
    return [loss if math.isfinite(loss) else None for loss in losses]


def aggregate_reports(
    plan: ResolvedPlan, warm_up: int, rank_results: Sequence[RankReport | WorkerExit]
) -> ExecutionMeasurement:
    """Combine the reports of all ranks into one measurement.

    Parameter-server hosts contribute only their step times and communication.

    Args:
        rank_results: One result per process, workers first.
    """
    failed_workers = tuple(result for result in rank_results if isinstance(result, WorkerExit))
    reports = [result for result in rank_results if not isinstance(result, WorkerExit)]
    num_alive = plan.world_size - len(failed_workers)
    # Workers precede the servers, and only workers can have failed.
    worker_reports = reports[:num_alive]
    is_async = plan.synchronization.spec.has_independent_workers
    staleness = next((report.staleness for report in reports if report.staleness), {})
    dropped_fraction = max(report.dropped_fraction for report in reports)
    step_rates: tuple[PerSecond, ...] = ()
    if is_async:
        worker_leader_reports = worker_reports[:: devices_per_worker(plan)]
        step_rates = _worker_step_rates([report.times for report in worker_leader_reports])
    if plan.synchronization.spec.shares_batch:
        step_times = _shared_batch_times([report.times for report in worker_reports])
    elif is_async:
        times_by_step = zip(*(report.times for report in worker_reports), strict=True)
        useful_fraction = (1 - dropped_fraction) * num_alive / plan.world_size
        # Independent workers add their rates, hence the harmonic mean.
        step_times = tuple(
            harmonic_mean(worker_times) / useful_fraction for worker_times in times_by_step
        )
    else:
        times_by_step = zip(*(report.times for report in reports), strict=True)
        step_times = tuple(max(rank_times) for rank_times in times_by_step)
    losses = next((report.losses for report in reports if report.losses), ())
    # No one replica stands for the others if their shares can differ.
    if plan.has_unequal_replicas and not plan.synchronization.spec.has_independent_workers:
        losses = average_losses((report.losses, report.loss_weight) for report in reports)
    failure = next((each.profile_failure for each in worker_reports if each.profile_failure), "")
    profiled = worker_reports if all(report.spans for report in worker_reports) else []
    breakdown = None
    if profiled:
        has_pipeline = plan.parallelism.pipeline > 1
        breakdown = _compute_breakdown(profiled, median(step_times), has_pipeline=has_pipeline)
    return ExecutionMeasurement(
        step_times=step_times,
        warm_up=warm_up,
        world_size=plan.world_size,
        samples=plan.batch.global_,
        tokens=num_sequences(plan) * plan.built_model.tokens_per_sample,
        comm_table=build_comm_table(reports),
        flop=sum(report.flop for report in worker_reports),
        parameters=sum(report.parameters for report in worker_reports),
        memory_peak_bytes=max(
            report.allocated_peak or report.memory_peak for report in worker_reports
        ),
        memory_allocated_bytes=max(report.allocated_peak or 0 for report in worker_reports) or None,
        memory_reserved_bytes=max(report.reserved_peak or 0 for report in worker_reports) or None,
        environment=_merge_environments(worker_reports),
        rank_devices=_list_rank_devices(rank_results[: plan.world_size]),
        breakdown=breakdown,
        kernel_times=_average_kernel_times(profiled),
        overlapped_fraction=_measure_overlap(profiled),
        failures={"kernels": failure} if failure else {},
        losses=losses,
        spans=tuple(report.spans for report in worker_reports),
        period=plan.synchronization.cycle_steps,
        failed_workers=failed_workers,
        worker_steps_per_s=step_rates,
        staleness=staleness,
        dropped_fraction=dropped_fraction,
    )


def _merge_environments(reports: Sequence[RankReport]) -> dict[str, str]:
    """Return the first rank's environment, with its attention kernel only if all ranks ran it.

    The prediction takes that kernel for every GPU, and an older type may not have it.
    """
    environment = dict(reports[0].environment)
    if len({report.environment.get("attention") for report in reports}) > 1:
        environment.pop("attention", None)
    return environment


def _list_rank_devices(results: Sequence[RankReport | WorkerExit]) -> tuple[str, ...]:
    """Return each worker's device, if they differ. A worker that died has an empty name."""
    names = tuple(
        "" if isinstance(result, WorkerExit) else result.environment.get("device", "")
        for result in results
    )
    return names if len(set(names) - {""}) > 1 else ()


def _shared_batch_times(times: Sequence[Sequence[Seconds]]) -> tuple[Seconds, ...]:
    """Return the duration of each batch that workers share.

    A batch has ended when the first worker has its result, since the next does not wait for the
    others. A worker on a slow link may fall ever further behind.

    Args:
        times: Each worker's consecutive batch times. All workers start together.
    """
    ends_by_worker = [accumulate(worker_times, initial=0.0) for worker_times in times]
    ends = map(min, zip(*ends_by_worker, strict=True))
    return tuple(end - start for start, end in pairwise(ends))


def _worker_step_rates(times: Sequence[Sequence[Seconds]]) -> tuple[PerSecond, ...]:
    """Return each worker's steps per second while all workers are still running.

    Args:
        times: Each worker's consecutive step times. All workers start together.
    """
    first_finish = min(map(sum, times))
    return tuple(
        _periods_completed(worker_times, first_finish) / first_finish for worker_times in times
    )


def _periods_completed(times: Sequence[Seconds], deadline: Seconds) -> Count:
    """Return the fractional number of consecutive durations that fit before `deadline`."""
    end_times = list(accumulate(times, initial=0.0))
    num_complete = bisect_right(end_times, deadline) - 1
    if num_complete == len(times):
        return num_complete
    return num_complete + (deadline - end_times[num_complete]) / times[num_complete]


def _compute_breakdown(
    reports: Sequence[RankReport], step_time: Seconds, *, has_pipeline: bool
) -> MeasuredBreakdown:
    """Split `step_time` into compute, exposed communication and the rest.

    The profiler slows down the host. A GPU's kernels keep their times, so only its waits may be too
    long. A CPU's operators do not, so its profile gives only proportions.
    """
    compute_times = []
    exposed_times = []
    for report in reports:
        # A pipeline's bubble is a wait in a receive, which no profile tells from the transfer.
        spans = [span for span in report.spans if not (has_pipeline and span.kind == "send")]
        compute_time = _sum_busy_time(span for span in spans if span.stream == "compute")
        exposed_time = _sum_busy_time(spans) - compute_time
        scale = 1 / report.period
        if report.allocated_peak is None:  # a CPU
            scale = step_time / max(span.end for span in report.spans)
        compute_times.append(scale * compute_time)
        exposed_times.append(scale * exposed_time)
    compute_s = min(fmean(compute_times), step_time)
    exposed_s = min(fmean(exposed_times), step_time - compute_s)
    return MeasuredBreakdown(compute_s, exposed_s, step_time - compute_s - exposed_s)


def _average_kernel_times(reports: Sequence[RankReport]) -> dict[KernelClass, Seconds]:
    """Return the time per step and GPU of each class of kernels."""
    times: dict[KernelClass, Seconds] = defaultdict(float)
    for report in reports:
        for name, time in report.kernel_times.items():
            times[name] += time / report.period / len(reports)
    return dict(times)


def _measure_overlap(reports: Sequence[RankReport]) -> Ratio:
    """Return the share of the compute time during which the ranks also communicate."""
    compute_time = 0.0
    overlapped_time = 0.0
    for report in reports:
        compute = _sum_busy_time(span for span in report.spans if span.stream == "compute")
        communication = _sum_busy_time(span for span in report.spans if span.stream != "compute")
        compute_time += compute
        overlapped_time += compute + communication - _sum_busy_time(report.spans)
    return max(overlapped_time, 0.0) / compute_time if compute_time else 0.0


def _sum_busy_time(spans: Iterable[ProfiledSpan]) -> Seconds:
    """Return the time in which any of the spans runs [s]."""
    return IntervalUnion((span.start, span.end) for span in spans).length_before(math.inf)
