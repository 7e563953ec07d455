"""Calibrate memory, and never time, on the JSON of `simulate validate --library`."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

from pydantic import Field

from rehearsal.calibration.backend.library_validation.mock_job import (
    FORMAT_NAME,
    FORMAT_VERSION,
    build_mock_plan,
    describe_mock_job,
)
from rehearsal.calibration.from_training.measurement_reader import MeasurementSource
from rehearsal.calibration.from_training.memory_fit import fit_memory
from rehearsal.calibration.from_training.profile_writer import format_profile_with_constants
from rehearsal.calibration.from_training.result import Calibration
from rehearsal.parsing.text_files import decode_text
from rehearsal.parsing.toml_section import Section
from rehearsal.parsing.validation_errors import InvalidKeysError, validate_section
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.stored_measurements import MeasuredPeak
from rehearsal.units import parse_quantity

_MAX_FILE_BYTES = int(parse_quantity("1 MiB", "B"))
_MAX_PEAK_BYTES = 1e18
_REPAIR_HINT = "run `simulate validate PLAN --library --json` again, with this one plan"


class _Peak(Section):
    measured_bytes: Annotated[float, Field(gt=0, lt=_MAX_PEAK_BYTES)]


class _Allocator(Section):
    version: Annotated[int, Field(ge=1, le=FORMAT_VERSION)]
    oom_step: int | None
    allocator_retries: int
    reserved: _Peak
    settings: dict[str, str]


class _Job(Section):
    peak: _Peak
    mock: _Allocator


class _Document(Section):
    plans: Annotated[list[_Job], Field(min_length=1, max_length=1)]


def read_mock_peak(source: MeasurementSource, plan: ResolvedPlan) -> MeasuredPeak | None:
    """Return the peaks in a result of the mock GPU, or None for any other measurement.

    Raises:
        PlanError: The file is damaged, or is of another job.
    """
    try:
        with Path(str(source)).open("rb") as file:
            text = decode_text(file.read(_MAX_FILE_BYTES), errors="replace")
    except (OSError, ValueError):
        return None
    if f'"{FORMAT_NAME}"' not in text:
        return None
    try:
        (job,) = validate_section(_Document, json.loads(text), ignore_unknown=True).plans
    except (InvalidKeysError, ValueError, RecursionError) as error:
        problem = error.issues[0].text() if isinstance(error, InvalidKeysError) else str(error)
        issue = PlanIssue("measurement", f"is damaged: {problem}", _REPAIR_HINT)
        raise PlanError([issue], str(source)) from None
    mock_plan = build_mock_plan(plan)
    settings = job.mock.settings
    if issues := [
        PlanIssue(key, f"the run has {settings.get(key)}, but the plan has {value}", _REPAIR_HINT)
        for key, value in describe_mock_job(mock_plan).items()
        if settings.get(key) != value
    ]:
        raise PlanError(issues, str(source))
    # On a full GPU, the capacity sets the reserved peak.
    is_full = job.mock.oom_step or job.mock.allocator_retries
    reserved = None if is_full else job.mock.reserved.measured_bytes
    return MeasuredPeak(mock_plan, job.peak.measured_bytes, reserved)


def calibrate_memory(peaks: Sequence[MeasuredPeak]) -> Calibration:
    """Return a calibration that changes only the memory constants of the plans' profile."""
    fit = fit_memory(peaks)
    return Calibration(
        runs=(),
        parameters={},
        usual={},
        unknown=(),
        target_gpus=peaks[0].plan.world_size,
        next_run=None,
        memory=fit.lines,
        _caveats=(Finding("note", "the mock GPU calibrates memory, and no time"),),
        profile=format_profile_with_constants(peaks[0].plan, fit.constants),
    )
