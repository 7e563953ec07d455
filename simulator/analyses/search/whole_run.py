"""Days, money and energy of a plan's whole run, as what a search wants and allows."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from rehearsal.simulator.errors import Fault, Infeasible
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.value_types import shown
from rehearsal.simulator.prediction.budget.cost import (
    RunCost,
    run_cost,
)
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
    """What a run takes; infinite where it never ends, 0 where nothing says it.

    Fields:
        days: from the first step to the last [s].
        money: of all devices [US dollars].
        energy: of all nodes and their cooling [J].
    """

    days: float
    money: float
    energy: float

    def text(self) -> str:
        """What is known of all three, in words.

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
    """What the whole run of a predicted plan takes."""
    assert point.plan
    assert point.measures
    try:
        cost: RunCost = run_cost(point.plan, point.measures.step_time_s)
    except Infeasible:
        return Spent(*[float("inf")] * len(NAMES))
    return Spent(cost.time_s, cost.money or 0.0, cost.energy_j or 0.0)


def is_within(point: Point, limits: Mapping[str, float]) -> bool:
    """Whether a plan's run takes no more than it may."""
    if not limits:
        return True
    found = spent(point)._asdict()
    return all(found[name] <= most for name, most in limits.items())


def nearest(points: Sequence[Point], limits: Mapping[str, float]) -> str:
    """The run that breaks its limits least, in words."""

    def excess(found: Spent) -> float:
        amounts: dict[str, float] = found._asdict()
        return max(amounts[name] / most for name, most in limits.items())

    return min(map(spent, points), key=excess).text()


def limits_from(
    within: Mapping[str, float | str],
) -> tuple[dict[str, float], list[Fault]]:
    """Limits in SI units and dollars, and the faults of what was given."""
    limits, faults = {}, []
    for name, given in within.items():
        key = f"within.{name}"
        if name not in NAMES:
            faults.append(Fault(key, f"is no limit; allowed: {', '.join(NAMES)}"))
            continue
        try:
            limits[name] = _parsed(name, str(given))
        except (UnitError, ValueError):
            example = f"write such as {_EXAMPLES[name]}"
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
    """What a plan has to say for its run to have these."""
    if not names:
        return
    if plan.run is None:
        remedy = "add [run], or --set run.tokens=300e9"
        yield Fault("objective", f"'{names[0]}' needs the length of the run", remedy)
        return
    if "money" in names and price_of(plan) is None:
        problem = f"nothing says what a {plan.cluster.device} costs"
        yield Fault("run.price", problem, "add it, in dollars an hour")
    if "energy" in names and power_of(plan) is None:
        problem = f"nothing says what power a {plan.cluster.device} takes"
        yield Fault("run.power", problem, 'add it, such as "700 W"')
