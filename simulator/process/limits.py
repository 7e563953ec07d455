"""Limits on CPU time and memory, and the refusal of work that would exceed them."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from math import inf
from typing import NamedTuple

from rehearsal.simulator.errors import Fault, PlanError, TooExpensive
from rehearsal.topologies.units import (
    Bytes,
    Seconds,
    format_duration,
    format_quantity,
    parse_quantity,
)

_parsed = lru_cache(maxsize=4)(parse_quantity)
_TIME = "120 s"
_LITTLE: Bytes = 1e7  # less than Python itself takes
_TIME_VARIABLE = "REHEARSAL_MAX_CPU_TIME"


class Effort(NamedTuple):
    """A lower estimate for one part of a simulation.

    Fields:
        time: of the CPU [s].
        key: of the plan that makes it large.
        cause: what takes that long.
        remedy: a cheaper request.
        memory: that it holds at once [B].
    """

    time: Seconds
    key: str
    cause: str
    remedy: str
    memory: Bytes = 0.0


def check_limits(efforts: Iterable[Effort]) -> None:
    """Refuse the parts that exceed the CPU time limit or this machine's memory.

    Raises:
        TooExpensive: with one fault for each.
    """
    limit, faults = cpu_time_limit(), []
    for time, key, cause, remedy, memory in efforts:
        if time > limit:
            problem = (
                f"{cause}, which would take about {format_duration(time)} of CPU time"
                f" or more (limit: {format_duration(limit)})"
            )
            raising = f"raise the limit, as in {_TIME_VARIABLE}='10 h'"
            faults.append(Fault(key, problem, f"{remedy}, or {raising}"))
        elif memory > _LITTLE and memory > (available := memory_limit()):
            problem = (
                f"{cause}, which would take about {format_quantity(memory, 'B')} of RAM"
                f" or more (this process may use {format_quantity(available, 'B')})"
            )
            faults.append(Fault(key, problem, remedy))
    if faults:
        raise TooExpensive(faults)


def cpu_time_limit() -> Seconds:
    """CPU time that one part of a prediction may take [s].

    Raises:
        PlanError: the environment variable is not a time.
    """
    try:
        return _parsed(os.environ.get(_TIME_VARIABLE) or _TIME, "s")
    except ValueError as error:
        fault = Fault(_TIME_VARIABLE, str(error), "use a time such as '10 h'")
        raise PlanError([fault], "the request") from None


def memory_limit() -> Bytes:
    """The machine's RAM, or `ulimit -v` if that is lower; unlimited if unknown [B]."""
    if sys.platform == "win32":
        return inf
    import resource  # noqa: PLC0415 - not on Windows

    limits = [resource.getrlimit(resource.RLIMIT_AS)[0]]
    with suppress(ValueError, OSError):
        limits.append(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    return min((limit for limit in limits if limit > 0), default=inf)
