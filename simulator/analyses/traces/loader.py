"""Load trace files: plain or gzipped JSON, possibly truncated, and logs."""

from __future__ import annotations

import gzip
import json
import os
import re
import zlib
from collections.abc import Sequence
from math import inf, isfinite
from pathlib import Path
from statistics import median
from typing import Any

from rehearsal.simulator.analyses.traces.horovod import is_horovod, read_horovod
from rehearsal.simulator.analyses.traces.kineto import read_kineto
from rehearsal.simulator.analyses.traces.traced_step import TracedStep
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.topologies.units import Bytes, UnitError, parse_quantity

_GZIP_MAGIC = b"\x1f\x8b"
_RECORDING_HINT = "record a trace with torch.profiler's export_chrome_trace() or HOROVOD_TIMELINE"
_DEFAULT_SIZE_LIMIT = "256 MiB"  # uncompressed; parsed JSON takes several times as much memory
_SIZE_LIMIT_ENV_VAR = "REHEARSAL_MAX_TRACE_SIZE"
_CHUNK_BYTES = int(parse_quantity("1 MiB", "B"))

_ITERATION_PATTERN = re.compile(r"elapsed time per iteration \((m?s)\): *(\d{1,12}(?:\.\d+)?)")
_WORLD_SIZE_PATTERN = re.compile(r"\sworld_size \.{3,60} (\d{1,9})")


def read_megatron_log(text: str) -> TracedStep | None:
    """Return the median logged step, or None if the text logs no step.

    The first iteration is skipped, because it includes compilation and communicator setup.
    """
    times = [
        float(value) * parse_quantity(f"1 {unit}", "s")
        for unit, value in _ITERATION_PATTERN.findall(text)
    ]
    if not times:
        return None
    steady_times = times[1:] or times
    world_size = _WORLD_SIZE_PATTERN.search(text)
    return TracedStep(
        source="Megatron-LM log",
        num_steps=len(steady_times),
        step_time_s=median(steady_times),
        compute_s=None,
        exposed_s=None,
        under_way_s={},
        idle_s=None,
        world_size=int(world_size[1]) if world_size else None,
        is_median=True,
    )


class _InvalidTraceError(Exception):
    """An unusable trace; the arguments are the problem and a hint."""


def read_trace(path: str | os.PathLike[str], num_steps: int | None = None) -> TracedStep:
    """Read the step from a PyTorch profiler trace, Horovod Timeline or Megatron log.

    `num_steps` is the step count of a trace without step markers.

    Raises:
        PlanError: the file is unsupported, too large, or has non-finite times.
    """
    try:
        text = _read_decompressed(Path(path)).decode("utf-8", errors="replace").strip()
        step = read_megatron_log(text) or _parse_step(_parse_json(text), num_steps)
        if 0 < step.step_time_s < inf:
            return step
        problem, hint = "the step duration is not a positive, finite number", ""
    except _InvalidTraceError as error:
        problem, hint = error.args
    except gzip.BadGzipFile as error:  # a subclass of OSError, so it must come first
        problem, hint = f"is not a supported trace: {error}", _RECORDING_HINT
    except OSError as error:
        problem, hint = f"cannot be read: {error.strerror or error}", ""
    except (ValueError, TypeError, KeyError, EOFError, zlib.error) as error:
        problem, hint = f"is not a supported trace: {error}", _RECORDING_HINT
    except RecursionError:
        problem, hint = "is nested too deeply", ""
    issue = PlanIssue("trace", problem, hint, 1, 1)
    raise PlanError([issue], os.fspath(path)) from None


def _parse_step(document: Any, num_steps: int | None) -> TracedStep:
    """Return the mean step of parsed JSON; raise `ValueError` if it is no trace."""
    trace = document if isinstance(document, dict) else {"traceEvents": document}
    raw_events = trace.get("traceEvents")
    events = (
        [event for event in raw_events if isinstance(event, dict)]
        if isinstance(raw_events, list)
        else []
    )
    if not events:
        raise ValueError("it has no traceEvents")
    _check_times(events)
    if is_horovod(events):
        return read_horovod(events, num_steps)
    complete_events = [
        event for event in events if event.get("ph") == "X" and "dur" in event and "ts" in event
    ]
    return read_kineto(trace, complete_events, num_steps)


def _check_times(events: Sequence[dict[str, Any]]) -> None:
    """Reject NaN and infinite times, which would silently corrupt sorts and sums."""
    for number, event in enumerate(events, start=1):
        for key in ("ts", "dur") if event.get("ph") in ("X", "B", "E") else ():
            if not _is_finite(event.get(key, 0)):
                name, value = str(event.get("name")), json.dumps(event[key])
                problem = f"event {number} ({name!r:.60}) has {key} = {value:.40}"
                raise _InvalidTraceError(problem, "allowed: a finite number of microseconds")


def _is_finite(value: Any) -> bool:
    try:
        return isfinite(float(value))
    except (TypeError, ValueError, OverflowError):
        return False


def _read_decompressed(path: Path) -> bytearray:
    """Read a plain or gzipped file, stopping at the size limit."""
    limit = os.environ.get(_SIZE_LIMIT_ENV_VAR) or _DEFAULT_SIZE_LIMIT
    try:
        max_bytes: Bytes = parse_quantity(limit, "B")
    except UnitError as error:
        raise _InvalidTraceError(f"{_SIZE_LIMIT_ENV_VAR}: {error}", "") from None
    content = bytearray()
    with path.open("rb") as file:
        stream = gzip.GzipFile(fileobj=file) if file.peek()[:2] == _GZIP_MAGIC else file
        while chunk := stream.read(_CHUNK_BYTES):
            content += chunk
            if len(content) > max_bytes:
                hint = (
                    f"profile fewer steps, or raise the limit with {_SIZE_LIMIT_ENV_VAR}"
                    " (e.g. '2 GiB')"
                )
                raise _InvalidTraceError(f"is larger than {limit} uncompressed", hint)
    return content


def _parse_json(text: str) -> Any:
    """Parse JSON, dropping the incomplete last event of a truncated array."""
    try:
        return json.loads(text)
    except ValueError:
        if not text.startswith("["):
            raise
    complete_events = text[: text.rfind("}") + 1]
    return json.loads(f"{complete_events}]")
