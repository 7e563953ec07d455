"""Load the runs that a profile stores, as the jobs that their plans describe today.

A stored plan has only what the user stated, so it gets the same defaults as the user's own file. It
names no path, so it describes the same job after its folder has moved or its model file was edited.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from math import isclose
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from rehearsal.simulator.errors import PlanError, PlanIssue, RehearsalError
from rehearsal.simulator.key_aliases import resolve_aliases
from rehearsal.simulator.planning.calibrated_settings import get_calibrated_settings
from rehearsal.simulator.planning.import_guesses import LINK_KEY, NICS_KEY, get_written_value
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.profile_selection import without_profile
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.text.file_references import map_paths
from rehearsal.simulator.prediction.job_identity import job_settings, job_sizes
from rehearsal.simulator.prediction.plans_before_format_9 import list_stated_plans
from rehearsal.simulator.prediction.resolve import AUTOMATIC_KEYS, automatic_values, resolve_plan
from rehearsal.simulator.prediction.simulation_cost import check_simulation_cost
from rehearsal.simulator.prediction.stored_files import DamagedFileError, is_file_key, unpack_file
from rehearsal.simulator.prediction.stored_plans import (
    PlanValues,
    describe_measured_plan,
    describe_plan,
    find_changed_values,
    is_same_job,
    may_be_plan_of,
    pack_plan,
    parse_values,
)
from rehearsal.simulator.profiles.calibration_record import CalibrationRecord, StoredMeasurement
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.topologies import catalogue
from rehearsal.units import Bytes, Ratio, format_exact_quantity

TIME_TOLERANCE: Ratio = 0.05
"""How far a step time may be from that of a run, and still count as that run's."""

_WITHOUT_FIT: Mapping[str, Any] = {
    "factor": 1.0,
    "fitted_time_s": None,
    "fitted_bytes": None,
    "skip_reason": "",
    "other_readings": [],
}


class MeasuredPeak(NamedTuple):
    """A plan, and whichever of its peaks were measured, as in `TrainingMeasurement`."""

    plan: ResolvedPlan
    allocated_bytes: Bytes | None
    reserved_bytes: Bytes | None
    used_bytes: Bytes | None = None


class MeasuredPlan(NamedTuple):
    """A plan, the record of running it, and the packed files that the record refers to.

    Fields:
        earlier_defaults: The values that a stored run was fitted with, where its plan now gets
            others.
    """

    plan: ResolvedPlan
    record: StoredMeasurement
    files: Mapping[str, str] = {}
    earlier_defaults: Mapping[str, Any] = {}

    @property
    def peak(self) -> MeasuredPeak:
        """The memory that the run measured."""
        measurement = self.record
        return MeasuredPeak(
            self.plan,
            measurement.allocated_bytes,
            measurement.reserved_bytes,
            measurement.used_bytes,
        )


class LoadedMeasurements(NamedTuple):
    """The runs of a profile that can be fitted again, and the others with the reason.

    Fields:
        mock_peaks: Results of the mock GPU, which join the fit of memory but are not stored.
    """

    plans: list[MeasuredPlan]
    skipped: list[tuple[StoredMeasurement, str]]
    mock_peaks: Sequence[MeasuredPeak] = ()


def check_and_resolve(plan: Plan) -> ResolvedPlan:
    """Resolve a plan, unless it is too large to simulate."""
    check_simulation_cost(plan)
    return resolve_plan(plan)


def load_stored_measurements(
    stored: CalibrationRecord | None, overrides: Mapping[str, Any]
) -> LoadedMeasurements:
    """Load the runs of a profile without their fit, with `overrides` applied to their plans.

    Raises:
        PlanError: A stored plan is not TOML, or a stored file is damaged.
    """
    loaded = LoadedMeasurements([], [])
    if not stored:
        return loaded
    tables = {"runs": stored.runs, "rl_runs": stored.rl_runs}
    records = {
        f"{name}[{i}]": measured
        for name, measurements in tables.items()
        for i, measured in enumerate(measurements)
    }

    def skip(record: StoredMeasurement, reason: str) -> None:
        loaded.skipped.append((record.model_copy(update={"skip_reason": reason}), reason))

    for key, fitted in records.items():
        record = fitted.model_copy(update=_WITHOUT_FIT)
        outside_paths: list[str] = []
        try:
            measured = _load_measurement(record, stored, overrides, outside_paths)
        except DamagedFileError:
            raise
        except tomllib.TOMLDecodeError as error:
            problem = f"is not a valid plan: {error}"
            hint = "restore the file, or delete that run from it"
            issue = PlanIssue(f"calibration.{key}.plan", problem, hint)
            raise PlanError([issue], "the profile") from None
        except RehearsalError as error:
            reason = "it is not a valid plan: " + str(error).partition("\n")[0]
            if outside_paths:
                reason = f"its plan needs {outside_paths[0]}, which is missing or has changed"
            skip(record, reason)
            continue
        num_parameters = job_sizes(measured.plan)["parameters"]
        if outside_paths and record.sizes.get("parameters", num_parameters) != num_parameters:
            skip(record, f"{outside_paths[0]} now describes another model")
            continue
        loaded.plans.append(measured)
    return loaded


def find_measurements_of_plan(
    plan: Plan, measured_plans: Sequence[MeasuredPlan]
) -> list[MeasuredPlan]:
    """Return the runs of a resolved plan's job, or else those that it may have been the plan of."""
    values = describe_plan(plan)
    same = [
        measured
        for measured in measured_plans
        if is_same_job(values, describe_measured_plan(measured.record))
    ]
    return same or [
        measured for measured in measured_plans if may_be_plan_of(values, measured.record)
    ]


