"""Fit a calibration profile to measured training runs and optional nccl-tests logs."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from rehearsal.calibration.from_training.assumed_rate_start import with_assumed_rate_start
from rehearsal.calibration.from_training.doubtful_measurements import iter_marked_measurements
from rehearsal.calibration.from_training.followed_measurements import fit_measurements
from rehearsal.calibration.from_training.measurement import TrainingMeasurement, make_measured_plan
from rehearsal.calibration.from_training.measurement_reader import (
    MeasurementSource,
    read_measurement,
)
from rehearsal.calibration.from_training.memory_fit import fit_memory
from rehearsal.calibration.from_training.mock_memory import calibrate_memory, read_mock_peak
from rehearsal.calibration.from_training.next_run import suggest_next_run
from rehearsal.calibration.from_training.parameter_fit import record_fit
from rehearsal.calibration.from_training.probe_plans import scale_up_plan
from rehearsal.calibration.from_training.profile_writer import (
    format_calibrated_profile,
    get_profile_name,
    make_base_absolute,
    merge_links,
)
from rehearsal.calibration.from_training.responses import Response
from rehearsal.calibration.from_training.result import Calibration, describe_steps
from rehearsal.calibration.from_training.rl_phase_fit import fit_rl_phases
from rehearsal.calibration.from_training.setting_inference import (
    apply_settings,
    infer_settings,
    merge_settings,
)
from rehearsal.calibration.from_training.validation_reader import (
    ValidatedPlan,
    read_validated_plans,
)
from rehearsal.calibration.nccl_tests import links
from rehearsal.calibration.network_record import ask_for_network
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.output.reporting.calibration_notes import describe_peak
from rehearsal.simulator.output.reporting.guess_notes import describe_guesses
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.planning.hardware.node_devices import has_mixed_devices
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.plan_file import list_plan_files
from rehearsal.simulator.planning.plan_source import PlanSource, to_plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.text.overrides import Overrides
from rehearsal.simulator.planning.text.overwrite_protection import (
    FilePath,
    list_inputs,
    list_measurement_files,
)
from rehearsal.simulator.prediction.assumptions.record import format_settings
from rehearsal.simulator.prediction.intervals.calibration_narrowing import site_variances
from rehearsal.simulator.prediction.intervals.measured_links import has_unmeasured_network
from rehearsal.simulator.prediction.intervals.sensitivity import (
    compute_sensitivities,
    link_parameters,
)
from rehearsal.simulator.prediction.results.rescaling import find_large_miss
from rehearsal.simulator.prediction.stored_measurements import (
    LoadedMeasurements,
    MeasuredPlan,
    check_and_resolve,
    find_replaced_measurements,
    load_stored_measurements,
)
from rehearsal.simulator.process.progress import show_elapsed_time
from rehearsal.simulator.profiles.calibration_record import (
    CalibratedSetting,
    CalibrationRecord,
    StoredMeasurement,
)
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.simulator.profiles.profile_file import UnknownProfileError, load_profile
from rehearsal.simulator.profiles.slowdowns import ParameterValues, default_parameter_values
from rehearsal.simulator.profiles.step_components import PHASE_PARAMETERS
from rehearsal.simulator.timing.plan_profile import is_grace_hopper, takes_gh200_fit
from rehearsal.units import Ratio, format_memory

_MIN_RELEVANT_STD: Ratio = 0.025  # relative, in the target's step time
_MAX_PEAK_EXCESS: Ratio = 1.01  # over a GPU's capacity, as tools round
_ERROR_SOURCE = "the request"


def calibrate(  # noqa: PLR0913 - public API
    runs: Iterable[tuple[PlanSource, MeasurementSource]] = (),
    *,
    overrides: Overrides | None = None,
    target: PlanSource | None = None,
    trust_runs: bool = False,
    num_steps: int | None = None,
    refit: str | os.PathLike[str] | None = None,
) -> Calibration:
    """Explain why measured runs differ from their predictions, and fit a profile to them.

    The result extends the plans' own profile. If that was calibrated before, its runs
    are fitted again with the new ones; a new run replaces an old one of the same plan.

    Args:
        runs: pairs of a plan and a measurement: a step time in seconds,
            a text such as `"4.1 s"` or `"4.1 s, 62 GiB"`, or the path of a training
            log, a profiler trace, a folder of traces, or the JSON of `run`, of `validate`
            or of a one-rank job. A validation has the runs of all its points. A plan with
            `[rollout]` takes a step time or verl's log. The JSON of `validate --library`
            calibrates only memory.
        overrides: as for `simulate`; they apply to every measured plan.
        target: the job to predict later, for which a next run is suggested. Default:
            the plan of a one-rank job, or else the largest run on 32 times the nodes.
        trust_runs: rule out faults of these runs, such as a stalled data loader,
            and apply them to every workload even if their cause is open.
        num_steps: the number of steps in each trace, if it has no step marks.
        refit: in place of `runs`, a profile to fit again to the runs that it holds.

    Raises:
        PlanError: a measurement is unreadable or contradicts its plan, or the plans
            differ in their device or profile.

    >>> calibrate([("plan.toml", "4.1 s")]).save("site.toml")  # doctest: +SKIP
    """
    if refit is not None:
        if any([runs, overrides, target, trust_runs, num_steps]):
            raise PlanError([PlanIssue("refit", "takes no runs or other options")], _ERROR_SOURCE)
        with show_elapsed_time("calibrating"):
            return replace(_refit(Path(refit)), _inputs=tuple(list_inputs([refit], [refit])))
    measured = [(to_plan(plan, overrides), source) for plan, source in runs]
    target_plan = None if target is None else to_plan(target)
    inputs = _list_inputs(measured, target_plan)
    plans_and_sources, skipped = _expand_measurements(measured, overrides)
    resolved_target = None if target_plan is None else check_and_resolve(target_plan)
    _check_plans([plan for plan, _ in plans_and_sources], resolved_target)
    new_plans = []
    notes = []
    mock_peaks = []
    for plan, source in plans_and_sources:
        if peak := read_mock_peak(str(source), plan):
            mock_peaks.append(peak)
            continue
        measurement = read_measurement(source, plan, num_steps=num_steps)
        _check_peak(plan, measurement, str(source))
        _check_rl_measurement(plan, measurement, str(source))
        # The profiler names its files after the host, which a shared profile must not reveal.
        is_named = measurement.origin != "given" and not measurement.origin.startswith("trace of")
        name = f"{Path(str(source)).name}: " if is_named else ""
        for each in (measurement, *measurement.companions):
            named = replace(each, origin=name + each.origin)
            new_plans.append(make_measured_plan(plan, named, is_trusted=trust_runs))
            notes.append(each.notes)
        if measurement.is_one_rank:
            resolved_target = resolved_target or plan
    if not new_plans:
        return replace(calibrate_memory(mock_peaks), _inputs=inputs)
    first_plan = plans_and_sources[0][0]
    profile_name = get_profile_name(first_plan)
    earlier = load_profile(profile_name).calibration
    stored = load_stored_measurements(
        earlier if earlier and earlier.device == first_plan.built_cluster.device.name else None,
        {"cluster.profile": profile_name, "cluster.device": first_plan.cluster.device},
    )
    replaced = [old for each in new_plans for old in find_replaced_measurements(each, stored.plans)]
    retained_plans = [each for each in stored.plans if each not in replaced]
    plans_and_notes = [(each, tuple[str, ...]()) for each in retained_plans]
    plans_and_notes += zip(new_plans, notes, strict=True)
    plans_and_notes.sort(key=lambda pair: _is_rl(pair[0]))  # the order of the fits and the report
    numbered_notes = _number_notes([run_notes for _, run_notes in plans_and_notes])
    all_plans = stored._replace(plans=[each for each, _ in plans_and_notes], mock_peaks=mock_peaks)
    guesses = describe_guesses(*(plan.source for plan, _ in plans_and_sources))
    with show_elapsed_time("calibrating"):
        calibration = _fit_measurements(
            all_plans, resolved_target, [*numbered_notes, *skipped, *guesses]
        )
    return replace(calibration, _inputs=inputs)


def _list_inputs(
    plans_and_sources: Sequence[tuple[Plan, MeasurementSource]], target: Plan | None
) -> tuple[Path, ...]:
    """Return the files that the profile must not replace: all but the profile that it extends."""
    plans = [*(plan for plan, _ in plans_and_sources), *filter(None, [target])]
    files: list[FilePath] = [file for plan in plans for file in list_plan_files(plan)]
    for _, source in plans_and_sources:
        if isinstance(source, str | os.PathLike):
            files += list_measurement_files(source)
    return tuple(list_inputs(files, [plan.cluster.profile for plan in plans]))


def _expand_measurements(
    plans_and_sources: Iterable[tuple[Plan, MeasurementSource]], overrides: Overrides | None
) -> tuple[list[tuple[ResolvedPlan, MeasurementSource | ValidatedPlan]], list[str]]:
    """Return every run with its plan, and notes on the points of validations that have no use."""
    expanded: list[tuple[ResolvedPlan, MeasurementSource | ValidatedPlan]] = []
    notes = []
    for plan, source in plans_and_sources:
        validated = read_validated_plans(source, plan, overrides)
        if validated is None:
            expanded.append((check_and_resolve(plan), source))
            continue
        expanded += [
            (check_and_resolve(validated_plan.plan), validated_plan)
            for validated_plan in validated.plans
        ]
        if validated.num_ignored:
            count = pluralize(validated.num_ignored, "run")
            notes.append(f"{source}: ignored {count} without a common step time of all workers")
    return expanded, notes


def refit_with_links(profile: Path, logs: Sequence[Path], changes: Sequence[str]) -> Calibration:
    """Fit a calibrated profile's links to nccl-tests logs, then refit it to its stored runs.

    Without the refit, a slow network would count twice: in the new link constants and in the
    parameters fitted earlier.
    """
    with TemporaryDirectory() as folder:
        links_path = Path(folder, "links.toml")
        merged_path = Path(folder, "merged.toml")
        links.fit_log(logs, links_path, changes)
        merged_path.write_text(merge_links(profile, links_path), encoding="utf-8")
        return _fit_measurements(_load_measurements(merged_path), None, [])


def _load_measurements(profile: Path) -> LoadedMeasurements:
    try:
        stored = load_profile(str(profile)).calibration
    except UnknownProfileError as error:
        raise PlanError([PlanIssue("profile", str(error))], _ERROR_SOURCE) from None
    loaded = load_stored_measurements(stored, {"cluster.profile": str(profile)})
    if not loaded.plans:
        reason = loaded.skipped[0][1] if loaded.skipped else "the profile holds no runs"
        issue = PlanIssue("calibration.runs", f"cannot be fitted again: {reason}")
        raise PlanError([issue], "the profile")
    return loaded


def _refit(profile: Path) -> Calibration:
    loaded = _load_measurements(profile)
    notes = _number_notes([_describe_changed_defaults(measured) for measured in loaded.plans])
    result = _fit_measurements(loaded, None, notes)
    # A run that had no fault has none now. It is the model that has changed.
    measured_plans = [
        measured._replace(record=measured.record.model_copy(update={"is_trusted": True}))
        if step.fault and not measured.record.fault
        else measured
        for measured, step in zip(loaded.plans, result.runs, strict=True)
    ]
    return (
        result
        if measured_plans == loaded.plans
        else _fit_measurements(loaded._replace(plans=measured_plans), None, notes)
    )


def _describe_changed_defaults(measured: MeasuredPlan) -> list[str]:
    if not measured.earlier_defaults:
        return []
    note = f"its plan no longer defaults to {format_settings(measured.earlier_defaults)}"
    if measured.record.possibly_stated:
        note += "; if your plan states that, keep the old profile or calibrate from the plan again"
    return [note]


def _is_rl(measured: MeasuredPlan) -> bool:
    return measured.plan.source.rollout is not None


def _number_notes(notes_by_run: Sequence[Sequence[str]], start: int = 1) -> list[str]:
    numbered = enumerate(notes_by_run, start=start)
    numbers_by_note: dict[str, list[str]] = {}
    for number, notes in numbered:
        for note in notes:
            numbers_by_note.setdefault(note, []).append(str(number))
    return [
        f"{'runs' if numbers[1:] else 'run'} {', '.join(numbers)}: {note}"
        for note, numbers in numbers_by_note.items()
    ]


class _SiteFit(NamedTuple):
    """A calibration, with the parts of its profile that are not in its fields."""

    calibration: Calibration
    stored: CalibrationRecord
    constants: Mapping[str, Ratio]


def _fit_measurements(
    loaded: LoadedMeasurements, target: ResolvedPlan | None, notes: list[str]
) -> Calibration:
    """Fit the site to the ordinary runs, and then the phases of RL to the others."""
    profile = load_profile(get_profile_name(loaded.plans[0].plan))
    # Start from the original priors; earlier posteriors would count the stored runs twice.
    prior_means = profile.calibration.start if profile.calibration else profile.parameters
    prior_means = _with_one_gh200_speed(prior_means, [measured.plan for measured in loaded.plans])
    non_rl = loaded._replace(plans=[measured for measured in loaded.plans if not _is_rl(measured)])
    site = None
    if non_rl.plans:
        # A next run is suggested for ordinary training only.
        site_target = None if target and target.source.rollout else target
        site = _fit_site(non_rl, site_target, prior_means)
    result = (
        site.calibration
        if site and len(non_rl.plans) == len(loaded.plans)
        else _fit_rl(loaded, site, prior_means)
    )
    skipped = (f"a stored run is kept but not fitted: {why}" for _, why in loaded.skipped)
    return replace(result, notes=(*notes, *result.notes, *skipped))


def _with_one_gh200_speed(prior: ParameterValues, plans: Sequence[ResolvedPlan]) -> ParameterValues:
    """Return priors under which a site's GH200 have one speed, also in a part of a node."""
    device = plans[0].built_cluster.device
    layered = [plan for plan in plans if plan.profile.is_layered]
    if not (layered and is_grace_hopper(device)):
        return prior
    values = {**default_parameter_values(), **prior}
    takes_fit = any(takes_gh200_fit(plan.source, device, plan.profile) for plan in layered)
    factor = values["site.gh200"] if takes_fit else 1.0
    return {**prior, "site.gh200": 1.0, "site.compute": factor * values["site.compute"]}


