"""Tell whether a measurement got the CPU cores that it needs.

The load of other processes is the busy time of the usable cores, less the CPU time of this process
and its descendants. The load average is unsuitable: it lags by a minute, and counts the ranks too.

Limits: a system without `/proc` always counts as idle, and a container's CPU quota is not seen.

Source: proc_stat(5) and proc_pid_stat(5).
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import NamedTuple

from rehearsal.calibration.host_resources import list_usable_cores
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.units import Count, Ratio, Seconds

NO_CORES = "a run did not get its CPU cores"

_PROC = Path("/proc")
_MIN_SHARE: Ratio = 0.9  # half of what contradicts a ratio
_SAMPLE_TIME: Seconds = 0.5
# User, nice, system and steal. Interrupts are left out, since an emulated network runs in them.
_BUSY_COLUMNS = (1, 2, 3, 8)
_PARENT_FIELD = 1  # of those after the name
_TIME_FIELDS = slice(11, 15)  # user and system, of a process and of the children that it has reaped


class CoreSupply(NamedTuple):
    """The CPU cores of one machine during a measurement.

    Fields:
        needed: Those without which its times would be too long.
        usable: Those on which its processes may run.
        load: How many of these other processes or virtual machines kept busy, on average.
    """

    needed: Count
    usable: int
    load: Count

    @property
    def share(self) -> Ratio:
        """The cores that were left ÷ those needed."""
        return (self.usable - self.load) / self.needed if self.needed else inf

    @property
    def is_short(self) -> bool:
        """Whether the measured times are those of a shortage."""
        return self.share < _MIN_SHARE

    @property
    def is_busy(self) -> bool:
        """Whether the machine would have had enough cores without the load."""
        return self.is_short and not self._replace(load=0.0).is_short

    def describe(self) -> str:
        """Say why a measurement did not get its cores.

        >>> CoreSupply(needed=2, usable=2, load=1.04).describe()
        'the machine was busy: other processes used 1.0 of its 2 CPU cores'
        >>> CoreSupply(needed=4, usable=2, load=0.0).describe()
        'the ranks need 4 CPU cores, but had 2'
        """
        if self.is_busy:
            cores = pluralize(self.usable, "CPU core")
            return f"the machine was busy: other processes used {self.load:.1f} of its {cores}"
        return f"the ranks need {self.needed:g} CPU cores, but had {self.usable}"

    def list_findings(self) -> list[Finding]:
        """Return the warning of a measurement that was short of cores, and what to do about it."""
        advice = (
            "run it again on an idle machine" if self.is_busy else "use fewer ranks per machine"
        )
        warning = Finding("warning", self.describe(), figures=self._asdict())
        return [warning, Finding("next step", advice)] if self.is_short else []


class _Usage(NamedTuple):
    """What one launched process has seen, in cores on average.

    Fields:
        machine: The same for all processes under one kernel, even in other containers.
        own: The use of this process and its descendants.
        busy_by_core: The use of each of its usable cores by any process.
        demand: As for `CoreWatch.finish`.
    """

    machine: str
    own: Count
    busy_by_core: Mapping[int, Count]
    demand: Count


class CoreWatch:
    """Measures the load on the usable cores, from its creation on."""

    def __init__(self) -> None:
        self._start_time = time.monotonic()
        self._own_ticks = _count_own_ticks()
        self._busy_ticks = _count_busy_ticks()

    def finish(
        self, demand: Count, all_gather: Callable[[_Usage], list[_Usage]] = lambda own: [own]
    ) -> CoreSupply | None:
        """Return the supply of the machine that was worst off; None if none can be measured.

        Args:
            demand: The cores on which this process's ranks compute, or launch kernels.
            all_gather: Exchanges a value between all processes of a launched job.
        """
        elapsed_ticks = (time.monotonic() - self._start_time) * os.sysconf("SC_CLK_TCK")
        own = (_count_own_ticks() - self._own_ticks) / elapsed_ticks
        busy_by_core = {
            core: (ticks - self._busy_ticks.get(core, ticks)) / elapsed_ticks
            for core, ticks in _count_busy_ticks().items()
        }
        usages_by_machine = defaultdict(list)
        for usage in all_gather(_Usage(_identify_machine(), own, busy_by_core, demand)):
            if usage.busy_by_core:
                usages_by_machine[usage.machine].append(usage)
        supplies = map(_compute_supply, usages_by_machine.values())
        return min(supplies, key=lambda supply: supply.share, default=None)


def sample_supply(demand: Count) -> CoreSupply | None:
    """Return the supply that a measurement would have now."""
    watch = CoreWatch()
    time.sleep(_SAMPLE_TIME)
    return watch.finish(demand)


def _compute_supply(usages: Sequence[_Usage]) -> CoreSupply:
    """Combine the processes of one machine."""
    busy_by_core = {core: busy for usage in usages for core, busy in usage.busy_by_core.items()}
    usable = len(busy_by_core)
    own = sum(usage.own for usage in usages)
    load = min(max(sum(busy_by_core.values()) - own, 0.0), usable)
    # Ranks that sleep for their kernels need what they use, and a free core on which to wake up.
    needed = sum(usage.demand for usage in usages) or min(own + 1, usable)
    return CoreSupply(round(needed, 2), usable, round(load, 2))


def _identify_machine() -> str:
    with suppress(OSError):
        return (_PROC / "sys/kernel/random/boot_id").read_text(encoding="utf-8")
    return ""


def _count_busy_ticks() -> dict[int, int]:
    """Return the clock ticks for which each usable core has been busy since boot."""
    try:
        lines = (_PROC / "stat").read_text(encoding="utf-8").splitlines()
    except OSError:
        return {}
    rows = {line.split()[0]: line.split() for line in lines}
    return {
        core: sum(int(row[column]) for column in _BUSY_COLUMNS)
        for core in list_usable_cores()
        if (row := rows.get(f"cpu{core}"))
    }


def _count_own_ticks() -> int:
    """Return the CPU time of this process and of all its descendants, living or not."""
    ticks_by_pid = {}
    children_by_pid = defaultdict(list)
    for pid, fields in _iter_processes():
        ticks_by_pid[pid] = sum(map(int, fields[_TIME_FIELDS]))
        children_by_pid[int(fields[_PARENT_FIELD])].append(pid)
    total = 0
    pending = [os.getpid()]
    while pending:
        pid = pending.pop()
        total += ticks_by_pid.get(pid, 0)
        pending += children_by_pid[pid]
    return total


def _iter_processes() -> Iterator[tuple[int, list[bytes]]]:
    """Yield the id of each process, and the fields of its `stat` that follow its name."""
    for path in _PROC.glob("[0-9]*/stat"):
        with suppress(OSError):  # it has just exited
            yield int(path.parent.name), path.read_bytes().rpartition(b")")[2].split()
