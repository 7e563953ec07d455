"""Fit a calibration profile to measured training runs and optional nccl-tests logs."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from rehearsal.calibration.from_training.causes import NETWORK
from rehearsal.calibration.from_training.diagnosis import Diagnosis, diagnose_runs
from rehearsal.calibration.from_training.measured_times import NOISE, STEP, MeasuredTimes
from rehearsal.calibration.from_training.measurement import TrainingMeasurement, make_measured_plan
from rehearsal.calibration.from_training.measurement_reader import (
    MeasurementSource,
    read_measurement,
)
from rehearsal.calibration.from_training.mock_memory import calibrate_memory, read_mock_peak
from rehearsal.calibration.from_training.profile_fit import (
    ProfileFit,
    find_base_plan,
    fit_profile,
    list_repeats,
    load_measurements,
)
from rehearsal.calibration.from_training.profile_writer import (
    get_profile_name,
    merge_links,
)
from rehearsal.calibration.from_training.result import (
    CalibratedStep,
    Calibration,
    ComponentTimes,
    name_runs,
)
from rehearsal.calibration.from_training.site_fit import SiteFit
from rehearsal.calibration.from_training.validation_reader import (
    ValidatedPlan,
    drop_runs_without_cores,
    read_validated_plans,
)
from rehearsal.calibration.nccl_tests import links
from rehearsal.calibration.network_record import ask_for_network
from rehearsal.calibration.profile_destination import LINKS_FILE, ProfileDestination
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.findings import Finding, merge_findings
from rehearsal.simulator.output.findings.as_text import describe_finding
from rehearsal.simulator.output.reporting.calibration_notes import describe_peak
from rehearsal.simulator.output.reporting.guess_notes import list_import_findings
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.output.reporting.stored_run_notes import describe_lost_edits
from rehearsal.simulator.planning.hardware.node_devices import (
    count_nodes_by_device,
    has_mixed_devices,
)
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
from rehearsal.simulator.prediction.intervals.measured_links import has_unmeasured_network
from rehearsal.simulator.prediction.intervals.sensitivity import (
    link_parameters,
)
from rehearsal.simulator.prediction.stored_measurements import (
    LoadedMeasurements,
    MeasuredPlan,
    check_and_resolve,
    find_replaced_measurements,
    load_stored_measurements,
)
from rehearsal.simulator.process.progress import show_elapsed_time
from rehearsal.simulator.profiles.calibration_record import (
    StoredMeasurement,
)
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.profiles.slowdowns import default_parameter_values
from rehearsal.units import Ratio, format_memory, format_quantity

_MAX_SHOWN_SPREAD: Ratio = 0.8  # of a parameter's spread between sites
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
            the plan of a one-rank job, or else the measured job.
        trust_runs: rule out faults of these runs, such as a stalled data loader, so that
            other jobs get all that they show.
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
            return _refit(Path(refit))
    measured = [(to_plan(plan, overrides), source) for plan, source in runs]
    target_plan = None if target is None else to_plan(target)
    inputs = _list_inputs(measured, target_plan)
    plans_and_sources, skipped = _expand_measurements(measured, overrides)
    resolved_target = None if target_plan is None else check_and_resolve(target_plan)
    _check_plans([plan for plan, _ in plans_and_sources], resolved_target)
    first_plan = find_base_plan([plan for plan, _ in plans_and_sources])
    label = _name_plan(measured[0][0])
    destination = ProfileDestination(extended=first_plan.cluster.profile, label=label)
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
        is_named = measurement.origin != "given" and not measurement.is_trace
        name = f"{Path(str(source)).name}: " if is_named else ""
        for each in (measurement, *measurement.companions):
            named = replace(each, origin=name + each.origin)
            new_plans.append(make_measured_plan(plan, named, is_trusted=trust_runs))
            notes.append(each.notes)
        if measurement.is_one_rank:
            resolved_target = resolved_target or plan
    if not new_plans:
        return replace(calibrate_memory(mock_peaks), _inputs=inputs, _destination=destination)
    profile_name = get_profile_name(first_plan)
    earlier = load_profile(profile_name).calibration
    devices = {device.name for device, _ in count_nodes_by_device(first_plan.cluster)}
    if earlier and earlier.device not in devices:
        # The new profile lacks the runs on that other device, so it must not take their file.
        earlier = None
        inputs = (*inputs, Path(profile_name).absolute())
        destination = ProfileDestination(label=label)
    stored = load_stored_measurements(earlier, {"cluster.profile": profile_name})
    replaced = [old for each in new_plans for old in find_replaced_measurements(each, stored.plans)]
    retained_plans = [each for each in stored.plans if each not in replaced]
    plans_and_notes = [(each, tuple[str, ...]()) for each in retained_plans]
    plans_and_notes += zip(new_plans, notes, strict=True)
    plans_and_notes.sort(key=lambda pair: _is_rl(pair[0]))  # the order of the fits and the report
    numbered_notes = _number_notes([run_notes for _, run_notes in plans_and_notes])
    all_plans = stored._replace(plans=[each for each, _ in plans_and_notes], mock_peaks=mock_peaks)
    guesses = [each for plan, _ in plans_and_sources for each in list_import_findings(plan.source)]
    with show_elapsed_time("calibrating"):
        calibration = _fit_measurements(
            all_plans,
            resolved_target,
            [*numbered_notes, *skipped, *guesses, *_list_lost_edits(profile_name)],
        )
    return replace(calibration, _inputs=inputs, _destination=destination)


def _name_plan(plan: Plan) -> str:
    """Return the stem of a plan's file; empty if it has none."""
    path: Path | None = getattr(plan, "read_path", None)
    return path.stem if path else ""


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
) -> tuple[list[tuple[ResolvedPlan, MeasurementSource | ValidatedPlan]], list[Finding]]:
    """Return every run with its plan, and notes on the points of validations that have no use."""
    expanded: list[tuple[ResolvedPlan, MeasurementSource | ValidatedPlan]] = []
    notes = []
    for plan, source in plans_and_sources:
        validated = read_validated_plans(source, plan, overrides)
        if validated is None:
            expanded.append((check_and_resolve(plan), source))
            continue
        runs, warnings = drop_runs_without_cores(validated.plans)
        expanded += [(check_and_resolve(run.plan), run) for run in runs]
        notes += warnings
        if validated.num_ignored:
            count = pluralize(validated.num_ignored, "run")
            text = f"{source}: ignored {count} without a common step time of all workers"
            notes.append(Finding("warning", text))
    return expanded, notes