def _fit_rl(
    loaded: LoadedMeasurements, site: _SiteFit | None, prior_means: ParameterValues
) -> Calibration:
    """Fit the phases of the RL runs, on top of the site's fit to the other runs if there is one."""
    measured_plans = list(filter(_is_rl, loaded.plans))
    plan = loaded.plans[0].plan
    base, stored, constants = site or _unchanged_site_fit(loaded, prior_means)

    # The phase parameters start from their usual values, even if the profile has fitted ones.
    usual = {**default_parameter_values(), **prior_means}
    usual_phases = {name: usual[name] for names in PHASE_PARAMETERS.values() for name in names}
    inference = infer_settings(measured_plans, {**usual, **plan.profile.parameters, **usual_phases})
    settings = merge_settings(stored.settings, inference.settings)
    files = stored.files | {
        key: packed for measured in measured_plans for key, packed in measured.files.items()
    }

    def format_profile(values: ParameterValues, **entries: object) -> str:
        all_values = {**base.cautious_parameters, **values}
        record = stored.model_copy(update=entries)
        return format_calibrated_profile(plan, all_values, record, constants)

    fit = fit_rl_phases(
        inference,
        usual,
        lambda values: make_base_absolute(format_profile(values), plan),
        known=base.cautious_parameters,
    )
    return replace(
        base,
        runs=(*base.runs, *fit.steps),
        explanations=base.explanations or inference.explanations,
        settings=tuple(settings),
        parameters={**base.parameters, **fit.values},
        cautious_parameters={**base.cautious_parameters, **fit.values},
        usual={**base.usual, **{name: usual[name] for name in fit.values}},
        notes=(*base.notes, *_number_notes(fit.notes, start=len(base.runs) + 1)),
        profile=format_profile(fit.values, rl_runs=fit.records, settings=settings, files=files),
    )


