"""The figure of a prediction that explains why a row is as it is, or better than another."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.analyses import point_columns as columns
from rehearsal.simulator.analyses.scaling.answers.pairs import MAX_TIE
from rehearsal.simulator.analyses.scaling.quantities import (
    THROUGHPUT,
    Quantity,
    do_equal_work,
)
from rehearsal.simulator.analyses.scaling.scaling_limit import (
    LOSS_NAMES,
    MAX_NOTED_EFFICIENCY,
    TIME_COMPONENTS,
    find_bottleneck,
)
from rehearsal.simulator.analyses.scaling.sweep_axes import Position, SweepGrid
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.labels import COMPONENT_LABELS, cluster_noun, pluralize
from rehearsal.simulator.output.reporting.table_formatting import (
    format_mfu,
    format_rate,
    format_seconds,
)
from rehearsal.simulator.planning.hardware.node_devices import count_nodes_by_device
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.units import Ratio, convert_to_unit, format_duration, format_memory, format_quantity

Pair = tuple[Position, Position]

_MIN_NAMED_SHARE: Ratio = 0.01
_WORK_UNIT = 1000  # tokens or samples, of which a time per unit is easy to read
_RUN_TOTALS = frozenset({"duration", "duration budget", "cost", "cost budget", "energy", "goodput"})
_COMPUTE = "compute_s"
_GOODPUT = Quantity("goodput", columns.GOODPUT, "highest")


def explain_row(grid: SweepGrid, quantity: Quantity, position: Position) -> Finding:
    """Say what makes up the figure of a row that has a prediction."""
    point = grid.points[position]
    if not isinstance(point, SweepPoint):
        clause, figures = _explain_collective(point)
    elif quantity.column is columns.MEMORY:
        clause, figures = _explain_peak(point)
    elif quantity.name in _RUN_TOTALS and columns.DURATION.get(point):
        clause, figures = _explain_run(point)
    else:
        clause, figures = _explain_step(point)
    name = grid.describe(position)
    text = f"{clause} (at {name})" if name else clause
    return Finding("reason", text, rows=grid.find_rows([position]), figures=figures)


def explain_peak(grid: SweepGrid, position: Position) -> Finding:
    """Give the peak memory of a row against the capacity."""
    return explain_row(grid, Quantity("peak memory", columns.MEMORY), position)


def _explain_collective(point: Any) -> tuple[str, dict[str, float]]:
    busbw = format_quantity(point.busbw, "B/s")
    clause = (
        f"it runs as {point.algorithm} with the {point.protocol} protocol, and takes"
        f" {format_seconds(point.time_s)} at a bus bandwidth of {busbw}"
    )
    return clause, {"collective_time_s": point.time_s, "busbw_bytes_per_s": point.busbw}


def _explain_peak(point: Any) -> tuple[str, dict[str, float]]:
    peak = point.measures.memory_peak_bytes
    capacity = point.measures.memory_capacity_bytes
    noun = cluster_noun(point.plan.cluster)
    clause = f"the peak is {format_memory(peak)} of a {noun}'s {format_memory(capacity)}"
    return clause, {"memory_peak_bytes": peak, "memory_capacity_bytes": capacity}


def _explain_run(point: Any) -> tuple[str, dict[str, float]]:
    duration = columns.DURATION.get(point)
    step_time = point.measures.step_time_s
    devices = pluralize(point.measures.devices, cluster_noun(point.plan.cluster))
    clause = (
        f"the run takes {format_duration(duration)} on {devices}, at {format_seconds(step_time)}"
        f" per step and a goodput of {columns.GOODPUT.format_cell(point)}"
    )
    figures = {"duration_s": duration, "step_time_s": step_time}
    return clause, figures | {"goodput": columns.GOODPUT.get(point)}


def _explain_step(point: Any) -> tuple[str, dict[str, float]]:
    shares = {name: point.measures.share(name) for name in TIME_COMPONENTS}
    largest = sorted(shares, key=shares.__getitem__, reverse=True)[:2]
    named = [name for name in largest if shares[name] >= _MIN_NAMED_SHARE]
    phrases = [f"{shares[name]:.1%} {COMPONENT_LABELS[name]}" for name in named]
    figures = {_name_share(name): shares[name] for name in named}
    return f"a step is {join_names(phrases, 'and')}", figures


def _name_share(component: str) -> str:
    """Return the key of a component's share in rows, such as `schedule_bubble_share`."""
    return f"{component.removesuffix('_s')}_share"


def explain_lead(grid: SweepGrid, quantity: Quantity, winner: Position, rival: Position) -> Finding:
    """Name the figure in which a rival loses most; if none stands out, explain the winner."""
    pair = (winner, rival)
    points = [grid.points[each] for each in pair]
    if not isinstance(points[0], SweepPoint) or quantity.column is columns.MEMORY:
        return explain_row(grid, quantity, winner)
    speed_spread = THROUGHPUT.measure_spread(points)
    if quantity.name in _RUN_TOTALS and _GOODPUT.measure_spread(points) > speed_spread + MAX_TIE:
        return compare_figures(grid, _GOODPUT, pair)
    if grid.compares_plans and _differ_in_gpus(points):
        return _compare_offers(grid, quantity, pair)
    if points[0].devices != points[1].devices:
        fewer, more = sorted(pair, key=lambda each: grid.points[each].devices)
        return explain_loss(grid, fewer, more)
    if quantity.column is columns.MFU:
        return _compare_shares(grid, pair)
    if THROUGHPUT.rank(points[0]) > THROUGHPUT.rank(points[1]) or speed_spread <= MAX_TIE:
        return explain_row(grid, quantity, winner)
    return _compare_times(grid, pair)