def refit_with_links(profile: Path, logs: Sequence[Path], changes: Sequence[str]) -> Calibration:
    """Fit a calibrated profile's links to nccl-tests logs, then refit it to its stored runs.

    Without the refit, a slow network would count twice: in the new link constants and in the
    parameters fitted earlier.
    """
    destination = ProfileDestination(LINKS_FILE, str(profile))
    with TemporaryDirectory() as folder:
        links_path = Path(folder, "links.toml")
        merged_path = Path(folder, "merged.toml")
        links.fit_log(logs, links_path, changes)
        merged_path.write_text(merge_links(profile, links_path), encoding="utf-8")
        notes = _list_lost_edits(str(profile))
        calibration = _fit_measurements(load_measurements(merged_path), None, notes)
    return replace(calibration, _destination=destination)


def _refit(profile: Path) -> Calibration:
    destination = ProfileDestination(extended=str(profile))
    loaded = load_measurements(profile)
    notes = _number_notes([_describe_changed_defaults(measured) for measured in loaded.plans])
    calibration = _fit_measurements(loaded, None, [*notes, *_list_lost_edits(str(profile))])
    inputs = tuple(list_inputs([profile], [profile]))
    return replace(calibration, _inputs=inputs, _destination=destination)


def _list_lost_edits(profile: str) -> list[Finding]:
    text = describe_lost_edits(profile)
    return [Finding("warning", text, key="cluster.profile")] if text else []


def _describe_changed_defaults(measured: MeasuredPlan) -> list[str]:
    if not measured.earlier_defaults:
        return []
    return [f"its plan no longer defaults to {format_settings(measured.earlier_defaults)}"]


def _is_rl(measured: MeasuredPlan) -> bool:
    return measured.plan.source.rollout is not None


def _number_notes(notes_by_run: Sequence[Sequence[str]]) -> list[Finding]:
    """Return the caveats of each run as findings on its row."""
    return [
        Finding("note", note, rows=(row,))
        for row, notes in enumerate(notes_by_run)
        for note in notes
    ]


