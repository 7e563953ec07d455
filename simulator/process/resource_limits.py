"""CPU time and memory limits, and the check that rejects work above them."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from math import inf
from typing import NamedTuple

from rehearsal.simulator.errors import PlanError, PlanIssue, TooExpensive
from rehearsal.units import (
    Bytes,
    Seconds,
    format_duration,
    format_quantity,
    parse_quantity,
)

_DEFAULT_CPU_TIME_LIMIT: Seconds = 120.0
_NEGLIGIBLE_BYTES: Bytes = 1e7  # less than Python itself takes
_CPU_TIME_ENV_VAR = "REHEARSAL_MAX_CPU_TIME"


class SimulationCost(NamedTuple):
    """A lower bound on the resources that one part of a simulation needs.

    Fields:
        key: The plan key that drives the cost.
        cause: Description of the expensive work.
        hint: How to make the request cheaper.
        memory_bytes: Peak RAM usage.
    """

    cpu_time: Seconds
    key: str
    cause: str
    hint: str
    memory_bytes: Bytes = 0.0


def check_limits(costs: Iterable[SimulationCost], source: str = "") -> None:
    """Raise `TooExpensive` if any cost exceeds the CPU time limit or available RAM."""
    max_cpu_time = cpu_time_limit()
    issues = []
    for cpu_time, plan_key, cause, hint, memory_bytes in costs:
        if cpu_time > max_cpu_time:
            problem = (
                f"{cause}, which would take about {format_duration(cpu_time)} of CPU time"
                f" or more (limit: {format_duration(max_cpu_time)})"
            )
            raise_limit_hint = f"raise the limit, as in {_CPU_TIME_ENV_VAR}='10 h'"
            issues.append(PlanIssue(plan_key, problem, f"{hint}, or {raise_limit_hint}"))
        elif memory_bytes > _NEGLIGIBLE_BYTES and memory_bytes > (
            available_bytes := memory_limit()
        ):
            problem = (
                f"{cause}, which would take about {format_quantity(memory_bytes, 'B')} of RAM"
                f" or more (this process may use {format_quantity(available_bytes, 'B')})"
            )
            issues.append(PlanIssue(plan_key, problem, hint))
    if issues:
        raise TooExpensive(issues, source)


def cpu_time_limit() -> Seconds:
    """Return the CPU time that one part of a prediction may take [s].

    Raises:
        PlanError: the environment variable is not a time.
    """
    text = os.environ.get(_CPU_TIME_ENV_VAR)
    try:
        return parse_quantity(text, "s") if text else _DEFAULT_CPU_TIME_LIMIT
    except ValueError as error:
        issue = PlanIssue(_CPU_TIME_ENV_VAR, str(error), "use a time such as '10 h'")
        raise PlanError([issue], "the request") from None


def physical_memory() -> Bytes:
    """Return the capacity of the host memory on a POSIX system [B]."""
    return float(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))


def memory_limit() -> Bytes:
    """Return the lower of physical RAM and `ulimit -v`, or infinity if unknown [B]."""
    if sys.platform == "win32":
        return inf
    import resource  # noqa: PLC0415 - not on Windows

    limits: list[Bytes] = [resource.getrlimit(resource.RLIMIT_AS)[0]]
    with suppress(ValueError, OSError):
        limits.append(physical_memory())
    return min((limit for limit in limits if limit > 0), default=inf)  # -1 means unlimited