def _get_stored_settings(plan: ResolvedPlan) -> list[CalibratedSetting]:
    return plan.profile.calibration.settings if plan.profile.calibration else []


def _unchanged_site_fit(loaded: LoadedMeasurements, prior_means: ParameterValues) -> _SiteFit:
    """Return a fit that leaves the site parameters unchanged, for when all runs are RL."""
    stored = CalibrationRecord(
        device=loaded.plans[0].plan.built_cluster.device.name,
        misfit=0.0,
        names=[],
        covariance=[],
        start=dict(prior_means),
        settings=_get_stored_settings(loaded.plans[0].plan),
        runs=[each for each, _ in loaded.skipped],
        rl_runs=[each.record for each in loaded.plans],
    )
    memory = fit_memory(loaded.mock_peaks)
    calibration = Calibration(
        runs=(),
        parameters={},
        usual={},
        unknown=(),
        target_gpus=max(each.plan.cluster.num_devices for each in loaded.plans),
        next_run=None,
        memory=memory.lines,
        notes=(),
        profile="",
    )
    return _SiteFit(calibration, stored, memory.constants)


def _fit_site(
    loaded: LoadedMeasurements, target: ResolvedPlan | None, prior_means: ParameterValues
) -> _SiteFit:
    first_plan = loaded.plans[0].plan
    prior_values = with_assumed_rate_start(
        {**default_parameter_values(), **prior_means}, loaded.plans
    )
    inference = infer_settings(loaded.plans, prior_values)
    settings = merge_settings(_get_stored_settings(first_plan), inference.settings)
    measured_plans, fit = fit_measurements(inference)
    memory = fit_memory([*(each.peak for each in measured_plans), *loaded.mock_peaks])
    record = record_fit(measured_plans, fit, prior_means)
    records = [
        each.model_copy(update={"fitted_bytes": peak and float(round(peak))})
        for each, peak in zip(
            iter_marked_measurements(record.runs, inference), memory.peaks, strict=False
        )
    ]
    all_records = records + [each for each, _ in loaded.skipped]
    stored = record.model_copy(update={"runs": all_records, "settings": settings})
    # Largest by GPU time, so that a suggested probe run is not mistaken for the user's job.
    gpu_times = [each.plan.world_size * each.record.step_time_s for each in measured_plans]
    largest = gpu_times.index(max(gpu_times))
    base = (target, "the target") if target else (loaded.plans[largest].plan, f"run {largest + 1}")
    target = target or scale_up_plan(base[0])
    adapted_target = apply_settings(target, inference.settings)
    peaks = (describe_peak(each, memory.constants.get("allocator_share", 0.0)) for each in records)
    peak_lines = _number_notes([[peak.text] if peak else [] for peak in peaks])
    networks = [each.network for each in records if each.network]
    calibration = Calibration(
        runs=describe_steps(inference, fit),
        explanations=inference.explanations,
        settings=tuple(settings),
        parameters={
            name: value * fit.workload_factors.get(name, 1.0) for name, value in fit.values.items()
        },
        cautious_parameters=fit.values,
        usual={name: prior_values[name] for name in fit.values},
        unknown=_uncertain_parameters(adapted_target, {**prior_values, **fit.values}, record),
        target_gpus=target.world_size,
        next_run=suggest_next_run(inference, *base, Response(target, prior_values), networks),
        memory=(*peak_lines, *memory.lines),
        notes=(
            *fit.notes,
            *_describe_lower_bound(networks, target),
            *dict.fromkeys(_iter_network_notes(loaded.plans, records)),
            *_number_notes([_describe_miss(each) for each in records]),
            *_number_notes([_describe_doubt(each) for each in records]),
        ),
        profile=format_calibrated_profile(first_plan, fit.values, stored, memory.constants),
    )
    return _SiteFit(calibration, stored, memory.constants)


