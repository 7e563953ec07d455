"""The columns that describe a parallel layout, in the tables of all searches."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any

from rehearsal.simulator.analyses.point_columns import (
    BREAKDOWN,
    BUDGET_MARGIN,
    CROSS_SITE_BYTES,
    GOODPUT,
    JOB_COLUMNS,
    MEMORY,
    PARAMETERS,
    RELATIVE_ERROR,
    RUN_COLUMNS,
    UTILIZATION_COLUMNS,
    PointColumn,
    list_fit_columns,
    list_speed_columns,
    metric_column,
)
from rehearsal.simulator.analyses.point_unknowns import (
    ALL_UNKNOWNS,
    LARGEST_UNKNOWN,
    UNKNOWN_COLUMNS,
)
from rehearsal.simulator.analyses.search.layout_formatting import (
    SITE_AXIS_LABELS,
    format_schedule,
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
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.output.reporting.table_formatting import format_mfu
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH
from rehearsal.simulator.output.table import (
    DASH,
    Column,
    Table,
    all_are,
    build_row,
    is_constant,
    membership_column,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.batch_balance import BATCH_BALANCE_KEY
from rehearsal.simulator.planning.variants import BATCH_KEY, MODEL_SIZE_KEY
from rehearsal.simulator.prediction.assumptions.record import format_settings
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import format_memory, format_quantity

_SAVERS_KEY = "memory_savers"
_TELLING_PRIORITY = 30  # that of the parallel sizes


def _layout_column(
    field: str, heading: str, get: Callable[[Layout], Any] | None = None, **options: Any
) -> PointColumn:
    """Declare the column of a field of `Layout`; by default, it is hidden if no row sets it."""
    get_value = get or attrgetter(field)
    options = {"is_redundant": all_are(DASH), **options}
    key = LAYOUT_KEYS[field]
    return Column(key, heading, lambda p: p.plan and get_value(Layout.from_point(p)), **options)


def _size_column(field: str, heading: str) -> PointColumn:
    """Declare a parallel size, which is shown unless it is 1 in every row."""
    return _layout_column(field, heading, role="answer", is_redundant=all_are("1"), priority=30)


def _format_generator_gpus(layout: Layout) -> int | str | None:
    return "all" if layout.generator_gpus == 0 else layout.generator_gpus


def _format_stages(point: SweepPoint) -> str | None:
    """Format the layers per stage as runs, such as `2 25x3 1`."""
    runs = ((size, len([*run])) for size, run in groupby(get_layers_per_stage(point) or []))
    return " ".join(f"{count}x{size}" if count > 1 else str(size) for size, count in runs) or None


def _name_balance(point: SweepPoint) -> str | None:
    """Say which work a layout on unequal nodes splits unevenly."""
    if not (point.plan and point.plan.cluster.has_unequal_nodes):
        return None
    layout = Layout.from_point(point)
    has_uneven_stages = layout.pipeline > 1 and (layout.stages or layout.balance == "time")
    if layout.batch_balance == "time":
        return "both" if has_uneven_stages else "batch"
    return "stages" if has_uneven_stages else None


def _list_balance_columns(points: Iterable[SweepPoint]) -> list[PointColumn]:
    """Return the column of data with `batch.balance`, if the search chose it for any layout."""

    def get_balance(point: SweepPoint) -> str | None:
        return point.plan.batch.balance if point.plan else None

    is_chosen = any(BATCH_BALANCE_KEY in point.settings for point in points)
    return [Column(BATCH_BALANCE_KEY, None, get_balance)] if is_chosen else []


def _list_share_columns(points: Iterable[SweepPoint]) -> list[PointColumn]:
    """Return the column of data with each replica's micro-batches, if they differ in any layout."""

    def get_shares(point: SweepPoint) -> list[int] | None:
        split = point.measures.work_split if point.measures else None
        return list(split.microbatches) if split and split.microbatches else None

    column = Column("microbatches_per_replica", None, get_shares)
    return [column] if any(map(get_shares, points)) else []


