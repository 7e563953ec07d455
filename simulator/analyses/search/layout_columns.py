"""The columns that describe a parallel layout, in the tables of all searches."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from operator import attrgetter
from textwrap import fill
from typing import Any

from rehearsal.simulator.analyses.point_columns import (
    BREAKDOWN,
    PointColumn,
    list_outcome_columns,
    list_verdict_columns,
    metric_column,
)
from rehearsal.simulator.analyses.search.layout_evaluation import is_estimate
from rehearsal.simulator.analyses.search.layout_formatting import (
    SITE_AXIS_LABELS,
    format_schedule,
    format_step_time,
    get_layers_per_stage,
    partial_shard_size,
)
from rehearsal.simulator.analyses.search.parallel_layout import (
    GENERATOR_KEYS,
    LAYOUT_KEYS,
    TRAINER_KEYS,
    Layout,
)
from rehearsal.simulator.analyses.search.search_data import SearchData, get_rank
from rehearsal.simulator.analyses.search.validated_layouts import is_unvalidated
from rehearsal.simulator.output.table import (
    DASH,
    Column,
    all_are,
    build_row,
    is_constant,
    membership_column,
)
from rehearsal.simulator.planning.tables.value_types import RANK_ORDERS
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.topologies.units import convert_to_unit


def _layout_column(heading: str, get: Callable[[Layout], Any], **options: Any) -> PointColumn:
    """Declare a displayed column of a point's `Layout`."""
    return Column(
        None, heading, lambda point: get(Layout.from_point(point)), role="setting", **options
    )


def _format_generator_gpus(layout: Layout) -> int | str | None:
    return "all" if layout.generator_gpus == 0 else layout.generator_gpus


def _format_generator_tp_size(layout: Layout) -> int | str | None:
    return None if layout.generator_gpus is None else layout.generator_tensor or "auto"


def _format_cp_size(layout: Layout) -> str:
    is_ulysses = layout.context > 1 and layout.context_method == "ulysses"
    return f"{layout.context}{' a2a' * is_ulysses}"


def _format_ep_size(layout: Layout) -> str:
    return f"{layout.expert}{' ovl' * bool(layout.overlap_passes)}"


def _format_order(layout: Layout) -> str:
    return "-" if layout.order == RANK_ORDERS[0] else "PP-DP"


def _format_recompute(layout: Layout) -> str:
    modules = layout.recompute_modules
    return f"{len(modules)} mod." if modules else layout.recompute


def _format_stages(point: SweepPoint) -> str:
    """Format the layers per stage as runs, such as `2 25x3 1`."""
    runs = ((size, len([*run])) for size, run in groupby(get_layers_per_stage(point) or []))
    text = " ".join(f"{count}x{size}" if count > 1 else str(size) for size, count in runs)
    return fill(text, _MAX_LIST_WIDTH)


def _format_modules(layout: Layout) -> str | None:
    return fill(" ".join(layout.recompute_modules or ()), _MAX_LIST_WIDTH) or None


_MAX_LIST_WIDTH = 16
_ALL_ONE, _ALL_UNSET = all_are("1"), all_are(DASH)

NODES = _layout_column("nodes", attrgetter("nodes"), is_redundant=is_constant)
SETTING_COLUMNS = (
    _layout_column("gen", _format_generator_gpus, is_optional=True, priority=30),
    _layout_column("gTP", _format_generator_tp_size, is_optional=True, priority=30),
    _layout_column("TP", attrgetter("tensor"), is_redundant=_ALL_ONE, priority=30),
    _layout_column(
        "SP",
        lambda layout: "yes" if layout.sequence else None,
        is_redundant=_ALL_UNSET,
        priority=22,
    ),
    _layout_column("PP", attrgetter("pipeline"), is_redundant=_ALL_ONE, priority=30),
    _layout_column("CP", _format_cp_size, is_redundant=_ALL_ONE, priority=30),
    _layout_column("DP", attrgetter("data"), priority=29),
    _layout_column("EP", _format_ep_size, is_redundant=_ALL_ONE, priority=30),
    _layout_column("ETP", attrgetter("expert_tensor"), is_redundant=_ALL_UNSET, priority=21),
    _layout_column("order", _format_order, is_redundant=_ALL_UNSET, priority=20),
    _layout_column(
        "sites",
        lambda layout: SITE_AXIS_LABELS.get(layout.site_axis or ""),
        is_redundant=_ALL_UNSET,
        priority=28,
    ),
    _layout_column("ZeRO", attrgetter("zero"), priority=27),
    _layout_column("shard", partial_shard_size, is_redundant=_ALL_UNSET, priority=23),
    _layout_column("MBS", attrgetter("micro"), priority=26),
    _layout_column("schedule", format_schedule, is_redundant=_ALL_UNSET, priority=25),
    _layout_column("recompute", _format_recompute, priority=24),
)
"""What text and HTML show of a layout besides its node count."""
_STAGES: PointColumn = Column(None, "stages x layers", _format_stages)
_TIE_BREAKERS = (
    _layout_column("modules", _format_modules),
    _STAGES,
    _layout_column("CP method", attrgetter("context_method")),
    _layout_column("overlap", attrgetter("overlap_passes")),
    _layout_column("balance", attrgetter("balance")),
)
STEP_TIME = metric_column(None, "step", format_step_time, role="answer")
MEMORY_GIB = metric_column(
    None,
    "GiB",
    lambda metrics: f"{convert_to_unit(metrics.memory_peak_bytes, 'GiB'):.1f}",
    role="answer",
    priority=31,
)


