"""`simulate validate --dry-run`: check collectives and memory on fake tensors.

Limits: DDP cannot run on fake tensors, so this package's own buckets stand in for it. The run has
few micro-batches, and the pipelines of torch 2.14 and earlier keep a receive buffer for each, so a
full step needs more memory there. Model states differ from the prediction under ZeRO-1, which
assigns whole tensors, under ZeRO-2 with Muon or a tied embedding in a pipeline, and under autocast,
whose casts the prediction counts as weights.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from importlib import import_module
from typing import Any, Generic, Literal, Protocol, TypeVar

from rehearsal.calibration.backend.errors import require_torch
from rehearsal.calibration.backend.measuring.execution_report import format_work_split
from rehearsal.calibration.backend.measuring.measurement import work_split_to_json
from rehearsal.calibration.backend.plan_support.plan_as_run import (
    JobGap,
    compare_jobs,
    list_split_changes,
    resolve_as_run,
)
from rehearsal.calibration.backend.plan_support.plan_checks import check_runnable
from rehearsal.calibration.backend.plan_support.plan_key_support import (
    KeyChange,
    apply_backend_overrides,
    format_key_changes,
    list_backend_overrides,
)
from rehearsal.calibration.backend.plan_support.uneven_split import find_uneven_split
from rehearsal.calibration.backend.training.training_task import (
    DROPOUT,
    build_comm_table,
    build_task,
    list_replica_schedules,
)
from rehearsal.calibration.backend.validating.memory_comparison import MemoryComparison
from rehearsal.calibration.backend.validating.validation import (
    find_comm_mismatches,
    format_comm_table,
)
from rehearsal.simulator.api import wrap_prediction
from rehearsal.simulator.errors import PlanError, PlanIssue, TooExpensive
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.memory.peak import find_peak
from rehearsal.simulator.output.findings.answer import frame_report
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.batch_balance import find_microbatch_steps
from rehearsal.simulator.planning.work_split import WorkSplit
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import automatic_values
from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.prediction.step.partitioning import schedule_plan
from rehearsal.units import Bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class DryRun:
    """A plan's predicted collectives and memory, next to those of a step on fake tensors.

    Fields:
        predicted, measured: Communication tables, summed over all ranks.
        model_state_memory: Bytes of parameters, gradients and optimizer state, by pipeline rank.
        peak_memory: Peak tensor memory, by pipeline rank.
        changes: Plan keys overridden in both the run and the prediction.
        work_split: The shares of the stages and replicas that ran, where they were unequal.
        gap: The predictions of the whole plan as written and as run.
    """

    name: str
    predicted: tuple[CommTableRow, ...]
    measured: tuple[CommTableRow, ...]
    model_state_memory: tuple[MemoryComparison, ...]
    peak_memory: tuple[MemoryComparison, ...]
    changes: tuple[KeyChange, ...]
    work_split: WorkSplit = WorkSplit()  # noqa: RUF009 - a tuple
    gap: JobGap | None = None

    @property
    def is_comm_as_predicted(self) -> bool:
        """Whether the bytes and call counts of every collective equal the prediction."""
        return not find_comm_mismatches(self.predicted, self.measured)

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data."""
        return {
            "plan": self.name,
            "ledger_equal": self.is_comm_as_predicted,
            "predicted": {"ledger": [asdict(row) for row in self.predicted]},
            "measured": {"ledger": [asdict(row) for row in self.measured]},
            "pipeline_ranks": [
                {"states": states.to_json(), "peak": peak.to_json()}
                for states, peak in zip(self.model_state_memory, self.peak_memory, strict=True)
            ],
            "changed_keys": [change._asdict() for change in self.changes],
            "jobs": self.gap.to_json() if self.gap else None,
            **work_split_to_json(self.work_split),
        }

    @property
    def findings(self) -> Sequence[Finding]:
        """A warning if the backend's job is far from the plan."""
        return self.gap.list_findings() if self.gap else []

    def text(self) -> str:
        """Format the report: memory per pipeline rank, overridden plan keys and collectives."""
        column_headers = f"{'predicted':>12}{'measured':>12}{'error':>10}"
        memory_by_rank = enumerate(zip(self.model_state_memory, self.peak_memory, strict=True))
        mismatches = find_comm_mismatches(self.predicted, self.measured)
        lines = [
            f"{self.name}: dry run on fake tensors, one rank per pipeline stage",
            "",
            f"{'':<8}{'model states':>34}{'peak tensor memory':>34}",
            f"{'PP rank':<8}{column_headers}{column_headers}",
            *(f"{rank:<8}{states}{peak}" for rank, (states, peak) in memory_by_rank),
            "error = predicted / measured - 1",
            "",
            *format_work_split(self.work_split),
            *format_key_changes(self.changes),
            *(self.gap.format_lines() if self.gap else ()),
            *format_comm_table(self.measured, mismatches),
        ]
        return frame_report("\n".join(lines), self.findings)