def _name_savers(point: SweepPoint) -> str | None:
    savers = Layout.from_point(point).savers
    return ", ".join(shortest_name(key) for key, _ in savers) or None


def _list_saver_columns(points: Iterable[SweepPoint]) -> list[PointColumn]:
    """Return the column of data with the settings that layouts need to fit, if any needs some."""

    def get_savers(point: SweepPoint) -> str | None:
        return format_settings(dict(Layout.from_point(point).savers)) or None

    return [Column(_SAVERS_KEY, None, get_savers)] if any(map(get_savers, points)) else []


SETTING_COLUMNS: tuple[PointColumn, ...] = (
    _layout_column("nodes", "nodes", is_redundant=is_constant),
    Column(BATCH_KEY, "batch", lambda p: p.plan and p.plan.batch.global_, is_redundant=is_constant),
    _layout_column("generator_gpus", "gen. GPUs", _format_generator_gpus),
    _layout_column("generator_tensor", "gen. TP", priority=30),
    _size_column("tensor", "TP"),
    _size_column("pipeline", "PP"),
    _size_column("context", "CP"),
    _size_column("data", "DP"),
    _size_column("expert", "EP"),
    _layout_column("site_axis", "across sites", format=SITE_AXIS_LABELS.get),
    _layout_column("zero", "ZeRO", priority=27),
    _layout_column("shard", "shard", partial_shard_size, priority=23),
    _layout_column("micro", "micro-batch", priority=26),
    _layout_column("schedule", "schedule", format_schedule, priority=24),
    _layout_column("recompute", "recompute", priority=25),
    Column(
        "balanced",
        "balanced",
        _name_balance,
        role="answer",
        is_redundant=all_are(DASH),
        priority=29,
    ),
    Column(
        _SAVERS_KEY,
        "needs",
        _name_savers,
        role="answer",
        is_text=True,
        is_redundant=all_are(DASH),
        priority=28,
    ),
)
"""The main settings of a layout."""
_DETAIL_COLUMNS: tuple[PointColumn, ...] = (
    _layout_column("sequence", "SP"),
    _layout_column("context_method", "CP method"),
    _layout_column("expert_tensor", "expert TP"),
    _layout_column("overlap_passes", "overlap passes"),
    _layout_column("order", "rank order"),
    _layout_column("recompute_modules", "modules", format=" ".join),
    Column(None, "stages x layers", _format_stages),
    metric_column(None, "MFU", attrgetter("mfu"), format=format_mfu),
    GOODPUT,
    RELATIVE_ERROR,
    Column(None, "validated", lambda point: point.plan and not is_unvalidated(point)),
    metric_column(None, "measured rates", attrgetter("has_measured_rates")),
    LARGEST_UNKNOWN,
)
STEP_TIME = metric_column(None, "step", lambda metrics: format_quantity(metrics.step_time_s, "s"))
PEAK_MEMORY = metric_column(None, "memory", attrgetter("memory_peak_bytes"), format=format_memory)


def build_layout_table(
    labels: Table, points: Sequence[SweepPoint], figures: Sequence[PointColumn], *, explain: bool
) -> Table:
    """Put the settings that vary and the figures of layouts next to the labels of their rows."""
    swept_keys = {column.declaration.key for column in labels.columns}
    settings = [column for column in SETTING_COLUMNS if column.key not in swept_keys]
    if MODEL_SIZE_KEY not in swept_keys:
        settings.insert(0, PARAMETERS)
    settings = _favour_telling_columns(settings, points)
    columns = [*settings, *figures]
    if explain:
        return _join_columns(labels, points, [*columns, *_DETAIL_COLUMNS])
    # The budget of each row may take a prediction, so first see whether a blank one has room.
    blank = replace(BUDGET_MARGIN, get=lambda _: "")
    drafts = [blank if column.get is BUDGET_MARGIN.get else column for column in columns]
    table = _join_columns(labels, points, drafts).fit(REPORT_WIDTH)
    if any(column.declaration is blank for column in table.columns):
        return _join_columns(labels, points, columns).fit(REPORT_WIDTH)
    return table


