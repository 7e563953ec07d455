"""Duration, cost and energy of a whole run, as objectives and limits of a search."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from rehearsal.simulator.errors import Fault, Infeasible
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.value_types import shown
from rehearsal.simulator.prediction.budget.cost import RunCost, run_cost
from rehearsal.simulator.prediction.budget.hardware import power_of, price_of
from rehearsal.simulator.prediction.sweeping.points import Point
from rehearsal.topologies.units import (
    UnitError,
    dollars,
    format_duration,
    format_quantity,
    parse_quantity,
)


class Spent(NamedTuple):
    """The totals of a run; infinite if it never ends, 0 where unknown.

    Fields:
        days: from the first step to the last [s].
        money: cost of all GPUs [US dollars].
        energy: of all nodes and their cooling [J].
    """

    days: float
    money: float
    energy: float

    def text(self) -> str:
        """The known totals, in words.

        >>> Spent(days=8e6, money=0.0, energy=1e12).text()
        'takes 92.6 d, 278 MWh'
        """
        if self.days == float("inf"):
            return "never ends"
        money = [dollars(self.money)] if self.money else []
        energy = [format_quantity(self.energy, "J")] if self.energy else []
        return f"takes {', '.join([format_duration(self.days), *money, *energy])}"


NAMES = Spent._fields
_EXAMPLES = {"days": "30", "money": "250000", "energy": "500 MWh"}


def spent(point: Point) -> Spent:
    """The totals of a predicted plan's whole run."""
    assert point.plan
    assert point.measures
    try:
        cost: RunCost = run_cost(point.plan, point.measures.step_time_s)
    except Infeasible:
        return Spent(*[float("inf")] * len(NAMES))
    return Spent(cost.time_s, cost.money or 0.0, cost.energy_j or 0.0)


def is_within(point: Point, limits: Mapping[str, float]) -> bool:
    """Whether a plan's run is within the limits."""
    if not limits:
        return True
    found = spent(point)._asdict()
    return all(found[name] <= most for name, most in limits.items())


def nearest(points: Sequence[Point], limits: Mapping[str, float]) -> str:
    """The run that exceeds the limits least, in words."""

    def excess(found: Spent) -> float:
        amounts: dict[str, float] = found._asdict()
        return max(amounts[name] / most for name, most in limits.items())

    return min(map(spent, points), key=excess).text()


def limits_from(within: Mapping[str, float | str]) -> tuple[dict[str, float], list[Fault]]:
    """Limits in SI units and dollars, and the errors in them."""
    limits, faults = {}, []
    for name, given in within.items():
        key = f"within.{name}"
        if name not in NAMES:
            faults.append(Fault(key, f"unknown limit; allowed: {', '.join(NAMES)}"))
            continue
        try:
            limits[name] = _parsed(name, str(given))
        except (UnitError, ValueError):
            example = f"write a positive value, such as {_EXAMPLES[name]}"
            faults.append(Fault(key, f"cannot be {shown(given)}", example))
    return limits, faults


def _parsed(name: str, text: str) -> float:
    match name:
        case "days":
            value = parse_quantity(f"{text} d", "s")
        case "money":
            value = parse_quantity(text, "1")
        case _:
            value = parse_quantity(text, "J")
    if not value:
        raise ValueError(text)
    return value


def run_faults(plan: Plan, names: Sequence[str]) -> Iterator[Fault]:
    """Errors if the plan lacks a key that these totals need."""
    if not names:
        return
    if plan.run is None:
        remedy = "add [run], or --set run.tokens=300e9"
        yield Fault("objective", f"'{names[0]}' needs the length of the run", remedy)
        return
    if "money" in names and price_of(plan) is None:
        problem = f"no price is known for {plan.cluster.device}"
        yield Fault("run.price", problem, "add it, in dollars per GPU-hour")
    if "energy" in names and power_of(plan) is None:
        problem = f"no power draw is known for {plan.cluster.device}"
        yield Fault("run.power", problem, 'add it, such as "700 W"')
