"""The report's communication table: one line per collective and process group."""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.simulator.algorithms.collectives.algorithm_choice import UNNAMED_ALGORITHMS
from rehearsal.simulator.output.reporting.labels import GROUP_LABELS, cluster_noun
from rehearsal.simulator.output.reporting.table_formatting import align_columns, format_seconds
from rehearsal.simulator.prediction.results.message_stats import (
    MessageKind,
    MessageStats,
    mean_message_count,
)
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.workers.record import WorkerMessageStats
from rehearsal.units import Bytes, Count, format_quantity

_MAX_LINES = 8
_SEND_LABELS = {"send F": "send forward", "send B": "send backward"}


def format_communication_table(result: Prediction) -> str:
    """Format the report's table of collectives and sends, sorted by exposed time.

    Exchanges between asynchronous or local-SGD workers come first. A collective's message sizes
    share a line if their algorithm and protocol match.
    """
    message_stats, overlap_slowdown = result.messages
    stats_by_kind: dict[MessageKind, list[MessageStats]] = {}
    for stats in message_stats:
        # The size is zeroed in the key, so that all sizes of a collective share a line.
        stats_by_kind.setdefault(stats.kind._replace(bytes=0.0), []).append(stats)
    if not stats_by_kind:
        return ""
    kinds = sorted(stats_by_kind.values(), key=_sort_key)
    has_choice = _has_algorithm_choice(result)
    top_kinds = kinds[:_MAX_LINES]
    table_rows: list[tuple[str, ...]] = [("", "group", "calls", "size", "total", "exposed")]
    table_rows += map(_format_cells, top_kinds)
    if overlap_slowdown:
        time = format_quantity(overlap_slowdown, "s")
        table_rows.append(("overlap slowdown", "", "", "", "", time))
    # The empty remarks belong to the header and to the optional row of overlap slowdown.
    remarks = [
        "",
        *(_format_remark(rows, has_choice=has_choice) for rows in top_kinds),
        "",
    ]
    lines = [
        f"    {line}  {remark}".rstrip()
        for line, remark in zip(align_columns(table_rows, num_left=2), remarks, strict=False)
    ]
    if remaining_kinds := kinds[_MAX_LINES:]:
        exposed = format_seconds(sum(map(_exposed_time, remaining_kinds)))
        lines.append(f"    and {len(remaining_kinds)} more, {exposed} exposed")
    noun = cluster_noun(result.plan.cluster)
    title = f"  communication per step (calls per rank, mean times over {noun}s)"
    return "\n".join([title, *lines])


def format_collective_name(row: MessageStats) -> str:
    """Name a collective and its process group, such as `TP all-reduce`."""
    if isinstance(row, WorkerMessageStats):
        return f"{row.kind.name} between workers"
    return f"{_group_name(row)} {row.kind.op}"


def _group_name(stats: MessageStats) -> str:
    if isinstance(stats, WorkerMessageStats):
        return "workers"
    return GROUP_LABELS.get(stats.kind.axis, stats.kind.axis)


def _format_cells(rows: Sequence[MessageStats]) -> tuple[str, ...]:
    kind = rows[0].kind
    is_point_to_point = kind.op == "send" and not _is_between_workers(rows)
    group = _group_name(rows[0])
    if not is_point_to_point:
        group += f" {kind.ranks}"
    return (
        _SEND_LABELS.get(kind.name, kind.name),
        group,
        _format_count(mean_message_count(rows)),
        _format_size_range([stats.kind.bytes for stats in rows]),
        format_quantity(_uncontended_time(rows), "s"),
        format_quantity(_exposed_time(rows), "s"),
    )


def _sort_key(rows: Sequence[MessageStats]) -> tuple[bool, float, float, str]:
    """Sort by exposed time, rounded so that float noise does not reorder rows."""
    exposed = float(f"{_exposed_time(rows):.9g}")
    uncontended = float(f"{_uncontended_time(rows):.9g}")
    return not _is_between_workers(rows), -exposed, -uncontended, rows[0].kind.name


def _uncontended_time(rows: Sequence[MessageStats]) -> float:
    return sum(stats.alone_s for stats in rows)


def _exposed_time(rows: Sequence[MessageStats]) -> float:
    return sum(stats.exposed_s for stats in rows)


def _is_between_workers(rows: Sequence[MessageStats]) -> bool:
    return isinstance(rows[0], WorkerMessageStats)


def _format_remark(rows: Sequence[MessageStats], *, has_choice: bool) -> str:
    """Name a collective's algorithm, and the time and period of an exchange between workers."""
    kind = rows[0].kind
    calls_per_step = mean_message_count(rows)
    remarks = [kind.algorithm, kind.protocol] if has_choice else []
    if _is_between_workers(rows) and (period := float(f"{1 / calls_per_step:.3g}")) > 1:
        time_per_call = format_quantity(_uncontended_time(rows) / calls_per_step, "s")
        remarks.insert(0, f"{time_per_call} every {_format_count(period)} steps")
    return ", ".join(filter(None, remarks))


def _has_algorithm_choice(result: Prediction) -> bool:
    """Whether the platform or the plan offers more than one collective algorithm."""
    job = result.job
    is_auto = job.plan.synchronization.algorithm in UNNAMED_ALGORITHMS
    return is_auto or len(job.profile.algorithms) > 1 or result.routed is not None


def _format_count(count: Count) -> str:
    """Format a mean number of calls, without needless decimals.

    >>> _format_count(1152.0), _format_count(2.5)
    ('1,152', '2.5')
    """
    return f"{count:,.0f}" if count >= 1000 else f"{count:.4g}"


def _format_size_range(sizes: Sequence[Bytes]) -> str:
    """Format the range of message sizes, writing a common unit only once.

    >>> [_format_size_range(s) for s in ([5.44e9, 5.65e9], [16384, 1e8], [4.0])]
    ['5.44-5.65 GB', '16.4 kB-100 MB', '4.00 B']
    """
    low = format_quantity(min(sizes), "B")
    high = format_quantity(max(sizes), "B")
    if low == high:
        return low
    number, unit = low.split()
    return f"{number}-{high}" if high.endswith(f" {unit}") else f"{low}-{high}"