def find_replaced_measurements(
    new: MeasuredPlan, measured_plans: Sequence[MeasuredPlan]
) -> list[MeasuredPlan]:
    """Return the stored runs that a new run repeats.

    A trace, a log and a one-rank run of one plan complement each other.
    """

    def get_kind(measured: MeasuredPlan) -> tuple[bool, bool]:
        return measured.record.is_profiled, measured.record.is_one_rank

    rivals = [measured for measured in measured_plans if get_kind(measured) == get_kind(new)]
    replaced = []
    for measured in find_measurements_of_plan(new.plan.source, rivals):
        # A run may leave open whether the user chose its micro-batch size. If so, it is another
        # job, which is not worth losing unless its time is the same.
        is_other_job = not _has_choices(new.plan, describe_measured_plan(measured.record).stated)
        times = (measured.record.step_time_s, new.record.step_time_s)
        if not is_other_job or isclose(*times, rel_tol=TIME_TOLERANCE):
            replaced.append(measured)
    return replaced


def _load_measurement(
    record: StoredMeasurement,
    stored: CalibrationRecord,
    overrides: Mapping[str, Any],
    outside_paths: list[str],
) -> MeasuredPlan:
    """Load a run, and describe its job again in its record."""
    fitted = describe_measured_plan(record).used
    parse_values(record.possibly_stated)  # so that damage is reported here
    *likelier, record = list_stated_plans(record, stored.release)
    plan = None
    for candidate in likelier:
        with suppress(PlanError):
            plan = _unpack_plan(candidate.plan, stored, overrides, outside_paths)
            record = candidate
            break
    plan = plan or _unpack_plan(record.plan, stored, overrides, outside_paths)
    resolved = _resolve_as_fitted(_with_named_link(plan, record.network), fitted)
    texts, files = pack_plan(resolved.source)
    job = {
        # The sizes of a one-rank run are those of the whole job.
        "sizes": record.sizes if record.is_one_rank else job_sizes(resolved),
        "settings": job_settings(resolved),
        "network": _update_network(record.network, resolved),
    }
    # The fit itself may have found a setting or the number of NICs.
    found = get_calibrated_settings(dict(resolved.source))
    if record.network and record.network.nics_per_node:
        found[NICS_KEY] = record.network.nics_per_node
    record = record.model_copy(update={**texts, **job})
    current = describe_measured_plan(record)
    unstated = {key: value for key, value in current.used.items() if key not in current.stated}
    return MeasuredPlan(resolved, record, files, find_changed_values({**fitted, **found}, unstated))


def _unpack_plan(
    text: str, stored: CalibrationRecord, overrides: Mapping[str, Any], outside_paths: list[str]
) -> Plan:
    """Load a stored plan. The files that the profile lacks are appended to `outside_paths`."""
    # A plan keeps the content of its files, so it outlives the folder.
    with TemporaryDirectory() as folder:

        def unpack(key: str) -> str:
            if key not in stored.files and not is_file_key(key):
                outside_paths.append(key)
                return key
            content = unpack_file(key, stored.files.get(key))
            path = Path(folder, key)
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(content)
            return str(path)

        tables = map_paths(resolve_aliases(tomllib.loads(text)), unpack)
        # An override would confirm an import's guess.
        changes = {k: v for k, v in overrides.items() if v != get_written_value(tables, k)}
        return Plan.from_mapping(tables, changes)


def _with_named_link(plan: Plan, measured: MeasuredNetwork | None) -> Plan:
    """Return a plan with the link that it took from its profile, if that now has several."""
    network = plan.cluster.network
    if not (measured and measured.link and measured.is_line_rate_stated and network):
        return plan
    changes = {}
    is_written = get_written_value({"cluster": plan.cluster}, LINK_KEY) is not None
    if measured.is_link_stated and not is_written and network.link != measured.link:
        changes[LINK_KEY] = measured.link
    if measured.bandwidth and network.bandwidth is None:
        changes["cluster.network.bandwidth"] = format_exact_quantity(measured.bandwidth, "B/s")
    return plan.replace(changes) if changes else plan


def _resolve_as_fitted(plan: Plan, fitted: PlanValues) -> ResolvedPlan:
    """Resolve a run's plan, but keep its automatic choices if only the fit would change them.

    A measured peak near the capacity, for example, makes the measured micro-batch size look unsafe.
    A fit to that peak with a smaller size would be wrong.
    """
    resolved = check_and_resolve(plan)
    # With [rollout], a written micro-batch size has another meaning than an automatic one.
    if plan.rollout or _has_choices(resolved, fitted):
        return resolved
    uncalibrated = resolve_plan(without_profile(plan))
    if not _has_choices(uncalibrated, fitted):
        return resolved
    choices = automatic_values(uncalibrated)
    kept = resolve_plan(plan.replace(choices))
    source = kept.source.model_copy()
    for key in choices:
        name, _, field = key.partition(".")
        if not plan.is_written(key):
            section = getattr(source, name).model_copy()
            section.model_fields_set.discard(field)
            source = source.model_copy(update={name: section})
    return replace(kept, source=source)


def _has_choices(plan: ResolvedPlan, fitted: PlanValues) -> bool:
    changed = find_changed_values(fitted, describe_plan(plan.source).used)
    return changed.keys().isdisjoint(AUTOMATIC_KEYS)


def _update_network(measured: MeasuredNetwork | None, plan: ResolvedPlan) -> MeasuredNetwork | None:
    """Return a run's network with the link and the NICs that its plan gets today."""
    network = plan.cluster.network
    if measured is None or network is None:
        return measured
    link = catalogue.get_link(network.link).name
    return measured.with_derived(link=link, nics_per_node=network.nics_per_node)
