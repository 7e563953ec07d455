"""Compare a plan's predicted collectives and memory with its exported job in the real library."""

from __future__ import annotations

import os
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from importlib import import_module
from typing import Any, NamedTuple

from rehearsal.calibration.backend.errors import ExecutionError, UnrunnableError
from rehearsal.calibration.backend.library_validation.collectives import (
    CollectiveComparison,
    compare_large_collectives,
    count_rank_calls,
    has_similar_bytes,
    small_message_limit,
)
from rehearsal.calibration.backend.library_validation.mock_job import (
    MockMemory,
    build_mock_plan,
    compare_memory,
    count_measured_calls,
    iter_mock_findings,
)
from rehearsal.calibration.backend.library_validation.support import find_versions, select_runner
from rehearsal.calibration.backend.plan_support.plan_key_support import (
    KeyChange,
    format_key_changes,
    iter_key_overrides,
)
from rehearsal.calibration.backend.validating.dry_run import DryRunValidation, shorten_step
from rehearsal.calibration.backend.validating.memory_comparison import MemoryComparison
from rehearsal.calibration.mock_gpu.build import find_missing_prerequisite
from rehearsal.calibration.one_rank.memory_check import check_memory
from rehearsal.calibration.one_rank.requirements import check_requirements
from rehearsal.simulator.errors import PlanError, RehearsalError
from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.interop.exporting.export_job import get_plan_value
from rehearsal.simulator.interop.exporting.exporter import build_file
from rehearsal.simulator.interop.exporting.mock_support import can_check_on_mock, match_script
from rehearsal.simulator.interop.exporting.one_rank import OneRankJob, build_full_depth_job
from rehearsal.simulator.output.findings.answer import frame_report
from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.simulator.output.findings.collection import Findings
from rehearsal.simulator.output.reporting.text_layout import wrap_line
from rehearsal.simulator.planning.hardware.node_devices import (
    has_mixed_devices,
    with_uniform_device,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_source import PlanSource, to_plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.peak_memory import find_device_peaks
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import automatic_values, resolve_plan
from rehearsal.simulator.prediction.results.step_breakdown import CallCounts
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.process.progress import Progress
from rehearsal.units import Bytes, format_memory, format_quantity

_PEAK_TOLERANCE = 0.05
_NO_ALLOCATOR_NOTE = "fake tensors have no allocator and cannot be OOM"
_FALLBACK_NOTE = (
    "the peaks are not comparable: the prediction assumes the GPU kernels of {packages}, and here"
    " Transformers runs a fallback that saves far more"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class LibraryValidation:
    """A plan's prediction next to one rank's step in the real library.

    Fields:
        versions: Of the packages that ran.
        predicted, measured: The rank's calls by pattern, axis and size.
        small_limit: Collectives up to this size are counted but not compared [B].
        changes: Plan keys overridden in both the run and the prediction.
        caveats: Known reasons why this run differs from one on GPUs.
        mock: The allocator's results on the mock GPU; None on fake tensors.
    """

    name: str
    versions: Mapping[str, str]
    predicted: CallCounts
    measured: CallCounts
    small_limit: Bytes
    peak_memory: MemoryComparison
    changes: tuple[KeyChange, ...]
    caveats: tuple[Finding, ...] = ()
    mock: MockMemory | None = None

    @property
    def collectives(self) -> tuple[CollectiveComparison, ...]:
        """The large collectives, by pattern and axis."""
        return compare_large_collectives(self.predicted, self.measured, self.small_limit)

    @property
    def is_comm_as_predicted(self) -> bool:
        """Whether all large collectives equal the prediction; on the mock GPU, within 2 %."""
        return all(map(self._is_as_predicted, self.collectives))

    def _is_as_predicted(self, comparison: CollectiveComparison) -> bool:
        if self.mock is None:
            return comparison.is_equal
        # DeepSpeed groups its calls by the timing of its prefetches, so only bytes are compared.
        total = sum(each.measured.bytes for each in self.collectives)
        return has_similar_bytes(comparison.measured.bytes, comparison.predicted.bytes, total)

    def _count_small(self, calls: CallCounts) -> int:
        return sum(count for (*_, size), count in calls.items() if size <= self.small_limit)

    def to_json(self) -> dict[str, Any]:
        """Return the result as JSON-serializable data."""
        sides = {}
        for side, calls in (("predicted", self.predicted), ("measured", self.measured)):
            rows = (getattr(comparison, side) for comparison in self.collectives)
            ledger = [asdict(row) for row in rows if row.count]
            sides[side] = {"ledger": ledger, "small_calls": self._count_small(calls)}
        return {
            "plan": self.name,
            "ledger_equal": self.is_comm_as_predicted,
            "versions": dict(self.versions),
            **sides,
            "small_limit_bytes": self.small_limit,
            "peak": self.peak_memory.to_json(),
            "changed_keys": [change._asdict() for change in self.changes],
            "notes": [*map(describe_finding, self.caveats)],
            "mock": self.mock and self.mock.to_json(),
            "findings": self.findings.to_json(),
        }

    @property
    def findings(self) -> Findings:
        """The verdicts on the memory and the collectives, and the caveats."""
        tolerance = "in bytes, within 2 %" if self.mock else "in bytes and call counts"
        outcome = "equal to" if self.is_comm_as_predicted else "UNEQUAL to"
        verdicts = [self.mock.format_verdict()] if self.mock else []
        verdicts.append(f"large collectives: {outcome} the prediction {tolerance}")
        findings = [Finding("verdict", verdict) for verdict in verdicts]
        return Findings(merge_findings([*findings, *self.caveats]))

    def text(self) -> str:
        """Format the report: peak memory, and each collective as predicted and as issued."""
        versions = ", ".join(f"{package} {version}" for package, version in self.versions.items())
        place = "on fake tensors"
        peaks = {"peak tensor memory": self.peak_memory}
        tensors = []
        # A run on the mock GPU also has the allocator's reserved memory and its largest tensors.
        if mock := self.mock:
            place = "on the mock GPU"
            peaks = {"peak allocated": self.peak_memory, "peak reserved": mock.reserved}
            tensors = [*mock.format_tensors(), ""]

        # The table lists the peaks, each large collective, and one count of all small ones.
        rows: list[tuple[str, ...]] = [("", "predicted", "measured", "")]
        for label, peak in peaks.items():
            rows.append((label, *map(format_memory, peak), f"{100 * peak.error:+.1f} %"))
        for collective in self.collectives:
            remark = "" if self._is_as_predicted(collective) else "UNEQUAL"
            rows.append((*_format_collective(collective), remark))
        small_label = f"collectives up to {format_quantity(self.small_limit, 'B')}"
        small_counts = [str(self._count_small(calls)) for calls in (self.predicted, self.measured)]
        rows.append((small_label, *small_counts, "not compared"))

        lines = [
            *("{:<30}{:>20}{:>20}  {}".format(*row).rstrip() for row in rows),
            "",
            *tensors,
            *format_key_changes(self.changes),
        ]
        title = wrap_line(f"{self.name}: rank 0 {place}, in {versions}")
        return frame_report("\n".join(lines).rstrip(), self.findings, title)

    def __str__(self) -> str:
        """Return the report."""
        return self.text()


def _format_collective(comparison: CollectiveComparison) -> tuple[str, ...]:
    totals = (
        f"{format_quantity(row.bytes, 'B')} in {row.count}" if row.count else "none"
        for row in comparison
    )
    return f"{comparison.measured.op} {comparison.measured.axis}", *totals


class _FakeTensorJob(NamedTuple):
    """An exported script, and the sibling module that runs it on fake tensors."""

    script: str
    module: str
    versions: Mapping[str, str]


class _ExportedJob(NamedTuple):
    """A plan that passed all checks, with its job for the mock GPU or for fake tensors."""

    plan: ResolvedPlan
    changes: tuple[KeyChange, ...]
    job: OneRankJob | _FakeTensorJob
    caveats: tuple[Finding, ...] = ()


def validate_in_library(plan: PlanSource) -> LibraryValidation:
    """Run a plan's exported job in its training library without a GPU, and compare.

    This is `simulate validate plan.toml --library`. One rank runs at full size on the mock GPU, or
    else on fake tensors. Print the result, or read its `findings`, `is_comm_as_predicted`,
    `peak_memory`, `mock.oom_step` or `to_json()`.

    Args:
        plan: as for `simulate`. Its `training.library` selects Transformers with
            accelerate or DeepSpeed, or torchtitan.

    Raises:
        PlanError: names each key that cannot be exported or run.
        RehearsalError: the library is not installed, or it failed.

    >>> validate_in_library("plan.toml").peak_memory.error  # doctest: +SKIP
    """
    name = os.fspath(plan) if isinstance(plan, str | os.PathLike) else "plan"
    return validate_plans([(name, to_plan(plan))]).runs[0]


def validate_plans(plans: Sequence[tuple[str, Plan]]) -> DryRunValidation[LibraryValidation]:
    """Run named plans in their libraries, after checking that all of them can run."""
    jobs = [(name, _export(plan)) for name, plan in plans]
    validations: list[LibraryValidation] = []
    with Progress("running in the library", len(jobs)) as progress:
        for name, job in jobs:
            progress.update(len(validations), name)
            validations.append(_run(name, job))
    return DryRunValidation(validations, "library")


def _export(plan: Plan) -> _ExportedJob:
    plan, device_changes = _move_to_fullest_gpu(plan)
    matched, values = match_script(resolved := resolve_plan(plan))
    reason = "the script's kernel has about the same predicted memory"
    changes = [KeyChange(key, get_plan_value(resolved, key), values[key], reason) for key in values]
    job = _select_job(plan, matched)
    return job._replace(changes=(*device_changes, *changes, *job.changes))


def _move_to_fullest_gpu(plan: Plan) -> tuple[Plan, tuple[KeyChange, ...]]:
    """Return a mixed plan on the GPU type that is closest to OOM, since only one rank runs."""
    if plan.synchronization.spec.has_independent_workers or not has_mixed_devices(plan.cluster):
        return plan, ()
    resolved = resolve_plan(plan)
    peaks = find_device_peaks(resolved)
    name = max(peaks, key=lambda name: peaks[name].utilization)
    reason = "one rank runs, on the GPU type that is closest to OOM"
    change = KeyChange("cluster.device", list(peaks), name, reason)
    return with_uniform_device(resolved.source, name), (change,)


def _select_job(plan: Plan, resolved: ResolvedPlan) -> _ExportedJob:
    if not can_check_on_mock(resolved):
        return _export_for_fake_tensors(plan, resolved)
    if missing := find_missing_prerequisite():
        remedy = f"the mock GPU needs {missing}"
        job = _export_for_fake_tensors(plan, resolved, hint=remedy)
        return job._replace(caveats=(Finding("warning", f"{_NO_ALLOCATOR_NOTE}; {remedy}"),))
    try:
        return _export_for_mock(resolved)
    except (PlanError, UnrunnableError) as error:
        # Fake tensors need fewer packages, and run models that torchtitan has no flavor of.
        with suppress(RehearsalError):
            note = f"{_NO_ALLOCATOR_NOTE}; for the mock GPU, {' '.join(str(error).split())}"
            return _export_for_fake_tensors(plan, resolved)._replace(
                caveats=(Finding("warning", note),)
            )
        raise


def _export_for_mock(resolved: ResolvedPlan) -> _ExportedJob:
    short_plan = build_mock_plan(resolved)
    changes = list[KeyChange]()
    if short_plan.batch.global_ != resolved.batch.global_:
        reason = f"{short_plan.num_microbatches} micro-batches have the same predicted memory"
        sizes = resolved.batch.global_, short_plan.batch.global_
        changes.append(KeyChange("batch.global", *sizes, reason))
    mock_job = build_full_depth_job(short_plan)
    check_requirements(mock_job.description["requirements"])
    full_length = Finding("note", "all samples have the full length", key="batch.mean_length")
    caveats = (full_length,) if resolved.batch.mean_length else ()
    return _ExportedJob(short_plan, tuple(changes), mock_job, caveats)


def _export_for_fake_tensors(plan: Plan, resolved: ResolvedPlan, hint: str = "") -> _ExportedJob:
    runner = select_runner(resolved, hint)
    # Fake tensors have no scores to route by, and the recorded step must not evaluate.
    router_keys = ("parallelism.expert_imbalance",) if resolved.parallelism.expert > 1 else ()
    if changes := tuple(iter_key_overrides(plan, (*router_keys, "batch.evaluation"))):
        overrides = {change.key: change.used for change in changes}
        resolved = resolve_plan(plan.replace({**automatic_values(resolved), **overrides}))
    short_plan, batch_changes = shorten_step(resolved)
    script = build_file(short_plan.source, runner.export_format, runs_kernels=False)
    job = _FakeTensorJob(script, runner.module, find_versions(resolved, runner))
    return _ExportedJob(short_plan, changes + batch_changes, job)


def _run(name: str, exported: _ExportedJob) -> LibraryValidation:
    plan = exported.plan
    caveats = list(exported.caveats)
    mock = None
    prediction = predict(plan, engine="analytical")
    memory = prediction.memory
    if isinstance(exported.job, _FakeTensorJob):
        versions = exported.job.versions
        calls, peak_bytes = _run_on_fake_tensors(name, plan, exported.job)
        # Fake tensors run no kernels, so they allocate no convolution workspace.
        peak = MemoryComparison(memory.allocated - memory.workspace, peak_bytes)
    else:
        # The mock GPU withholds the memory that is predicted to lie outside torch's allocator.
        set_aside = min(memory.overhead + memory.host, prediction.memory_device.memory)
        try:
            check = check_memory(exported.job, plan.built_cluster.device, set_aside)
        except ExecutionError as error:
            raise ExecutionError(f"{name}: the job failed on the mock GPU: {error}") from error
        requirements = exported.job.description["requirements"]
        packages = [requirement["name"].split()[0] for requirement in requirements] + ["torch"]
        installed = check.environment
        versions = {package: installed[package] for package in packages if package in installed}
        calls = count_measured_calls(plan, check)
        peak = MemoryComparison(memory.allocated, check.findings.allocated_bytes)
        mock = compare_memory(plan, memory, prediction.fits, check)
        caveats += iter_mock_findings(plan, mock, check)
    if _has_scan(plan):
        packages_text = " and ".join(prediction.required_packages) or "Mamba and linear attention"
        caveats.append(Finding("warning", _FALLBACK_NOTE.format(packages=packages_text)))
    elif abs(peak.error) > _PEAK_TOLERANCE:
        size = f"{100 * abs(peak.error):.1f} % too {'high' if peak.error > 0 else 'low'}"
        text = f"the predicted peak is {size} for these releases; rely on the measured one"
        caveats.append(Finding("memory", text, figures={"error": peak.error}))
    return LibraryValidation(
        name=name,
        versions=versions,
        predicted=count_rank_calls(build_job(plan)),
        measured=calls,
        small_limit=small_message_limit(plan),
        peak_memory=peak,
        changes=exported.changes,
        caveats=tuple(caveats),
        mock=mock,
    )


def _run_on_fake_tensors(
    name: str, plan: ResolvedPlan, job: _FakeTensorJob
) -> tuple[CallCounts, Bytes]:
    try:
        # The libraries' warnings address authors of training code, not our users.
        with warnings.catch_warnings(action="ignore"):
            # Imported by name, because it loads torch.
            step = import_module(f"{__package__}.{job.module}").run_job(plan, job.script)
    except RehearsalError:
        raise
    except Exception as error:
        reason = str(error).strip().partition("\n")[0]
        library = next(iter(job.versions))
        message = f"{name}: {library} failed on fake tensors: {type(error).__name__}: {reason}"
        raise ExecutionError(message) from error
    return step.calls, step.peak_bytes


def _has_scan(plan: ResolvedPlan) -> bool:
    return any(op.name == "state" for layer in plan.built_model.layers for op in layer.operators)