class FakeTensorExecution(Protocol):
    """The comparison of one plan with its step on fake tensors."""

    @property
    def is_comm_as_predicted(self) -> bool:
        """Whether the step issued the predicted collectives."""

    def to_json(self) -> dict[str, Any]:
        """Return the comparison as JSON-serializable data."""

    @property
    def findings(self) -> Sequence[Finding]:
        """What the report says besides its figures."""

    def text(self) -> str:
        """Format the report."""


ExecutionT = TypeVar("ExecutionT", bound=FakeTensorExecution)


@dataclass(frozen=True)
class DryRunValidation(Generic[ExecutionT]):
    """The results of `simulate validate --dry-run` or `--library` for several plans."""

    runs: Sequence[ExecutionT]
    mode: Literal["dry_run", "library"] = "dry_run"

    @property
    def is_comm_as_predicted(self) -> bool:
        """Whether all plans issued the predicted collectives."""
        return all(execution.is_comm_as_predicted for execution in self.runs)

    def to_json(self) -> dict[str, Any]:
        """Return the results as JSON-serializable data."""
        return {
            "ledger_equal": self.is_comm_as_predicted,
            self.mode: True,
            "plans": [execution.to_json() for execution in self.runs],
        }

    def list_findings(self) -> list[Finding]:
        """Return the findings of each plan's step."""
        return [finding for execution in self.runs for finding in execution.findings]

    def text(self) -> str:
        """Format one report per plan."""
        return "\n\n".join(execution.text() for execution in self.runs)


def dry_run_plans(plans: Sequence[tuple[str, Plan]]) -> DryRunValidation[DryRun]:
    """Dry-run named plans, after checking that all of them are supported."""
    resolved_plans = [(name, plan, _resolve_and_check(plan)) for name, plan in plans]
    executions = []
    for name, plan, resolved in resolved_plans:
        execution = _dry_run_resolved(name, plan, resolved)
        with suppress(TooExpensive):  # the run itself has a shorter step
            execution = replace(
                execution, gap=compare_jobs(plan, wrap_prediction(predict(resolved)))
            )
        executions.append(execution)
    return DryRunValidation(executions)


def dry_run(name: str, plan: Plan) -> DryRun:
    """Run one full-size step on fake tensors, and compare it with the plan's prediction.

    Raises:
        MissingOptional: torch is not installed.
        PlanError: The plan uses a feature that real runs lack.
    """
    return _dry_run_resolved(name, plan, _resolve_and_check(plan))


def _dry_run_resolved(name: str, plan: Plan, full_plan: ResolvedPlan) -> DryRun:
    if plan.rollout is not None:
        problem = "fake tensors cannot generate responses"
        raise PlanError([PlanIssue("rollout", problem, "use --shrink instead of --dry-run")])
    require_torch()
    short_plan, batch_changes = shorten_step(full_plan)
    changes = (*list_backend_overrides(plan), *list_split_changes(plan, full_plan), *batch_changes)
    job = build_job(short_plan)
    # Imported by name, because it loads torch.
    fake_ranks = import_module("rehearsal.calibration.backend.validating.fake_ranks")
    task = replace(build_task(job, is_dry_run=True, dropout=DROPOUT), all_reduce_specs=())
    task = fake_ranks.with_stage_boundaries(task)
    counts = short_plan.microbatches_per_replica
    ranks_per_stage = int(short_plan.parallelism.parallel_dims.ranks_per_stage)
    ranks_per_replica = ranks_per_stage // len(counts)
    busiest_job = job.with_schedule(task.schedules[counts.index(max(counts))])
    reports = []
    memory_and_steps = []
    for stage in range(short_plan.parallelism.pipeline):
        # One rank stands for all ranks of its stage that run as many micro-batches.
        for count, num_replicas in Counter(counts).items():
            rank = stage * ranks_per_stage + counts.index(count) * ranks_per_replica
            step = fake_ranks.run_fake_step(task, rank)
            reports += [step.report] * (num_replicas * ranks_per_replica)
            if count == max(counts):
                memory_and_steps.append((find_peak(busiest_job, ranks=(stage,)).breakdown, step))
    return DryRun(
        name=name,
        predicted=tuple(predict(short_plan).ledger),
        measured=build_comm_table(reports),
        work_split=find_uneven_split(short_plan),
        model_state_memory=tuple(
            MemoryComparison(memory.states, step.model_state_bytes)
            for memory, step in memory_and_steps
        ),
        peak_memory=tuple(
            MemoryComparison(memory.allocated - memory.workspace, step.report.memory_peak)
            for memory, step in memory_and_steps
        ),
        changes=changes,
    )


