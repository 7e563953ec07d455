"""A comparison as text that fits a terminal."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields
from textwrap import shorten
from typing import TYPE_CHECKING, Any

from rehearsal.simulator.analyses.comparing.shares import MOST_EXACT
from rehearsal.simulator.analyses.scaling.answer import PART_NAMES
from rehearsal.simulator.output.reporting.columns import aligned
from rehearsal.simulator.output.reporting.html import html_page
from rehearsal.simulator.planning.node_devices import has_other_devices
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.value_types import shown
from rehearsal.simulator.prediction.predict import predict
from rehearsal.topologies.units import dollars, format_duration, format_memory, format_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.comparing.comparison import Comparison, Difference, Outcome

_LABEL = 38  # columns
_SHORT = {"exposed_communication_s": "comm", "bubble_s": "bubble"}
_SHORT |= {"synchronization_s": "waiting", "host_s": "host"}
_SHORT |= {"cpu_optimizer_s": "CPU opt.", "host_copies_s": "offload"}


def text_report(comparison: Comparison) -> str:
    """Table of differences, the largest change of time first."""
    tables = (_rows(comparison), _run_rows(comparison))
    lines = [line for rows in tables if rows for line in _lines(rows)]
    return "\n".join([*lines, _said(comparison)])


def _lines(rows: list[list[str]]) -> list[str]:
    return [*aligned(rows, num_left=1), ""]


def html_report(comparison: Comparison) -> str:
    """The same for a notebook."""
    return html_page("Effect of each change", _rows(comparison), [_said(comparison)])


def _rows(comparison: Comparison) -> list[list[str]]:
    """Cells of the heading, then of each plan and difference."""
    before, after = comparison.before, comparison.after
    changes = _of_steps_alone(comparison)
    if not changes:
        return []
    rows = [["", "step", "mainly", "memory", "mainly"]]
    rows.append(["before", *_amounts(before)])
    for each in sorted(changes, key=lambda each: -abs(each.moved.step_time_s)):
        rows += _named(each, _moved(each.moved))
    rows.append(["after", *_amounts(after)])
    return rows


def _of_steps_alone(comparison: Comparison) -> list[Difference]:
    """Differences on which a step depends."""
    return [each for each in comparison.differences if each.is_of_steps]


def _named(difference: Difference, cells: list[str]) -> list[list[str]]:
    """Cells behind the first of the keys that change together, and the others."""
    first, *others = (change_text(key, pair) for key, pair in difference.values.items())
    return [[first, *cells], *([f"  and {each}", *[""] * len(cells)] for each in others)]


def _run_rows(comparison: Comparison) -> list[list[str]]:
    """What each difference moved of the whole run, the largest change first."""
    changes = [(each.run, each) for each in comparison.differences if each.run]
    if comparison.costs is None or not changes:
        return []
    before, after = (
        [
            format_duration(cost.time_s),
            "unknown" if cost.money is None else dollars(cost.money),
            "unknown" if cost.energy_j is None else format_quantity(cost.energy_j, "J"),
        ]
        for cost in comparison.costs
    )
    rows = [["", "run time", "cost", "energy"], ["before", *before]]
    for run, each in sorted(changes, key=lambda pair: -abs(pair[0].money)):
        cells = [
            _signed(run.time_s, format_duration(abs(run.time_s))),
            _signed(run.money, dollars(abs(run.money))),
            _signed(run.energy_j, format_quantity(abs(run.energy_j), "J")),
        ]
        rows += _named(each, cells)
    return [*rows, ["after", *after]]


def _capacity(plan: Plan) -> float:
    """Memory of the device that a plan's reported peak is on [B]."""
    if has_other_devices(plan.cluster):
        return predict(plan, engine="analytical").memory_device.memory
    return plan.build_cluster().device.memory


def _said(comparison: Comparison) -> str:
    """How much time the change costs or saves, and what does not fit."""
    before, after = comparison.before, comparison.after
    if not _of_steps_alone(comparison):
        return "The plans do not differ in any key that affects the training step."
    ratio = after.step_time_s / before.step_time_s - 1
    said = f"A step takes {abs(ratio):.1%} {'more' if ratio > 0 else 'less'} time."
    for name, plan, outcome in (
        ("before", comparison.first, before),
        ("after", comparison.second, after),
    ):
        capacity = _capacity(plan)
        if outcome.memory_peak_bytes > capacity:
            said += f" Out of memory {name} the change: GPU capacity is {format_memory(capacity)}."
    if len(comparison.differences) > MOST_EXACT:
        said += (
            f" Each key's contribution is averaged over {comparison.num_orders}"
            " sampled orders of applying the changes."
        )
    return said


def _amounts(outcome: Outcome) -> list[str]:
    time = format_quantity(outcome.step_time_s, "s")
    return [time, "", format_memory(outcome.memory_peak_bytes), ""]


def _moved(moved: Outcome) -> list[str]:
    """Signed changes, and the part that moved most."""
    names = [field.name for field in fields(moved)]
    totals = {"step_time_s", "memory_peak_bytes"}
    parts = [name for name in names if name not in totals]
    time, memory = moved.step_time_s, moved.memory_peak_bytes
    return [
        _signed(time, format_quantity(abs(time), "s")),
        _largest(moved, [name for name in parts if name.endswith("_s")]),
        _signed(memory, format_memory(abs(memory))),
        _largest(moved, [name for name in parts if not name.endswith("_s")]),
    ]


def _signed(value: float, text: str) -> str:
    return f"{'-' if value < 0 else '+'}{text}" if value else "0"


def _largest(moved: Outcome, names: Sequence[str]) -> str:
    name = max(names, key=lambda name: abs(getattr(moved, name)))
    if not getattr(moved, name):
        return ""
    return _SHORT.get(name, PART_NAMES.get(name, name))


def change_text(key: str, pair: tuple[Any, Any], width: int = _LABEL) -> str:
    """Return `tensor 8 -> 4`; without the old value if `width` is too small."""
    before, after = ("default" if value is None else shown(value) for value in pair)
    name = key.rpartition(".")[2]
    text = f"{name} {before} -> {after}"
    if len(text) > width:
        text = f"{name} -> {after}"
    return shorten(text, width, placeholder=" ...")
