"""Format a comparison as a text or HTML table."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields
from textwrap import shorten
from typing import TYPE_CHECKING, Any

from rehearsal.simulator.analyses.comparing.shapley import MAX_EXACT_CHANGES
from rehearsal.simulator.analyses.scaling.conclusion import COMPONENT_NAMES
from rehearsal.simulator.output.reporting.columns import align_columns
from rehearsal.simulator.output.reporting.html_table import format_html_table
from rehearsal.simulator.planning.node_devices import has_mixed_devices
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.value_types import format_value
from rehearsal.simulator.prediction.predict import predict
from rehearsal.topologies.units import (
    format_dollars,
    format_duration,
    format_memory,
    format_quantity,
)

if TYPE_CHECKING:
    from rehearsal.simulator.analyses.comparing.comparison import (
        Comparison,
        Difference,
        StepMetrics,
    )

_LABEL_WIDTH = 38  # columns
_SHORT_NAMES = {"exposed_communication_s": "comm", "bubble_s": "bubble"}
_SHORT_NAMES |= {"synchronization_s": "waiting", "host_s": "host"}
_SHORT_NAMES |= {"cpu_optimizer_s": "CPU opt.", "host_copies_s": "offload"}


def format_comparison(comparison: Comparison) -> str:
    """Format the differences as a table, largest change in step time first."""
    tables = (_build_step_rows(comparison), _build_run_rows(comparison))
    lines = [line for rows in tables if rows for line in _format_table(rows)]
    return "\n".join([*lines, _format_summary(comparison)])


def _format_table(rows: list[list[str]]) -> list[str]:
    return [*align_columns(rows, num_left=1), ""]


def format_comparison_html(comparison: Comparison) -> str:
    """Format the differences as an HTML table for a notebook."""
    return format_html_table(
        "Effect of each change", _build_step_rows(comparison), [_format_summary(comparison)]
    )


def _build_step_rows(comparison: Comparison) -> list[list[str]]:
    """Return the header, the baseline, one row per difference and the result."""
    before, after = comparison.before, comparison.after
    changes = _step_differences(comparison)
    if not changes:
        return []
    rows = [["", "step", "mainly", "memory", "mainly"]]
    rows.append(["before", *_format_totals(before)])
    for difference in sorted(
        changes, key=lambda difference: -abs(difference.contribution.step_time_s)
    ):
        rows += _label_rows(difference, _format_contribution(difference.contribution))
    rows.append(["after", *_format_totals(after)])
    return rows


def _step_differences(comparison: Comparison) -> list[Difference]:
    return [difference for difference in comparison.differences if difference.affects_step]


def _label_rows(difference: Difference, cells: list[str]) -> list[list[str]]:
    """Return one row per key of a difference; only the first row has `cells`."""
    first_label, *other_labels = (
        format_change(key, pair) for key, pair in difference.values.items()
    )
    return [
        [first_label, *cells],
        *([f"  and {label}", *[""] * len(cells)] for label in other_labels),
    ]


def _build_run_rows(comparison: Comparison) -> list[list[str]]:
    """Return the table of run totals, largest change in cost first."""
    changes = [
        (difference.run, difference) for difference in comparison.differences if difference.run
    ]
    if comparison.costs is None or not changes:
        return []
    before, after = (
        [
            format_duration(cost.time_s),
            "unknown" if cost.money is None else format_dollars(cost.money),
            "unknown" if cost.energy_j is None else format_quantity(cost.energy_j, "J"),
        ]
        for cost in comparison.costs
    )
    rows = [["", "run time", "cost", "energy"], ["before", *before]]
    for run, difference in sorted(changes, key=lambda pair: -abs(pair[0].money)):
        cells = [
            _with_sign(run.time_s, format_duration(abs(run.time_s))),
            _with_sign(run.money, format_dollars(abs(run.money))),
            _with_sign(run.energy_j, format_quantity(abs(run.energy_j), "J")),
        ]
        rows += _label_rows(difference, cells)
    return [*rows, ["after", *after]]


def _memory_capacity(plan: Plan) -> float:
    """Return the capacity of the GPU that has the plan's peak memory [B]."""
    if has_mixed_devices(plan.cluster):
        return predict(plan, engine="analytical").memory_device.memory
    return plan.build_cluster().device.memory


def _format_summary(comparison: Comparison) -> str:
    """State the relative change in step time, and which plan runs out of memory."""
    before, after = comparison.before, comparison.after
    if not _step_differences(comparison):
        return "The plans do not differ in any key that affects the training step."
    relative_change = after.step_time_s / before.step_time_s - 1
    summary = (
        f"A step takes {abs(relative_change):.1%} {'more' if relative_change > 0 else 'less'} time."
    )
    for name, plan, metrics in (
        ("before", comparison.first, before),
        ("after", comparison.second, after),
    ):
        capacity = _memory_capacity(plan)
        if metrics.memory_peak_bytes > capacity:
            summary += (
                f" Out of memory {name} the change: GPU capacity is {format_memory(capacity)}."
            )
    if len(comparison.differences) > MAX_EXACT_CHANGES:
        summary += (
            f" Each key's contribution is averaged over {comparison.num_orders}"
            " sampled orders of applying the changes."
        )
    return summary


def _format_totals(metrics: StepMetrics) -> list[str]:
    time = format_quantity(metrics.step_time_s, "s")
    return [time, "", format_memory(metrics.memory_peak_bytes), ""]


def _format_contribution(contribution: StepMetrics) -> list[str]:
    """Format the changes in time and memory, each with its largest component."""
    names = [field.name for field in fields(contribution)]
    totals = {"step_time_s", "memory_peak_bytes"}
    components = [name for name in names if name not in totals]
    time, memory = contribution.step_time_s, contribution.memory_peak_bytes
    return [
        _with_sign(time, format_quantity(abs(time), "s")),
        _largest_component(contribution, [name for name in components if name.endswith("_s")]),
        _with_sign(memory, format_memory(abs(memory))),
        _largest_component(contribution, [name for name in components if not name.endswith("_s")]),
    ]


def _with_sign(value: float, text: str) -> str:
    return f"{'-' if value < 0 else '+'}{text}" if value else "0"


def _largest_component(contribution: StepMetrics, names: Sequence[str]) -> str:
    name = max(names, key=lambda name: abs(getattr(contribution, name)))
    if not getattr(contribution, name):
        return ""
    return _SHORT_NAMES.get(name, COMPONENT_NAMES.get(name, name))


def format_change(key: str, pair: tuple[Any, Any], width: int = _LABEL_WIDTH) -> str:
    """Return `tensor 8 -> 4`; without the old value if `width` is too small."""
    before, after = ("default" if value is None else format_value(value) for value in pair)
    name = key.rpartition(".")[2]
    text = f"{name} {before} -> {after}"
    if len(text) > width:
        text = f"{name} -> {after}"
    return shorten(text, width, placeholder=" ...")
