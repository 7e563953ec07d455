"""The report's communication table: one line per collective and process group."""

from __future__ import annotations

from collections.abc import Sequence

from rehearsal.simulator.output.reporting.columns import aligned
from rehearsal.simulator.output.reporting.terms import GROUP_NAMES, cluster_noun
from rehearsal.simulator.prediction.results.messages import Kind, Messages, mean_count
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.runs.transfers import WorkerMessages
from rehearsal.topologies.units import Bytes, Count, format_quantity

_MOST_LINES = 8
_SENDS = {"send F": "send forward", "send B": "send backward"}


def messages_text(result: Prediction) -> str:
    """The communication table, sorted by exposed time.

    Exchanges between workers come first. Sizes with the same algorithm and protocol
    share a line. The algorithm is shown if there was a choice.
    """
    rows, slowed = result.messages
    alike: dict[Kind, list[Messages]] = {}
    for row in rows:
        alike.setdefault(row.kind._replace(bytes=0.0), []).append(row)
    if not alike:
        return ""
    kinds = sorted(alike.items(), key=lambda one: _rank(*one))
    has_choice = _has_choice(result)
    shown = kinds[:_MOST_LINES]
    cells: list[tuple[str, ...]] = [("", "group", "calls", "size", "total", "exposed")]
    cells += [_cells(kind, alike) for kind, alike in shown]
    if slowed:
        time = format_quantity(slowed, "s")
        cells.append(("overlap slowdown", "", "", "", "", time))
    ways = ["", *(_remark(*each, has_choice=has_choice) for each in shown), ""]
    lines = [
        f"    {line}  {way}".rstrip()
        for line, way in zip(aligned(cells, num_left=2), ways, strict=False)
    ]
    rest = kinds[_MOST_LINES:]
    if rest:
        exposed = format_quantity(sum(_exposed(alike) for _, alike in rest), "s")
        lines.append(f"    and {len(rest)} more, {exposed} exposed")
    noun = cluster_noun(result.plan.cluster)
    title = f"  communication per step (calls per rank, mean times over {noun}s)"
    return "\n".join([title, *lines])


def message_name(row: Messages) -> str:
    """A collective and its process group, such as `TP all-reduce`."""
    if isinstance(row, WorkerMessages):
        return f"{row.kind.name} between workers"
    return f"{_group(row)} {row.kind.op}"


def _group(row: Messages) -> str:
    if isinstance(row, WorkerMessages):
        return "workers"
    return GROUP_NAMES.get(row.kind.axis, row.kind.axis)


def _cells(kind: Kind, alike: Sequence[Messages]) -> tuple[str, ...]:
    is_pair = kind.op == "send" and not _is_between_workers(alike)
    return (
        _SENDS.get(kind.name, kind.name),
        _group(alike[0]) + f" {kind.ranks}" * (not is_pair),
        _number(mean_count(alike)),
        _sizes([row.kind.bytes for row in alike]),
        format_quantity(_alone(alike), "s"),
        format_quantity(_exposed(alike), "s"),
    )


def _rank(kind: Kind, alike: Sequence[Messages]) -> tuple[bool, float, float, str]:
    """Sort key; times are rounded so that float noise does not reorder rows."""
    exposed, alone = (float(f"{t:.9g}") for t in (_exposed(alike), _alone(alike)))
    return not _is_between_workers(alike), -exposed, -alone, kind.name


def _alone(alike: Sequence[Messages]) -> float:
    return sum(row.alone_s for row in alike)


def _exposed(alike: Sequence[Messages]) -> float:
    return sum(row.exposed_s for row in alike)


def _is_between_workers(alike: Sequence[Messages]) -> bool:
    return isinstance(alike[0], WorkerMessages)


def _remark(kind: Kind, alike: Sequence[Messages], *, has_choice: bool) -> str:
    """The algorithm, or time and period of a message that is not sent every step."""
    count = mean_count(alike)
    if _is_between_workers(alike) and (every := float(f"{1 / count:.3g}")) > 1:
        each = format_quantity(_alone(alike) / count, "s")
        return f"{each} every {_number(every)} steps"
    return f"{kind.algorithm}, {kind.protocol}" if kind.algorithm and has_choice else ""


def _has_choice(result: Prediction) -> bool:
    """Whether the platform, or the plan, offers more than one algorithm."""
    job = result.job
    is_open = job.plan.synchronization.algorithm == "auto"
    return is_open or len(job.profile.algorithms) > 1 or result.routed is not None


def _number(count: Count) -> str:
    """Number of messages, whole wherever it is the same for all.

    >>> _number(1152.0), _number(2.5)
    ('1,152', '2.5')
    """
    return f"{count:,.0f}" if count >= 1000 else f"{count:.4g}"


def _sizes(sizes: Sequence[Bytes]) -> str:
    """The smallest and the largest size, the unit once if it is the same.

    >>> _sizes([5.44e9, 5.65e9]), _sizes([16384, 1e8]), _sizes([4.0])
    ('5.44-5.65 GB', '16.4 kB-100 MB', '4.00 B')
    """
    low, high = (format_quantity(size, "B") for size in (min(sizes), max(sizes)))
    if low == high:
        return low
    number, unit = low.split()
    return f"{number}-{high}" if high.endswith(f" {unit}") else f"{low}-{high}"
