"""Rows of nccl-tests in a log, whatever else is printed between and before them.

A row stands for itself: its algorithm bandwidth has to be its size over its time, so
that lines which two processes wrote at once are passed over.
"""

from __future__ import annotations

import math
import re
import statistics
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from rehearsal.simulator.cost_models.collectives.algorithm import Pattern
from rehearsal.simulator.prediction.collective_benchmark.result import bus_factor
from rehearsal.topologies.units import Bytes, Ratio, Seconds, parse_quantity

_TYPES = r"u?int(?:8|32|64)|half|float|double|bfloat16|fp8_\w+|f8\w+|float8\w*"
_ROW = re.compile(
    rf"(?<![\d.])(\d{{1,15}})\s+(\d{{1,15}})\s+(?:{_TYPES})\s+"
    r"(?:(sum|prod|min|max|avg|mulsum|none|all)\s+)?"
    r"((?:-?[\d.]{1,15}(?:e\+\d\d)?\s+){3,4})"
)
_GLUED = re.compile(r"(?<=\s-1)(?=\d{6})")  # a long time runs into the root's column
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
_HALF_DIGIT = 0.005
_LEGIBLE = 0.2  # GB/s, from which two decimals tell one pass from two
_MARGIN: Ratio = 0.9

PER_NODE = 8
"""GPUs per node where a log does not say."""


@dataclass(frozen=True, slots=True)
class Row:
    """A size of a table.

    Fields:
        pattern: what the test does.
        size: as the test prints it [B].
        time: of one call, out of place [s].
        ratio: of bus to algorithm bandwidth; 0 where it is lost in rounding [1].
        slack: by which rounding may have moved that ratio [1].
    """

    pattern: Pattern
    size: Bytes
    time: Seconds
    ratio: Ratio
    slack: Ratio = 0.0


@dataclass(frozen=True, slots=True)
class Log:
    """What a log says.

    Fields:
        rows: by pattern and size, each once.
        ranks: that took part; 0 where it does not say [1].
        nodes: on which they ran; 0 where it does not say [1].
        device: as the driver calls it; empty where it does not say.
    """

    rows: tuple[Row, ...]
    ranks: int
    nodes: int
    device: str


def read_log(text: str) -> Log:
    """Rows of a log, and where they ran."""
    hosts: dict[int, str] = {}
    devices = []
    for line in text.splitlines():
        if found := _RANK.search(line):
            hosts[int(found[1])] = found[2]
            devices.append(found[4])
    rows = tuple(_single(_named(list(_rows(text.splitlines())))))
    listed, (fewest, most) = max(hosts, default=-1) + 1, _rank_range(rows)
    # The header counts, unless it was cut: the bandwidths are rounded too coarsely to
    # tell 64 ranks from 65, but they do tell 64 from the first 8.
    is_cut = listed < fewest * _MARGIN and most < math.inf
    ranks = _likely_ranks(fewest, most) if is_cut or not hosts else listed
    per_node = max(Counter(hosts.values()).values(), default=0)
    nodes = len(set(hosts.values()))
    if len(hosts) != ranks:
        nodes = math.ceil(ranks / per_node) if nodes > 1 else 0
    return Log(
        rows=rows, ranks=ranks, nodes=nodes, device=statistics.mode(devices) if devices else ""
    )


def _rows(lines: Iterable[str]) -> Iterator[tuple[str, Row]]:
    """Rows, each with the name of its test or else what it does to numbers."""
    test = ""
    for line in lines:
        for name in _TEST.findall(line):
            if name in _PATTERNS or name == "sendrecv":
                test = name
        found = _ROW.search(_GLUED.sub(" ", line))
        if found is None or test == "sendrecv":
            continue
        size, numbers = float(found[1]), found[4].split()
        for begin in range(len(numbers) - 2):  # behind a root, if there is one
            try:
                time, alg, bus = map(float, numbers[begin : begin + 3])
            except ValueError:
                break
            if _agrees(size, time * _MICROSECOND, alg * _GIGABYTE):
                ratio = bus / alg if alg > _LEGIBLE else 0.0
                slack = _HALF_DIGIT * (1 + ratio) / (alg - _HALF_DIGIT) if ratio else 0
                own = test or (found[3] or "none")
                yield own, Row("all-reduce", size, time * _MICROSECOND, ratio, slack)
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
    for _, group in sorted(groups.items()):
        time = statistics.median(row.time for row in group)
        yield replace(max(group, key=lambda row: row.ratio), time=time)


def _rank_range(rows: Iterable[Row]) -> tuple[float, float]:
    """Fewest and most ranks that the bus bandwidth of the fastest row allows."""
    known = [row for row in rows if row.ratio and bus_factor(row.pattern, 4) != 1]
    if not known:
        return 0.0, math.inf
    row = min(known, key=lambda row: row.slack)
    passes = 2 if row.pattern == "all-reduce" else 1
    shares = ((row.ratio + sign * row.slack) / passes for sign in (-1, 1))
    fewest, most = (1 / (1 - share) if share < 1 else math.inf for share in shares)
    return fewest, most


def _likely_ranks(fewest: float, most: float) -> int:
    """The only number in a range, or its only multiple of 8; 0 if there are several."""
    if most == math.inf:
        return 0
    counts = range(math.ceil(fewest), math.floor(most) + 1)
    likely = counts if len(counts) == 1 else counts[-counts.start % PER_NODE :: PER_NODE]
    return likely[0] if len(likely) == 1 else 0
