"""Find the runs in the JSON of `simulate validate`, and the plan of each."""

from __future__ import annotations

import json
import os
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from pydantic import Field, field_validator
from typing_extensions import override

from rehearsal.calibration.backend.validating.validation_file import list_stated_keys
from rehearsal.calibration.from_training.backend_measurement import find_core_defect
from rehearsal.calibration.from_training.measurement import (
    UnusableMeasurementError,
    reporting_malformed_entries,
)
from rehearsal.parsing.text_files import decode_text
from rehearsal.parsing.toml_section import Section, format_value
from rehearsal.parsing.validation_errors import InvalidKeysError, validate_section
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.key_aliases import canonical_key
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.overrides import Overrides
from rehearsal.simulator.prediction.stored_plans import describe_plan
from rehearsal.simulator.process.compressed_files import read_decompressed
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.units import parse_quantity

_MAX_FILE_BYTES = int(parse_quantity("64 MiB", "B"))
_PLAN_HINT = "pass the plan that was validated, without changes outside [cluster]"


class _Entry(Section):
    plan: str = ""
    label: str = ""
    has_common_step: bool = True
    overrides: list[str] = Field(default_factory=list)
    stated_keys: dict[str, Any] | None = None
    measured: dict[str, Any]

    @field_validator("stated_keys")
    @classmethod
    def _rename_keys(cls, values: dict[str, Any] | None) -> dict[str, Any] | None:
        """Give the keys of version 1, such as `cluster.devices_per_node`, their present names."""
        return values and {canonical_key(key): value for key, value in values.items()}


class _Document(Section):
    schema_version: Annotated[int, Field(ge=1, le=SCHEMA_VERSION)] = 1
    overrides: list[str] = Field(default_factory=list)
    plans: list[_Entry]


@dataclass(frozen=True, slots=True)
class ValidatedPlan:
    """One run of a validation.

    Fields:
        path: The validation's file.
        label: The values that a sweep gave it, or empty.
        plan: The user's plan with the overrides of that run.
        document: Its measurements, as in the JSON of `simulate run`.
    """

    path: str
    label: str
    plan: Plan
    document: Mapping[str, Any]

    @override
    def __str__(self) -> str:
        return self.path


class ValidatedPlans(NamedTuple):
    """The synchronous runs of one plan on equal nodes, and the number of relaxed or uneven ones."""

    plans: list[ValidatedPlan]
    num_ignored: int


def read_validated_plans(
    source: object, plan: Plan, overrides: Overrides | None = None
) -> ValidatedPlans | None:
    """Return a plan's runs in a validation, or None for any other measurement.

    Args:
        overrides: They replace those of the validation, but not the values that it swept.

    Raises:
        PlanError: The file is damaged, or has no run of this plan.
    """
    path = str(source)
    document = _read_document(path)
    if document is None:
        return None
    entries_by_name: dict[str, list[_Entry]] = {}
    for entry in document.plans:
        if entry.has_common_step:
            entries_by_name.setdefault(entry.plan, []).append(entry)
    if not entries_by_name:
        problem = "has only runs of asynchronous or heterogeneous workers"
        hint = "pass the JSON of `simulate run` for such a plan"
        raise PlanError([PlanIssue("measurement", problem, hint)], path)
    base = plan.replace(document.overrides) if document.overrides else plan
    if overrides:
        base = base.replace(overrides)

    # The file may hold several plans, and the user's may have been renamed since.
    matches = []
    errors = []
    for entries in entries_by_name.values():
        try:
            matches.append([_match_plan(path, base, entry) for entry in entries])
        except PlanError as error:
            errors.append(error)
    if not matches:
        raise errors[0]
    closest = min(matches, key=lambda pairs: sum(num_changed for _, num_changed in pairs))
    num_ignored = sum(not entry.has_common_step for entry in document.plans)
    return ValidatedPlans([entry for entry, _ in closest], num_ignored)


def drop_runs_without_cores(
    runs: Sequence[ValidatedPlan],
) -> tuple[list[ValidatedPlan], list[Finding]]:
    """Return the runs of a validation that got their CPU cores, and a warning on each other one.

    Raises:
        PlanError: No run is left.
    """
    kept = []
    defects = []
    warnings = []
    for run in runs:
        defect = _find_defect(run)
        if defect is None:
            kept.append(run)
            continue
        defects.append(defect)
        name = f"the run with {run.label}" if run.label else "a run"
        text = f"{run.path}: {name} is not fitted. It {defect.problem}; {defect.hint}"
        warnings.append(Finding("warning", text))
    if not kept:
        problem = f"has no run that got its CPU cores. The first {defects[0].problem}"
        raise PlanError([PlanIssue("measurement", problem, defects[0].hint)], runs[0].path)
    return kept, warnings


def _find_defect(run: ValidatedPlan) -> PlanIssue | None:
    try:
        with reporting_malformed_entries():
            return find_core_defect(run.document)
    except UnusableMeasurementError as error:
        raise PlanError([PlanIssue("measurement", *error.args)], run.path) from None


def _read_document(path: str) -> _Document | None:
    if not os.path.isfile(path):  # noqa: PTH113 - Path raises on long names
        return None
    try:
        content = read_decompressed(Path(path), _MAX_FILE_BYTES)
        text = decode_text(content, errors="replace")
        if '"plans"' not in text or '"step_times_s"' not in text:
            return None
    except (OSError, ValueError, EOFError, zlib.error):  # the reader of logs reports these
        return None
    try:
        document = validate_section(_Document, json.loads(text), ignore_unknown=True)
    except (InvalidKeysError, ValueError, RecursionError) as error:
        problem = error.issues[0].text() if isinstance(error, InvalidKeysError) else str(error)
        hint = "pass the file that `simulate validate --out` wrote"
        raise PlanError([PlanIssue("measurement", f"is damaged: {problem}", hint)], path) from None
    return document if document.plans else None


def _match_plan(path: str, base: Plan, entry: _Entry) -> tuple[ValidatedPlan, int]:
    """Return a run with its plan, and the number of changed keys in `[cluster]`.

    A user may describe the cluster better after the run, but any other change is another job.
    """
    plan = base.replace(entry.overrides) if entry.overrides else base
    changed: dict[str, Any] = {}
    stated: dict[str, Any] = {}
    if entry.stated_keys is not None:
        stated = list_stated_keys(plan)
        # A plan may leave a value to its default, where the run's plan stated it.
        values = {**describe_plan(plan).used, **stated}
        for key in {**entry.stated_keys, **stated}:
            if entry.stated_keys.get(key) != values.get(key):
                changed[key] = entry.stated_keys.get(key)
    issues = [
        PlanIssue(key, _describe_change(value, stated.get(key)), _PLAN_HINT)
        for key, value in changed.items()
        if not key.startswith("cluster.")
    ]
    if issues:
        raise PlanError(issues, path)
    return ValidatedPlan(path, entry.label, plan, entry.measured), len(changed)


def _describe_change(in_run: object, in_plan: object) -> str:
    run_text, plan_text = (
        "no value" if value is None else format_value(value) for value in (in_run, in_plan)
    )
    return f"the run has {run_text}, but the plan has {plan_text}"
