"""Present what a search left out, in words and as data."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rehearsal.simulator.analyses.point_columns import (
    COST,
    DEVICES,
    DURATION,
    ENERGY,
    metric_column,
)
from rehearsal.simulator.analyses.search.layout_formatting import (
    describe_generators,
    format_gpu_count,
    format_parallel_sizes,
    format_step_time,
)
from rehearsal.simulator.analyses.search.parallel_layout import Layout, get_layout
from rehearsal.simulator.analyses.search.request import DISPATCHER_KEY
from rehearsal.simulator.analyses.search.restrictions import MIN_GAIN, Restriction
from rehearsal.simulator.analyses.search.search_data import SearchData, get_shown_layout
from rehearsal.simulator.output.reporting.table_formatting import format_rate
from rehearsal.simulator.output.table import build_row
from rehearsal.simulator.planning.libraries.application import check_library_support
from rehearsal.simulator.planning.libraries.layout_support_check import UNSUPPORTED
from rehearsal.simulator.planning.tables.key_aliases import shortest_name
from rehearsal.simulator.prediction.sweeping.points import format_settings

_OUTCOMES = {
    "time": ("a step would take {}", metric_column(None, get=format_step_time)),
    "throughput": (
        "each GPU would reach {} samples/s",
        metric_column(None, get=lambda row: row.samples_per_s / row.devices, format=format_rate),
    ),
    "devices": ("the GPU count would be {}", DEVICES),
    "days": ("the run would take {}", DURATION),
    "money": ("the run would cost {}", COST),
    "energy": ("the run would use {}", ENERGY),
}
_FIGURES = (DEVICES, metric_column("step_time_s"), DURATION, COST, ENERGY)


def format_left_out(searches: Sequence[SearchData]) -> list[str]:
    """Name the kept keys, libraries and dispatchers that restricted any of the searches."""
    restrictions = [item for search in searches for item in search.restrictions]
    layouts = [get_layout(search.request.plan).settings for search in searches]
    kept = {
        key: {layout.get(key) for layout in layouts} for item in restrictions for key in item.kept
    }
    libraries = dict.fromkeys(
        filter(None, (search.request.launcher for search in searches if search.restrictions))
    )
    parts = []
    if kept:
        names = ", ".join(_format_kept_key(key, values) for key, values in kept.items())
        parts.append(f"layouts that change a kept key ({names})")
    if libraries:
        parts.append(f"layouts that {' or '.join(libraries)} cannot launch")
    if dispatchers := dict.fromkeys(item.dispatcher for item in restrictions if item.dispatcher):
        parts.append(f"layouts with the {' or '.join(dispatchers)} dispatcher")
    text = f"Left out: {', and '.join(parts)}."
    if all(item.is_checked and not item.better for item in restrictions):
        text += f" A quick check found none that gains over {MIN_GAIN:.0%}."
    return [text] if parts else []


def _format_kept_key(key: str, values: set[Any]) -> str:
    """Name a key, with its value if all searches have the same."""
    value, *others = values
    return shortest_name(key) if others or value is None else f"{shortest_name(key)} = {value}"


def format_gains(search: SearchData) -> list[str]:
    """Return a sentence for each restriction that is worth lifting."""
    return [_format_gain(search, item) for item in search.restrictions if item.better]


def _format_gain(search: SearchData, restriction: Restriction) -> str:
    winner, better, gain = get_shown_layout(search), restriction.better, restriction.gain
    assert winner and better and gain  # noqa: PT018 - narrows types
    template, figure = _OUTCOMES[search.request.objective]
    change = (
        f"{gain:.0%} more"
        if search.request.objective == "throughput"
        else f"{1 - 1 / (1 + gain):.0%} less"
    )
    changes = {
        key: value
        for key in restriction.kept
        if (value := better.settings.get(key)) not in {None, winner.settings.get(key)}
    }
    actions = ["--any-library"] if restriction.library else []
    if restriction.kept:
        actions.append(format_settings(changes) or "the kept keys free")
    if restriction.dispatcher:
        actions.append(format_settings({DISPATCHER_KEY: restriction.dispatcher}))
    layout = Layout.from_point(better)
    sizes = format_parallel_sizes(layout)
    if layout.generator_gpus is not None:
        sizes += f", {describe_generators(layout)}"
    if better.devices and better.devices != winner.devices:
        sizes += f" on {format_gpu_count(better.devices)}"
    text = (
        f"With {' and '.join(actions)}, {template.format(figure.format_cell(better))}"
        f" instead of {figure.format_cell(winner)}, {change} ({sizes})"
    )
    features = [problem.partition(UNSUPPORTED)[2] for problem in _list_launch_problems(restriction)]
    if features:
        text += f", but {search.request.launcher}{UNSUPPORTED}{', or '.join(features)}"
    return f"{text}."


def _list_launch_problems(restriction: Restriction) -> list[str]:
    """Return why the library cannot launch the better layout."""
    plan = restriction.better.plan if restriction.better and restriction.library else None
    return (
        list(dict.fromkeys(issue.problem for issue in check_library_support(plan))) if plan else []
    )


def build_restriction_json(restriction: Restriction, search: SearchData) -> dict[str, Any]:
    """Return a restriction and the layout that it excludes, in SI base units."""
    better = restriction.better
    settings = search.list_overrides(better) if better else {}
    dispatcher = {DISPATCHER_KEY: restriction.dispatcher} if restriction.dispatcher else {}
    return {
        "kept": list(restriction.kept),
        "library": restriction.library,
        "dispatcher": restriction.dispatcher,
        "is_checked": restriction.is_checked,
        "gain": restriction.gain,
        "better": better
        and {
            "set": settings | dispatcher,
            **build_row(_FIGURES, better),
            "launch_problems": _list_launch_problems(restriction),
        },
    }


def build_restriction_row(restrictions: Sequence[Restriction]) -> dict[str, Any]:
    """Return the last columns of a winner's row; None where no gain was found."""
    gains = {(bool(item.kept), bool(item.library)): item.gain for item in restrictions}
    return {
        "gain_without_keep": gains.get((True, False)),
        "gain_with_any_library": gains.get((False, True)),
        "gain_with_other_dispatcher": gains.get((False, False)),
        "gain_unrestricted": max(filter(None, gains.values()), default=None),
    }
