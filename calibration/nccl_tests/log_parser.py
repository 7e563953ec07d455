"""Parse nccl-tests results from a log that may contain other output.

A row is accepted only if its algbw equals its size over its time. That discards lines garbled by
two processes writing at once.
"""

from __future__ import annotations

import math
import re
import statistics
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from rehearsal.simulator.cost_models.collectives.algorithm import CollectivePattern
from rehearsal.simulator.prediction.collective_benchmark.result import bus_factor
from rehearsal.topologies.units import Bytes, Ratio, Seconds, parse_quantity

_DTYPES = r"u?int(?:8|32|64)|half|float|double|bfloat16|fp8_\w+|f8\w+|float8\w*"
_RESULT_LINE = re.compile(
    rf"(?<![\d.])(\d{{1,15}})\s+(\d{{1,15}})\s+(?:{_DTYPES})\s+"
    r"(?:(sum|prod|min|max|avg|mulsum|none|all)\s+)?"
    r"((?:-?[\d.]{1,15}(?:e\+\d\d)?\s+){3,4})"
)
_MERGED_COLUMNS = re.compile(r"(?<=\s-1)(?=\d{6})")  # a long time value touches the root column
_TEST_NAME = re.compile(r"\b(\w+?)_perf(?:_mpi)?\b")
_RANK_LINE = re.compile(
    r"Rank\s+(\d+)\s+.*?Pid\s+\d+\s+on\s+(\S+)\s+device\s+(\d+)\s+\[[^]]*\]\s*(.*?)\s*$"
)
_COLLECTIVE_BY_TEST_NAME: Mapping[str, CollectivePattern] = {
    "all_reduce": "all-reduce",
    "all_gather": "all-gather",
    "reduce_scatter": "reduce-scatter",
    "alltoall": "all-to-all",
    "broadcast": "broadcast",
    "reduce": "reduce",
    "gather": "gather",
    "scatter": "scatter",
}
_ALGBW_TOLERANCE: Ratio = 0.02
_MICROSECOND: Seconds = parse_quantity("1 us", "s")
_GIGABYTE: Bytes = parse_quantity("1 GB", "B")
_MAX_ROUNDING_ERROR = 0.006  # bandwidths have two decimals
_HALF_LAST_DIGIT = 0.005
_MIN_PRECISE_ALGBW = 0.2  # GB/s; below it, busbw / algbw is lost in rounding
_TRUNCATION_MARGIN: Ratio = 0.9

DEFAULT_GPUS_PER_NODE = 8  # assumed if a log does not state it


@dataclass(frozen=True, slots=True)
class NcclTestRow:
    """One nccl-tests result line: the time of a collective at one message size.

    Fields:
        size: As nccl-tests prints it [B].
        time: Of one out-of-place call [s].
        bus_factor: busbw / algbw, or 0 if it is lost in rounding.
        bus_factor_error: Its maximum rounding error.
    """

    pattern: CollectivePattern
    size: Bytes
    time: Seconds
    bus_factor: Ratio
    bus_factor_error: Ratio


@dataclass(frozen=True, slots=True)
class NcclTestLog:
    """A parsed nccl-tests log: timings and cluster size. Unknown values are 0 or empty."""

    rows: tuple[NcclTestRow, ...]
    num_ranks: int
    num_nodes: int
    gpu_name: str


def parse_nccl_log(text: str) -> NcclTestLog:
    """Parse the results and the cluster size from an nccl-tests log."""
    host_by_rank: dict[int, str] = {}
    gpu_names = []
    for line in text.splitlines():
        if match := _RANK_LINE.search(line):
            host_by_rank[int(match[1])] = match[2]
            gpu_names.append(match[4])
    rows = tuple(_merge_duplicates(_assign_patterns(list(_iter_result_rows(text.splitlines())))))
    num_listed, (min_ranks, max_ranks) = max(host_by_rank, default=-1) + 1, _rank_range(rows)
    # Trust the header unless it is truncated. Rounded bandwidths cannot tell 64 ranks from 65, but
    # they can tell 64 from the first 8.
    is_truncated = num_listed < min_ranks * _TRUNCATION_MARGIN and max_ranks < math.inf
    num_ranks = (
        _infer_num_ranks(min_ranks, max_ranks) if is_truncated or not host_by_rank else num_listed
    )
    gpus_per_node = max(Counter(host_by_rank.values()).values(), default=0)
    num_nodes = len(set(host_by_rank.values()))
    if len(host_by_rank) != num_ranks:
        num_nodes = math.ceil(num_ranks / gpus_per_node) if num_nodes > 1 else 0
    return NcclTestLog(
        rows=rows,
        num_ranks=num_ranks,
        num_nodes=num_nodes,
        gpu_name=statistics.mode(gpu_names) if gpu_names else "",
    )