def _differ_in_gpus(points: Sequence[Any]) -> bool:
    """Return whether two plans have other GPUs or prices, so that no loss explains their order."""
    first, second = (
        (count_nodes_by_device(point.plan.cluster), point.devices, _measure_used_hour_cost(point))
        for point in points
    )
    return first != second


def _compare_offers(grid: SweepGrid, quantity: Quantity, pair: Pair) -> Finding:
    """Give what each of two plans gets from a GPU and, if the cost decides, pays for it."""
    phrases = []
    figures = {}
    for side, position in zip(("best", "rival"), pair, strict=True):
        point = grid.points[position]
        noun = cluster_noun(point.plan.cluster)
        rate = point.measures.throughput / point.devices
        unit = "tokens/s" if point.measures.tokens_per_s else "samples/s"
        phrase = f"{grid.describe(position)} has {pluralize(point.devices, noun)}"
        phrase += f" with {format_rate(rate)} {unit} each"
        figures[f"{side}_throughput_per_gpu"] = rate
        if quantity.column in {columns.COST, columns.COST_BUDGET} and (
            price := _measure_used_hour_cost(point)
        ):
            phrase += f", at ${price:,.2f} per {noun}-hour used"
            figures[f"{side}_price_usd"] = price
        phrases.append(phrase)
    return Finding("reason", "; ".join(phrases), rows=grid.find_rows(pair), figures=figures)


def _measure_used_hour_cost(point: Any) -> float | None:
    """Return the dollars per GPU-hour that trains, which spares and a reservation raise."""
    cost, duration = columns.COST.get(point), columns.DURATION.get(point)
    if not (cost and duration):
        return None
    return round(float(cost / (point.devices * convert_to_unit(duration, "h"))), 2)


def compare_figures(grid: SweepGrid, quantity: Quantity, pair: Pair) -> Finding:
    """Give one figure of two rows, even if one of them is OOM."""
    values = [quantity.column.get(grid.points[each]) for each in pair]
    cells = [*map(quantity.name_figure, values)]
    return _build_pair(grid, pair, f"the {quantity.name} is", cells, quantity.key, values)


def _compare_times(grid: SweepGrid, pair: Pair) -> Finding:
    """Give the times of the component in which the second of two rows loses most."""
    points = [grid.points[each] for each in pair]
    metrics = [point.measures for point in points]
    if do_equal_work(points):
        unit = "step"
        factors = [1.0, 1.0]
    else:
        unit = f"{_WORK_UNIT:,} {'tokens' if metrics[0].tokens_per_s else 'samples'}"
        factors = [_WORK_UNIT / (each.throughput * each.step_time_s) for each in metrics]

    def get_times(name: str) -> list[float]:
        return [k * getattr(each.breakdown, name) for k, each in zip(factors, metrics, strict=True)]

    component = max(TIME_COMPONENTS, key=lambda name: get_times(name)[1] - get_times(name)[0])
    times = get_times(component)
    subject = f"per {unit}, {COMPONENT_LABELS[component]} takes"
    key = component if unit == "step" else f"{component}_per_{_WORK_UNIT}"
    return _build_pair(grid, pair, subject, [*map(format_seconds, times)], key, times)


def _compare_shares(grid: SweepGrid, pair: Pair) -> Finding:
    """Give the factor in which two MFUs differ more: the share of compute, or the MFU within it."""
    metrics = [grid.points[each].measures for each in pair]
    shares = [each.share(_COMPUTE) for each in metrics]
    rates = [each.mfu / share for each, share in zip(metrics, shares, strict=True)]
    if rates[0] * shares[1] > rates[1] * shares[0]:
        cells = [*map(format_mfu, rates)]
        return _build_pair(grid, pair, "while it computes, the MFU is", cells, "compute_mfu", rates)
    cells = [f"{shares[0]:.1%} of the step", f"{shares[1]:.1%}"]
    return _build_pair(grid, pair, "compute is", cells, _name_share(_COMPUTE), shares)


def explain_loss(grid: SweepGrid, fewer: Position, more: Position) -> Finding:
    """Name what a job loses most to, from a row with fewer GPUs to one with more."""
    pair = (more, fewer)
    large, small = (grid.points[each].measures for each in pair)
    efficiency = (large.samples_per_s / large.devices) / (small.samples_per_s / small.devices)
    component = find_bottleneck(small, large)
    subject = f"the largest loss is {LOSS_NAMES[component]}:"
    if efficiency >= MAX_NOTED_EFFICIENCY:
        subject = "little is lost:"
        component = _COMPUTE
    if component == _COMPUTE:
        values = [large.mfu, small.mfu]
        cells = [*map(format_mfu, values)]
        return _build_pair(grid, pair, f"{subject} the MFU is", cells, "mfu", values)
    values = [large.share(component), small.share(component)]
    cells = [f"{values[0]:.1%} of the step", f"{values[1]:.1%}"]
    return _build_pair(grid, pair, subject, cells, _name_share(component), values)


def _build_pair(  # noqa: PLR0913, PLR0917 - the words and the figures
    grid: SweepGrid,
    pair: Pair,
    subject: str,
    cells: Sequence[str],
    key: str,
    values: Sequence[float],
) -> Finding:
    """Return a reason with a figure of two rows; that of the second is named `rival_…`."""
    axes = [axis for axis in grid.axes if pair[0][axis.index] != pair[1][axis.index]]
    first, second = (grid.name_on(each, axes) for each in pair)
    text = f"{subject} {cells[0]} with {first}, and {cells[1]} with {second}"
    if shared := grid.name_on(pair[0], [axis for axis in grid.axes if axis not in axes]):
        text += f" (at {shared})"
    figures = {key: values[0], f"rival_{key}": values[1]}
    return Finding("reason", text, rows=grid.find_rows(pair), figures=figures)
