"""Duration, cost and energy of a training run, as objectives and limits of a search."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from math import inf

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.tables.value_types import format_value
from rehearsal.simulator.prediction.budget.price_and_power import (
    mean_device_power,
    mean_device_price,
)
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, get_run
from rehearsal.topologies.units import (
    UnitError,
    format_dollars,
    format_duration,
    format_quantity,
    parse_quantity,
)

RUN_METRIC_NAMES = ("days", "money", "energy")
"""The totals of a run, as users name them in objectives and limits."""
_USUAL_NAMES = {"money": "cost"}
_EXAMPLES = {"days": "30 or '12 h'", "money": "250000", "energy": "500 MWh"}


def get_run_total(point: SweepPoint, name: str) -> float:
    """Return the `days` [s], `money` [$] or `energy` [J] of a run; inf if endless, 0 if unknown."""
    run = get_run(point)
    if run is None or run.duration_s is None:
        return inf
    return {"days": run.duration_s, "money": run.cost_usd, "energy": run.energy_j}[name] or 0.0


def describe_run_totals(point: SweepPoint) -> str:
    """Describe a run's known totals, such as `takes 92.6 d, 278 MWh`."""
    duration, money, energy = (get_run_total(point, name) for name in RUN_METRIC_NAMES)
    if duration == inf:
        return "never ends"
    text = f"takes {format_duration(duration)}"
    text += f", {format_dollars(money)}" if money else ""
    return text + (f", {format_quantity(energy, 'J')}" if energy else "")


def canonical_metric(name: str) -> str:
    """Return `money` for its alias `cost`; other names are unchanged."""
    return "money" if name == "cost" else name


def list_exceeded_limits(point: SweepPoint, limits: Mapping[str, float]) -> list[str]:
    """Return the limits that a layout's training run exceeds: `days`, `cost` or `energy`."""
    exceeded = (name for name, limit in limits.items() if get_run_total(point, name) > limit)
    return [_USUAL_NAMES.get(name, name) for name in exceeded]


def is_within_limits(point: SweepPoint, limits: Mapping[str, float]) -> bool:
    """Whether a layout's training run stays within the limits on days, money and energy."""
    return not list_exceeded_limits(point, limits)


def find_closest_run(points: Sequence[SweepPoint], limits: Mapping[str, float]) -> SweepPoint:
    """Return the layout whose run exceeds the limits by the smallest factor."""

    def max_ratio_to_limit(point: SweepPoint) -> float:
        return max(get_run_total(point, name) / limit for name, limit in limits.items())

    return min(points, key=max_ratio_to_limit)


def parse_run_limits(within: Mapping[str, float | str]) -> tuple[dict[str, float], list[PlanIssue]]:
    """Parse limits on days, money and energy into SI units and dollars, with any errors."""
    limits, issues = {}, []
    for written_name, value in within.items():
        name, issue_key = canonical_metric(written_name), f"within.{written_name}"
        if name in limits:
            issues.append(PlanIssue(issue_key, "is given twice, as cost and as money"))
        if name not in RUN_METRIC_NAMES:
            issues.append(PlanIssue(issue_key, "unknown limit; allowed: days, cost, money, energy"))
            continue
        try:
            limits[name] = _parse_limit(name, str(value))
        except (UnitError, ValueError):
            example = f"write a positive value, such as {_EXAMPLES[name]}"
            issues.append(PlanIssue(issue_key, f"cannot be {format_value(value)}", example))
    return limits, issues


def _parse_limit(name: str, text: str) -> float:
    match name:
        case "days":
            value = parse_quantity(text if text[-1:].isalpha() else f"{text} d", "s")
        case "money":
            value = parse_quantity(text, "1")
        case _:
            value = parse_quantity(text, "J")
    if not value:
        raise ValueError(text)
    return value


def iter_run_issues(plan: ResolvedPlan, names: Sequence[str]) -> Iterator[PlanIssue]:
    """Yield an issue if the plan lacks the run length, price or power that a metric needs."""
    if not names:
        return
    if plan.run is None:
        hint = "add [run], or --set run.tokens=300e9"
        yield PlanIssue(
            "objective",
            f"'{_USUAL_NAMES.get(names[0], names[0])}' needs the length of the run",
            hint,
        )
        return
    if "money" in names and mean_device_price(plan) is None:
        problem = f"no price is known for {plan.cluster.device}"
        yield PlanIssue("run.price", problem, "add it or [run.prices], in dollars per GPU-hour")
    if "energy" in names and mean_device_power(plan) is None:
        problem = f"no power draw is known for {plan.cluster.device}"
        yield PlanIssue("run.power", problem, 'add it, such as "700 W"')
