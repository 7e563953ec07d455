"""Fit a calibration profile to measured training runs and optional nccl-tests logs."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from math import log
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import tomlkit

from rehearsal.calibration.from_run.measurement_reader import MeasurementSource, read_measurement
from rehearsal.calibration.from_run.next_run import scale_up_plan, suggest_next_run, vary_plan
from rehearsal.calibration.from_run.posterior import (
    MeasuredRun,
    Posterior,
    fit_posterior,
    make_measured_run,
)
from rehearsal.calibration.from_run.result import CalibratedStep, Calibration
from rehearsal.calibration.nccl_tests import links
from rehearsal.simulator.errors import PlanError, PlanIssue, RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.profile_selection import select_profile
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.text.toml_writer import TomlMatrix, to_toml
from rehearsal.simulator.prediction.intervals.calibration_narrowing import (
    get_calibration_runs,
    site_variances,
)
from rehearsal.simulator.prediction.intervals.sensitivity import (
    compute_sensitivities,
    link_parameters,
    profile_with_parameters,
    step_time_with_profile,
)
from rehearsal.simulator.prediction.memory.peak import find_step_peak
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.prediction.step.job import partition_plan
from rehearsal.simulator.pricing.link_calibration import RDMA_KINDS
from rehearsal.topologies.calibrated_runs import CalibratedRuns
from rehearsal.topologies.layers import ParameterValues, default_parameter_values, layer_parameters
from rehearsal.topologies.profile_file import MAX_FILE_SIZE, is_toml_path, load_profile
from rehearsal.topologies.profile_schema import PROFILE_FORMAT_VERSION
from rehearsal.topologies.text_files import decode_text, read_bytes
from rehearsal.topologies.units import Bytes, Ratio, Seconds, format_quantity

_MIN_RELEVANT_STD: Ratio = 0.025  # relative, in the target's step time
_ERROR_SOURCE = "the request"

_MAX_PLAUSIBLE_RATIO: Ratio = 1.5  # in either direction
_MIN_SLOWDOWN: Ratio = 1.15  # of a cause worth suggesting
_MAX_CAUSES = 3
_UNMODELLED_CAUSES = (
    "a slow data loader, or one throttled GPU (nvidia-smi -q -d PERFORMANCE);"
    " `simulate compare PLAN TRACE.json` shows where the time goes"
)
_TOO_FAST_CAUSES = (
    "the time is that of a micro-batch, not of an optimizer step",
    "samples are shorter than model.sequence_length",
    "the plan has another model, precision or recomputation than the run",
)

_MAX_ALLOCATOR_OVERHEAD: Ratio = 0.25  # more cannot be fragmentation
_PEAK_TOLERANCE: Ratio = 0.05

_PROFILE_BASIS_NOTE = "parameters fitted to measured runs"
_PROFILE_HEADER_LINES = (
    "Written by `simulate calibrate --from-run`.",
    "Set cluster.profile to this file to use it.",
)


def calibrate(
    runs: Iterable[tuple[Plan | str | os.PathLike[str], MeasurementSource]],
    *,
    target: Plan | None = None,
) -> Calibration:
    """Fit the software and site parameters of a profile to measured runs.

    The result extends the plans' own profile. If that was calibrated before, its runs
    are fitted again with the new ones; a new run replaces an old one of the same plan.

    Args:
        runs: pairs of a plan, or its path, and a measurement: a step time in seconds,
            a text such as `"4.1 s"` or `"4.1 s, 62 GiB"`, or the path of a training
            log, a profiler trace or the JSON of `simulate run`.
        target: the job to predict later, for which a next run is suggested. Default:
            the largest run on 32 times the nodes.

    Raises:
        PlanError: a measurement is unreadable or contradicts its plan, or the plans
            differ in their device or profile.

    >>> calibrate([("plan.toml", "4.1 s")]).save("site.toml")  # doctest: +SKIP
    """
    plans_and_measurements = [
        (
            _check_and_resolve(plan if isinstance(plan, Plan) else Plan.load(plan)),
            measurement_source,
        )
        for plan, measurement_source in runs
    ]
    resolved_target = _check_and_resolve(target) if target else None
    _check_plans([plan for plan, _ in plans_and_measurements], resolved_target)
    new_runs, notes = [], []
    for plan, measurement_source in plans_and_measurements:
        measurement = read_measurement(measurement_source, plan)
        name = f"{Path(str(measurement_source)).name}: " * (measurement.origin != "given")
        peaks = {"reserved": measurement.reserved_bytes, "used": measurement.used_bytes}
        new_runs.append(
            make_measured_run(plan, measurement.step_time, name + measurement.origin, **peaks)
        )
        notes += [name + note for note in measurement.notes]
    first_plan = new_runs[0].plan
    name = get_profile_name(first_plan)
    previous_runs = get_calibration_runs(load_profile(name), first_plan.built_cluster.device)
    new_plans = {run.record.plan for run in new_runs}
    retained_runs = [
        run for run in _load_stored_runs(previous_runs, name) if run.record.plan not in new_plans
    ]
    return _fit_runs([*retained_runs, *new_runs], resolved_target, notes)


def refit_with_links(profile: Path, logs: Sequence[Path], changes: Sequence[str]) -> Calibration:
    """Fit a calibrated profile's links to nccl-tests logs, then refit it to its stored runs.

    Without the refit, a slow network would count twice: in the new link constants and in the
    parameters fitted earlier.
    """
    with TemporaryDirectory() as folder:
        links_path, merged_path = Path(folder, "links.toml"), Path(folder, "merged.toml")
        links.command(logs, links_path, changes)
        merged_path.write_text(merge_links(profile, links_path), encoding="utf-8")
        previous_runs = load_profile(str(profile)).calibration
        return _fit_runs(_load_stored_runs(previous_runs, str(merged_path)), None, [])


def _fit_runs(
    runs: Sequence[MeasuredRun], target: ResolvedPlan | None, notes: list[str]
) -> Calibration:
    first_plan = runs[0].plan
    profile = load_profile(get_profile_name(first_plan))
    # Start from the original priors; earlier posteriors would count the stored runs twice.
    prior_means = profile.calibration.start if profile.calibration else profile.parameters
    posterior, memory = fit_posterior(runs, prior_means), fit_memory(runs)
    prior_values = {**default_parameter_values(), **prior_means}
    values = {**prior_values, **posterior.values}
    if target is None:
        target = scale_up_plan(max((run.plan for run in runs), key=lambda plan: plan.world_size))
    steps = (
        CalibratedStep(
            run.plan.world_size,
            run.record.origin,
            run.record.step_time_s,
            before,
            after,
            tuple(find_likely_causes(run, before, prior_means)),
        )
        for run, before, after in zip(
            runs, posterior.prior_times, posterior.posterior_times, strict=True
        )
    )
    return Calibration(
        runs=tuple(steps),
        parameters=posterior.values,
        usual={name: prior_values[name] for name in posterior.values},
        unknown=_uncertain_parameters(target, values, posterior.runs),
        target_gpus=target.world_size,
        next_run=suggest_next_run(target, values, posterior.runs),
        memory=memory.report_lines if memory else (),
        notes=tuple(notes),
        profile=format_calibrated_profile(
            first_plan, posterior, memory.allocator_share if memory else None
        ),
    )


def _uncertain_parameters(
    target: ResolvedPlan, values: ParameterValues, runs: CalibratedRuns
) -> tuple[str, ...]:
    """Return the parameters that the runs leave uncertain for the target plan, links first."""
    unobserved_links = link_parameters(target.built_cluster) - set(runs.names)
    variances = site_variances(compute_sensitivities(target, values)[1], runs)
    by_variance = sorted(variances, key=variances.__getitem__, reverse=True)
    relevant = (name for name in by_variance if variances[name] > _MIN_RELEVANT_STD**2)
    return tuple(dict.fromkeys([*sorted(unobserved_links), *relevant]))


def _load_stored_runs(previous_runs: CalibratedRuns | None, profile_name: str) -> list[MeasuredRun]:
    """Load the runs stored in a profile, with their plans set to `profile_name`."""
    runs = []
    for run_number, record in enumerate(previous_runs.runs if previous_runs else (), start=1):
        try:
            plan_sections = tomllib.loads(record.plan)
            plan = Plan.from_mapping(plan_sections, {"cluster.profile": profile_name})
        except (tomllib.TOMLDecodeError, PlanError) as error:
            reason = str(error).partition("\n")[0]
            message = f"the plan of stored run {run_number} no longer loads: {reason}"
            issue = PlanIssue("calibration.runs", message, "delete that run from the file")
            raise PlanError([issue], "the profile") from None
        runs.append(MeasuredRun(_check_and_resolve(plan), record))
    return runs


def _check_and_resolve(plan: Plan) -> ResolvedPlan:
    check_simulation_cost(plan)
    return resolve_plan(plan)


def _check_plans(plans: Sequence[ResolvedPlan], target: ResolvedPlan | None) -> None:
    if not plans:
        raise PlanError([PlanIssue("runs", "is empty", "give at least one run")], _ERROR_SOURCE)
    issues: list[PlanIssue] = []
    all_plans = [*plans, target] if target else plans
    if any(plan.is_run for plan in all_plans):
        message = "asynchronous or heterogeneous workers have no common step time"
        hint = "calibrate on a synchronous run on equal nodes, and use its profile"
        raise PlanError([PlanIssue("synchronization.scheme", message, hint)], _ERROR_SOURCE)
    names_by_key = {
        "device": {plan.built_cluster.device.name for plan in all_plans},
        "profile": {os.path.normpath(get_profile_name(plan)) for plan in plans},
    }
    for key, names in names_by_key.items():
        if len(names) > 1 and not issues:
            message = f"differs between the plans: {', '.join(sorted(names))}"
            hint = f"calibrate one profile for each {key}"
            issues.append(PlanIssue(f"cluster.{key}", message, hint))
    if issues:
        raise PlanError(issues, _ERROR_SOURCE)


def get_profile_name(plan: ResolvedPlan) -> str:
    """Return the name or path of a plan's profile."""
    return plan.cluster.profile or plan.built_cluster.device.profile