def _iter_result_rows(lines: Iterable[str]) -> Iterator[tuple[str, NcclTestRow]]:
    """Yield each result line with its test name, or with its reduction op if unnamed."""
    test_name = ""
    for line in lines:
        for name in _TEST_NAME.findall(line):
            if name in _COLLECTIVE_BY_TEST_NAME or name == "sendrecv":
                test_name = name
        match = _RESULT_LINE.search(_MERGED_COLUMNS.sub(" ", line))
        if match is None or test_name == "sendrecv":
            continue
        size, columns = float(match[1]), match[4].split()
        for offset in range(len(columns) - 2):  # skip the root column, if any
            try:
                time, algbw, busbw = map(float, columns[offset : offset + 3])
            except ValueError:
                break
            if _is_consistent(size, time * _MICROSECOND, algbw * _GIGABYTE):
                factor = error = 0.0
                if algbw > _MIN_PRECISE_ALGBW and busbw:
                    factor = busbw / algbw
                    error = _HALF_LAST_DIGIT * (1 + factor) / (algbw - _HALF_LAST_DIGIT)
                # The pattern is a placeholder until `_assign_patterns` has seen all rows.
                row = NcclTestRow("all-reduce", size, time * _MICROSECOND, factor, error)
                yield test_name or match[3] or "none", row
                break


def _assign_patterns(rows: Sequence[tuple[str, NcclTestRow]]) -> Iterator[NcclTestRow]:
    """Set each result's collective from its test name, or else from busbw / algbw."""
    largest_by_test: dict[str, NcclTestRow] = {}
    for test, row in rows:
        if row.size >= largest_by_test.get(test, row).size:
            largest_by_test[test] = row
    for test, row in rows:
        inferred = _infer_pattern(test, largest_by_test[test].bus_factor)
        yield replace(row, pattern=_COLLECTIVE_BY_TEST_NAME.get(test, inferred))


def _is_consistent(size: Bytes, time: Seconds, algbw: float) -> bool:
    """Return whether `algbw` equals size / time to the printed precision."""
    if size <= 0 or time <= 0:
        return False
    tolerance = _MAX_ROUNDING_ERROR * _GIGABYTE + _ALGBW_TOLERANCE * algbw
    return abs(size / time - algbw) <= tolerance


def _infer_pattern(reduction_op: str, busbw_ratio: Ratio) -> CollectivePattern:
    """Infer an unnamed test's collective from its reduction op and bus factor."""
    if reduction_op == "none":
        return "broadcast" if busbw_ratio == 1 else "all-gather"
    return "reduce-scatter" if 0 < busbw_ratio < 1 else "all-reduce"


def _merge_duplicates(rows: Iterable[NcclTestRow]) -> Iterator[NcclTestRow]:
    """Yield one result per collective and message size, with the median time."""
    groups: dict[tuple[CollectivePattern, Bytes], list[NcclTestRow]] = {}
    for row in rows:
        groups.setdefault((row.pattern, row.size), []).append(row)
    for _, group in sorted(groups.items()):
        time = statistics.median(row.time for row in group)
        yield replace(max(group, key=lambda row: row.bus_factor), time=time)


def _rank_range(rows: Iterable[NcclTestRow]) -> tuple[float, float]:
    """Return the min and max rank count consistent with the logged busbw / algbw."""
    informative_rows = [row for row in rows if row.bus_factor and bus_factor(row.pattern, 4) != 1]
    if not informative_rows:
        return 0.0, math.inf
    row = min(informative_rows, key=lambda row: row.bus_factor_error)
    num_passes = 2 if row.pattern == "all-reduce" else 1
    # Each pass contributes (n - 1) / n to the bus factor; solve for n.
    fractions = ((row.bus_factor + sign * row.bus_factor_error) / num_passes for sign in (-1, 1))
    min_ranks, max_ranks = (
        1 / (1 - fraction) if fraction < 1 else math.inf for fraction in fractions
    )
    return min_ranks, max_ranks


def _infer_num_ranks(min_ranks: float, max_ranks: float) -> int:
    """Return the only rank count, or only multiple of 8, in the range; 0 if ambiguous."""
    if max_ranks == math.inf:
        return 0
    counts = range(math.ceil(min_ranks), math.floor(max_ranks) + 1)
    if len(counts) > 1:
        counts = counts[-counts.start % DEFAULT_GPUS_PER_NODE :: DEFAULT_GPUS_PER_NODE]
    return counts[0] if len(counts) == 1 else 0
