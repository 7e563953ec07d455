"""Check whether a profile still predicts its runs, and refit one of another release if not."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from contextvars import Context
from functools import lru_cache
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from rehearsal.parsing.text_files import read_bytes
from rehearsal.parsing.toml_files import is_toml_path
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.current_profile import load_current_profile
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.text.file_references import with_file_digests
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.step.free_communication import predict_isolated_step
from rehearsal.simulator.prediction.stored_measurements import (
    TIME_TOLERANCE,
    MeasuredPlan,
    check_and_resolve,
    find_measurements_of_plan,
    load_stored_measurements,
)
from rehearsal.simulator.prediction.stored_plans import (
    JobValues,
    PlanValues,
    describe_measured_plan,
    describe_plan,
    find_changed_values,
    is_same_job,
    may_be_plan_of,
    parse_values,
)
from rehearsal.simulator.prediction.sweeping.cache import code_version
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.profile_file import (
    MAX_FILE_SIZE,
    UnknownProfileError,
    load_profile,
)
from rehearsal.simulator.version import VERSION
from rehearsal.units import Ratio, Seconds

_ROUNDING: Ratio = 0.01  # of a fitted time, by the digits of the stored parameters
_copies_in_refit: set[str] = set()
"""The paths of the profiles that are being refitted, which plans take as they are stored."""


class Miss(NamedTuple):
    """A run that its profile no longer predicts.

    Fields:
        fitted_values: The dotted keys and values of the fit that the run's plan now lacks.
        can_refit: False if the user's plan is another job than the one that a refit would take.
    """

    measured_s: Seconds
    predicted_s: Seconds
    fitted_values: tuple[tuple[str, Any], ...] = ()
    can_refit: bool = True


class FitCheck(NamedTuple):
    """What this release makes of the runs of the profile at `path`.

    Fields:
        problem: Why a run cannot be predicted; empty if all can.
    """

    path: str
    misses: tuple[Miss, ...] = ()
    problem: str = ""


class _CheckedFile(NamedTuple):
    """The runs of a profile, each with its miss if it has one, and the problem of `FitCheck`."""

    runs: Sequence[tuple[MeasuredPlan, Miss | None]] = ()
    problem: str = ""


def get_release() -> str:
    """Return the version and a hash of the code, since the model also changes between versions."""
    return f"{VERSION}+{code_version()}"


def check_fit(cluster: ClusterSection, plan: Plan | None = None) -> FitCheck:
    """Predict the runs of a cluster's profile again, once per file content and process.

    Args:
        plan: The user's plan on that cluster. It stands for the runs that it may have been the plan
            of, since an older profile does not tell all that the user stated.
    """
    name = cluster.profile or load_device(cluster.device).profile
    if not is_toml_path(name):
        return FitCheck(name)
    digest = _hash_profile(name)
    checked = _check_file(name, digest)
    misses = [miss for _, miss in checked.runs]
    if plan and checked.runs:
        with suppress(RehearsalError):  # such as a plan that leaves its layout to a search
            misses = list(_iter_misses_with_plan(plan, checked, digest))
    return FitCheck(name, tuple(filter(None, misses)), checked.problem)


def refit_if_outdated(path: str, release: str) -> Profile | None:
    """Return a new fit to a profile's runs, if the one that `release` made now misses them."""
    if release == get_release() or path in _copies_in_refit:
        return None
    # The caller may be loading a plan, whose way of reading files must not reach the stored plans.
    return Context().run(_refit, path, _hash_profile(path))


def _hash_profile(path: str) -> str:
    return str(with_file_digests({"cluster": {"profile": path}})["cluster"]["profile"])


@lru_cache(maxsize=8)
def _refit(path: str, digest: str) -> Profile | None:
    # With a copy, no cache keeps a prediction of the old fit under the user's path.
    with TemporaryDirectory() as folder:
        file = Path(folder, Path(path).name)
        file.write_bytes(read_bytes(Path(path), MAX_FILE_SIZE))
        copy = str(file)
        _copies_in_refit.add(copy)
        try:
            if not _can_repair(_check_file(copy, digest)):
                return None
            fit = import_module("rehearsal.calibration.from_training.entry_point")
            file.write_text(fit.calibrate(refit=copy).profile, encoding="utf-8")
            return load_profile(copy)
        except RehearsalError:  # `check_fit` reports the misses
            return None
        finally:
            _copies_in_refit.discard(copy)


