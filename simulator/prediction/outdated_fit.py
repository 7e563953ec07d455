"""Check whether a profile that another release fitted still predicts the runs that it holds."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.text.file_references import with_file_digests
from rehearsal.simulator.prediction.intervals.draw_range import cover_draws_s
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.step.free_communication import predict_isolated_step
from rehearsal.simulator.prediction.stored_runs import MeasuredRun, load_stored_runs
from rehearsal.simulator.prediction.sweeping.cache import code_version
from rehearsal.simulator.version import VERSION
from rehearsal.topologies.catalogue import get_device
from rehearsal.topologies.profile_file import UnknownProfileError, is_toml_path, load_profile
from rehearsal.topologies.units import Ratio, Seconds

_TOLERANCE: Ratio = 0.05


class FitCheck(NamedTuple):
    """What this release makes of the runs of the profile at `path`.

    Fields:
        misses: The measured and the predicted time of each run that no longer matches [s].
        problem: Why a run cannot be predicted; empty if all can.
    """

    path: str
    misses: tuple[tuple[Seconds, Seconds], ...] = ()
    problem: str = ""


def get_release() -> str:
    """Return the version and a hash of the code, since the model also changes between versions."""
    return f"{VERSION}+{code_version()}"


def check_fit(cluster: ClusterSection) -> FitCheck:
    """Predict the runs of a cluster's profile again, once per file content and process."""
    name = cluster.profile or get_device(cluster.device).profile
    digest = with_file_digests({"cluster": {"profile": name}})["cluster"]["profile"]
    return _check_file(name, digest) if is_toml_path(name) else FitCheck(name)


def cover_misses(
    bounds: tuple[Seconds, Seconds], time: Seconds, cluster: ClusterSection
) -> tuple[Seconds, Seconds]:
    """Widen the bounds of a predicted time by the misses of an out-of-date fit."""
    return cover_draws_s(bounds, time, [run / now for run, now in check_fit(cluster).misses])


@lru_cache(maxsize=256)
def _check_file(path: str, _digest: str) -> FitCheck:
    try:
        stored = load_profile(path).calibration
        if stored is None or stored.release == get_release():
            return FitCheck(path)
        loaded = load_stored_runs(stored, {"cluster.profile": path})
        misses = tuple(filter(None, map(_find_miss, loaded.runs)))
    except (RehearsalError, UnknownProfileError) as error:
        return FitCheck(path, problem=str(error).partition("\n")[0])
    return FitCheck(path, misses, next((reason for _, reason in loaded.skipped), ""))


def _find_miss(run: MeasuredRun) -> tuple[Seconds, Seconds] | None:
    plan = run.plan
    measured = run.record.step_time_s
    if run.record.is_one_rank:
        time = predict_isolated_step(plan, plan.profile)
    else:  # with the engine of the fit
        needs_events = not plan.rollout and (plan.cluster.has_graph or plan.cluster.shared_cores)
        time = predict(plan, engine="event" if needs_events else "analytical").step_time_s
    # A run that the fit did not follow, such as one with a fault, may also keep its fitted time.
    fitted = run.record.fitted_time_s or measured
    is_kept = _is_close(time, fitted) and not _is_close(fitted, measured)
    return None if is_kept or _is_close(time, measured) else (measured, time)


def _is_close(time: Seconds, reference: Seconds) -> bool:
    return abs(time / reference - 1) <= _TOLERANCE
