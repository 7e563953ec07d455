"""Read a user's measurement from a step time, a log, a trace or a JSON file."""

from __future__ import annotations

import json
import os
import re
import zlib
from collections.abc import Sequence
from pathlib import Path

from rehearsal.calibration.from_training.backend_measurement import measure_execution
from rehearsal.calibration.from_training.log_measurement import measure_log, measure_trainer_state
from rehearsal.calibration.from_training.measurement import (
    TrainingMeasurement,
    UnusableMeasurementError,
    check_finite,
    find_contradictions,
    reporting_malformed_entries,
)
from rehearsal.calibration.from_training.one_rank_measurement import read_one_rank_measurement
from rehearsal.calibration.from_training.trace_measurement import measure_trace
from rehearsal.calibration.from_training.validation_reader import (
    ValidatedPlan,
    read_validated_plans,
)
from rehearsal.calibration.from_training.verl_measurement import measure_verl_log
from rehearsal.calibration.one_rank.result_file import FORMAT_NAME
from rehearsal.parsing.long_numbers import iter_long_numbers
from rehearsal.simulator.analyses.traces.loader import read_trace
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.interop.logs.lines import decode_log
from rehearsal.simulator.interop.logs.verl import STEP_TIMER
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.stored_plans import describe_plan
from rehearsal.simulator.process.compressed_files import read_decompressed
from rehearsal.units import UnitError, parse_quantity

MeasurementSource = float | str | os.PathLike[str]

_JSON_START = re.compile(r'\s*(?:\[\s*)?\{\s*"')
_MAX_FILE_SIZE = "256 MiB"
_MAX_FILE_BYTES = int(parse_quantity(_MAX_FILE_SIZE, "B"))
_MIN_STEP_TIME = parse_quantity("1 us", "s")
_MAX_STEP_TIME = parse_quantity("1 d", "s")
# The loss may be NaN: a run that has diverged still has a step time.
_TRAINER_STATE_KEYS = (
    *("step", "save_steps", "train_batch_size"),
    *("train_runtime", "eval_runtime", "train_steps_per_second"),
)
_FORMAT_HINT = (
    "allowed: a step time such as '4.1 s', a step time and peak memory such as"
    " '4.1 s, 62 GiB', or the path of a log, a trace, a directory of traces or the JSON of"
    " `simulate run`, of `simulate validate` or of a one-rank job"
)


def read_measurement(
    time_or_path: MeasurementSource | ValidatedPlan,
    plan: ResolvedPlan,
    *,
    num_steps: int | None = None,
) -> TrainingMeasurement:
    """Read a measurement and check it against its plan.

    `num_steps` is the number of optimizer steps in a trace that does not mark them.

    Raises:
        PlanError: It has no step time, or its settings contradict the plan.
    """
    measurement = parse_measurement(time_or_path, plan, num_steps)
    if issues := find_issues(measurement, plan):
        raise PlanError(issues, str(time_or_path))
    return measurement


def parse_measurement(
    time_or_path: MeasurementSource | ValidatedPlan,
    plan: ResolvedPlan,
    num_steps: int | None = None,
) -> TrainingMeasurement:
    """Read a measurement without the checks of `find_issues`.

    Raises:
        PlanError: It has no step time.
    """
    source = str(time_or_path)
    is_number = isinstance(time_or_path, int | float)
    is_file = not is_number and os.path.exists(source)  # noqa: PTH110 - Path raises on long names
    try:
        if isinstance(time_or_path, ValidatedPlan):
            with reporting_malformed_entries():
                return measure_execution(time_or_path.document, plan, time_or_path.label)
        return _read_file(Path(source), plan, num_steps) if is_file else _parse_text(source)
    except UnusableMeasurementError as error:
        raise PlanError([PlanIssue("measurement", *error.args)], source) from None


def find_issues(measurement: TrainingMeasurement, plan: ResolvedPlan) -> list[PlanIssue]:
    """Return the reasons why a measurement cannot calibrate a plan."""
    if measurement.defect:
        return [measurement.defect]
    if not _MIN_STEP_TIME <= measurement.step_time <= _MAX_STEP_TIME:
        problem = f"has a step time of {measurement.step_time:g} s"
        hint = f"allowed: {_MIN_STEP_TIME:g} to {_MAX_STEP_TIME:g} s"
        return [PlanIssue("measurement", problem, hint)]
    return find_contradictions(plan, measurement)


