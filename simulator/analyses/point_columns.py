"""The columns that describe a predicted sweep point, in the tables of all analyses."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from operator import attrgetter, itemgetter
from textwrap import fill
from typing import Any

from rehearsal.models.size_scaling import measure_model_size
from rehearsal.simulator.analyses.efficiency_baselines import Baselines
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.key_words import label_value, name_key
from rehearsal.simulator.output.reporting.labels import RETRY_WARNING
from rehearsal.simulator.output.reporting.run_budget import describe_coverage, format_totals
from rehearsal.simulator.output.reporting.table_formatting import (
    format_mfu,
    format_rate,
    format_seconds,
)
from rehearsal.simulator.output.table import Column, all_are, build_row, is_constant
from rehearsal.simulator.prediction.intervals.formula import Range
from rehearsal.simulator.prediction.results.step_breakdown import components_to_json
from rehearsal.simulator.prediction.sweeping.points import (
    PointMetrics,
    RunFigures,
    SweepPoint,
    get_run,
)
from rehearsal.simulator.prediction.sweeping.ratio_range import RANGE_HEADING
from rehearsal.simulator.prediction.training_run.run_range import scale_billed_time
from rehearsal.units import (
    format_count,
    format_dollars,
    format_duration,
    format_memory,
    format_quantity,
)

PointColumn = Column[SweepPoint]
INTERVAL_HEADING = "90 % interval"

_MAX_LABEL_WIDTH = 28
_format_percent = "{:.1%}".format


def metric_column(
    key: str | None,
    heading: str | None = None,
    get: Callable[[PointMetrics], Any] | None = None,
    **options: Any,
) -> PointColumn:
    """Declare a column of a point's `PointMetrics`; by default, the field named `key`."""
    get_value = get or attrgetter(str(key))
    return Column(
        key, heading, lambda point: point.measures and get_value(point.measures), **options
    )


def _share_column(key: str, heading: str | None, component: str, priority: int) -> PointColumn:
    """Declare the fraction of the step that a component such as `bubble_s` takes."""
    return metric_column(
        key,
        heading,
        lambda row: row.share(component),
        format=_format_percent,
        is_redundant=all_are("0.0%"),
        priority=priority,
    )


def _run_column(key: str, heading: str | None = None, **options: Any) -> PointColumn:
    """Declare a column of a point's `RunFigures`."""
    return Column(
        key, heading, lambda point: getattr(get_run(point) or RunFigures(), key), **options
    )


def _run_bound_column(key: str, heading: str | None = None, **options: Any) -> PointColumn:
    """Declare a column of a point's `RunRange`, which may take a further prediction to read."""
    return metric_column(
        key, heading, lambda metrics: metrics.run and getattr(metrics.run, key), **options
    )


def _format_budget_margin(point: SweepPoint) -> str | None:
    """Format what a budget adds to the duration and, if a reservation absorbs some, to the cost."""
    run = get_run(point)
    if not (point.measures and run and run.duration_s is not None):
        return None
    factor = point.measures.whole_uncertainty.budget
    factors = factor, scale_billed_time(factor, run.duration_s, run.reservation_s)
    return ", ".join(dict.fromkeys(f"{each - 1:+.0%}" for each in factors))


def format_interval(bounds: Iterable[float], format_bound: Callable[[float], str]) -> str:
    """Format an interval, such as `1.2 s … 1.5 s`."""
    return " … ".join(map(format_bound, bounds))


def _get_relative_error(metrics: PointMetrics) -> float | None:
    error = metrics.standard_error_s
    return None if error is None else error / metrics.step_time_s


def _get_duration_interval(metrics: PointMetrics) -> tuple[float, float] | None:
    run = metrics.run
    if run and run.duration_low_s and run.duration_high_s:
        return run.duration_low_s, run.duration_high_s
    return None


def get_cost_interval(point: SweepPoint) -> tuple[float, float] | None:
    """Return the 90 % prediction interval of a run's cost, if it has a price."""
    run = point.measures.run if point.measures else None
    if run and run.cost_low_usd and run.cost_high_usd:
        return run.cost_low_usd, run.cost_high_usd
    return None


def _if_run_ends(cell: str) -> Callable[[SweepPoint], str]:
    return lambda point: "-" if DURATION.get(point) is None else cell


