"""The report's section on the full training run: time, cost and energy."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rehearsal.topologies.units import Ratio, dollars, format_duration, format_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.planning.tables.index import RunSection
    from rehearsal.simulator.prediction.budget.cost import RunCost


def cost_text(
    cost: RunCost, run: RunSection, interval: tuple[Ratio, Ratio], noun: str = "device"
) -> str:
    """Duration, cost, energy, carbon and checkpoint interval.

    Args:
        cost: the estimate for the run.
        run: the plan's `[run]` table.
        interval: bounds of the step time, as ratios to the prediction.
        noun: what to call the devices, such as `GPU`.
    """
    time = format_duration(cost.time_s)
    low, high = (format_duration(share * cost.time_s) for share in interval)
    lines = [f"  full run: {steps_text(cost)} in {time} ({low} … {high})"]
    for name, value, why in cost_rows(cost, run, noun):
        lines.append(f"    {name:<22}{value:>12}  {why}".rstrip())
    return "\n".join(lines)


def cost_rows(cost: RunCost, run: RunSection, noun: str = "device") -> list[tuple[str, str, str]]:
    """Rows of name, amount and underlying assumptions."""
    rows = (
        ("cost", _money(cost), _price(cost, run, noun)),
        ("energy", _energy(cost), _power(cost, run, noun)),
        ("carbon", _carbon(cost), _origin(cost, run)),
        ("goodput", f"{cost.goodput:.1%}", _failures(cost, run)),
        ("checkpoint interval", *_checkpoints(cost, run)),
    )
    return [row for row in rows if row[1]]


def steps_text(cost: RunCost) -> str:
    """Steps of a run, counted."""
    return f"{cost.steps:,} step{'s' * (cost.steps != 1)}"


def _money(cost: RunCost) -> str:
    return "unknown" if cost.money is None else dollars(cost.money)


def _price(cost: RunCost, run: RunSection, noun: str) -> str:
    if cost.price is None:
        return f"no price is known for this {noun}: set run.price"
    text = f"${cost.price:.2f} per {noun}-hour"
    date = cost.price_source.partition(",")[0]
    text += f" (on demand, {date}; override with run.price)" if date else ""
    if cost.server_price is not None:
        text += f"; {_servers(cost)} at ${cost.server_price:.2f} per hour"
        text += _assumed(run, "server_price")
    return text


def _servers(cost: RunCost) -> str:
    return f"{cost.servers:,} server{'s' * (cost.servers != 1)}"


def _energy(cost: RunCost) -> str:
    return "unknown" if cost.energy_j is None else format_quantity(cost.energy_j, "J")


def _power(cost: RunCost, run: RunSection, noun: str) -> str:
    if cost.power_w is None:
        return f"no TDP is known for this {noun}: set run.power"
    device = format_quantity(cost.power_w, "W")
    shares = f"+{run.host_power:.0%} for hosts, +{run.cooling:.0%} for cooling"
    text = f"{device} per {noun}, {shares}{_assumed(run, 'host_power', 'cooling')}"
    if cost.server_power_w is not None:
        text += f"; {_servers(cost)} at {format_quantity(cost.server_power_w, 'W')}"
        text += _assumed(run, "server_power")
    return text


def _carbon(cost: RunCost) -> str:
    return "" if cost.carbon_kg is None else format_quantity(cost.carbon_kg, "kg")


def _origin(cost: RunCost, run: RunSection) -> str:
    where = cost.carbon_source.partition(",")[0]
    return f"CO2 equivalent, grid of {where}" if run.region else "CO2 equivalent"


def _failures(cost: RunCost, run: RunSection) -> str:
    often = format_duration(cost.mean_time_to_failure_s)
    restart = format_duration(run.restart)
    assumed = _assumed(run, "node_mtbf", "restart")
    others = f"; a failure stops only 1 of {cost.workers} workers" if cost.workers > 1 else ""
    return f"one failure every {often}, {restart} to restart{others}{assumed}"


def _checkpoints(cost: RunCost, run: RunSection) -> tuple[str, str]:
    """The interval, and what it rests on."""
    step_time = cost.training_s / cost.steps
    interval = format_duration(cost.checkpoint_steps * step_time)
    size = format_quantity(cost.checkpoint_bytes, "B")
    pause = format_duration(cost.checkpoint_pause_s)
    steps = f"{cost.checkpoint_steps:,} step{'s' * (cost.checkpoint_steps != 1)}"
    text = f"{steps}; writing {size} stalls training for {pause}"
    text += _assumed(run, "checkpoint_rate") if run.checkpoint_pause is None else ""
    if cost.checkpoint_steps != cost.best_checkpoint_steps:
        best = format_duration(cost.best_checkpoint_steps * step_time)
        text += f"; the optimal interval is {best}"
    return interval, text


def _assumed(run: RunSection, *names: str) -> str:
    """A marker if any of the keys is unset."""
    return "" if run.model_fields_set.issuperset(names) else " (assumed)"