def _fit_measurements(
    loaded: LoadedMeasurements, target: ResolvedPlan | None, notes: list[Finding]
) -> Calibration:
    """Fit a profile to some runs, and find what could have caused their times."""
    with fit_profile(loaded) as fit:
        records = fit.records
        networks = [record.network for record in records if record.network]
        diagnosis = _diagnose(fit, loaded, target, networks)
        steps = tuple(map(_describe_step, records, fit.before, fit.after))
    share = fit.memory.constants.get("allocator_share", 0.0)
    peaks = (describe_peak(record, share) for record in records)
    peak_notes = _number_notes([[peak.text] if peak else [] for peak in peaks])
    peak_lines = map(describe_finding, merge_findings(peak_notes, name_runs))
    target = target or max((each.plan for each in loaded.plans), key=lambda plan: plan.world_size)
    parameters = fit.calibration.parameters
    spreads = fit.calibration.spreads
    skipped = (f"a stored run is kept but not fitted: {why}" for _, why in loaded.skipped)
    caveats = [
        *notes,
        *_number_notes([_describe_repeats(record, records) for record in records]),
        *_number_notes([_describe_doubt(record) for record in records]),
        *(Finding("warning", text) for text in (*_describe_bounds(fit.site), *skipped)),
        *(
            Finding("note", text, key="cluster.network")
            for text in (
                *_describe_lower_bound(networks, target, diagnosis),
                *_iter_network_notes(loaded.plans, records),
            )
        ),
    ]
    return Calibration(
        runs=steps,
        explanations=diagnosis.explanations,
        settings=tuple(fit.calibration.settings),
        parameters=parameters,
        usual={name: default_parameter_values()[name] for name in parameters},
        unknown=_list_open_parameters(target, spreads),
        target_gpus=target.cluster.num_devices,
        next_run=diagnosis.next_run,
        memory=(*peak_lines, *fit.memory.lines),
        _caveats=tuple(caveats),
        _plans=tuple(_without_fit(each.plan.source) for each in loaded.plans),
        profile=fit.text,
    )


def _without_fit(plan: Plan) -> Plan:
    """Return a run's plan without a profile that already has the causes of its time."""
    name = plan.cluster.profile
    if name and load_profile(name).calibration:
        return plan.replace({"cluster.profile": None})
    return plan


def _diagnose(
    fit: ProfileFit,
    loaded: LoadedMeasurements,
    target: ResolvedPlan | None,
    networks: Sequence[MeasuredNetwork],
) -> Diagnosis:
    """Diagnose the runs without any fit, but suggest the next one with the user's own profile."""
    diagnosis = diagnose_runs(fit.before, target, networks)
    next_run = diagnosis.next_run
    profile = (target or loaded.plans[0].plan).cluster.profile
    if next_run is None or next_run.plan.cluster.profile == profile:
        return diagnosis
    plan = next_run.plan.replace({"cluster.profile": profile})
    return diagnosis._replace(next_run=next_run._replace(plan=plan))


def _describe_step(
    record: StoredMeasurement, before: MeasuredTimes, after: MeasuredTimes
) -> CalibratedStep:
    """Return a run's times without the offsets of the fit."""
    measured = dict(zip(after.names, (after.measured - after.offsets).tolist(), strict=True))
    first = dict(zip(before.names, (before.predict() - before.offsets).tolist(), strict=True))
    last = dict(zip(after.names, (after.predict() - after.offsets).tolist(), strict=True))
    is_rl = after.plan.source.rollout is not None
    scale = record.factor if is_rl else 1.0  # a factor stretches the phases, but no kernel
    return CalibratedStep(
        gpus=1 if record.is_one_rank else after.plan.cluster.num_devices,
        origin=record.origin,
        measured_s=record.step_time_s,
        before_s=first[STEP],
        after_s=record.factor * last[STEP],
        factor=record.factor,
        components={
            name: ComponentTimes(measured[name], first.get(name, 0.0), scale * last[name])
            for name in after.names[1:]
        },
        is_rl=is_rl,
        is_backend=record.is_backend,
    )


