"""Rows of nccl-tests in a log, whatever else is printed between and before them.

A row stands for itself: its algorithm bandwidth has to be its size over its time, so
that lines which two processes wrote at once are passed over.
"""

from __future__ import annotations

import re
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from rehearsal.simulator.cost_models.collectives.algorithm import Pattern
from rehearsal.simulator.prediction.collective_benchmark.result import bus_factor
from rehearsal.topologies.units import Bytes, Count, Ratio, Seconds, parse_quantity

_TYPES = r"u?int(?:8|32|64)|half|float|double|bfloat16|fp8_\w+|f8\w+|float8\w*"
_ROW = re.compile(
    rf"(?<![\d.])(\d{{1,15}})\s+(\d{{1,15}})\s+(?:{_TYPES})\s+"
    r"(?:(sum|prod|min|max|avg|mulsum|none|all)\s+)?((?:-?[\d.]{1,15}\s+){3,4})"
)
_TEST = re.compile(r"\b(\w+?)_perf(?:_mpi)?\b")
_RANK = re.compile(
    r"Rank\s+(\d+)\s+.*?Pid\s+\d+\s+on\s+(\S+)\s+device\s+(\d+)\s+\[[^]]*\]\s*(.*?)\s*$"
)
_PATTERNS: Mapping[str, Pattern] = {
    "all_reduce": "all-reduce",
    "all_gather": "all-gather",
    "reduce_scatter": "reduce-scatter",
    "alltoall": "all-to-all",
    "broadcast": "broadcast",
    "reduce": "reduce",
    "gather": "gather",
    "scatter": "scatter",
}
_TOLERANCE: Ratio = 0.02
_MICROSECOND: Seconds = parse_quantity("1 us", "s")
_GIGABYTE: Bytes = parse_quantity("1 GB", "B")
_ROUNDING = 0.006  # of two decimals


@dataclass(frozen=True, slots=True)
class Row:
    """A size of a table.

    Fields:
        pattern: what the test does.
        size: as the test prints it [B].
        time: of one call, out of place [s].
        ratio: of bus to algorithm bandwidth; 0 where it is lost in rounding [1].
    """

    pattern: Pattern
    size: Bytes
    time: Seconds
    ratio: Ratio


@dataclass(frozen=True, slots=True)
class Log:
    """What a log says.

    Fields:
        rows: by pattern and size, each once.
        ranks: that took part [1].
        nodes: on which they ran; 0 where it does not say [1].
        device: as the driver calls it; empty where it does not say.
    """

    rows: tuple[Row, ...]
    ranks: Count
    nodes: int
    device: str


def read_log(text: str) -> Log:
    """Rows of a log, and where they ran."""
    places, devices = set(), []
    for line in text.splitlines():
        if found := _RANK.search(line):
            places.add((found[2], found[3]))
            devices.append(found[4])
    rows = tuple(_single(_named(list(_rows(text.splitlines())))))
    ranks = _ranks(rows) or len(places)
    is_whole = ranks == len(places)
    return Log(
        rows=rows,
        ranks=ranks,
        nodes=len({host for host, _ in places}) if is_whole else 0,
        device=statistics.mode(devices) if devices else "",
    )


def _rows(lines: Iterable[str]) -> Iterator[tuple[str, Row]]:
    """Rows, each with the name of its test or else what it does to numbers."""
    test = ""
    for line in lines:
        for name in _TEST.findall(line):
            if name in _PATTERNS or name == "sendrecv":
                test = name
        found = _ROW.search(line)
        if found is None or test == "sendrecv":
            continue
        size, numbers = float(found[1]), found[4].split()
        for begin in range(len(numbers) - 2):  # behind a root, if there is one
            try:
                time, alg, bus = map(float, numbers[begin : begin + 3])
            except ValueError:
                break
            if _agrees(size, time * _MICROSECOND, alg * _GIGABYTE):
                ratio = bus / alg if alg > _TOLERANCE / _ROUNDING else 0.0
                own = test or (found[3] or "none")
                yield own, Row("all-reduce", size, time * _MICROSECOND, ratio)
                break


def _named(rows: Sequence[tuple[str, Row]]) -> Iterator[Row]:
    """Rows with their patterns; without a name, the longest message tells it."""
    longest: dict[str, Row] = {}
    for test, row in rows:
        if row.size >= longest.get(test, row).size:
            longest[test] = row
    for test, row in rows:
        likely = _likely(test, longest[test].ratio)
        yield replace(row, pattern=_PATTERNS.get(test, likely))


def _agrees(size: Bytes, time: Seconds, algbw: float) -> bool:
    """Whether a bandwidth is that of a size and a time, as far as it is printed."""
    if size <= 0 or time <= 0:
        return False
    slack = _ROUNDING * _GIGABYTE + _TOLERANCE * algbw
    return abs(size / time - algbw) <= slack


def _likely(operation: str, ratio: Ratio) -> Pattern:
    """What a table without a name is of, by its operation and its bandwidths."""
    if operation == "none":
        return "broadcast" if ratio == 1 else "all-gather"
    return "reduce-scatter" if 0 < ratio < 1 else "all-reduce"


def _single(rows: Iterable[Row]) -> Iterator[Row]:
    """One row for each pattern and size, with the median of their times."""
    groups: dict[tuple[Pattern, Bytes], list[Row]] = {}
    for row in rows:
        groups.setdefault((row.pattern, row.size), []).append(row)
    for (pattern, size), group in sorted(groups.items()):
        time = statistics.median(row.time for row in group)
        yield Row(pattern, size, time, max(row.ratio for row in group))


def _ranks(rows: Iterable[Row]) -> int:
    """Ranks from the bus bandwidth of the longest messages; 0 if it does not say."""
    known = [row for row in rows if row.ratio and bus_factor(row.pattern, 2) != 1]
    known += [row for row in rows if row.ratio and row.pattern == "all-reduce"]
    if not known:
        return 0
    longest = max(known, key=lambda row: row.size)
    most = 2 if longest.pattern == "all-reduce" else 1
    share = longest.ratio / most
    return round(1 / (1 - share)) if share < 1 else 0
