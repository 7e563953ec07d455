"""Run scaled-down plans for `simulate validate --shrink`, and format the report."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from rehearsal.calibration.backend.benchmarks import (
    BenchmarkResult,
    list_result_findings,
    validate_plan,
)
from rehearsal.calibration.backend.errors import UnrunnableError, require_torch
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.measuring.execution_report import (
    format_changes,
    format_environment,
    list_run_findings,
)
from rehearsal.calibration.backend.plan_support.plan_key_support import KeyChange
from rehearsal.calibration.backend.processes.launch import detect_launch
from rehearsal.calibration.backend.shrinking.local_hardware import (
    DEFAULT_PROFILE,
    Hardware,
    detect_cpus,
    detect_hardware,
    find_local_profile,
)
from rehearsal.calibration.backend.shrinking.shrink_plan import ShrunkPlan, shrink_plan
from rehearsal.calibration.backend.training.training_task import DeviceName
from rehearsal.calibration.backend.validating.hardware_match import (
    compare_sharing,
    list_hardware_findings,
)
from rehearsal.calibration.backend.validating.validation import (
    ExecutionComparison,
    combine_loss_verdicts,
    format_comm_table,
    format_comparison_table,
)
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.findings.answer import frame_report
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import PlanFile
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.similarity_search.plan import SimilaritySearchPlan
from rehearsal.units import format_quantity

_PROFILE_KEYS = {"cluster.fabric", "cluster.shared_cores"}


@dataclass(frozen=True, slots=True)
class ShrunkExecution:
    """A plan scaled down to this machine, with its name and its validation result."""

    name: str
    shrunk: ShrunkPlan
    result: ExecutionComparison | BenchmarkResult

    @property
    def is_finite(self) -> bool:
        """Whether no loss is NaN or infinite."""
        result = self.result
        losses = result.measured.losses if isinstance(result, ExecutionComparison) else ()
        return all(map(math.isfinite, losses))

    def to_json(self) -> dict[str, Any]:
        """Return the result and the reduced keys; `error` needs a calibration profile."""
        profile = self.shrunk.profile
        document = {"plan": self.name, **self.result.to_json()}
        if profile is None and "error" in document:
            document["error"] = None
        return document | {
            "profile": profile and str(profile),
            "reduced_keys": [change._asdict() for change in self.shrunk.changes],
        }

    def list_findings(self) -> list[Finding]:
        """Return the findings of the run; without a profile, how to get one."""
        result = self.result
        if self.shrunk.profile:
            return list_result_findings(self.name, result)
        findings = _list_calibration_findings(self.shrunk)
        if isinstance(result, ExecutionComparison):
            # No profile would make the times of a shared GPU comparable.
            sharing = compare_sharing(result.measured.ranks_per_gpu)
            findings = list_hardware_findings(self.name, sharing) or findings
            findings += list_run_findings(result.measured)
        return findings

    def text(self) -> str:
        """Format the reduced plan keys, followed by the prediction and the measurement."""
        shrunk = self.shrunk
        result = self.result
        verb = "reduced to" if shrunk.changes else "unreduced on"
        header = f"{self.name}, {verb} {shrunk.hardware}:"
        lines = [header, *(f"  {change}" for change in shrunk.changes), ""]
        if shrunk.profile is None:
            lines += _format_without_prediction(result)
        elif isinstance(result, ExecutionComparison):
            lines += [f"predicted with {shrunk.profile}", "", format_comparison_table(result)]
        else:
            lines += [f"predicted with {shrunk.profile}", "", result.format_comparison()]
        if isinstance(result, ExecutionComparison) and (losses := result.measured.losses):
            lines.append(f"{'loss of the timed run':<24}{losses[0]:.4g} → {losses[-1]:.4g}")
        return frame_report("\n".join(lines), self.list_findings())


@dataclass(frozen=True, slots=True)
class ShrunkValidation:
    """The results of `simulate validate --shrink` for several plans."""

    runs: Sequence[ShrunkExecution]

    @property
    def is_comm_as_predicted(self) -> bool:
        """Whether every plan's communication equals its prediction."""
        return all(execution.result.is_comm_as_predicted for execution in self.runs)

    @property
    def is_finite(self) -> bool:
        """Whether all losses are finite."""
        return all(execution.is_finite for execution in self.runs)

    @property
    def comparisons(self) -> list[ExecutionComparison]:
        """The prediction and the real run of each training plan, without the benchmarks."""
        return [
            execution.result
            for execution in self.runs
            if isinstance(execution.result, ExecutionComparison)
        ]

    @property
    def are_losses_equal(self) -> bool | None:
        """Whether all losses equal a single process's; None if none were compared."""
        return combine_loss_verdicts(self.comparisons)

    def to_json(self) -> dict[str, Any]:
        """Return the results as JSON-serializable data."""
        plans = [execution.to_json() for execution in self.runs]
        return {
            "ledger_equal": self.is_comm_as_predicted,
            "losses_equal": self.are_losses_equal,
            "plans": plans,
        }

    def list_findings(self) -> list[Finding]:
        """Return the findings of each plan's run."""
        return [finding for execution in self.runs for finding in execution.list_findings()]

    def text(self) -> str:
        """Format one report per plan."""
        return "\n\n".join(execution.text() for execution in self.runs)