def format_calibrated_profile(
    plan: ResolvedPlan, posterior: Posterior, allocator_share: Ratio | None
) -> str:
    """Format the profile as TOML, preserving the rest of the plan's profile file."""
    name = get_profile_name(plan)
    document: Any
    if is_toml_path(name):
        document = read_document(Path(name))
        bases = select_profile(plan.source, plan.built_cluster.device).bases
        if bases and not is_toml_path(document["base"]):
            document["base"] = bases[-1]  # links may come from a log of another GPU
        if _PROFILE_BASIS_NOTE not in document["basis"]:
            document["basis"] += f", and {_PROFILE_BASIS_NOTE}"
    else:
        header_fields = {
            "format": PROFILE_FORMAT_VERSION,
            "basis": _PROFILE_BASIS_NOTE,
            "base": name,
        }
        document = tomlkit.parse(to_toml(header_fields, _PROFILE_HEADER_LINES))
    for section in ("parameters", "calibration"):
        document.pop(section, None)
    if allocator_share is not None:
        document.setdefault("constants", {})["allocator_share"] = allocator_share
    record = posterior.runs.model_dump(exclude_defaults=True)
    record["covariance"] = TomlMatrix(posterior.runs.covariance, ".4f")
    values = {
        name: value if layer_parameters()[name].unit == "1" else format_quantity(value, "s", 4)
        for name, value in {**posterior.runs.start, **posterior.values}.items()
    }
    new_sections = {"parameters": values, "calibration": record}
    return f"{tomlkit.dumps(document).rstrip()}\n{to_toml(new_sections)}"