def _iter_network_notes(
    given: Sequence[MeasuredPlan], fitted: Sequence[StoredMeasurement]
) -> Iterator[str]:
    """Yield where the followed runs contradict the network that their plans assumed."""
    for measured, record in zip(given, fitted, strict=True):
        if record.fault or not (record.network and measured.record.network):
            continue
        if (num_nics := record.network.nics_per_node) != measured.record.network.nics_per_node:
            yield f"the runs need {num_nics} NICs per node, which is now the default of this link"
        elif request := ask_for_network(record.network):
            yield request


def _describe_lower_bound(networks: Sequence[MeasuredNetwork], target: ResolvedPlan) -> list[str]:
    is_bounded = bool(networks) and all(network.is_lower_bound for network in networks)
    if not (is_bounded and has_unmeasured_network(target)):
        return []
    return ["the runs hardly depend on the network, so they give only a lower bound on its rate"]


def _describe_doubt(measurement: StoredMeasurement) -> list[str]:
    if not measurement.doubtful_keys:
        return []
    keys = " and ".join(measurement.doubtful_keys)
    return [f"it is far from its prediction; state the guessed {keys}, and calibrate again"]


def _describe_miss(measurement: StoredMeasurement) -> list[str]:
    if ratio := find_large_miss(measurement):
        return [f"a factor of {ratio:.3g} stays open, so predictions also show a rescaled time"]
    return []


