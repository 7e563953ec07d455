"""Fit a profile to its runs: the site's parameters, the memory constants and each job's factor.

Plans find their profile by its path, also those of workers and generators. Each stage of the fit
is therefore written to a temporary file, through which the runs are predicted.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import count
from math import isclose
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from rehearsal.calibration.from_training.components import NETWORKS, list_components
from rehearsal.calibration.from_training.doubtful_measurements import mark_doubt
from rehearsal.calibration.from_training.measured_networks import (
    add_needed_nics,
    iter_fitted_networks,
    without_rate,
)
from rehearsal.calibration.from_training.measured_times import MeasuredTimes
from rehearsal.calibration.from_training.memory_fit import MemoryFit, fit_memory
from rehearsal.calibration.from_training.other_readings import with_other_readings
from rehearsal.calibration.from_training.probe_plans import vary_plan
from rehearsal.calibration.from_training.profile_writer import (
    format_calibrated_profile,
    get_profile_name,
    make_base_absolute,
)
from rehearsal.calibration.from_training.run_settings import merge_settings, predict_setting_effects
from rehearsal.calibration.from_training.site_fit import SiteFit, SiteProblem
from rehearsal.calibration.from_training.stored_causes import list_stored_causes
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.hardware.node_devices import has_mixed_devices
from rehearsal.simulator.planning.import_guesses import LINK_KEY
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.job_factors import measure_waits
from rehearsal.simulator.prediction.job_identity import describe_job, job_settings
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.stored_measurements import (
    LoadedMeasurements,
    MeasuredPlan,
    load_stored_measurements,
)
from rehearsal.simulator.prediction.stored_plans import describe_measured_plan, is_same_job
from rehearsal.simulator.profiles.calibration_record import (
    CalibratedSetting,
    CalibrationRecord,
    StoredMeasurement,
)
from rehearsal.simulator.profiles.profile_file import UnknownProfileError, load_profile
from rehearsal.simulator.profiles.slowdowns import default_parameter_values
from rehearsal.simulator.profiles.step_components import list_scaled_parameters
from rehearsal.units import Ratio, Seconds, format_exact_quantity

_PROFILE_KEY = "cluster.profile"
_MAX_SETTINGS = 3  # that one fit adopts
_SAME_TIME: Ratio = 0.001


class ProfileFit(NamedTuple):
    """A fitted profile, and its runs in the order in which they were given.

    Fields:
        before: The runs with what the user's profile states, and no fit.
        after: The runs with the site's parameters, but without their factors.
        records: The runs as the profile stores them.
    """

    text: str
    calibration: CalibrationRecord
    site: SiteFit
    memory: MemoryFit
    before: Sequence[MeasuredTimes]
    after: Sequence[MeasuredTimes]
    records: Sequence[StoredMeasurement]


def load_measurements(profile: Path) -> LoadedMeasurements:
    """Load the runs of a profile file.

    Raises:
        PlanError: It is invalid, or has no run that can be predicted.
    """
    try:
        stored = load_profile(str(profile)).calibration
    except UnknownProfileError as error:
        raise PlanError([PlanIssue("profile", str(error))], "the request") from None
    loaded = load_stored_measurements(stored, {_PROFILE_KEY: str(profile)})
    if not loaded.plans:
        reason = loaded.skipped[0][1] if loaded.skipped else "the profile holds no runs"
        issue = PlanIssue("calibration.runs", f"cannot be fitted again: {reason}")
        raise PlanError([issue], "the profile")
    return loaded


def find_base_plan(plans: Sequence[ResolvedPlan]) -> ResolvedPlan:
    """Return the plan whose device and profile a fit extends: the first on one type of GPU."""
    return min(plans, key=lambda plan: has_mixed_devices(plan.cluster))


def refit_profile(profile: Path) -> str:
    """Return the text of a profile file with a new fit to the runs that it holds."""
    with fit_profile(load_measurements(profile)) as fit:
        return fit.text


@contextmanager
def fit_profile(loaded: LoadedMeasurements) -> Iterator[ProfileFit]:
    """Fit the plans' profile to some runs. The plans of the result are valid within the context."""
    with TemporaryDirectory() as folder:
        yield _fit(_Drafts(loaded, Path(folder)))