def _parse_text(text: str) -> TrainingMeasurement:
    time, comma, memory = (part.strip() for part in text.partition(","))
    try:
        is_number = re.fullmatch(r"[-+\d.eE]+", time)
        seconds = parse_quantity(f"{time} s" if is_number else time, "s")
        used_bytes = parse_quantity(memory, "B") if comma else None
    except UnitError:
        message = f"{text!r} is neither a step time nor an existing file"
        raise UnusableMeasurementError(message, _FORMAT_HINT) from None
    if used_bytes is not None and used_bytes <= 0:
        raise UnusableMeasurementError("the peak memory must be positive", _FORMAT_HINT)
    return TrainingMeasurement(step_time=seconds, used_bytes=used_bytes)


def _read_file(path: Path, plan: ResolvedPlan, num_steps: int | None) -> TrainingMeasurement:
    if path.is_dir():
        return measure_trace(read_trace(path, num_steps), plan, str(path))
    try:
        # The extra byte reveals a file that is too large.
        content = read_decompressed(path, _MAX_FILE_BYTES + 1)
    except (OSError, EOFError, zlib.error) as error:
        reason = getattr(error, "strerror", None) or error
        raise UnusableMeasurementError(f"cannot be read: {reason}", "") from None
    text = decode_log(content)
    is_json = _JSON_START.match(text)
    if is_json and ('"traceEvents"' in text or "[" in is_json[0]):
        return measure_trace(read_trace(path, num_steps), plan, str(path))
    if len(content) > _MAX_FILE_BYTES:
        raise UnusableMeasurementError(f"is larger than {_MAX_FILE_SIZE}", "pass a part of the log")
    if is_json and f'"{FORMAT_NAME}"' in text:
        return read_one_rank_measurement(bytes(content), plan, str(path))
    if is_json and (validated := read_validated_plans(path, plan.source)):
        return _measure_validated_plan(validated.plans, plan)
    try:
        if is_json and (measurement := _parse_json(text, plan)):
            return measurement
        if STEP_TIMER in text or plan.source.rollout:
            return measure_verl_log(text, plan)
        return measure_log(text, plan)
    except (OverflowError, UnitError):
        # Not checked in advance, since a log may print training samples with any digits.
        raise _long_number_error(text) from None


def _measure_validated_plan(
    validated_plans: Sequence[ValidatedPlan], plan: ResolvedPlan
) -> TrainingMeasurement:
    """Read the run of a validation that has the plan's settings."""
    values = describe_plan(plan.source)
    own_runs = [
        validated
        for validated in validated_plans
        if describe_plan(validated.plan).stated == values.stated
    ]
    if not own_runs:
        problem = "has no run with the plan's settings"
        raise UnusableMeasurementError(problem, "repeat those of one run with --set")
    with reporting_malformed_entries():
        return measure_execution(own_runs[0].document, plan)


def _long_number_error(text: str) -> UnusableMeasurementError:
    # CPU masks and hashes are not read, and are shorter than a number that overflows.
    decimals = (number for number in iter_long_numbers(text) if number.digits.isdecimal())
    number = max(decimals, key=lambda number: len(number.digits), default=None)
    problem = number.format() if number else "has a number that is out of range"
    return UnusableMeasurementError(problem, "correct or remove it")


def _parse_json(text: str, plan: ResolvedPlan) -> TrainingMeasurement | None:
    """Parse a JSON result. Return None for a log that merely starts with JSON."""
    try:
        document = json.loads(text)
    except (json.JSONDecodeError, RecursionError):
        return None
    except ValueError:
        raise _long_number_error(text) from None
    with reporting_malformed_entries():
        if "log_history" in document:
            check_finite(document, _TRAINER_STATE_KEYS)
            for index, entry in enumerate(document["log_history"]):
                check_finite(entry, _TRAINER_STATE_KEYS, f"log_history[{index}].")
            return measure_trainer_state(document)
        return measure_execution(document, plan) if "step_time_s" in document else None
