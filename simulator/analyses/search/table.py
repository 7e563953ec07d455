"""What a search says: a ranked table that fits a terminal, and why it is so."""

from __future__ import annotations

from math import isclose
from textwrap import wrap
from typing import TYPE_CHECKING

from rehearsal.simulator.analyses.scaling.answer import PART_NAMES
from rehearsal.simulator.analyses.scaling.stopping import PARTS
from rehearsal.simulator.analyses.search.measured_kinds import is_unmeasured
from rehearsal.simulator.analyses.search.pricing import NUM_VARIED
from rehearsal.simulator.analyses.search.split import KEYS
from rehearsal.simulator.output.reporting.columns import aligned, rate
from rehearsal.simulator.output.reporting.html import html_page
from rehearsal.simulator.prediction.sweeping.points import (
    Measures,
    Point,
    counted,
    described,
)
from rehearsal.topologies.units import (
    Ratio,
    dollars,
    format_duration,
    format_memory,
    format_quantity,
    number_in,
)

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.search.findings import Search

WIDTH = 80
_EQUAL: Ratio = 5e-4  # as far as a table shows it
_HEADINGS = {
    "nodes": "nodes",
    "tensor": "tp",
    "pipeline": "pp",
    "context": "cp",
    "data": "dp",
    "expert": "ep",
    "micro": "micro",
    "schedule": "schedule",
    "recompute": "recompute",
    "zero": "ZeRO",
    "sequence": "seq",
    "balance": "balance",
    "order": "order",
}
_ORDERS = {
    "tensor-data-pipeline": "tp-dp-pp",
    "tensor-pipeline-data": "tp-pp-dp",
}
_SPARED = ("GiB", "loses on")  # headings that go where a table is too wide
_OBJECTIVES = {
    "time": "the fastest first",
    "throughput": "most samples a second and device first",
    "devices": "fewest devices first",
    "days": "the shortest run first",
    "money": "the cheapest run first",
    "energy": "the run of least energy first",
}


def text_report(search: Search) -> str:
    """Heading, table and answer."""
    sentences = search.answer.split("\n")
    lines = [line for each in sentences for line in _wrapped(each)]
    return "\n".join([*_wrapped(_title(search)), "", *_table(search), "", *lines])


def html_report(search: Search) -> str:
    """The same for a notebook, with all columns."""
    rows = [_row(search, point, rank) for rank, point in enumerate(search.points, 1)]
    headings = [_HEADINGS.get(name, name) for name in rows[0]]
    table = [headings, *(list(row.values()) for row in rows)]
    return html_page(_title(search), table, search.answer.split("\n"))


def _wrapped(text: str) -> list[str]:
    indent = "  " if text.startswith("  ") else ""
    return wrap(text, WIDTH, subsequent_indent=indent + "  ")


def _title(search: Search) -> str:
    request = search.request
    title = request.plan.title or request.plan.build_model().name
    margin = f", with {request.margin:.0%} of memory to spare" if request.margin else ""
    return f"{title}: splits that fit{margin}, {_OBJECTIVES[request.objective]}"


def _table(search: Search) -> list[str]:
    """Ranked rows without the columns that are the same in all of them."""
    rows = [_row(search, point, rank) for rank, point in enumerate(search.points, 1)]
    same = {name for name in _HEADINGS if len({row[name] for row in rows}) == 1}
    shown = [name for name in rows[0] if name not in same]
    lines = _lines(rows, shown)
    for spared in _SPARED:
        if max(map(len, lines)) > WIDTH:
            shown.remove(spared)
            lines = _lines(rows, shown)
    said = [
        f"{_HEADINGS[name]} {rows[0][name]}"
        for name in _HEADINGS
        if name in same and rows[0][name] not in {"0", "1", "no", "layers", "tp-dp-pp"}
    ]
    return [*lines, *(_wrapped(f"  all: {', '.join(said)}") if said else [])]


def _lines(rows: list[dict[str, str]], shown: list[str]) -> list[str]:
    headings = [_HEADINGS.get(name, name) for name in shown]
    table = [headings, *([row[name] for name in shown] for row in rows)]
    return [f"  {line}" for line in aligned(table, num_left=0)]


def _row(search: Search, point: Point, rank: int) -> dict[str, str]:
    """Cells by the name of a choice, or by their heading."""
    cells = {name: str(point.settings[KEYS[name]]) for name in _HEADINGS}
    cells["sequence"] = "yes" if point.settings[KEYS["sequence"]] else "no"
    cells["order"] = _ORDERS[cells["order"]]
    chunks = point.settings[KEYS["chunks"]]
    if chunks > 1:
        cells["schedule"] = f"inter x{chunks}"
    measures = point.measures
    if measures is None:
        ending = {"step": "-", "GiB": "-", "loses on": point.status}
    else:
        ending = {
            "step": format_quantity(measures.step_time_s, "s"),
            "GiB": f"{number_in(measures.memory_peak_bytes, 'GiB'):.1f}",
            "loses on": _lost_on(search, point, measures),
        }
    name = "yours" if point is search.own else str(rank)
    is_ahead = len(search.front) > 1 and any(point is each for each in search.front)
    marks = "*" * is_ahead + "?" * is_unmeasured(point)
    return {"": f"{name}{marks}", **cells, **ending}