def _list_open_parameters(target: ResolvedPlan, spreads: Mapping[str, Ratio]) -> tuple[str, ...]:
    """Return the target's links that no run has crossed, and what the runs hardly narrow."""
    links = link_parameters(target.built_cluster)
    if target.built_cluster.num_nodes == 1 and "site.tcp" not in spreads:
        links.add("site.network")  # for the same job on more nodes
    links -= target.profile.stated_parameters.keys()
    hardly_shown = (name for name, spread in spreads.items() if spread > _MAX_SHOWN_SPREAD)
    return (*sorted(links - spreads.keys()), *hardly_shown)


def _describe_repeats(record: StoredMeasurement, records: Sequence[StoredMeasurement]) -> list[str]:
    repeats = list_repeats(record, records)
    times = [each.step_time_s for each in repeats]
    if record not in repeats or max(times) < (1 + NOISE) * min(times):
        return []
    ends = " to ".join(format_quantity(time, "s") for time in (min(times), max(times)))
    middle = format_quantity(median(times), "s")
    return [f"they disagree ({ends}), so the profile returns their middle, {middle}"]


def _iter_network_notes(
    given: Sequence[MeasuredPlan], fitted: Sequence[StoredMeasurement]
) -> Iterator[str]:
    """Yield where the runs contradict the network that their plans assumed."""
    for measured, record in zip(given, fitted, strict=True):
        if not (record.network and measured.record.network):
            continue
        if (num_nics := record.network.nics_per_node) != measured.record.network.nics_per_node:
            yield f"the runs need {num_nics} NICs per node, which is now the default of this link"
        elif request := ask_for_network(record.network):
            yield request


def _describe_bounds(site: SiteFit) -> list[str]:
    if not site.bounded:
        return []
    outcome = "where the fit stops" if site.slowdowns else "so no factor on times is stored"
    return [f"the runs are slower than any plausible {' and '.join(site.bounded)}, {outcome}"]


def _describe_lower_bound(
    networks: Sequence[MeasuredNetwork], target: ResolvedPlan, diagnosis: Diagnosis
) -> list[str]:
    is_suspected = any(each.cause == NETWORK for each in diagnosis.explanations[:1])
    is_bounded = bool(networks) and all(network.is_lower_bound for network in networks)
    if not (is_bounded and has_unmeasured_network(target)) or is_suspected:
        return []
    return ["the runs hardly depend on the network, so they give only a lower bound on its rate"]


def _describe_doubt(measurement: StoredMeasurement) -> list[str]:
    if not measurement.doubtful_keys:
        return []
    keys = " and ".join(measurement.doubtful_keys)
    return [f"it is far from its prediction; state the guessed {keys}, and calibrate again"]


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
    is_one_update = measurement.is_trace and not measurement.phases
    if plan.source.rollout and (has_details or is_one_update):
        problem = "peak memory, traces and one-rank jobs cannot calibrate a plan with [rollout]"
        hint = "give the time of an RL step, such as '95 s', or verl's log"
        raise PlanError([PlanIssue("measurement", problem, hint)], source)


def _get_named_profile(plan: ResolvedPlan, plans: Sequence[ResolvedPlan]) -> str:
    """Return a plan's profile. A mixed cluster that names none takes that of the others."""
    if has_mixed_devices(plan.cluster) and not plan.cluster.profile:
        plan = find_base_plan(plans)
    return get_profile_name(plan)


def _check_plans(plans: Sequence[ResolvedPlan], target: ResolvedPlan | None) -> None:
    if not plans:
        raise PlanError([PlanIssue("runs", "is empty", "give at least one run")], _ERROR_SOURCE)
    all_plans = [*plans, target] if target else plans
    # A profile serves all GPU types of a mixed cluster.
    uniform = [plan for plan in all_plans if not has_mixed_devices(plan.cluster)]
    names_by_key = {
        "device": {plan.built_cluster.device.name for plan in uniform},
        "profile": {os.path.normpath(_get_named_profile(plan, plans)) for plan in plans},
    }
    for key, names in names_by_key.items():
        if len(names) > 1:
            message = f"differs between the plans: {', '.join(sorted(names))}"
            hint = f"calibrate one profile for each {key}"
            raise PlanError([PlanIssue(f"cluster.{key}", message, hint)], _ERROR_SOURCE)