def _resolve_and_check(plan: Plan) -> ResolvedPlan:
    """Fill in the plan's `auto` values; raise `PlanError` if a dry run cannot execute it."""
    if plan.synchronization.scheme != "all-reduce":
        problem = f"--dry-run needs all-reduce, not {plan.synchronization.scheme}"
        hint = "remove --dry-run, or change the scheme"
        raise PlanError([PlanIssue("synchronization.scheme", problem, hint)])
    resolved = resolve_as_run(plan, apply_backend_overrides(plan))
    if resolved.built_model.is_captured:
        problem = "--dry-run builds the model itself, and a capture holds no code"
        hint = "use --module FILE.py:FUNCTION instead"
        raise PlanError([PlanIssue("model.file", problem, hint)])
    check_runnable(resolved)
    return resolved


def shorten_step(plan: ResolvedPlan) -> tuple[ResolvedPlan, tuple[KeyChange, ...]]:
    """Return the plan with its chosen values set and the fewest micro-batches, and that change."""
    overrides = automatic_values(plan)
    if plan.work_split and plan.work_split.blocks_per_stage:  # which an export must keep too
        overrides["parallelism.stages"] = plan.work_split.blocks_per_stage
        overrides["parallelism.balance"] = None
    full_plan = _override_plan_keys(plan, overrides, plan.microbatches_per_replica)
    short_plan = _with_fewest_microbatches(full_plan)
    if short_plan.batch == full_plan.batch:
        return full_plan, ()
    reason = (
        f"{_format_counts(short_plan)} of {_format_counts(full_plan)} micro-batches,"
        " with the same predicted memory"
    )
    batch_sizes = full_plan.batch.global_, short_plan.batch.global_
    return short_plan, (KeyChange("batch.global", *batch_sizes, reason),)


def _format_counts(plan: ResolvedPlan) -> str:
    return "/".join(map(str, dict.fromkeys(plan.microbatches_per_replica)))


def _override_plan_keys(
    plan: ResolvedPlan, overrides: dict[str, Any], counts: Sequence[int]
) -> ResolvedPlan:
    """Return a plan with other keys, whose replicas run `counts` micro-batches."""
    # Every `auto` value is in `overrides` or already explicit, so none is left to resolve.
    changed = freeze_plan(plan.source.replace(overrides), model=plan.built_model)
    if len(set(counts)) == 1:
        return changed
    return replace(changed, work_split=WorkSplit(microbatches=tuple(counts)))


def _with_fewest_microbatches(plan: ResolvedPlan) -> ResolvedPlan:
    """Reduce the number of micro-batches as far as predicted memory is unchanged.

    A replica that runs more micro-batches than another one still does.
    """
    pp_size = plan.parallelism.pipeline
    full_counts = plan.microbatches_per_replica
    fewest, step = find_microbatch_steps(plan.parallelism)
    extra_by_count = {count: n * step for n, count in enumerate(sorted(set(full_counts)))}
    target_peaks = _predict_peak_memory(plan)
    # Pin this key, so that the smaller batch cannot change its default.
    pinned_keys = {"training.gradient_precision": plan.training.gradient_precision}
    for num_microbatches in range(max(pp_size, 2), max(full_counts), pp_size):
        if num_microbatches < fewest:
            continue
        counts = [min(count, num_microbatches + extra_by_count[count]) for count in full_counts]
        with suppress(PlanError):  # too few for the plan's other settings
            overrides = {"batch.global": sum(counts) * plan.batch.micro, **pinned_keys}
            short_plan = _override_plan_keys(plan, overrides, counts)
            if _predict_peak_memory(short_plan) == target_peaks:
                return short_plan
    return plan


def _predict_peak_memory(plan: ResolvedPlan) -> list[Bytes]:
    """Return the peak of each pipeline rank of the replica with the most micro-batches."""
    job = schedule_plan(plan)
    counts = plan.microbatches_per_replica
    job = job.with_schedule(list_replica_schedules(job)[counts.index(max(counts))])
    ranks = range(plan.parallelism.pipeline)
    return [round(find_peak(job, ranks=(rank,)).breakdown.allocated) for rank in ranks]