class _Drafts:
    """The runs of a profile, as some stage of its fit predicts them.

    Attributes:
        records, settings: What the next draft will store.
    """

    def __init__(self, loaded: LoadedMeasurements, folder: Path) -> None:
        self.loaded = loaded
        self._paths = (folder / f"draft-{number}.toml" for number in count())
        self.plan = find_base_plan([measured.plan for measured in loaded.plans])
        self.records = [_without_fit(measured.record) for measured in loaded.plans]
        self.earlier = load_profile(get_profile_name(self.plan)).calibration
        self.settings: list[CalibratedSetting] = self.earlier.settings if self.earlier else []

    def build_record(self, site: SiteFit | None = None) -> CalibrationRecord:
        """Return the `[calibration]` section, with the parameters of a site if one is fitted."""
        runs: list[StoredMeasurement] = []
        rl_runs: list[StoredMeasurement] = []
        for measured, record in zip(self.loaded.plans, self.records, strict=True):
            (rl_runs if measured.plan.source.rollout else runs).append(record)
        for record, _ in self.loaded.skipped:
            (rl_runs if "responses" in record.sizes else runs).append(_without_fit(record))
        files = {key: text for each in self.loaded.plans for key, text in each.files.items()}
        if self.loaded.skipped and self.earlier:
            files = self.earlier.files | files
        return CalibrationRecord(
            device=self.plan.built_cluster.device.name,
            settings=self.settings,
            runs=runs,
            rl_runs=rl_runs,
            files=files,
            parameters=_list_parameters(site) if site else {},
            spreads=_list_spreads(site) if site else {},
        )

    def predict_as_run(self, calibration: CalibrationRecord | None) -> list[MeasuredTimes]:
        """Return the runs under a draft, with the choices and the links that they had."""
        if calibration is None and self.earlier is None:
            return [MeasuredTimes(measured) for measured in self.loaded.plans]
        path = self._write(calibration, {})
        runs = []
        for measured, record in zip(self.loaded.plans, self.records, strict=True):
            plan = vary_plan(measured.plan, {_PROFILE_KEY: path, **_list_named_link(measured)})
            runs.append(MeasuredTimes(MeasuredPlan(plan, record)))
        return runs

    def predict_as_written(
        self, calibration: CalibrationRecord, constants: Mapping[str, Ratio]
    ) -> list[MeasuredTimes]:
        """Return the runs as `simulate` resolves their plans under a draft."""
        path = self._write(calibration, constants)
        runs = []
        for measured, record in zip(self.loaded.plans, self.records, strict=True):
            changes = {_PROFILE_KEY: path, **_list_named_link(measured)}
            plan = resolve_plan(measured.plan.source.replace(changes))
            runs.append(MeasuredTimes(MeasuredPlan(plan, record)))
        return runs

    def update(self, field: str, values: Sequence[object]) -> None:
        """Set one field of each of `records`."""
        pairs = zip(self.records, values, strict=True)
        self.records = [record.model_copy(update={field: value}) for record, value in pairs]

    def _write(self, calibration: CalibrationRecord | None, constants: Mapping[str, Ratio]) -> str:
        text = format_calibrated_profile(self.plan, calibration, constants)
        path = next(self._paths)
        path.write_text(make_base_absolute(text, self.plan), encoding="utf-8")
        return str(path)


def _fit(drafts: _Drafts) -> ProfileFit:
    before = drafts.predict_as_run(None)
    runs, site = _fit_site(drafts, before)
    drafts.update("network", list(iter_fitted_networks(runs, site)))
    loaded = drafts.loaded
    peaks = [MeasuredPlan(run.plan, run.record).peak for run in runs]
    memory = fit_memory([*peaks, *loaded.mock_peaks])
    fitted_peaks = [peak and float(round(peak)) for peak in memory.peaks[: len(runs)]]
    drafts.update("fitted_bytes", fitted_peaks)

    after = drafts.predict_as_written(drafts.build_record(site), memory.constants)
    drafts.update("settings", [job_settings(run.plan) for run in runs])
    records = []
    for record, run, fitted, offset in zip(drafts.records, runs, after, site.offsets, strict=True):
        marked = mark_doubt(record, run, offset)
        timed = _with_factor(marked, fitted, drafts.records)
        records.append(with_other_readings(timed, fitted.plan))
    drafts.records = records
    drafts.update("trend", _list_trends(records, before))
    causes = list_stored_causes(before, after, site.slowdowns)
    calibration = drafts.build_record(site).with_derived(causes=causes)
    text = format_calibrated_profile(drafts.plan, calibration, memory.constants)
    return ProfileFit(text, calibration, site, memory, before, after, drafts.records)


def _fit_site(
    drafts: _Drafts, before: Sequence[MeasuredTimes]
) -> tuple[list[MeasuredTimes], SiteFit]:
    """Give the draft the NICs and the settings that its runs need, and fit the rest."""
    runs = drafts.predict_as_run(drafts.build_record())
    networks = add_needed_nics(runs)
    if networks != [record.network for record in drafts.records]:
        drafts.update("network", networks)
        runs = drafts.predict_as_run(drafts.build_record())
    problem = SiteProblem(runs, list_components(runs, before))
    for _ in range(_MAX_SETTINGS):
        if problem.is_explained():
            break
        setting = problem.choose_setting(predict_setting_effects(runs))
        if setting is None:
            break
        drafts.settings = merge_settings(drafts.settings, [setting])
        runs = drafts.predict_as_run(drafts.build_record())
        problem = SiteProblem(runs, list_components(runs, before))
    site = problem.fit()
    # A link or a CPU can be any amount slower than usual. A lone GPU cannot.
    is_lone_gpu = all(record.is_one_rank for record in drafts.records)
    if site.bounded and is_lone_gpu and not drafts.plan.built_cluster.device.is_cpu:
        site = site._replace(slowdowns={}, components=())
    return runs, _without_rl_networks(site, runs)


