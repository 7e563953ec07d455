"""Load trace files: plain or gzipped JSON, possibly truncated, or a directory of ranks."""

from __future__ import annotations

import gzip
import json
import os
import re
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from math import inf, isfinite
from pathlib import Path
from typing import Any

from rehearsal.parsing.integer_parsing import explain_json_error
from rehearsal.parsing.text_files import decode_text
from rehearsal.simulator.analyses.traces.horovod_timeline import (
    is_horovod_timeline,
    read_horovod_timeline,
)
from rehearsal.simulator.analyses.traces.kineto import read_kineto_trace
from rehearsal.simulator.analyses.traces.own_traces import read_own_trace
from rehearsal.simulator.analyses.traces.rank_matching import combine_ranks
from rehearsal.simulator.analyses.traces.rank_trace import RankTrace
from rehearsal.simulator.analyses.traces.traced_step import InvalidTraceError, TracedStep
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.process.compressed_files import read_decompressed
from rehearsal.simulator.process.progress import Progress
from rehearsal.units import UnitError, parse_quantity

_RECORDING_HINT = "record a trace with torch.profiler's export_chrome_trace() or HOROVOD_TIMELINE"
_DEFAULT_SIZE_LIMIT = "256 MiB"  # uncompressed; parsed JSON takes several times as much memory
_SIZE_LIMIT_ENV_VAR = "REHEARSAL_MAX_TRACE_SIZE"
_FORMAT_ERRORS = (
    *(ValueError, TypeError, KeyError, OverflowError),
    *(gzip.BadGzipFile, EOFError, zlib.error),
)

_JSON_SUFFIXES = (".json", ".json.gz")
_RANK_IN_NAME = re.compile(r"(?:rank|worker)[-_]?(\d{1,9})")


def read_trace(path: str | os.PathLike[str], num_steps: int | None = None) -> TracedStep:
    """Read step timings from a trace or a directory of ranks' traces.

    A trace comes from PyTorch's profiler, Horovod or Rehearsal. `num_steps` is the step count of a
    trace without step markers.

    Raises:
        PlanError: the file is unsupported, too large, or has non-finite times.
    """
    with _as_plan_error(path):
        if os.path.isdir(path):  # noqa: PTH112 - Path raises on long names
            step = _read_directory(Path(path), num_steps)
        else:
            trace = _parse_trace(_parse_json(_read_text(Path(path))), num_steps)
            step = trace.summarize() if isinstance(trace, RankTrace) else trace
        if not 0 < step.step_time_s < inf:
            raise InvalidTraceError("the step duration is not a positive, finite number", "")
        return step


@contextmanager
def _as_plan_error(path: str | os.PathLike[str]) -> Iterator[None]:
    """Report any failure to read `path` as a `PlanError`."""
    try:
        yield
    except InvalidTraceError as error:
        problem, hint = error.args
    except _FORMAT_ERRORS as error:  # before OSError, which includes BadGzipFile
        problem = f"is not a supported trace: {error}"
        hint = _RECORDING_HINT
    except OSError as error:
        problem = f"cannot be read: {error.strerror or error}"
        hint = ""
    except RecursionError:
        problem = "is nested too deeply"
        hint = ""
    else:
        return
    raise PlanError([PlanIssue("trace", problem, hint, 1, 1)], os.fspath(path)) from None


def _read_directory(directory: Path, num_steps: int | None) -> TracedStep:
    """Read the PyTorch profiler traces in a directory, keeping the last by name of each rank."""
    files = sorted(path for path in directory.iterdir() if path.name.endswith(_JSON_SUFFIXES))
    traces: dict[int, RankTrace] = {}
    num_traces = 0
    with Progress("reading traces", len(files)) as progress:
        for num_done, path in enumerate(files):
            progress.update(num_done)
            with _as_plan_error(path):
                text = _read_text(path)
                trace = _parse_trace(_parse_json(text), num_steps) if _is_trace(text) else None
            if isinstance(trace, RankTrace):
                rank = trace.rank
                if rank is None:  # the trace does not state it, but its file name may
                    in_name = _RANK_IN_NAME.search(path.name)
                    rank = int(in_name[1]) if in_name else 0
                traces[rank] = trace
                num_traces += 1

    # The ranks are combined into one step, so they must all come from the same job.
    if not traces:
        raise InvalidTraceError(
            "is a directory without PyTorch profiler traces", "allowed: *.json and *.json.gz"
        )
    world_sizes = {trace.facts.world_size for trace in traces.values()}
    if len(sizes := sorted(size for size in world_sizes if size is not None)) > 1:
        problem = f"holds traces of several jobs, with world sizes {sizes[0]} and {sizes[1]}"
        raise InvalidTraceError(problem, "keep one job in each directory")
    step = combine_ranks(traces)
    if num_traces == len(traces):
        return step
    note = "the directory has several traces of one rank; only the last by name was read"
    return replace(step, notes=(*step.notes, note))


def _is_trace(text: str) -> bool:
    return '"traceEvents"' in text or (text.startswith("[") and '"ph"' in text)


def _read_text(path: Path) -> str:
    """Read a plain or gzipped file, unless it exceeds the size limit."""
    size_limit = os.environ.get(_SIZE_LIMIT_ENV_VAR) or _DEFAULT_SIZE_LIMIT
    try:
        max_bytes = max(int(parse_quantity(size_limit, "B")), 0)
    except UnitError as error:
        raise InvalidTraceError(f"{_SIZE_LIMIT_ENV_VAR}: {error}", "") from None
    content = read_decompressed(path, max_bytes + 1)
    if len(content) > max_bytes:
        hint = f"profile fewer steps, or raise the limit with {_SIZE_LIMIT_ENV_VAR} (e.g. '2 GiB')"
        raise InvalidTraceError(f"is larger than {size_limit} uncompressed", hint)
    return decode_text(content, errors="replace").strip()


def _parse_trace(document: Any, num_steps: int | None) -> TracedStep | RankTrace:
    """Parse the JSON of a trace; raise `ValueError` if it is none."""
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
    if own_step := read_own_trace(trace, events):
        return own_step
    if is_horovod_timeline(events):
        return read_horovod_timeline(events, num_steps)
    complete_events = [
        event for event in events if event.get("ph") == "X" and "dur" in event and "ts" in event
    ]
    return read_kineto_trace(trace, complete_events, num_steps)


def _check_times(events: Sequence[dict[str, Any]]) -> None:
    """Reject NaN and infinite times, which would silently corrupt sorts and sums."""
    for event_number, event in enumerate(events, start=1):
        if event.get("ph") not in ("X", "B", "E"):  # only these phases describe a duration
            continue
        for time_field in ("ts", "dur"):
            if not _is_finite(event.get(time_field, 0)):
                name = str(event.get("name"))
                value = json.dumps(event[time_field])
                problem = f"event {event_number} ({name!r:.60}) has {time_field} = {value:.40}"
                raise InvalidTraceError(problem, "allowed: a finite number of microseconds")


def _is_finite(value: Any) -> bool:
    try:
        return isfinite(float(value))
    except (TypeError, ValueError, OverflowError):
        return False


def _parse_json(text: str) -> Any:
    """Parse JSON, dropping the incomplete last event of a truncated array."""
    try:
        return json.loads(text)
    except ValueError as error:
        if not (text.startswith("[") and isinstance(error, json.JSONDecodeError)):
            raise ValueError(explain_json_error(error, text)) from None
    complete_events = text[: text.rfind("}") + 1]
    return json.loads(f"{complete_events}]")