def merge_links(profile: Path, links: Path) -> str:
    """Return the TOML of the profile file `profile`, with link constants from `links`."""
    document, links_document = read_document(profile), read_document(links)
    document.setdefault("links", {}).update(links_document["links"].unwrap())
    document["fit"] = links_document["fit"].unwrap()
    document["basis"] = f"{links_document['basis']}, and {document['basis']}"
    return tomlkit.dumps(document)


def read_document(path: Path) -> Any:
    """Parse a profile file, preserving its comments."""
    return tomlkit.parse(decode_text(read_bytes(path, MAX_FILE_SIZE)))


class MemoryFit(NamedTuple):
    """The fitted allocator overhead fraction, and a report line per measured peak memory."""

    allocator_share: Ratio
    report_lines: tuple[str, ...]


def fit_memory(runs: Sequence[MeasuredRun]) -> MemoryFit | None:
    """Fit the allocator overhead to measured peak memory; None if no run reports one."""
    peaks = [
        (run_number, measured, _predict_peak(run, 0.0), _predict_peak(run, _MAX_ALLOCATOR_OVERHEAD))
        for run_number, run in enumerate(runs, start=1)
        if (measured := run.record.reserved_bytes or run.record.used_bytes)
    ]
    if not peaks:
        return None
    # Interpolate between the peaks predicted without and with the maximum overhead.
    mean_position = fmean((peak - low) / (high - low) for _, peak, low, high in peaks)
    position = min(max(mean_position, 0.0), 1.0)
    lines = []
    for run_number, peak, low, high in peaks:
        fitted = low + position * (high - low)
        line = (
            f"run {run_number}: {format_quantity(peak, 'B')} measured,"
            f" {format_quantity(fitted, 'B')} after calibration"
        )
        if abs(fitted / peak - 1) > _PEAK_TOLERANCE:
            line += (
                "; the allocator cannot explain the rest, so check the plan's"
                " recomputation, ZeRO stage and precision"
            )
        lines.append(line)
    return MemoryFit(round(position * _MAX_ALLOCATOR_OVERHEAD, 4), tuple(lines))


