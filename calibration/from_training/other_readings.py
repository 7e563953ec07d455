"""Give a run a job factor for each plan that it may have had, if its profile leaves that open.

A value in `possibly_stated` was either stated or a default. If the default has changed since, these
are two jobs, and the user's file describes one of them. The fit takes the likelier one. The others
get only a factor, so that the user's plan returns the measured time in either case.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import combinations, islice
from typing import Any

from rehearsal.calibration.from_training.measured_times import predict_run
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.job_factors import measure_waits
from rehearsal.simulator.prediction.job_identity import job_settings, job_sizes
from rehearsal.simulator.prediction.resolve import AUTOMATIC_KEYS
from rehearsal.simulator.prediction.stored_measurements import check_and_resolve
from rehearsal.simulator.prediction.stored_plans import (
    describe_plan,
    find_changed_values,
    is_same_job,
    pack_plan,
    parse_values,
)
from rehearsal.simulator.profiles.calibration_record import OtherReading, StoredMeasurement

_MAX_READINGS = 31  # all of five open keys; each costs a prediction

_Changes = Mapping[str, Any]


def with_other_readings(run: StoredMeasurement, plan: ResolvedPlan) -> StoredMeasurement:
    """Return a fitted run with the other plans that it may have had.

    Args:
        plan: The run's plan, under a profile with the fitted parameters and no job factors.
    """
    if not (run.possibly_stated and run.is_whole_step and run.fitted_time_s):
        return run
    readings = []
    for changes in islice(_iter_subsets(_find_open_keys(run, plan)), _MAX_READINGS):
        if other := _resolve_with(plan, changes):
            texts, _ = pack_plan(other.source)
            result = predict_run(other)
            reading = OtherReading(
                factor=float(f"{run.fitted_time_s / result.step_time_s:.5g}"),
                waits=measure_waits(result.breakdown),
                sizes=job_sizes(other),
                settings=job_settings(other),
                **texts,
            )
            readings.append(reading)
    return run.model_copy(update={"other_readings": readings})


def _find_open_keys(run: StoredMeasurement, plan: ResolvedPlan) -> _Changes:
    """Return the other reading of each key that matters: its old value, or None for a default."""
    possible = parse_values(run.possibly_stated)
    values = describe_plan(plan.source)
    changes = find_changed_values(possible, values.used)
    unstated = dict.fromkeys(key for key in possible if key in values.stated)
    other = _resolve_with(plan, unstated) if unstated else None
    if other is None or is_same_job(values, describe_plan(other.source)):
        return changes
    # Without a micro-batch size, other keys are chosen too, unless the user stated them.
    chosen = {key: value for key, value in possible.items() if key in AUTOMATIC_KEYS}
    return find_changed_values(chosen, describe_plan(other.source).used) | changes | unstated


def _iter_subsets(changes: _Changes) -> Iterator[_Changes]:
    for size in range(1, len(changes) + 1):
        yield from map(dict, combinations(changes.items(), size))


def _resolve_with(plan: ResolvedPlan, changes: _Changes) -> ResolvedPlan | None:
    try:
        return check_and_resolve(plan.source.replace(changes))
    except RehearsalError:  # so it is not the user's plan
        return None