def _uncertain_parameters(
    target: ResolvedPlan, values: ParameterValues, calibration: CalibrationRecord
) -> tuple[str, ...]:
    """Return the parameters that the runs leave uncertain for the target plan, links first."""
    unobserved_links = link_parameters(target.built_cluster) - set(calibration.names)
    variances = site_variances(compute_sensitivities(target, values)[1], calibration)
    by_variance = sorted(variances, key=variances.__getitem__, reverse=True)
    relevant = (name for name in by_variance if variances[name] > _MIN_RELEVANT_STD**2)
    return tuple(dict.fromkeys([*sorted(unobserved_links), *relevant]))


def _check_peak(plan: ResolvedPlan, measurement: TrainingMeasurement, source: str) -> None:
    peak = measurement.reserved_bytes or measurement.used_bytes
    device = plan.built_cluster.device
    # The peak of a one-rank job is extrapolated, and may show that the plan does not fit.
    if peak and not measurement.is_one_rank and peak > _MAX_PEAK_EXCESS * device.memory:
        peak_text = format_memory(peak)
        capacity = format_memory(device.memory)
        problem = f"has a peak memory of {peak_text}, but {device.name} has {capacity}"
        hint = "give the peak of one GPU, and name the run's GPU in cluster.device"
        raise PlanError([PlanIssue("measurement", problem, hint)], source)


