"""Read a user's measurement from a step time, a log, a trace or a JSON file."""

from __future__ import annotations

import codecs
import gzip
import io
import json
import os
import re
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import isfinite
from numbers import Real
from pathlib import Path
from typing import Any

from rehearsal.calibration.from_run.log_parser import parse_log, parse_trainer_state
from rehearsal.calibration.from_run.measurement import (
    LoggedSetting,
    RunMeasurement,
    UnusableMeasurementError,
    find_contradictions,
)
from rehearsal.calibration.from_run.one_rank_measurement import read_one_rank_measurement
from rehearsal.calibration.from_run.trace_measurement import measure_trace
from rehearsal.calibration.from_run.verl_measurement import STEP_TIMER, measure_verl_log
from rehearsal.calibration.one_rank.result_file import FORMAT_NAME
from rehearsal.calibration.torch_engine.plan_key_support import apply_backend_overrides
from rehearsal.simulator.analyses.traces.loader import read_trace
from rehearsal.simulator.analyses.traces.traced_step import TracedStep
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.topologies.long_numbers import find_long_number
from rehearsal.topologies.units import Seconds, UnitError, parse_quantity

MeasurementSource = float | str | os.PathLike[str]

_GZIP_MAGIC = b"\x1f\x8b"
_JSON_START = re.compile(rb'(?:\xef\xbb\xbf)?\s*(?:\[\s*)?\{\s*"')
_MAX_FILE_SIZE = "256 MiB"
_MAX_FILE_BYTES = int(parse_quantity(_MAX_FILE_SIZE, "B"))
_STEP_TIME_RANGE = tuple(parse_quantity(limit, "s") for limit in ("1 us", "1 d"))
# The loss may be NaN: a run that has diverged still has a step time.
_TRAINER_STATE_KEYS = (
    *("step", "save_steps", "train_batch_size"),
    *("train_runtime", "eval_runtime", "train_steps_per_second"),
)
_RUN_KEYS = ("step_time_s", "samples_per_s", "world_size", "memory_reserved_bytes")
_FORMAT_HINT = (
    "allowed: a step time such as '4.1 s', a step time and peak memory such as"
    " '4.1 s, 62 GiB', or the path of a log, a trace, a directory of traces or the JSON of"
    " `simulate run` or of a one-rank job"
)


def read_measurement(
    time_or_path: MeasurementSource | TracedStep,
    plan: ResolvedPlan,
    *,
    num_steps: int | None = None,
) -> RunMeasurement:
    """Read a measurement and check it against its plan.

    `num_steps` is the number of optimizer steps in a trace that does not mark them.

    Raises:
        PlanError: It has no step time, or its settings contradict the plan.
    """
    source = time_or_path.source if isinstance(time_or_path, TracedStep) else str(time_or_path)
    try:
        if isinstance(time_or_path, TracedStep):
            return measure_trace(time_or_path, plan, source)
        is_file = not isinstance(time_or_path, Real) and os.path.exists(source)  # noqa: PTH110 - Path raises on long names
        measurement = _read_file(Path(source), plan, num_steps) if is_file else _parse_text(source)
        _check_step_time_range(measurement.step_time)
    except UnusableMeasurementError as error:
        raise PlanError([PlanIssue("measurement", *error.args)], source) from None
    if issues := find_contradictions(plan, measurement):
        raise PlanError(issues, source)
    return measurement


def _check_step_time_range(time: Seconds) -> None:
    if not _STEP_TIME_RANGE[0] <= time <= _STEP_TIME_RANGE[1]:
        message = f"has a step time of {time:g} s"
        raise UnusableMeasurementError(message, "allowed: {:g} to {:g} s".format(*_STEP_TIME_RANGE))


def _parse_text(text: str) -> RunMeasurement:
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
    return RunMeasurement(step_time=seconds, used_bytes=used_bytes)