def validate_shrunk(
    plans: Sequence[tuple[str, PlanFile]],
    options: ExecutionOptions,
    *,
    device: DeviceName | None = None,
    profile: Path | None = None,
) -> ShrunkValidation:
    """Scale each plan down to fit this machine, then simulate and execute it.

    Args:
        device: Replaces `options.device`. Defaults to GPUs if their memory holds all ranks, and
            otherwise to CPUs.
        profile: Calibration file. Defaults to `machine.toml` or the plan's `cluster.device`.

    Raises:
        UnrunnableError: A launcher is active, or the profile is of another machine.
        PlanError: No reduced plan can run.
    """
    require_torch()
    if detect_launch() is not None:
        raise UnrunnableError("--shrink starts its own ranks; run it without torchrun or srun")
    hardware_options = detect_hardware(device)
    if profile and not any(
        find_local_profile([profile], hardware.device) for hardware in hardware_options
    ):
        raise UnrunnableError(
            f"--profile {profile} was not measured on this machine and device; write"
            " one with `simulate calibrate`"
        )
    shrunk_plans = [
        (name, _shrink_to_first_fit(name, plan, hardware_options, profile)) for name, plan in plans
    ]
    executions = []
    for name, shrunk in shrunk_plans:
        execution_options = replace(options, device=shrunk.hardware.device, is_shrunk=True)
        executions.append(
            ShrunkExecution(name, shrunk, validate_plan(name, shrunk.plan, execution_options))
        )
    return ShrunkValidation(executions)


def _shrink_to_first_fit(
    name: str, plan: PlanFile, hardware_options: Sequence[Hardware], profile: Path | None
) -> ShrunkPlan:
    """Scale a plan down for the first hardware with room for its ranks, or else for the last."""
    cluster = plan.cluster  # type: ignore[attr-defined]
    profile_paths = [profile] if profile else [DEFAULT_PROFILE, Path(cluster.device)]
    if isinstance(plan, SimilaritySearchPlan):  # calibration does not time Faiss
        hardware_options = [detect_cpus()]
        profile_paths = []
    full_plan = resolve_plan(plan) if isinstance(plan, Plan) else plan
    for hardware in hardware_options:
        try:
            shrunk = shrink_plan(full_plan, hardware)
        except PlanError as error:
            raise PlanError(error.faults, name) from None
        small_plan: Any = shrunk.plan
        has_threads = isinstance(small_plan, Plan) and small_plan.synchronization.has_threads
        if not has_threads and hardware.has_room_for(small_plan.cluster.num_devices):
            break
    local_profile = find_local_profile(profile_paths, hardware.device)
    if local_profile is None:
        return shrunk
    try:
        profiled_plan = shrink_plan(full_plan, hardware, local_profile)
    except PlanError:  # it lacks the plan's precision, which the report explains
        return shrunk
    return (
        profiled_plan if _list_job_changes(profiled_plan) == _list_job_changes(shrunk) else shrunk
    )


def _list_job_changes(shrunk: ShrunkPlan) -> list[KeyChange]:
    """Return the changes without those to the keys that a local profile sets."""
    return [change for change in shrunk.changes if change.key not in _PROFILE_KEYS]


def _format_without_prediction(result: ExecutionComparison | BenchmarkResult) -> list[str]:
    """Format only the measurement; times predicted for other hardware mean nothing."""
    if not isinstance(result, ExecutionComparison):
        verdict = "equal" if result.is_comm_as_predicted else "UNEQUAL"
        return [result.text(), f"communication: {verdict} to the prediction"]
    measured = result.measured
    step_time = f"{'measured step time':<24}{format_quantity(measured.step_time_s, 's')}"
    return [
        *((step_time,) if measured.has_real_times else ()),
        *format_environment(measured),
        *result.format_rollout(),
        *format_changes(measured),
        *result.losses.format_lines(),
        *format_comm_table(measured.comm_table, result.comm_mismatches),
    ]


def _list_calibration_findings(shrunk: ShrunkPlan) -> list[Finding]:
    plan = shrunk.plan
    if isinstance(plan, SimilaritySearchPlan):
        key = "similarity_search.scan_rate"
        return [Finding("next step", f"to predict this machine, set {key} as measured", key=key)]
    precision = plan.training.precision if isinstance(plan, Plan) else "fp32"
    if shrunk.hardware.device == "cuda":
        flags = " --device cuda"
    elif precision == "fp32":
        flags = " --format fp32"
    else:
        flags = f" --format fp32 --format {precision}"
    # Without --out, an existing file with other measurements would keep this name.
    command = f"simulate calibrate{flags} --out {DEFAULT_PROFILE}"
    verdict = f"times are not compared: there is no {precision} profile of this machine"
    return [
        Finding("verdict", verdict),
        Finding("next step", f"write {DEFAULT_PROFILE}", command=command),
    ]