def _without_rl_networks(site: SiteFit, runs: Sequence[MeasuredTimes]) -> SiteFit:
    """Drop a network that only RL has shown. It protects the phases, but has no measured rate."""
    names = {
        component.name
        for component in site.components
        if component.name in NETWORKS and all(runs[k].plan.source.rollout for k in component.runs)
    }
    return site._replace(
        slowdowns={key: value for key, value in site.slowdowns.items() if key not in names},
        components=[component for component in site.components if component.name not in names],
    )


def _list_parameters(site: SiteFit) -> dict[str, float]:
    """Return the value of each parameter that a run depends on, or that the fit has moved."""
    usual = default_parameter_values()
    parameters = {name: usual[name] for name in _list_spreads(site)}
    for key, slowdown in site.slowdowns.items():
        for name in list_scaled_parameters(key):
            parameters[name] = _round(slowdown * usual[name])
    return parameters


def _list_spreads(site: SiteFit) -> dict[str, Ratio]:
    spreads: dict[str, Ratio] = {}
    for component in site.components:
        spread = site.deviations[component.name] / max(component.fast, component.slow)
        for key in component.keys:
            spreads |= dict.fromkeys(list_scaled_parameters(key), round(min(spread, 1.0), 3))
    return spreads


def _with_factor(
    record: StoredMeasurement, run: MeasuredTimes, records: Sequence[StoredMeasurement]
) -> StoredMeasurement:
    """Return a run with the factor that gives its time, or the middle of its repeats."""
    time = float(run.predict()[0])
    factor = 1.0
    if record.is_whole_step:
        target = median(each.step_time_s for each in list_repeats(record, records))
        if not isclose(target, time, rel_tol=_SAME_TIME):
            factor = _round(target / time)
    fields: dict[str, Any] = {"factor": factor, "fitted_time_s": _round(factor * time)}
    if factor != 1:
        fields["waits"] = measure_waits(run.prediction.breakdown)
    return record.model_copy(update=fields)


def _list_trends(
    records: Sequence[StoredMeasurement], before: Sequence[MeasuredTimes]
) -> list[Ratio]:
    """Return each run's measured ÷ unfitted time, over that of its job's next smaller size."""
    errors: dict[object, dict[float, list[Ratio]]] = defaultdict(lambda: defaultdict(list))
    for record, run in zip(records, before, strict=True):
        if record.is_whole_step and not record.is_profiled:
            job = describe_job(record.sizes, record.settings)
            errors[job][record.sizes["gpus"]].append(record.step_time_s / run.predict()[0])
    trends = []
    for record in records:
        by_size = errors[describe_job(record.sizes, record.settings)]
        size = record.sizes["gpus"]
        smaller = [each for each in by_size if each < size]
        trend = 1.0
        if smaller and size in by_size:
            trend = median(by_size[size]) / median(by_size[max(smaller)])
        trends.append(_round(trend))
    return trends


def list_repeats(
    record: StoredMeasurement, records: Sequence[StoredMeasurement]
) -> list[StoredMeasurement]:
    """Return the runs that timed the same plan as a run; those under a profiler only if all did."""
    values = describe_measured_plan(record)
    repeats = [
        each
        for each in records
        if each.is_whole_step and is_same_job(values, describe_measured_plan(each))
    ]
    return [each for each in repeats if not each.is_profiled] or repeats


def _without_fit(record: StoredMeasurement) -> StoredMeasurement:
    network = record.network and without_rate(record.network)
    fields: dict[str, Any] = {
        "factor": 1.0,
        "waits": {},
        "trend": 1.0,
        "fitted_time_s": None,
        "other_readings": [],
        "network": network,
    }
    return record.model_copy(update=fields)


def _list_named_link(measured: MeasuredPlan) -> dict[str, Any]:
    """Return the link that a plan took from an earlier fit, which a draft does not give it."""
    network = measured.record.network
    source = measured.plan.source
    changes: dict[str, Any] = {}
    if network and network.is_link_stated and not source.is_written(LINK_KEY):
        changes[LINK_KEY] = network.link
    if network and network.bandwidth and not source.is_written("cluster.network.bandwidth"):
        changes["cluster.network.bandwidth"] = format_exact_quantity(network.bandwidth, "B/s")
    return changes


def _round(value: Seconds | Ratio) -> float:
    return float(f"{value:.5g}")
