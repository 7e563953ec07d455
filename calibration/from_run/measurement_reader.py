"""Read a user's measurement from a step time, a log, a trace or a JSON file."""

from __future__ import annotations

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

from rehearsal.calibration.backend.plan_support.plan_key_support import apply_backend_overrides
from rehearsal.calibration.backend.validating.hardware_match import compare_hardware
from rehearsal.calibration.from_run.log_measurement import measure_log, measure_trainer_state
from rehearsal.calibration.from_run.measurement import (
    RunMeasurement,
    UnusableMeasurementError,
    find_contradictions,
    reject_mock_device,
)
from rehearsal.calibration.from_run.one_rank_measurement import read_one_rank_measurement
from rehearsal.calibration.from_run.trace_measurement import measure_trace
from rehearsal.calibration.from_run.verl_measurement import measure_verl_log
from rehearsal.calibration.one_rank.result_file import FORMAT_NAME
from rehearsal.simulator.analyses.traces.loader import read_trace
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.interop.logs.lines import decode_log
from rehearsal.simulator.interop.logs.step_records import LoggedSetting
from rehearsal.simulator.interop.logs.verl import STEP_TIMER
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.phased_step import PHASE_PARAMETERS
from rehearsal.simulator.prediction.rollout.generators import get_rollout
from rehearsal.simulator.process.compressed_files import read_decompressed
from rehearsal.topologies.long_numbers import iter_long_numbers
from rehearsal.topologies.units import UnitError, parse_quantity

MeasurementSource = float | str | os.PathLike[str]

_JSON_START = re.compile(rb'(?:\xef\xbb\xbf)?\s*(?:\[\s*)?\{\s*"')
_LINK_KEYS = ("cluster.", "synchronization.bandwidth")
_MAX_FILE_SIZE = "256 MiB"
_MAX_FILE_BYTES = int(parse_quantity(_MAX_FILE_SIZE, "B"))
_MIN_STEP_TIME = parse_quantity("1 us", "s")
_MAX_STEP_TIME = parse_quantity("1 d", "s")
# The loss may be NaN: a run that has diverged still has a step time.
_TRAINER_STATE_KEYS = (
    *("step", "save_steps", "train_batch_size"),
    *("train_runtime", "eval_runtime", "train_steps_per_second"),
)
_RUN_KEYS = ("step_time_s", "samples_per_s", "world_size", "memory_reserved_bytes")
_FORMAT_HINT = (
    "allowed: a step time such as '4.1 s', a step time and peak memory such as"
    " '4.1 s, 62 GiB', or the path of a log, a trace, a directory of traces or the JSON of"
    " `simulate run`, of a one-rank job or of `simulate validate --library`"
)


def read_measurement(
    time_or_path: MeasurementSource, plan: ResolvedPlan, *, num_steps: int | None = None
) -> RunMeasurement:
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
    time_or_path: MeasurementSource, plan: ResolvedPlan, num_steps: int | None = None
) -> RunMeasurement:
    """Read a measurement without the checks of `find_issues`.

    Raises:
        PlanError: It has no step time.
    """
    source = str(time_or_path)
    is_file = not isinstance(time_or_path, Real) and os.path.exists(source)  # noqa: PTH110 - Path raises on long names
    try:
        return _read_file(Path(source), plan, num_steps) if is_file else _parse_text(source)
    except UnusableMeasurementError as error:
        raise PlanError([PlanIssue("measurement", *error.args)], source) from None


def find_issues(measurement: RunMeasurement, plan: ResolvedPlan) -> list[PlanIssue]:
    """Return the reasons why a measurement cannot calibrate a plan."""
    if measurement.defect:
        return [measurement.defect]
    if not _MIN_STEP_TIME <= measurement.step_time <= _MAX_STEP_TIME:
        problem = f"has a step time of {measurement.step_time:g} s"
        hint = f"allowed: {_MIN_STEP_TIME:g} to {_MAX_STEP_TIME:g} s"
        return [PlanIssue("measurement", problem, hint)]
    return find_contradictions(plan, measurement)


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
        # The extra byte reveals a file that is too large.
        content = read_decompressed(path, _MAX_FILE_BYTES + 1)
    except (OSError, EOFError, zlib.error) as error:
        reason = getattr(error, "strerror", None) or error
        raise UnusableMeasurementError(f"cannot be read: {reason}", "") from None
    is_json = _JSON_START.match(content)
    if is_json and (b'"traceEvents"' in content or b"[" in is_json[0]):
        return measure_trace(read_trace(path, num_steps), plan, str(path))
    if len(content) > _MAX_FILE_BYTES:
        raise UnusableMeasurementError(f"is larger than {_MAX_FILE_SIZE}", "pass a part of the log")
    if is_json and f'"{FORMAT_NAME}"'.encode() in content:
        return read_one_rank_measurement(bytes(content), plan, str(path))
    text = decode_log(content)
    try:
        if is_json and (measurement := _parse_json(text, plan)):
            return measurement
        if STEP_TIMER in text or plan.source.rollout:
            return measure_verl_log(text, plan)
        return measure_log(text, plan)
    except (OverflowError, UnitError):
        # Not checked in advance, since a log may print training samples with any digits.
        raise _long_number_error(text) from None


