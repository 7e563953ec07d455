"""Duration, cost and energy of a training run, as objectives and limits of a search."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.tables.value_types import format_value
from rehearsal.simulator.prediction.budget.price_and_power import (
    mean_device_power,
    mean_device_price,
)
from rehearsal.simulator.prediction.sweeping.points import SweepPoint
from rehearsal.topologies.units import (
    UnitError,
    format_dollars,
    format_duration,
    format_quantity,
    parse_quantity,
)


class RunMetrics(NamedTuple):
    """Duration, cost and energy of a training run; infinite if endless, 0 where unknown.

    The field names are those of the objectives and limits that users write.

    Fields:
        days: Duration, in seconds despite the name.
        money: Cost of all GPUs [US dollars].
        energy: Energy of all nodes, including cooling [J].
    """

    days: float
    money: float
    energy: float

    def text(self) -> str:
        """Describe the run's duration, cost and energy in words, omitting unknown values.

        >>> RunMetrics(days=8e6, money=0.0, energy=1e12).text()
        'takes 92.6 d, 278 MWh'
        """
        if self.days == float("inf"):
            return "never ends"
        money = [format_dollars(self.money)] if self.money else []
        energy = [format_quantity(self.energy, "J")] if self.energy else []
        return f"takes {', '.join([format_duration(self.days), *money, *energy])}"


RUN_METRIC_NAMES = RunMetrics._fields
_USUAL_NAMES = {"money": "cost"}
_EXAMPLES = {"days": "30 or '12 h'", "money": "250000", "energy": "500 MWh"}


def compute_run_metrics(point: SweepPoint) -> RunMetrics:
    """Return the duration, cost and energy of the whole training run of a predicted layout."""
    assert point.measures
    run = point.measures.run
    if run is None or run.duration_s is None:
        return RunMetrics(*[float("inf")] * len(RUN_METRIC_NAMES))
    return RunMetrics(run.duration_s, run.cost_usd or 0.0, run.energy_j or 0.0)


def canonical_metric(name: str) -> str:
    """Return the field of `RunMetrics` that `cost` stands for; other names are unchanged."""
    return "money" if name == "cost" else name


def list_exceeded_limits(point: SweepPoint, limits: Mapping[str, float]) -> list[str]:
    """Return the limits that a layout's training run exceeds: `days`, `cost` or `energy`."""
    totals = compute_run_metrics(point)._asdict()
    exceeded = (name for name, limit in limits.items() if totals[name] > limit)
    return [_USUAL_NAMES.get(name, name) for name in exceeded]


def is_within_limits(point: SweepPoint, limits: Mapping[str, float]) -> bool:
    """Whether a layout's training run stays within the limits on days, money and energy."""
    return not limits or not list_exceeded_limits(point, limits)


def find_closest_run(points: Sequence[SweepPoint], limits: Mapping[str, float]) -> SweepPoint:
    """Return the layout whose run exceeds the limits by the smallest factor."""

    def max_ratio_to_limit(point: SweepPoint) -> float:
        amounts: dict[str, float] = compute_run_metrics(point)._asdict()
        return max(amounts[name] / limit for name, limit in limits.items())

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