def _can_repair(checked: _CheckedFile) -> bool:
    """Return whether a run is missed, and every run is known to be the job of its stored plan.

    Before format 9, a profile did not tell a stated value from a default. If such a default has
    changed, the old fit may still be right for the user's plan.
    """
    if any(
        measured.earlier_defaults and measured.record.possibly_stated
        for measured, _ in checked.runs
    ):
        return False
    return any(miss for _, miss in checked.runs)


@lru_cache(maxsize=256)
def _check_file(path: str, _digest: str) -> _CheckedFile:
    try:
        stored = load_current_profile(path).calibration
        if stored is None:
            return _CheckedFile()
        loaded = load_stored_measurements(stored, {"cluster.profile": path})
        is_other_model = stored.release != get_release()
        stored_defaults = {measured.defaults for measured in (*stored.runs, *stored.rl_runs)}
        misses = []
        for measured in loaded.plans:
            miss = None
            if is_other_model or measured.record.defaults not in stored_defaults:
                time = _predict_time(measured.plan, is_one_rank=measured.record.is_one_rank)
                miss = _find_miss(measured.record, time, measured.earlier_defaults)
            misses.append((measured, miss))
    except (RehearsalError, UnknownProfileError) as error:
        return _CheckedFile(problem=str(error).partition("\n")[0])
    return _CheckedFile(misses, next((reason for _, reason in loaded.skipped), ""))


def _iter_misses_with_plan(plan: Plan, checked: _CheckedFile, digest: str) -> Iterator[Miss | None]:
    """Yield the miss of each run, as the user's plan describes that run if it does."""
    values = describe_plan(plan)
    # The plan of a one-rank run is not the user's.
    whole_runs = [measured for measured, _ in checked.runs if not measured.record.is_one_rank]
    own_runs = []
    if any(may_be_plan_of(values, measured.record) for measured in whole_runs):
        own_runs = find_measurements_of_plan(_resolve(plan, digest).source, whole_runs)
    for measured, miss in checked.runs:
        if any(measured is each for each in own_runs):
            yield _check_own_measurement(measured, plan, digest)
        elif confirmed := _find_confirmed_defaults(values, measured):
            yield _check_own_measurement(measured, measured.plan.source.replace(confirmed), digest)
        else:
            yield miss


def _find_confirmed_defaults(plan: JobValues, measured: MeasuredPlan) -> PlanValues:
    """Return the old defaults of a run that the same plan at another size states."""
    possible = parse_values(measured.record.possibly_stated)
    changed = find_changed_values(possible, describe_measured_plan(measured.record).used)
    confirmed = {key: value for key, value in changed.items() if key in plan.stated}
    if confirmed and may_be_plan_of(plan, measured.record, at_any_size=True):
        return confirmed
    return {}


def _check_own_measurement(measured: MeasuredPlan, plan: Plan, digest: str) -> Miss | None:
    """Return the miss of a run if `plan` is its plan."""
    resolved = _resolve(plan, digest)
    own = describe_plan(resolved.source)
    loaded = describe_measured_plan(measured.record)
    fitted_values = find_changed_values({**loaded.used, **measured.earlier_defaults}, own.used)
    time = _predict_time(resolved, is_one_rank=measured.record.is_one_rank)
    miss = _find_miss(measured.record, time, fitted_values)
    return miss and miss._replace(can_refit=is_same_job(own, loaded))


@lru_cache(maxsize=64)
def _resolve(plan: Plan, _digest: str) -> ResolvedPlan:
    return check_and_resolve(plan)


@lru_cache(maxsize=64)
def _predict_time(plan: ResolvedPlan, *, is_one_rank: bool) -> Seconds:
    """Predict a run with the engine of the fit."""
    if is_one_rank:
        return predict_isolated_step(plan, plan.profile)
    needs_events = not plan.rollout and (plan.cluster.has_graph or plan.cluster.shared_cores)
    return predict(plan, engine="event" if needs_events else "analytical").step_time_s


def _find_miss(
    measurement: StoredMeasurement, time: Seconds, fitted_values: PlanValues
) -> Miss | None:
    measured = measurement.step_time_s
    fitted = measurement.fitted_time_s or measured
    # A run that the fit did not follow, such as one with a fault, may also keep its fitted time.
    margin = _ROUNDING if _is_close(fitted, measured) else TIME_TOLERANCE
    if _is_close(time, measured) or _is_close(time, fitted, margin):
        return None
    return Miss(measured, time, tuple(fitted_values.items()))


def _is_close(time: Seconds, reference: Seconds, tolerance: Ratio = TIME_TOLERANCE) -> bool:
    return abs(time / reference - 1) <= tolerance
