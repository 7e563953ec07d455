"""The report's section on the full training run: time, cost and energy."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rehearsal.simulator.output.reporting.labels import pluralize
from rehearsal.simulator.output.reporting.run_budget import describe_coverage
from rehearsal.simulator.output.reporting.text_layout import wrap_line
from rehearsal.simulator.prediction.intervals.uncertainty import Uncertainty
from rehearsal.simulator.prediction.training_run.run_range import estimate_run_range
from rehearsal.units import (
    format_dollars,
    format_duration,
    format_quantity,
)

if TYPE_CHECKING:
    from rehearsal.simulator.planning.sections.run import RunSection
    from rehearsal.simulator.prediction.training_run.run_cost import RunCost


def format_run_cost(cost: RunCost, run: RunSection, uncertainty: Uncertainty, noun: str) -> str:
    """Format the duration, cost, budget, energy, carbon and checkpoint interval of a training run.

    Args:
        uncertainty: That of the step time.
        noun: What to call the devices, such as `GPU`.
    """
    interval = uncertainty.interval.times(cost.time_s)
    time, low, high = map(format_duration, (cost.time_s, *interval))
    lines = [f"  full run: {pluralize(cost.steps, 'step')} in {time} ({low} … {high})"]
    for name, value, detail in format_cost_rows(cost, run, uncertainty, noun):
        lines.append(wrap_line(detail, f"    {name:<20}{value:>12}  "))
    return "\n".join(lines)


def format_cost_rows(
    cost: RunCost, run: RunSection, uncertainty: Uncertainty, noun: str
) -> list[tuple[str, str, str]]:
    """Return `(name, amount, assumptions)` for each figure of a run but its duration."""
    money = "unknown" if cost.money is None else format_dollars(cost.money)
    energy = "unknown" if cost.energy_j is None else format_quantity(cost.energy_j, "J")
    carbon = "" if cost.carbon_kg is None else format_quantity(cost.carbon_kg, "kg")
    region = cost.carbon_source.partition(",")[0]
    rows = (
        ("cost", money, describe_price(cost, run, noun)),
        *_iter_budget_rows(cost, uncertainty),
        ("energy", energy, _describe_power(cost, run, noun)),
        ("carbon", carbon, f"CO2 equivalent, grid of {region}" if run.region else "CO2 equivalent"),
        ("goodput", f"{cost.goodput:.1%}", _describe_failures(cost, run)),
        ("checkpoint interval", *_describe_checkpoints(cost, run)),
    )
    return [row for row in rows if row[1]]


def _iter_budget_rows(cost: RunCost, uncertainty: Uncertainty) -> Iterator[tuple[str, str, str]]:
    run_range = estimate_run_range(uncertainty, cost.time_s, cost.money, cost.reservation_s)
    duration = format_duration(run_range.duration_budget_s)
    yield "duration budget", duration, describe_coverage(uncertainty)
    if cost.money and run_range.cost_budget_usd:
        low, high = map(format_dollars, run_range.cost_interval)
        margin = run_range.cost_budget_usd / cost.money - 1
        detail = f"{margin:.0%} above the cost, whose interval is {low} … {high}"
        yield "cost budget", format_dollars(run_range.cost_budget_usd), detail


def describe_price(
    cost: RunCost, run: RunSection, device_noun: str, *, is_brief: bool = False
) -> str:
    """Describe the hourly prices behind a cost, and where they come from."""
    if cost.price is None:
        return f"no price is known for this {device_noun}: set run.price"
    text = f"${cost.price:.2f} per {device_noun}-hour"
    date = cost.price_source.partition(",")[0]
    hint = "" if is_brief else "; override with run.price"
    text += f" (on demand, {date}{hint})" if date else ""
    if cost.reservation_s:
        text += f", reserved for {format_duration(cost.reservation_s)}"
    if cost.server_price is not None:
        servers = pluralize(cost.servers, "server")
        text += f"; {servers} at ${cost.server_price:.2f} per hour"
        text += _assumed_marker(run, "server_price")
    return text


def _describe_power(cost: RunCost, run: RunSection, device_noun: str) -> str:
    if cost.power_w is None:
        return f"no TDP is known for this {device_noun}: set run.power"
    device_power = format_quantity(cost.power_w, "W")
    mean = "" if run.power else " on average"
    overheads = f"+{run.host_power:.0%} for hosts, +{run.cooling:.0%} for cooling"
    text = (
        f"{device_power} per {device_noun}{mean},"
        f" {overheads}{_assumed_marker(run, 'host_power', 'cooling')}"
    )
    if cost.server_power_w is not None:
        servers = pluralize(cost.servers, "server")
        text += f"; {servers} at {format_quantity(cost.server_power_w, 'W')}"
        text += _assumed_marker(run, "server_power")
    return text


def _describe_failures(cost: RunCost, run: RunSection) -> str:
    mttf = format_duration(cost.mean_time_to_failure_s)
    restart = format_duration(run.restart)
    assumed_marker = _assumed_marker(run, "node_mtbf", "restart")
    worker_note = f"; a failure stops only 1 of {cost.workers} workers" if cost.workers > 1 else ""
    return f"one failure every {mttf}, {restart} to restart{worker_note}{assumed_marker}"


def _describe_checkpoints(cost: RunCost, run: RunSection) -> tuple[str, str]:
    """Return the checkpoint interval and an explanation of it."""
    step_time = cost.training_s / cost.steps
    interval = format_duration(cost.checkpoint_steps * step_time)
    size_text = format_quantity(cost.checkpoint_bytes, "B")
    pause = format_duration(cost.checkpoint_pause_s)
    steps_text = pluralize(cost.checkpoint_steps, "step")
    text = f"{steps_text}; writing {size_text} stalls training for {pause}"
    text += _assumed_marker(run, "checkpoint_rate") if run.checkpoint_pause is None else ""
    if cost.checkpoint_steps != cost.best_checkpoint_steps:
        optimal_interval_text = format_duration(cost.best_checkpoint_steps * step_time)
        text += f"; the optimal interval is {optimal_interval_text}"
    return interval, text


def _assumed_marker(run: RunSection, *key_names: str) -> str:
    """Return ` (assumed)` if the plan's `[run]` section leaves any of the keys unset."""
    return "" if run.model_fields_set.issuperset(key_names) else " (assumed)"