def _lost_on(search: Search, point: Point, measures: Measures) -> str:
    """The part of the step that costs a plan most against the best."""
    if not any(point is each for each in search.ranked):
        is_large = measures.memory_peak_bytes > search.request.memory
        is_asked = point.settings[KEYS["nodes"]] in search.request.nodes
        return "memory" if is_large else "its run" if is_asked else "nodes"
    best = search.ranked[0].measures
    if point is search.ranked[0] or best is None:
        return ""
    if isclose(measures.step_time_s, best.step_time_s, rel_tol=_EQUAL):
        return "equal"
    return _NAMES[_worst_part(best, measures)]


_NAMES = {
    "compute_s": "compute",
    "exposed_communication_s": "messages",
    "bubble_s": "bubble",
    "synchronization_s": "waiting",
    "host_s": "host",
    "other_s": "other",
}


def _worst_part(best: Measures, other: Measures) -> str:
    """The part whose device time per sample grew most."""
    return max(
        PARTS,
        key=lambda part: (
            other.device_seconds_per_sample(part) - best.device_seconds_per_sample(part)
        ),
    )


def answer(search: Search) -> str:
    """Sentences, a line each."""
    lines = ["Stopped before the end."] if search.is_interrupted else []
    lines += _verdict(search) if search.ranked else _nothing(search)
    if search.ranked:
        lines.append(
            "Other schedules than 1F1B and the interleaved one, stages of equal time,"
            " another order of ranks, and tensor ranks that do not divide tokens were"
            f" tried on the best {NUM_VARIED} only."
        )
    if search.left_out:
        lines.append("Left out:")
        width = max(len(f"{count:,}") for count in search.left_out.values())
        lines += [
            f"  {count:>{width},} {reason}"
            for reason, count in sorted(search.left_out.items(), key=lambda x: -x[1])
        ]
    return "\n".join(lines)


def _verdict(search: Search) -> list[str]:
    best = search.ranked[0].measures
    assert best is not None
    shares = sorted(PARTS, key=best.share, reverse=True)[:2]
    bounds = ", ".join(f"{best.share(part):.0%} {PART_NAMES[part]}" for part in shares)
    memory = format_memory(best.memory_peak_bytes)
    first = (
        f"The first makes {rate(best.samples_per_s)} samples/s on"
        f" {counted(best.devices)}. What bounds it: {bounds}; {memory} of"
        f" {format_memory(best.memory_capacity_bytes)} are used."
    )
    lines = [first, *_run(search), _about_own(search, best)]
    change, own = search.first_change, search.own.measures
    if change and not _are_equal(change.measures, own):
        assert change.measures
        time = format_quantity(change.measures.step_time_s, "s")
        lines.append(
            f"First change to try: {described(change.settings)}, which alone"
            f" brings a step to {time}."
        )
    if len(search.front) > 1:
        lines.append(
            "* Nothing else in the table is faster, smaller and on fewer devices."
        )
    if any(map(is_unmeasured, search.points)):
        lines.append(
            "? No published measurement has such a split: less is known of its error."
        )
    return lines


def _run(search: Search) -> list[str]:
    """What the best plan's whole run takes, if it says how long it is."""
    if (cost := search.cost) is None:
        return []
    parts = [format_duration(cost.time_s)]
    parts += [] if cost.money is None else [dollars(cost.money)]
    parts += [] if cost.energy_j is None else [format_quantity(cost.energy_j, "J")]
    return [f"Its whole run takes {', '.join(parts)}."]


def _are_equal(one: Measures | None, other: Measures | None) -> bool:
    """Whether two plans are as good, as far as a table shows it."""
    return (
        one is not None
        and other is not None
        and one.devices == other.devices
        and isclose(one.step_time_s, other.step_time_s, rel_tol=_EQUAL)
    )


def _about_own(search: Search, best: Measures) -> str:
    own = search.own.measures
    if search.ranked[0] is search.own:
        return "Yours is the best that was found."
    if own is None:
        return f"Yours cannot run: {search.own.reason}"
    per_device = own.samples_per_s / own.devices * best.devices / best.samples_per_s
    text = f"Yours makes {per_device:.1%} as many samples a second and device"
    part = _worst_part(best, own)
    if per_device < 1:
        text += f", and loses most on {PART_NAMES[part]}"
    return f"{text}."


def _nothing(search: Search) -> list[str]:
    if search.is_interrupted:
        return ["Nothing was found so far."]
    if search.nearest:
        return [f"No run keeps the limits. The nearest {search.nearest}."]
    lines = ["No split fits. What would help:"]
    found = [f"  {each}" for each in search.relaxations]
    return [*lines, *(found or ["  none of: no margin, no kept keys, 32 x the nodes"])]
