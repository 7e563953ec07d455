"""Trace files: JSON, whole or gzipped, or cut off where a program ended."""

from __future__ import annotations

import gzip
import json
import os
import zlib
from collections.abc import Sequence
from math import inf, isfinite
from pathlib import Path
from typing import Any

from rehearsal.simulator.analyses.traces.horovod import is_horovod, read_horovod
from rehearsal.simulator.analyses.traces.kineto import read_kineto
from rehearsal.simulator.analyses.traces.megatron_log import read_megatron_log
from rehearsal.simulator.analyses.traces.step import TracedStep
from rehearsal.simulator.errors import Fault, PlanError
from rehearsal.topologies.units import Bytes, UnitError, parse_quantity

_GZIP = b"\x1f\x8b"
_REMEDY = "record a trace with torch.profiler's export_chrome_trace() or HOROVOD_TIMELINE"
_LIMIT = "256 MiB"  # unpacked; parsed JSON takes several times its size in memory
_LIMIT_VARIABLE = "REHEARSAL_MAX_TRACE_SIZE"
_CHUNK = int(parse_quantity("1 MiB", "B"))


class _RefusedError(Exception):
    """A trace that cannot be used; the arguments are the problem and the remedy."""


def read_trace(path: str | os.PathLike[str], num_steps: int | None = None) -> TracedStep:
    """The step in a PyTorch profiler trace, a Horovod Timeline or a Megatron log.

    Args:
        path: of the file.
        num_steps: that it has, if it marks none.

    Raises:
        PlanError: it is no such trace, is too large, or has times that are not finite.
    """
    try:
        text = _unpacked(Path(path)).decode("utf-8", errors="replace").strip()
        step = read_megatron_log(text) or _step(_content(text), num_steps)
        if 0 < step.step_time_s < inf:
            return step
        problem, remedy = "the step duration is not a positive, finite number", ""
    except _RefusedError as error:
        problem, remedy = error.args
    except gzip.BadGzipFile as error:
        problem, remedy = f"is not a supported trace: {error}", _REMEDY
    except OSError as error:
        problem, remedy = f"cannot be read: {error.strerror or error}", ""
    except (ValueError, TypeError, KeyError, EOFError, zlib.error) as error:
        problem, remedy = f"is not a supported trace: {error}", _REMEDY
    except RecursionError:
        problem, remedy = "is nested too deeply", ""
    fault = Fault("trace", problem, remedy, 1, 1)
    raise PlanError([fault], os.fspath(path)) from None


def _step(document: Any, num_steps: int | None) -> TracedStep:
    """Mean step of a trace's content.

    Raises:
        ValueError: it is no such trace.
    """
    whole = document if isinstance(document, dict) else {"traceEvents": document}
    found = whole.get("traceEvents")
    events = [e for e in found if isinstance(e, dict)] if isinstance(found, list) else []
    if not events:
        raise ValueError("it has no traceEvents")
    _check_times(events)
    if is_horovod(events):
        return read_horovod(events, num_steps)
    complete = [e for e in events if e.get("ph") == "X" and "dur" in e and "ts" in e]
    return read_kineto(whole, complete, num_steps)


def _check_times(events: Sequence[dict[str, Any]]) -> None:
    """Refuse NaN and the like, which would silently corrupt every sort and sum."""
    for number, event in enumerate(events, start=1):
        for key in ("ts", "dur") if event.get("ph") in ("X", "B", "E") else ():
            if not _is_finite(event.get(key, 0)):
                name, value = str(event.get("name")), json.dumps(event[key])
                problem = f"event {number} ({name!r:.60}) has {key} = {value:.40}"
                raise _RefusedError(problem, "allowed: a finite number of microseconds")


def _is_finite(value: Any) -> bool:
    try:
        return isfinite(float(value))
    except (TypeError, ValueError, OverflowError):
        return False


def _unpacked(path: Path) -> bytearray:
    """Bytes of a plain or gzipped file; reading stops at the size limit."""
    limit = os.environ.get(_LIMIT_VARIABLE) or _LIMIT
    try:
        most: Bytes = parse_quantity(limit, "B")
    except UnitError as error:
        raise _RefusedError(f"{_LIMIT_VARIABLE}: {error}", "") from None
    content = bytearray()
    with path.open("rb") as file:
        stream = gzip.GzipFile(fileobj=file) if file.peek()[:2] == _GZIP else file
        while chunk := stream.read(_CHUNK):
            content += chunk
            if len(content) > most:
                remedy = (
                    f"profile fewer steps, or raise the limit with {_LIMIT_VARIABLE} (e.g. '2 GiB')"
                )
                raise _RefusedError(f"is larger than {limit} uncompressed", remedy)
    return content


def _content(text: str) -> Any:
    """JSON of a file; an array without its end has all events but the last."""
    try:
        return json.loads(text)
    except ValueError:
        if not text.startswith("["):
            raise
    whole = text[: text.rfind("}") + 1]
    return json.loads(f"{whole}]")