def list_layout_columns(points: Sequence[SweepPoint]) -> list[PointColumn]:
    """Return the settings to display, such that no two layouts look alike at any width."""

    def count_distinct(columns: Sequence[PointColumn]) -> int:
        return len({tuple(column.format_cell(point) for column in columns) for point in points})

    shown = [NODES, *SETTING_COLUMNS]
    for column in _TIE_BREAKERS:
        num_distinct = count_distinct(shown)
        if num_distinct < len(points) and count_distinct([*shown, column]) > num_distinct:
            shown.append(column)
    needed, num_distinct = shown, count_distinct(shown)
    for column in sorted(SETTING_COLUMNS, key=lambda column: column.priority or 0):
        others = [other for other in needed if other is not column]
        if count_distinct(others) == num_distinct:
            needed = others
    return [replace(column, priority=None) if column in needed else column for column in shown]


def _setting_column(key: str) -> PointColumn:
    """Declare a plan key's value as data, with the items of a list joined by spaces."""
    return Column(key, None, lambda point: _join_with_spaces(point.settings[key]))


def _join_with_spaces(value: Any) -> Any:
    if not isinstance(value, list | tuple):
        return value
    return " ".join(map(str, value)) or None


_IS_ESTIMATE = Column("is_estimate", None, is_estimate)
# New columns go last, for programs that read the CSV by position.
_APPENDED_COLUMNS: tuple[PointColumn, ...] = (
    *(_setting_column(LAYOUT_KEYS[name]) for name in ("expert_tensor", "shard", "stages")),
    Column("layers_per_stage", None, lambda point: _join_with_spaces(get_layers_per_stage(point))),
    *(
        _setting_column(LAYOUT_KEYS[name])
        for name in ("context_method", "overlap_passes", "recompute_modules", "site_axis")
    ),
    _IS_ESTIMATE,
)
_LEADING_COLUMNS = [
    _setting_column(key)
    for key in TRAINER_KEYS
    if all(column.key != key for column in _APPENDED_COLUMNS)
]


def _list_rank_columns(search: SearchData) -> list[PointColumn]:
    rank = Column("rank", None, partial(get_rank, search))
    return [rank, membership_column("is_own", [search.own])]


def build_layout_row(search: SearchData, point: SweepPoint) -> dict[str, Any]:
    """Return one layout of a search as a flat row of data, in SI base units."""
    plan = search.request.plan
    # The closest layout of a search that misses its limits is not among its points.
    peers = (*search.points, point) if point is search.closest else search.points
    columns = [
        *_list_rank_columns(search),
        *_LEADING_COLUMNS,
        *list_outcome_columns(peers),
        *_APPENDED_COLUMNS,
        *list_verdict_columns(has_run=plan.run is not None),
        *map(_setting_column, GENERATOR_KEYS if plan.rollout else ()),
    ]
    return build_row(columns, point)


def build_json_rows(search: SearchData, points: Sequence[SweepPoint]) -> list[dict[str, Any]]:
    """Return layouts of a search as nested JSON data, in SI base units."""
    columns = [
        *_list_rank_columns(search),
        membership_column("is_on_front", search.front),
        Column("is_measured", None, lambda point: not is_unvalidated(point)),
        membership_column("is_to_try", search.to_try),
        _IS_ESTIMATE,
        Column("set", None, search.list_overrides),
        *list_outcome_columns(peers=points),
        *list_verdict_columns(has_run=search.request.plan.run is not None),
        BREAKDOWN,
        Column("layers_per_stage", None, get_layers_per_stage),
    ]
    return [build_row(columns, point) for point in points]