def _read_file(path: Path, plan: ResolvedPlan, num_steps: int | None) -> RunMeasurement:
    if path.is_dir():
        return measure_trace(read_trace(path, num_steps), plan, str(path))
    try:
        with path.open("rb") as file:
            stream = gzip.GzipFile(fileobj=file) if file.peek()[:2] == _GZIP_MAGIC else file
            # Bound the decompressed size; the extra byte reveals a file that is too large.
            content = stream.read(_MAX_FILE_BYTES + 1)
    except (OSError, EOFError, zlib.error) as error:
        reason = getattr(error, "strerror", None) or error
        raise UnusableMeasurementError(f"cannot be read: {reason}", "") from None
    is_json = _JSON_START.match(content)
    if is_json and (b'"traceEvents"' in content or b"[" in is_json[0]):
        return measure_trace(read_trace(path, num_steps), plan, str(path))
    if len(content) > _MAX_FILE_BYTES:
        raise UnusableMeasurementError(f"is larger than {_MAX_FILE_SIZE}", "pass a part of the log")
    if is_json and f'"{FORMAT_NAME}"'.encode() in content:
        return read_one_rank_measurement(content, plan, str(path))
    # PowerShell redirects output as UTF-16.
    encoding = "utf-16" if content[:2] in {codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE} else "utf-8"
    try:
        if is_json and (measurement := _parse_json(content, plan)):
            return measurement
        if STEP_TIMER in (text := content.decode(encoding, "replace")):
            return measure_verl_log(text, plan)
        if plan.source.rollout:
            problem = f"has no step of verl ({STEP_TIMER}...), whose log an RL plan needs"
            raise UnusableMeasurementError(
                problem, "or give the time of an RL step, such as '95 s'"
            )
        # Only \n ends a line, so that line numbers are an editor's.
        return parse_log(io.TextIOWrapper(io.BytesIO(content), encoding, "replace", "\n"), plan)
    except (OverflowError, UnitError):
        # Not checked in advance, since a log may print training samples with any digits.
        raise _long_number_error(content.decode(encoding, "replace")) from None


def _long_number_error(text: str) -> UnusableMeasurementError:
    number = find_long_number(text)
    problem = number.format() if number else "has a number that is out of range"
    return UnusableMeasurementError(problem, "correct or remove it")


def _parse_json(content: bytes, plan: ResolvedPlan) -> RunMeasurement | None:
    """Parse a JSON result. Return None for a log that merely starts with JSON."""
    try:
        document = json.loads(content)
    except (json.JSONDecodeError, UnicodeDecodeError, RecursionError):
        return None
    except ValueError:
        raise _long_number_error(content.decode(errors="replace")) from None
    try:
        if "log_history" in document:
            _check_finite(document, _TRAINER_STATE_KEYS)
            for index, entry in enumerate(document["log_history"]):
                _check_finite(entry, _TRAINER_STATE_KEYS, f"log_history[{index}].")
            return parse_trainer_state(document)
        _check_finite(document, _RUN_KEYS)
        return _parse_run_json(document, plan) if "step_time_s" in document else None
    except (TypeError, KeyError, ValueError, AttributeError) as error:
        message = f"has a missing or malformed entry: {error}"
        raise UnusableMeasurementError(message, "") from None


def _check_finite(entry: Mapping[str, Any], keys: Sequence[str], prefix: str = "") -> None:
    """Reject NaN and Infinity, which Python's JSON parser accepts, as a value of these keys."""
    for key in keys:
        if isinstance(value := entry.get(key), float) and not isfinite(value):
            problem = f"{prefix}{key} is {json.dumps(value)}"
            raise UnusableMeasurementError(problem, "allowed: a finite number")


def _parse_run_json(run: Mapping[str, Any], plan: ResolvedPlan) -> RunMeasurement:
    if run.get("engine") != "torch":
        raise UnusableMeasurementError("is a prediction", "pass the JSON of `simulate run`")
    step_time, reserved = float(run["step_time_s"]), run.get("memory_reserved_bytes")
    measurement = RunMeasurement(
        step_time=step_time,
        origin=f"`simulate run`, median of {len(run['step_times_s'])} steps",
        reserved_bytes=float(reserved) if reserved else None,
        settings={
            "cluster": LoggedSetting(run["world_size"]),
            "batch.global": LoggedSetting(round(run["samples_per_s"] * step_time)),
        },
    )
    if changed_keys := [change["key"] for change in run.get("changed_keys", ())]:
        note = f"fitted to the plan as it ran, with other values of {', '.join(changed_keys)}"
        executed_plan = resolve_plan(apply_backend_overrides(plan.source))
        return replace(measurement, plan=executed_plan, notes=(note,))
    return measurement