def _check_rl_measurement(
    plan: ResolvedPlan, measurement: TrainingMeasurement, source: str
) -> None:
    has_details = measurement.used_bytes or measurement.is_profiled or measurement.is_one_rank
    is_one_update = measurement.origin.startswith("trace of") and not measurement.phases
    if plan.source.rollout and (has_details or is_one_update):
        problem = "peak memory, traces and one-rank jobs cannot calibrate a plan with [rollout]"
        hint = "give the time of an RL step, such as '95 s', or verl's log"
        raise PlanError([PlanIssue("measurement", problem, hint)], source)


def _check_plans(plans: Sequence[ResolvedPlan], target: ResolvedPlan | None) -> None:
    if not plans:
        raise PlanError([PlanIssue("runs", "is empty", "give at least one run")], _ERROR_SOURCE)
    all_plans = [*plans, target] if target else plans
    if any(has_mixed_devices(plan.cluster) for plan in all_plans):
        message = "a profile describes one GPU type, but the plan has several"
        hint = "calibrate on a run that uses only the nodes of one type"
        raise PlanError([PlanIssue("cluster", message, hint)], _ERROR_SOURCE)
    if any(plan.simulates_workers for plan in all_plans):
        message = "asynchronous or heterogeneous workers have no common step time"
        hint = "calibrate on a synchronous run on equal nodes, and use its profile"
        raise PlanError([PlanIssue("synchronization.scheme", message, hint)], _ERROR_SOURCE)
    names_by_key = {
        "device": {plan.built_cluster.device.name for plan in all_plans},
        "profile": {os.path.normpath(get_profile_name(plan)) for plan in plans},
    }
    for key, names in names_by_key.items():
        if len(names) > 1:
            message = f"differs between the plans: {', '.join(sorted(names))}"
            hint = f"calibrate one profile for each {key}"
            raise PlanError([PlanIssue(f"cluster.{key}", message, hint)], _ERROR_SOURCE)
