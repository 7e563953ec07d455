"""Read a run of the real backend, as `simulate run` and `simulate validate` write it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, get_args

from rehearsal.calibration.backend.plan_support.plan_as_run import (
    EXPORT_ADVICE,
    adapt_plan,
    compare_jobs,
    replays_messages,
)
from rehearsal.calibration.backend.processes.cpu_load import CoreSupply
from rehearsal.calibration.backend.validating.hardware_match import compare_hardware
from rehearsal.calibration.from_training.measurement import (
    TrainingMeasurement,
    UnusableMeasurementError,
    check_finite,
    reject_mock_device,
)
from rehearsal.simulator.api import simulate
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.interop.logs.step_records import LoggedSetting
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.rollout.generators import get_rollout
from rehearsal.simulator.profiles.step_components import (
    PHASE_PARAMETERS,
    KernelClass,
    TimedComponent,
)
from rehearsal.units import Seconds

_NUMBER_KEYS = ("step_time_s", "samples_per_s", "world_size", "memory_reserved_bytes")


def measure_execution(
    execution: Mapping[str, Any], plan: ResolvedPlan, label: str = ""
) -> TrainingMeasurement:
    """Return a run's measurement, with the job that the backend ran for the plan.

    Args:
        label: Tells the run from others in its file.

    Raises:
        UnusableMeasurementError: It is a prediction, has no real times, or is of another job.
    """
    check_finite(execution, _NUMBER_KEYS)
    if execution.get("engine") != "torch":
        raise UnusableMeasurementError("is a prediction", "pass the JSON of `simulate run`")
    environment = execution.get("environment", {})
    reject_mock_device(environment.get("device", ""))
    if execution.get("ranks_per_gpu", 1) > 1:
        raise UnusableMeasurementError(
            "is of ranks that shared a GPU, whose times mean nothing",
            "run the plan with one GPU per rank, or measure `simulate export PLAN --one-rank`",
        )
    if ("phases" in execution) != bool(plan.source.rollout):
        problem = "is a run of RL" if "phases" in execution else "is no run of RL"
        raise UnusableMeasurementError(f"{problem}, unlike the plan", "pass the plan of that run")

    notes: list[str] = []
    is_timed = execution.get("compute") == "timed"
    if is_timed:
        notes.append("the run replayed predicted kernel times, so it says nothing about the device")
    if "nodes" in execution and execution["nodes"] is None:
        notes.append("the run's network was emulated")
    devices = "" if is_timed else execution.get("rank_devices") or environment.get("device", "")
    if differences := compare_hardware(plan, devices, execution.get("nodes")):
        notes.append(f"its time is not that of the plan's hardware: it {'; it '.join(differences)}")
    defect = find_core_defect(execution)
    if not defect and (cores := _read_core_shortage(execution)):
        notes.append(f"its time may be too long, as {cores.describe()}")

    changed_keys = {change["key"]: change["used"] for change in execution.get("changed_keys", ())}
    as_run = None
    if changed_keys or environment.get("attention"):
        adapted = adapt_plan(
            plan.source,
            changed_keys,
            is_replay=replays_messages(plan.source, execution.get("compute")),
            chosen_keys=execution.get("chosen_keys"),
            attention_kernel=environment.get("attention"),
        )
        as_run = resolve_plan(adapted)
        notes += _describe_job(plan, as_run)

    # What the allocator reserves for eager kernels says little about fused ones.
    has_other_kernels = "model.kernels" in changed_keys and not plan.source.rollout
    reserved = None if has_other_kernels else execution.get("memory_reserved_bytes")
    step_time = float(execution["step_time_s"])
    measurement = TrainingMeasurement(
        step_time=step_time,
        origin=f"{label or '`simulate run`'}, median of {len(execution['step_times_s'])} steps",
        reserved_bytes=float(reserved) if reserved else None,
        components=_read_kernel_times(execution, plan),
        is_backend=not differences,
        plan=as_run,
        notes=tuple(notes),
        defect=defect,
        settings={
            "cluster": LoggedSetting(execution["world_size"]),
            "batch.global": LoggedSetting(round(execution["samples_per_s"] * step_time)),
        },
    )
    return (
        _with_phases(measurement, execution["phases"], plan) if plan.source.rollout else measurement
    )


def find_core_defect(execution: Mapping[str, Any]) -> PlanIssue | None:
    """Return why a run that lacked its CPU cores cannot be fitted; None for any other run."""
    cores = _read_core_shortage(execution)
    # A result from before `got_cores` could be fitted when it was stored, and so it still can.
    if cores is None or "got_cores" not in execution:
        return None
    problem = f"has a step time that may be too long, as {cores.describe()}"
    hint = "run it again on an idle machine with a core for each rank"
    return PlanIssue("measurement", problem, hint)


def _read_core_shortage(execution: Mapping[str, Any]) -> CoreSupply | None:
    if not execution.get("cores"):
        return None
    cores = CoreSupply(**execution["cores"])
    return cores if cores.is_short else None


def _describe_job(plan: ResolvedPlan, as_run: ResolvedPlan) -> Iterator[str]:
    yield "fitted to the plan as it ran, with the keys that the backend changes"
    gap = compare_jobs(plan.source, simulate(as_run.source))
    if gap and gap.is_large:
        yield f"predicted {gap.as_run}; as written, {gap.as_written}"
        yield EXPORT_ADVICE


def _read_kernel_times(
    execution: Mapping[str, Any], plan: ResolvedPlan
) -> dict[TimedComponent, Seconds]:
    """Return a GPU's time by class of kernels, which tells its GEMMs from the eager kernels."""
    times = execution.get("kernel_times_s", {})
    check_finite(times, list(times), "kernel_times_s.")
    check_finite(execution, ["overlapped_fraction"])
    # A prediction adds the slowdown from overlapped communication itself.
    slowdown = plan.profile.overlap_slowdown
    overlapped = min(max(float(execution.get("overlapped_fraction", 0.0)), 0.0), 1.0)
    share = 1 - overlapped * slowdown / (1 + slowdown)
    return {name: share * times[name] for name in get_args(KernelClass) if times.get(name, 0) > 0}


def _with_phases(
    measurement: TrainingMeasurement, times: Mapping[str, Any], plan: ResolvedPlan
) -> TrainingMeasurement:
    """Add the phases of a real RL run, whose sizes count the generators and all updates."""
    check_finite(times, list(times), "phases.")
    phases = {name: float(times[f"{name}_s"]) for name in PHASE_PARAMETERS}
    rollout = get_rollout(plan)
    num_prompts = measurement.settings["batch.global"].value // rollout.samples_per_prompt
    settings = {
        "cluster": LoggedSetting(measurement.settings["cluster"].value - rollout.gpus),
        "rollout.prompts": LoggedSetting(num_prompts),
    }
    return replace(
        measurement, phases={name: t for name, t in phases.items() if t > 0}, settings=settings
    )
