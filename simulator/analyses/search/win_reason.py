"""Say why the winner of a search wins, from the breakdowns of the steps."""

from __future__ import annotations

from math import isclose

from rehearsal.simulator.analyses.point_columns import COST
from rehearsal.simulator.analyses.search.conclusion import Row
from rehearsal.simulator.analyses.search.goals import GOALS, Goal
from rehearsal.simulator.analyses.search.parallel_layout import Layout
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.labels import COMPONENT_LABELS, list_components
from rehearsal.simulator.output.reporting.table_formatting import format_seconds
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, get_run
from rehearsal.units import Ratio, Seconds, format_dollars

_MIN_LEAD: Ratio = 1.02  # a smaller one has no single cause
_MIN_SECOND_SHARE: Ratio = 0.05  # of the step


def explain_win(winner: Row, rival: Row | None, goal: Goal) -> Finding:
    """Name what the winner saves most against a rival or, without a clear lead, what limits it."""
    if rival and goal.column is COST and (finding := _compare_prices(winner, rival)):
        return finding
    if rival is None or goal is GOALS["devices"] or rival.value < _MIN_LEAD * winner.value:
        return _name_bottleneck(winner)
    return _compare_components(winner, rival, goal) or _name_bottleneck(winner)


def _get_metrics(row: Row) -> PointMetrics:
    assert row.point.measures
    return row.point.measures


def _name_bottleneck(winner: Row) -> Finding:
    metrics = _get_metrics(winner)
    shares = {name: metrics.share(name) for name in COMPONENT_LABELS}
    first, second, *_ = sorted(shares, key=lambda name: -shares[name])
    text = f"the winner spends {100 * shares[first]:.0f} % of its step on {COMPONENT_LABELS[first]}"
    named = [first]
    if shares[second] >= _MIN_SECOND_SHARE:
        text += f", and {100 * shares[second]:.0f} % on {COMPONENT_LABELS[second]}"
        named.append(second)
    figures = {name: getattr(metrics.breakdown, name) for name in named}
    return Finding("reason", text, rows=(winner.position,), figures=figures)


def _compare_prices(winner: Row, rival: Row) -> Finding | None:
    """Give the GPU-hours and prices of two runs, if the prices differ."""
    run = get_run(winner.point)
    rival_run = get_run(rival.point)
    if not (run and rival_run) or run.price is None or rival_run.price is None:
        return None
    hours, price = run.device_hours, run.price
    rival_hours, rival_price = rival_run.device_hours, rival_run.price
    if isclose(price, rival_price, rel_tol=_MIN_LEAD - 1):
        return None
    text = (
        f"the winner needs {_format_hours(hours)} GPU-hours at {format_dollars(price)}, against"
        f" {_format_hours(rival_hours)} at {format_dollars(rival_price)} for {rival.name}"
    )
    figures = {"gpu_hours": hours, "rival_gpu_hours": rival_hours}
    figures |= {"price_usd": price, "rival_price_usd": rival_price}
    return Finding("reason", text, rows=(winner.position, rival.position), figures=figures)


def _format_hours(hours: float) -> str:
    return f"{hours:,.0f}" if hours >= 100 else f"{hours:.3g}"


def _compare_components(winner: Row, rival: Row, goal: Goal) -> Finding | None:
    """Name the component of the step in which the winner saves the most time, if there is one."""
    unit, (times, rival_times) = _list_comparable_times(winner, rival, goal)
    name = max(times, key=lambda name: rival_times[name] - times[name])
    if rival_times[name] <= times[name]:
        return None
    text = (
        f"the winner spends {format_seconds(times[name])} {unit} on {COMPONENT_LABELS[name]},"
        f" against {format_seconds(rival_times[name])} for {rival.name}"
    )
    recompute, rival_recompute = (Layout.from_point(row.point).recompute for row in (winner, rival))
    if name == "compute_s" and recompute != rival_recompute != "none":
        text += f", which has recompute {rival_recompute}"
    figures = {name: times[name], f"rival_{name}": rival_times[name]}
    return Finding("reason", text, rows=(winner.position, rival.position), figures=figures)


def _list_comparable_times(
    winner: Row, rival: Row, goal: Goal
) -> tuple[str, list[dict[str, Seconds]]]:
    """Return a unit in which two steps compare as the goal does, and their components in it."""
    pair = _get_metrics(winner), _get_metrics(rival)
    item = "token" if pair[0].tokens_per_s else "sample"
    work = [metrics.throughput * metrics.step_time_s for metrics in pair]
    if not goal.is_speed and pair[0].devices != pair[1].devices:
        unit = f"of GPU time per {item}"
        factors = [metrics.devices / size for metrics, size in zip(pair, work, strict=True)]
    elif not isclose(*work):
        unit = f"per {item}"
        factors = [1 / size for size in work]
    else:
        unit = "per step"
        factors = [1.0, 1.0]
    return unit, [
        {name: factor * time for name, time in list_components(metrics.breakdown).items()}
        for metrics, factor in zip(pair, factors, strict=True)
    ]