def _join_columns(
    labels: Table, points: Sequence[SweepPoint], columns: Sequence[PointColumn]
) -> Table:
    table = labels | Table.build(columns, points)
    failed_rows = [row for row, point in enumerate(points) if point.measures is None]
    return table.hide_constants(failed_rows)


def _favour_telling_columns(
    settings: Sequence[PointColumn], points: Sequence[SweepPoint]
) -> list[PointColumn]:
    """Raise the priority of a few columns that tell all different layouts apart.

    A table that is too wide would otherwise show two layouts with the same settings.
    """

    def count_layouts(columns: Sequence[PointColumn]) -> int:
        return len({tuple(column.format_cell(point) for column in columns) for point in points})

    num_layouts = count_layouts(settings)
    telling = list(settings)
    optional = [column for column in settings if column.priority]
    for column in sorted(optional, key=attrgetter("priority")):
        others = [each for each in telling if each is not column]
        if count_layouts(others) == num_layouts:
            telling = others
    return [
        replace(column, priority=_TELLING_PRIORITY)
        if column.priority and column in telling
        else column
        for column in settings
    ]


def _setting_column(key: str) -> PointColumn:
    """Declare a plan key's value as data, with the items of a list joined by spaces."""
    return Column(key, None, lambda point: _join_with_spaces(point.settings[key]))


def _join_with_spaces(value: Any) -> Any:
    if not isinstance(value, list | tuple):
        return value
    return " ".join(map(str, value)) or None


def _list_layout_columns(plan: Plan, rows: Sequence[SweepPoint]) -> list[PointColumn]:
    """Return the settings of a layout as flat data; some only if one of the `rows` needs them."""
    return [
        *map(_setting_column, TRAINER_KEYS),
        Column("layers_per_stage", None, lambda p: _join_with_spaces(get_layers_per_stage(p))),
        *_list_balance_columns(rows),
        *_list_saver_columns(rows),
        *map(_setting_column, GENERATOR_KEYS if plan.rollout else ()),
    ]


def _list_outcome_columns(
    plan: Plan, peers: Sequence[SweepPoint], rows: Sequence[SweepPoint]
) -> list[PointColumn]:
    """Return the predicted figures of a layout, whose speedup is relative to its `peers`."""
    return [
        *JOB_COLUMNS,
        *list_speed_columns(peers),
        *UTILIZATION_COLUMNS,
        CROSS_SITE_BYTES,
        MEMORY,
        *list_fit_columns(rows),
        *(RUN_COLUMNS if plan.has_run_budget else ()),
        *UNKNOWN_COLUMNS,
    ]


def _list_rank_columns(search: SearchData) -> list[PointColumn]:
    rank = Column("rank", None, partial(get_rank, search))
    return [rank, membership_column("is_own", [search.own])]


def list_row_columns(search: SearchData, rows: Sequence[SweepPoint]) -> list[PointColumn]:
    """Return the flat data of a search's layouts, in SI base units, for a table of these `rows`."""
    plan = search.request.plan
    peers = search.points
    # The closest layout of a search that misses its limits is not among its points.
    if search.closest and any(point is search.closest for point in rows):
        peers = (*peers, search.closest)
    return [
        *_list_rank_columns(search),
        *_list_layout_columns(plan, rows),
        *_list_outcome_columns(plan, peers, rows),
    ]


def build_json_rows(search: SearchData, points: Sequence[SweepPoint]) -> list[dict[str, Any]]:
    """Return layouts of a search as nested JSON data, in SI base units."""
    columns = [
        *_list_rank_columns(search),
        membership_column("is_on_front", search.front),
        Column("is_measured", None, lambda point: not is_unvalidated(point)),
        membership_column("is_to_try", search.to_try),
        Column("set", None, search.list_overrides),
        Column("layers_per_stage", None, get_layers_per_stage),
        *_list_balance_columns(points),
        *_list_share_columns(points),
        *_list_saver_columns(points),
        *_list_outcome_columns(search.request.plan, points, points),
        BREAKDOWN,
        ALL_UNKNOWNS,
    ]
    return [build_row(columns, point) for point in points]
