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
from itertools import groupby

from rehearsal.parsing.long_numbers import LongNumber, iter_long_numbers
from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.prediction.collective_benchmark.result import bus_factor
from rehearsal.units import Bytes, Ratio, Seconds, parse_quantity

_DTYPES = r"u?int(?:8|32|64)|half|float|double|bfloat16|fp8_\w+|f8\w+|float8\w*"
_RESULT_LINE = re.compile(
    rf"(?<![\d.])(\d{{1,15}})\s+(\d{{1,15}})\s+(?:{_DTYPES})\s+"
    r"(?:(sum|prod|min|max|avg|mulsum|none|all)\s+)?"
    r"((?:-?[\d.]{1,15}(?:e\+\d\d)?\s+){3,4})"
)
_RESULT_COLUMNS = re.compile(  # of any length, unlike those of a valid result
    rf"(?<![\d.])\d++\s++\d++\s++(?:{_DTYPES})\s+(?:[a-z]+\s+)?(?:-?[\d.]+(?:e\+\d\d)?\s*){{1,4}}+"
)
_MERGED_COLUMNS = re.compile(r"(?<=\s-1)(?=\d{6})")  # a long time value touches the root column
_RANK_LINE = re.compile(
    r"Rank\s+(?P<rank>\d+)\s+(?:Group\s+(?P<group>\d+)\s+)?Pid\s+\d+\s+on\s+(?P<host>\S+)\s+"
    r"device\s+(?P<device>\d+)\s+\[[^]]*\]\s*(?P<gpu>.*?)\s*$"
)
_RUN_HEADER = re.compile(r"nThread|size\s+count\s+type")
_WRONG_COUNT = re.compile(r"[1-9](?:\d*|[.\d]*e\+(?!00)\d+)")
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
_TEST_NAME = re.compile(  # a known name anywhere, or any other in a header or a command
    rf"\b({'|'.join(_COLLECTIVE_BY_TEST_NAME)}|sendrecv|alltoallv|hypercube)_perf"
    r"|(?<=test starting: )(\S+?)(?:_perf|\s|$)|\b(\w+)_perf\w* -[a-z]\b"
)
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
        checks: The `#wrong` columns, out of place and in place.
    """

    size: Bytes
    time: Seconds
    bus_factor: Ratio
    bus_factor_error: Ratio
    is_reduction: bool
    has_root: bool
    checks: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class NcclBenchmark:
    """The timings and the cluster of one run of one test. Unknown values are 0 or empty.

    Fields:
        num_ranks, num_nodes: Of one group, if `NCCL_TESTS_SPLIT` has made several.
        groups_per_node: The groups that ran at once on each node.
        line: That of its first result.
        problem: Why it cannot be used, and what can.
    """

    rows: tuple[NcclTestRow, ...]
    num_ranks: int
    num_nodes: int
    gpu_name: str
    pattern: CollectivePattern = "all-reduce"
    groups_per_node: int = 1
    line: int = 1
    problem: str = ""


def find_long_result(text: str) -> LongNumber | None:
    """Return the first number of a result or the rank list that is too long to compute with.

    Other output, such as Slurm's CPU masks, may have numbers of any length.
    """
    lines = text.split("\n")
    for line_number, numbers in groupby(iter_long_numbers(text), lambda number: number.line):
        line = lines[line_number - 1]
        spans = [match.span() for match in _RESULT_COLUMNS.finditer(line)]
        if rank := _RANK_LINE.search(line):
            spans += [rank.span("rank"), rank.span("device")]
        for number in numbers:
            if any(start < number.column <= end for start, end in spans):
                return number
    return None


def parse_nccl_log(text: str) -> Iterator[NcclBenchmark]:
    """Yield each run of a log that has results. One without a rank list keeps the previous one."""
    test_name = ""
    first_line = 0
    is_new_list = True
    ranks: dict[int, re.Match[str]] = {}
    rows: list[NcclTestRow] = []
    for number, line in enumerate(text.split("\n"), start=1):
        name = _TEST_NAME.search(line)
        rank = _RANK_LINE.search(line)
        if rows and (name or rank or _RUN_HEADER.search(line)):
            yield replace(_build_run(test_name, ranks, rows), line=first_line)
            test_name = ""
            rows = []
            is_new_list = True
        if name and "concluded" not in line:
            test_name = name[1] or name[2] or name[3]
        if rank:
            if is_new_list or int(rank["rank"]) in ranks:  # the last run may have failed early
                ranks = {}
                is_new_list = False
            ranks[int(rank["rank"])] = rank
        elif row := _parse_row(line):
            first_line = first_line if rows else number
            rows.append(row)
    if rows:
        yield replace(_build_run(test_name, ranks, rows), line=first_line)


def _build_run(
    test_name: str, ranks: Mapping[int, re.Match[str]], rows: Sequence[NcclTestRow]
) -> NcclBenchmark:
    """Determine a run's collective and cluster, and check that its results agree with them."""
    test_name = test_name or _infer_test_name(max(rows, key=lambda row: row.size))
    pattern = _COLLECTIVE_BY_TEST_NAME.get(test_name, "all-reduce")
    shares = Counter((rank["group"], rank["host"]) for rank in ranks.values())
    hosts_by_group = Counter(group for group, _ in shares)
    groups_by_host = Counter(host for _, host in shares)
    num_nodes = max(hosts_by_group.values(), default=0)
    groups_per_node = max(groups_by_host.values(), default=1)
    num_listed = (max(ranks, default=-1) + 1) // max(len(hosts_by_group), 1)
    min_ranks, max_ranks = _rank_range(pattern, rows)
    # Trust the header unless it is truncated. Rounded bandwidths cannot tell 64 ranks from 65, but
    # they can tell 64 from the first 8.
    is_truncated = num_listed < min_ranks * _TRUNCATION_MARGIN and max_ranks < math.inf
    num_ranks = _infer_num_ranks(min_ranks, max_ranks) if is_truncated or not ranks else num_listed
    if len(ranks) != num_ranks * len(hosts_by_group):  # people cut lines from a long list
        num_gpus = 1 + max(int(rank["device"]) for rank in ranks.values())
        ranks_per_node = max(*shares.values(), num_gpus // groups_per_node)
        num_nodes = math.ceil(num_ranks / ranks_per_node) if num_nodes > 1 else 0
    is_even = all(len(set(n.values())) == 1 for n in (shares, hosts_by_group, groups_by_host))
    problem = ""
    if not test_name:
        problem = "does not name its test; add a line such as `# all_gather_perf` above it"
    elif test_name not in _COLLECTIVE_BY_TEST_NAME:
        problem = f"is of {test_name} (allowed: {', '.join(_COLLECTIVE_BY_TEST_NAME)})"
    elif any(_WRONG_COUNT.fullmatch(check) for row in rows for check in row.checks):
        problem = "has wrong results (allowed: a #wrong of 0)"
    elif len(hosts_by_group) > 1 and (not is_even or (groups_per_node > 1 and num_nodes < 2)):
        problem = "has unclear groups (allowed: equal groups of whole nodes, or across nodes)"
    elif num_ranks * _TRUNCATION_MARGIN > max_ranks:
        problem = f"has a busbw that is not that of {test_name} on the {num_ranks} listed ranks"
    elif num_ranks == 1:
        problem = "is from a single rank; run the test on two GPUs or more"
    gpu_name = statistics.mode([rank["gpu"] for rank in ranks.values()] or [""])
    return NcclBenchmark(
        tuple(rows), num_ranks, num_nodes, gpu_name, pattern, groups_per_node, problem=problem
    )


def _parse_row(line: str) -> NcclTestRow | None:
    """Return the result on a line, if it has one."""
    match = _RESULT_LINE.search(_MERGED_COLUMNS.sub(" ", line))
    if match is None:
        return None
    size = float(match[1])
    columns = match[4].split()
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
            checks = tuple(match.string[match.start(4) :].split()[offset + 3 : offset + 8 : 4])
            flags = match[3] not in {None, "none"}, offset > 0 and columns[0] != "-1"
            return NcclTestRow(size, time * _MICROSECOND, factor, error, *flags, checks)
    return None


def _is_consistent(size: Bytes, time: Seconds, algbw: float) -> bool:
    """Return whether `algbw` equals size / time to the printed precision."""
    if size <= 0 or time <= 0:
        return False
    tolerance = _MAX_ROUNDING_ERROR * _GIGABYTE + _ALGBW_TOLERANCE * algbw
    return abs(size / time - algbw) <= tolerance


def _infer_test_name(row: NcclTestRow) -> str:
    """Return the only test that prints such a row, or ""; releases before mid-2025 name none."""
    if row.has_root:
        if row.is_reduction:
            return "reduce"
        return "broadcast" if row.bus_factor == 1 else ""  # a gather and a scatter print the same
    is_unchecked = [check in {"N/A", "1e+00"} for check in row.checks]  # the latter until 2020
    if is_unchecked == [False, True]:  # only these two cannot run in place
        return "sendrecv" if row.is_reduction else "alltoall"
    if row.is_reduction:
        return "reduce_scatter" if 0 < row.bus_factor < 1 else "all_reduce"
    return "all_gather" if is_unchecked == [False, False] and row.bus_factor < 1 else ""


def _rank_range(pattern: CollectivePattern, rows: Iterable[NcclTestRow]) -> tuple[float, float]:
    """Return the min and max rank count consistent with the logged busbw / algbw."""
    informative_rows = [row for row in rows if row.bus_factor and bus_factor(pattern, 4) != 1]
    if not informative_rows:
        return 0.0, math.inf
    row = min(informative_rows, key=lambda row: row.bus_factor_error)
    num_passes = 2 if pattern == "all-reduce" else 1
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
