"""Calibrate a profile on measured runs, alone or together with nccl-tests logs."""

from __future__ import annotations

import os
import tomllib
from collections.abc import Iterable, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from rehearsal.calibration.from_run.diagnosis import likely_causes
from rehearsal.calibration.from_run.measurement_reader import MeasurementSource, read_measurement
from rehearsal.calibration.from_run.memory import fit_memory
from rehearsal.calibration.from_run.next_run import scale_up_plan, suggest_next_run
from rehearsal.calibration.from_run.posterior import MeasuredRun, fit_posterior, make_measured_run
from rehearsal.calibration.from_run.profile_writer import (
    format_calibrated_profile,
    get_profile_name,
    merge_links,
)
from rehearsal.calibration.from_run.result import CalibratedStep, Calibration
from rehearsal.calibration.nccl_tests import links
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.intervals.calibrated import get_calibration_runs, site_variances
from rehearsal.simulator.prediction.intervals.sensitivity import (
    compute_sensitivities,
    link_parameters,
)
from rehearsal.topologies.calibrated_runs import CalibratedRuns
from rehearsal.topologies.layers import ParameterValues, default_parameter_values
from rehearsal.topologies.profile_file import load_profile
from rehearsal.topologies.units import Ratio

_MIN_RELEVANT_STD: Ratio = 0.025  # relative, in the target's step time
_ERROR_SOURCE = "the request"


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
    pairs = [
        (plan_or_path if isinstance(plan_or_path, Plan) else Plan.load(plan_or_path), source)
        for plan_or_path, source in runs
    ]
    _check_plans([plan for plan, _ in pairs], target)
    new_runs, notes = [], []
    for plan, source in pairs:
        measurement = read_measurement(source, plan)
        name = f"{Path(str(source)).name}: " * (measurement.origin != "given")
        peaks = {"reserved": measurement.reserved_bytes, "used": measurement.used_bytes}
        new_runs.append(
            make_measured_run(plan, measurement.step_time, name + measurement.origin, **peaks)
        )
        notes += [name + note for note in measurement.notes]
    first_plan = new_runs[0].plan
    name = get_profile_name(first_plan)
    previous_runs = get_calibration_runs(load_profile(name), first_plan.build_cluster().device)
    new_plans = {run.record.plan for run in new_runs}
    retained_runs = [
        run for run in _load_stored_runs(previous_runs, name) if run.record.plan not in new_plans
    ]
    return _fit_runs([*retained_runs, *new_runs], target, notes)


def refit_with_links(profile: Path, logs: Sequence[Path], changes: Sequence[str]) -> Calibration:
    """Fit a calibrated profile's links to nccl-tests logs, then refit its runs.

    Without the refit, a slow network would count in both links and parameters.
    """
    with TemporaryDirectory() as folder:
        links_path, merged_path = Path(folder, "links.toml"), Path(folder, "merged.toml")
        links.command(logs, links_path, changes)
        merged_path.write_text(merge_links(profile, links_path), encoding="utf-8")
        previous_runs = load_profile(str(profile)).calibration
        return _fit_runs(_load_stored_runs(previous_runs, str(merged_path)), None, [])


def _fit_runs(runs: Sequence[MeasuredRun], target: Plan | None, notes: list[str]) -> Calibration:
    first_plan = runs[0].plan
    profile = load_profile(get_profile_name(first_plan))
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
            tuple(likely_causes(run, before, prior_means)),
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
    target: Plan, values: ParameterValues, runs: CalibratedRuns
) -> tuple[str, ...]:
    """Return unobserved links, then the parameters that add the most variance."""
    unobserved_links = link_parameters(target.build_cluster()) - set(runs.names)
    variances = site_variances(compute_sensitivities(target, values)[1], runs)
    by_variance = sorted(variances, key=variances.__getitem__, reverse=True)
    relevant = (name for name in by_variance if variances[name] > _MIN_RELEVANT_STD**2)
    return tuple(dict.fromkeys([*sorted(unobserved_links), *relevant]))


def _load_stored_runs(previous_runs: CalibratedRuns | None, profile_name: str) -> list[MeasuredRun]:
    """Load the runs stored in a profile, with their plans set to `profile_name`."""
    runs = []
    for run_number, record in enumerate(previous_runs.runs if previous_runs else (), start=1):
        try:
            tables = tomllib.loads(record.plan)
            plan = Plan.from_mapping(tables, {"cluster.profile": profile_name})
        except (tomllib.TOMLDecodeError, PlanError) as error:
            reason = str(error).partition("\n")[0]
            message = f"the plan of stored run {run_number} no longer loads: {reason}"
            issue = PlanIssue("calibration.runs", message, "delete that run from the file")
            raise PlanError([issue], "the profile") from None
        runs.append(MeasuredRun(plan, record))
    return runs


def _check_plans(plans: Sequence[Plan], target: Plan | None) -> None:
    if not plans:
        raise PlanError([PlanIssue("runs", "is empty", "give at least one run")], _ERROR_SOURCE)
    issues: list[PlanIssue] = []
    all_plans = [*plans, target] if target else plans
    if any(plan.is_run for plan in all_plans):
        message = "asynchronous or heterogeneous workers have no common step time"
        hint = "calibrate on a synchronous run on equal nodes, and use its profile"
        raise PlanError([PlanIssue("synchronization.scheme", message, hint)], _ERROR_SOURCE)
    names_by_key = {
        "device": {plan.build_cluster().device.name for plan in all_plans},
        "profile": {os.path.normpath(get_profile_name(plan)) for plan in plans},
    }
    for key, names in names_by_key.items():
        if len(names) > 1 and not issues:
            message = f"differs between the plans: {', '.join(sorted(names))}"
            hint = f"calibrate one profile for each {key}"
            issues.append(PlanIssue(f"cluster.{key}", message, hint))
    if issues:
        raise PlanError(issues, _ERROR_SOURCE)
