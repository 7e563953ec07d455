"""Write a run's plan as what the user stated and the defaults that it was given, and recognize it.

Values are compared as TOML has them, by dotted key, with each file named by its content.
"""

from __future__ import annotations

import json
import tomllib
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from rehearsal.simulator.key_aliases import canonical_key, resolve_aliases
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.dotted_values import iter_dotted_values, without_keys
from rehearsal.simulator.planning.text.file_references import map_paths, referenced_files
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.planning.variants import GPUS_KEY
from rehearsal.simulator.prediction.resolve import AUTOMATIC_KEYS
from rehearsal.simulator.prediction.stored_files import compute_file_key, pack_file
from rehearsal.simulator.profiles.calibration_record import StoredMeasurement

PlanValues = Mapping[str, Any]

# No step time depends on these, or they are not the run's own.
_UNSTORED_KEYS = ("title", "description", "expect", "run", "imported.dropped", "cluster.profile")


class JobValues(NamedTuple):
    """The values of a plan.

    Fields:
        stated: Those that the user wrote.
        used: All that the job has, such as a default, or the number that `"all"` stands for.
    """

    stated: PlanValues
    used: PlanValues


def pack_plan(plan: Plan) -> tuple[dict[str, str], dict[str, str]]:
    """Return the `plan` and `defaults` of a resolved plan's run, and its packed files by key."""
    tables = _dump_tables(plan, is_stated_only=True)
    stated, used = describe_plan(plan)
    defaults = {key: value for key, value in used.items() if stated.get(key) != value}
    texts = {"plan": to_toml(map_paths(tables, compute_file_key)), "defaults": to_toml(defaults)}
    files = {compute_file_key(name): pack_file(name) for name in referenced_files(tables)}
    return texts, files


def describe_plan(plan: Plan) -> JobValues:
    """Return a plan's values as they would be read from a profile."""

    def list_values(*, is_stated_only: bool) -> PlanValues:
        tables = map_paths(_dump_tables(plan, is_stated_only=is_stated_only), compute_file_key)
        return _list_job_values(json.loads(json.dumps(tables)))  # with lists for tuples

    return JobValues(list_values(is_stated_only=True), list_values(is_stated_only=False))


def describe_measured_plan(measurement: StoredMeasurement) -> JobValues:
    """Return the values of a stored run's plan."""
    try:
        stated = parse_values(measurement.plan)
        return JobValues(stated, {**stated, **parse_values(measurement.defaults)})
    except tomllib.TOMLDecodeError:  # the report names such a run
        return JobValues({}, {})


@lru_cache(maxsize=256)  # each point of a sweep is compared with each run
def parse_values(text: str) -> PlanValues:
    """Return the values that describe a job, from TOML text with tables or dotted keys."""
    return _list_job_values(tomllib.loads(text))


def _list_job_values(tables: Mapping[str, Any]) -> PlanValues:
    tables = without_keys(resolve_aliases(tables), ["imported"])
    return {canonical_key(key): value for key, value in iter_dotted_values(tables)}


def find_changed_values(earlier: PlanValues, current: PlanValues) -> dict[str, Any]:
    """Return the earlier values of the keys that now have another one."""
    return {key: value for key, value in earlier.items() if current.get(key, value) != value}


def is_same_job(first: JobValues, second: JobValues) -> bool:
    """Return whether two resolved plans have the same values, whichever of them they state."""
    return {**first.used, GPUS_KEY: None} == {**second.used, GPUS_KEY: None}


def select_reading(plan: Plan, measurement: StoredMeasurement) -> StoredMeasurement:
    """Return a run in the reading that states the same of its open values as a plan does."""
    if not measurement.other_readings:
        return measurement
    stated = describe_plan(plan).stated
    likeliest = parse_values(measurement.plan)
    for reading in reversed(measurement.other_readings):  # later ones differ in more keys
        values = parse_values(reading.plan)
        if all(stated.get(key) == values.get(key) for key in values.keys() ^ likeliest.keys()):
            return measurement.model_copy(update=dict(reading))
    return measurement


def may_be_plan_of(plan: JobValues, measurement: StoredMeasurement) -> bool:
    """Return whether a plan may be the one that a run was measured with, whatever its defaults.

    It states nothing that the run's plan cannot have stated, and has each value that it did state.
    """
    stated = describe_measured_plan(measurement).stated
    possible = parse_values(measurement.possibly_stated)
    allowed = {**possible, **stated}
    if any(allowed.get(key) != value for key, value in plan.stated.items()):
        return False
    if "batch.micro" in plan.stated:  # such a plan leaves no ZeRO stage to be chosen
        possible = {key: value for key, value in possible.items() if key not in AUTOMATIC_KEYS}
    values = {**plan.used, **plan.stated}
    return all(values.get(key) == stated[key] for key in stated.keys() - possible.keys())


def _dump_tables(plan: Plan, *, is_stated_only: bool) -> dict[str, Any]:
    tables = plan.model_dump(by_alias=True, exclude_unset=is_stated_only, exclude_none=True)
    return without_keys(plan.written(tables), _UNSTORED_KEYS)