def _long_number_error(text: str) -> UnusableMeasurementError:
    # CPU masks and hashes are not read, and are shorter than a number that overflows.
    decimals = (number for number in iter_long_numbers(text) if number.digits.isdecimal())
    number = max(decimals, key=lambda number: len(number.digits), default=None)
    problem = number.format() if number else "has a number that is out of range"
    return UnusableMeasurementError(problem, "correct or remove it")


def _parse_json(text: str, plan: ResolvedPlan) -> RunMeasurement | None:
    """Parse a JSON result. Return None for a log that merely starts with JSON."""
    try:
        document = json.loads(text)
    except (json.JSONDecodeError, RecursionError):
        return None
    except ValueError:
        raise _long_number_error(text) from None
    try:
        if "log_history" in document:
            _check_finite(document, _TRAINER_STATE_KEYS)
            for index, entry in enumerate(document["log_history"]):
                _check_finite(entry, _TRAINER_STATE_KEYS, f"log_history[{index}].")
            return measure_trainer_state(document)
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


def _with_phases(
    run: RunMeasurement, times: Mapping[str, Any], plan: ResolvedPlan
) -> RunMeasurement:
    """Add the phases of a real RL run, whose sizes count the generators and all updates."""
    _check_finite(times, list(times), "phases.")
    phases = {name: float(times[f"{name}_s"]) for name in PHASE_PARAMETERS}
    rollout = get_rollout(plan)
    num_prompts = run.settings["batch.global"].value // rollout.samples_per_prompt
    settings = {
        "cluster": LoggedSetting(run.settings["cluster"].value - rollout.gpus),
        "rollout.prompts": LoggedSetting(num_prompts),
    }
    return replace(run, phases={name: t for name, t in phases.items() if t > 0}, settings=settings)


def _check_run_hardware(run: Mapping[str, Any], plan: ResolvedPlan) -> tuple[str, ...]:
    """Return notes on how a run's hardware differs from the plan's, and on what it emulated."""
    device = run.get("environment", {}).get("device", "")
    reject_mock_device(device)
    notes = []
    if run.get("compute") == "timed":
        device = ""
        notes.append("the run replayed predicted kernel times, so it says nothing about the device")
    if "nodes" in run and run["nodes"] is None:
        notes.append("the run's network was emulated")
    if differences := compare_hardware(plan, device, run.get("nodes")):
        notes.append(f"its time is not that of the plan's hardware: it {'; it '.join(differences)}")
    return tuple(notes)


def _parse_run_json(run: Mapping[str, Any], plan: ResolvedPlan) -> RunMeasurement:
    if run.get("engine") != "torch":
        raise UnusableMeasurementError("is a prediction", "pass the JSON of `simulate run`")
    notes = _check_run_hardware(run, plan)
    step_time = float(run["step_time_s"])
    reserved = run.get("memory_reserved_bytes")
    measurement = RunMeasurement(
        step_time=step_time,
        origin=f"`simulate run`, median of {len(run['step_times_s'])} steps",
        reserved_bytes=float(reserved) if reserved else None,
        notes=notes,
        settings={
            "cluster": LoggedSetting(run["world_size"]),
            "batch.global": LoggedSetting(round(run["samples_per_s"] * step_time)),
        },
    )
    if ("phases" in run) != bool(plan.source.rollout):
        problem = "is a run of RL" if "phases" in run else "is no run of RL"
        raise UnusableMeasurementError(f"{problem}, unlike the plan", "pass the plan of that run")
    if plan.source.rollout:
        measurement = _with_phases(measurement, run["phases"], plan)
    if changed_keys := {change["key"]: change["used"] for change in run.get("changed_keys", ())}:
        note = f"fitted to the plan as it ran, with other values of {', '.join(changed_keys)}"
        links = {key: used for key, used in changed_keys.items() if key.startswith(_LINK_KEYS)}
        executed_plan = resolve_plan(apply_backend_overrides(plan.source.replace(links)))
        return replace(measurement, plan=executed_plan, notes=(*notes, note))
    return measurement