DEVICES: PointColumn = Column("devices", None, attrgetter("devices"), "{:,}".format, priority=12)
DP_SIZE: PointColumn = Column(
    "data",
    "DP",
    lambda point: point.plan and point.plan.parallelism.data,
    is_redundant=is_constant,
    priority=1,
)
GLOBAL_BATCH: PointColumn = Column(
    "batch_global",
    "batch",
    lambda point: point.plan and point.plan.batch.global_,
    is_redundant=is_constant,
    priority=14,
)
PARAMETERS: PointColumn = Column(
    "parameters",
    "parameters",
    lambda point: point.plan and measure_model_size(point.plan.build_model()),
    format_count,
    is_redundant=is_constant,
    priority=14,
)
JOB_COLUMNS: tuple[PointColumn, ...] = (
    PARAMETERS,
    DEVICES,
    DP_SIZE,
    GLOBAL_BATCH,
    Column("status", None, attrgetter("status")),
    Column("reason", None, attrgetter("reason")),
)
"""The size of a point's job, and whether it runs."""
STEP_TIME = metric_column("step_time_s", "step time", format=format_seconds, role="answer")
TOKENS_PER_S = metric_column(
    "tokens_per_s", "tokens/s", format=format_rate, is_optional=True, priority=10
)
MFU = metric_column("mfu", "MFU", format=format_mfu, priority=9)
COMMUNICATION_SHARE = _share_column(
    "exposed_communication_share", "comm", "exposed_communication_s", priority=8
)
WAITING_SHARES = (
    _share_column("schedule_bubble_share", "bubble", "schedule_bubble_s", priority=4),
    _share_column("uneven_stages_share", "uneven stages", "uneven_stages_s", priority=4),
    _share_column("data_loading_share", "data loading", "data_loading_s", priority=4),
)
UTILIZATION_COLUMNS = (
    MFU,
    COMMUNICATION_SHARE,
    _share_column("bubble_share", None, "bubble_s", priority=4),
    *WAITING_SHARES,
    _share_column("host_share", "host", "host_s", priority=2),
)
CROSS_SITE_BYTES = metric_column("cross_site_bytes")
SAMPLES_PER_S = metric_column("samples_per_s", "samples/s", format=format_rate, priority=5)
MEMORY = metric_column("memory_peak_bytes", "memory", format=format_memory, priority=13)
FITS = metric_column("fits", "fits", attrgetter("memory_verdict"), is_redundant=all_are("yes"))
STANDARD_ERROR = metric_column("standard_error_s")
HAS_MEASURED_RATES = metric_column("has_measured_rates")
RELATIVE_ERROR = metric_column(
    None, "std. error", _get_relative_error, format=_format_percent, is_optional=True, priority=16
)
_WORKER_COLUMNS = (
    metric_column(
        "fast_workers_step_share", get=lambda row: row.imbalance and row.imbalance.step_share
    ),
    metric_column("random_start_step_time_s"),
)
BREAKDOWN = metric_column(
    "breakdown", get=lambda metrics: components_to_json(asdict(metrics.breakdown))
)

DURATION = _run_column(
    "duration_s",
    "duration",
    format=format_duration,
    role="answer",
    explain_missing=lambda point: "endless" if get_run(point) else "-",
)
COST = _run_column(
    "cost_usd", "cost", format=format_dollars, explain_missing=_if_run_ends("no price")
)
DURATION_BUDGET = _run_bound_column(
    "duration_budget_s",
    "duration budget",
    format=format_duration,
    explain_missing=DURATION.explain_missing,
)
COST_BUDGET = _run_bound_column(
    "cost_budget_usd", "cost budget", format=format_dollars, explain_missing=COST.explain_missing
)
BUDGET_MARGIN: PointColumn = Column(
    None,
    "budget",
    _format_budget_margin,
    is_optional=True,
    role="answer",
    priority=12,
)
"""Both budgets in one narrow column, as what they add to the duration and the cost."""
GOODPUT = _run_column("goodput", "goodput", format=_format_percent, priority=11)
DURATION_INTERVAL = metric_column(
    None,
    INTERVAL_HEADING,
    _get_duration_interval,
    format=lambda bounds: format_interval(bounds, format_duration),
)
ENERGY = _run_column(
    "energy_j",
    "energy",
    format=lambda energy: format_quantity(energy, "J"),
    explain_missing=_if_run_ends("unknown"),
)
RUN_COLUMNS = (
    DURATION,
    *map(_run_bound_column, ("duration_low_s", "duration_high_s")),
    DURATION_BUDGET,
    COST,
    *map(_run_bound_column, ("cost_low_usd", "cost_high_usd")),
    COST_BUDGET,
    _run_bound_column("error_direction"),
    GOODPUT,
    ENERGY,
    _run_column("run_note"),
)


def _list_range_columns(
    ratio: str,
    get_range: Callable[[SweepPoint], Range | None],
    format_end: Callable[[float], str],
    *,
    is_shown: bool,
) -> list[PointColumn]:
    """Declare the two ends of a ratio's range as data, and the range as one displayed cell."""
    return [
        Column(f"{ratio}_low", None, lambda point: (ends := get_range(point)) and ends.low),
        Column(f"{ratio}_high", None, lambda point: (ends := get_range(point)) and ends.high),
        Column(
            None,
            RANGE_HEADING if is_shown else None,
            get_range,
            lambda ends: format_interval(ends, format_end),
            role="answer",
        ),
    ]