def _predict_peak(run: MeasuredRun, allocator_share: Ratio) -> Bytes:
    """Predict reserved or total memory, whichever the run measured [B]."""
    profile = replace(run.plan.profile, allocator_share=allocator_share)
    breakdown = find_step_peak(partition_plan(run.plan.with_profile(profile))).breakdown
    return breakdown.reserved if run.record.reserved_bytes else breakdown.total


def find_likely_causes(
    run: MeasuredRun, predicted: Seconds, prior_means: ParameterValues
) -> list[str]:
    """Return likely causes of a large gap between measured and predicted step time."""
    measured = run.record.step_time_s
    if measured < predicted / _MAX_PLAUSIBLE_RATIO:
        return list(_TOO_FAST_CAUSES)
    if measured < predicted * _MAX_PLAUSIBLE_RATIO:
        return []
    candidates = []
    for cause, changes in _iter_candidate_causes(run.plan):
        try:
            plan = vary_plan(run.plan, changes)
            time = step_time_with_profile(
                plan, profile_with_parameters(plan, {**default_parameter_values(), **prior_means})
            )
        except RehearsalError:  # this cause does not apply to the job
            continue
        if time > _MIN_SLOWDOWN * predicted:
            text = f"{cause}: would take {format_quantity(time, 's')}"
            candidates.append((abs(log(time / measured)), text))
    return [*(text for _, text in sorted(candidates)[:_MAX_CAUSES]), _UNMODELLED_CAUSES]


def _iter_candidate_causes(plan: ResolvedPlan) -> Iterator[tuple[str, dict[str, Any]]]:
    cluster = plan.built_cluster
    one_nic = {"cluster.network.adapters_per_node": 1}
    if cluster.num_nodes > 1 and cluster.network.kind in RDMA_KINDS:
        yield (
            "NCCL fell back to TCP (NCCL_DEBUG=INFO prints 'Using network Socket')",
            one_nic | {"cluster.network.link": "ethernet-100"},
        )
        yield (
            "NCCL uses one NIC per node (check NCCL_IB_HCA)",
            one_nic | {"cluster.network.link": cluster.network.name},
        )
    if cluster.devices_per_node > 1 and cluster.fabric.kind == "nvlink":
        yield (
            "NCCL uses PCIe, not NVLink (check NCCL_P2P_DISABLE, nvidia-smi topo -m)",
            {"cluster.fabric": "pcie-4-x16"},
        )
    yield "full activation recomputation is on", {"parallelism.recompute": "full"}
    yield "attention is not a fused kernel", {"model.attention": "materialized"}
    yield "the run is in FP32, not mixed precision", {"training.precision": "fp32"}
    yield "CUDA_LAUNCH_BLOCKING=1 is set", {"training.launch_blocking": True}
