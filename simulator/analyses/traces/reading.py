"""Trace files: JSON, whole or gzipped, or cut off where a program ended."""

from __future__ import annotations

import gzip
import json
import os
import zlib
from pathlib import Path
from typing import Any

from rehearsal.simulator.analyses.traces.horovod import is_horovod, read_horovod
from rehearsal.simulator.analyses.traces.kineto import read_kineto
from rehearsal.simulator.analyses.traces.step import TracedStep
from rehearsal.simulator.errors import Fault, PlanError

_GZIP = b"\x1f\x8b"
_REMEDY = "the profiler's export_chrome_trace and HOROVOD_TIMELINE write such files"


def read_trace(
    path: str | os.PathLike[str], num_steps: int | None = None
) -> TracedStep:
    """Mean step of a trace of PyTorch's profiler, or of a Horovod Timeline.

    Args:
        path: of the file.
        num_steps: that it has, if it marks none.

    Raises:
        PlanError: it is no such trace.
    """
    try:
        return _step(_content(Path(path)), num_steps)
    except gzip.BadGzipFile as error:
        problem, remedy = f"is no trace that is known here: {error}", _REMEDY
    except OSError as error:
        problem, remedy = f"cannot be read: {error.strerror or error}", ""
    except (ValueError, TypeError, KeyError, EOFError, zlib.error) as error:
        problem, remedy = f"is no trace that is known here: {error}", _REMEDY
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
    events = (
        [e for e in found if isinstance(e, dict)] if isinstance(found, list) else []
    )
    if not events:
        raise ValueError("it has no traceEvents")
    if is_horovod(events):
        return read_horovod(events, num_steps)
    complete = [e for e in events if e.get("ph") == "X" and "dur" in e and "ts" in e]
    return read_kineto(whole, complete, num_steps)


def _content(path: Path) -> Any:
    """JSON of a file; an array without its end has all events but the last."""
    content = path.read_bytes()
    if content.startswith(_GZIP):
        content = gzip.decompress(content)
    text = content.decode("utf-8", errors="replace").strip()
    try:
        return json.loads(text)
    except ValueError:
        if not text.startswith("["):
            raise
    whole = text[: text.rfind("}") + 1]
    return json.loads(f"{whole}]")