def list_speed_columns(
    points: Sequence[SweepPoint], baselines: Baselines | None = None
) -> list[PointColumn]:
    """Return the columns of a step's time, throughput, speedup and efficiency.

    Args:
        baselines: Those of the speedup and the efficiency. Default: chosen among the points.
    """
    baselines = baselines or Baselines(points, one_node=None)
    has_one_size = len({point.devices for point in points} - {None}) == 1
    return [
        STEP_TIME,
        STANDARD_ERROR,
        RELATIVE_ERROR,
        metric_column("interval_low_s", get=lambda metrics: metrics.interval_s[0]),
        metric_column("interval_high_s", get=lambda metrics: metrics.interval_s[1]),
        HAS_MEASURED_RATES,
        SAMPLES_PER_S,
        TOKENS_PER_S,
        Column(
            "speedup",
            "speedup" if has_one_size else None,
            baselines.get_ratio,
            "{:.2f}".format,
            role="answer",
        ),
        *_list_range_columns(
            "speedup",
            baselines.estimate_range,
            "{:.2f}".format,
            is_shown=has_one_size,
        ),
        Column(
            "efficiency",
            None if has_one_size else "efficiency",
            partial(baselines.get_ratio, per_gpu=True),
            "{:.0%}".format,
            role="answer",
        ),
        *_list_range_columns(
            "efficiency",
            partial(baselines.estimate_range, per_gpu=True),
            "{:.0%}".format,
            is_shown=not has_one_size,
        ),
    ]


def list_fit_columns(points: Iterable[SweepPoint]) -> list[PointColumn]:
    """Return the verdicts on memory, with the need of loading if any row is OOM while it loads."""
    columns = [FITS, metric_column("allocator_retry_risk")]
    loading = metric_column("loading_oom_bytes")
    return [*columns, loading] if any(map(loading.get, points)) else columns


def list_worker_columns(points: Sequence[SweepPoint]) -> list[PointColumn]:
    """Return the columns that qualify a throughput, if that of any row's workers misleads."""
    is_needed = any(column.get(point) for column in _WORKER_COLUMNS for point in points)
    return [*_WORKER_COLUMNS] if is_needed else []


def format_budget(point: SweepPoint) -> str:
    """Format the duration and cost to budget with; empty unless the point has a run that ends."""
    duration = DURATION_BUDGET.get(point)
    return format_totals(duration, COST_BUDGET.get(point)) if duration else ""


def warn_of_retries(rows: Mapping[int, SweepPoint]) -> Finding | None:
    """Warn of the rows, given by their index, that may be slower for lack of memory."""
    at_risk = tuple(k for k, p in rows.items() if p.measures and p.measures.allocator_retry_risk)
    text = f"{RETRY_WARNING}, which is not in these times"
    return Finding("memory", text, rows=at_risk) if at_risk else None


def list_run_findings(points: Iterable[SweepPoint]) -> list[Finding]:
    """Return one finding for each reason why a duration or cost is missing."""
    notes = dict.fromkeys(run.run_note for run in map(get_run, points) if run and run.run_note)
    return [Finding("note", note, key="run") for note in notes]


def build_budget_finding(point: SweepPoint, row: int, *, is_stated: bool = False) -> Finding | None:
    """Give a row's budget and its meaning, if it has one.

    Args:
        is_stated: Whether the report already has the figures, so that only the meaning is news.
    """
    if not (point.measures and (totals := format_budget(point))):
        return None
    coverage = describe_coverage(point.measures.whole_uncertainty)
    if is_stated:
        return Finding("budget", f"a budget {coverage}")
    budgets = build_row([DURATION_BUDGET, COST_BUDGET], point)
    figures = {name: value for name, value in budgets.items() if value is not None}
    text = f"{totals} ({BUDGET_MARGIN.format_cell(point)}) {coverage}"
    return Finding("budget", text, rows=(row,), figures=figures)


def list_setting_columns(settings: Sequence[Mapping[str, Any]]) -> list[Column[Mapping[str, Any]]]:
    """Return a column for each swept key, given the values of every row."""
    if not settings:
        return []
    columns: list[Column[Mapping[str, Any]]] = []
    for key in settings[0]:
        values = [row[key] for row in settings]
        column: Column[Mapping[str, Any]] = Column(
            key,
            name_key(key),
            itemgetter(key),
            lambda value, key=key: format_label(label_value(key, value)),  # type: ignore[misc]
            role="figure" if values.count(values[0]) == len(values) else "label",
            is_text=isinstance(values[0], str),
        )
        columns.append(column)
    return columns


def format_label(value: object) -> str:
    """Format a swept value or a plan's name for a cell; a long one takes several lines."""
    return fill(str(value), _MAX_LABEL_WIDTH)
