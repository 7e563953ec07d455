"""The limits of `--within`, and the totals of a training run that are limits or objectives."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from math import inf
from typing import NamedTuple

from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.analyses.point_columns import format_budget
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.hardware.node_devices import count_nodes_by_device
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.sweeping.point_ranges import DRAWS, with_ranges
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, get_run
from rehearsal.simulator.prediction.training_run.price_and_power import (
    list_unpriced_devices,
    mean_device_power,
    mean_device_price,
)
from rehearsal.simulator.prediction.training_run.run_range import scale_billed_time
from rehearsal.units import (
    Ratio,
    UnitError,
    format_dollars,
    format_duration,
    format_quantity,
    parse_quantity,
)

RUN_METRIC_NAMES = ("days", "money", "energy")
"""The totals of a run, as users name them in objectives and limits."""
BUDGET_TOTALS = {"days_budget": "days", "cost_budget": "money"}
"""The limits on a budget, which about four runs in five stay under, and the total of each."""
SHARE_OF_BEST = "throughput_share"
"""The name under which `throughput=90%` is stored, as a fraction."""
_USUAL_NAMES = {"money": "cost"}


class LimitKind(NamedTuple):
    """What a limit applies to.

    Fields:
        quantity: Its name for `--show`.
        unit: The SI unit of its value.
        phrase: How a sentence names it, given the formatted value.
    """

    quantity: str
    unit: str
    example: str
    phrase: str


LIMIT_KINDS = {
    "days": LimitKind("duration", "s", "30 or '12 h'", "a deadline of {}"),
    "money": LimitKind("cost", "1", "250000", "a cost limit of {}"),
    "energy": LimitKind("energy", "J", "500 MWh", "an energy limit of {}"),
    "step": LimitKind("step_time", "s", "2 or '500 ms'", "a step time of {}"),
    "throughput": LimitKind(
        "throughput", "1", "1e6 in tokens/s, or 90% of the best", "a throughput of {}"
    ),
    "efficiency": LimitKind("efficiency", "1", "90%, up to 100%", "{} efficiency"),
    "days_budget": LimitKind("duration_budget", "s", "30 or '12 h'", "a duration budget of {}"),
    "cost_budget": LimitKind("cost_budget", "1", "250000", "a cost budget of {}"),
    SHARE_OF_BEST: LimitKind("throughput", "1", "90%, up to 100%", "{} of the best throughput"),
}


def get_run_total(point: SweepPoint, name: str) -> float:
    """Return the `days` [s], `money` [$] or `energy` [J] of a run; inf if endless, 0 if unknown."""
    run = get_run(point)
    if run is None or run.duration_s is None:
        return inf
    return {"days": run.duration_s, "money": run.cost_usd, "energy": run.energy_j}[name] or 0.0


def describe_run_totals(point: SweepPoint, limits: Collection[str] = ()) -> str:
    """Describe a run's totals, such as `takes 92.6 d, 278 MWh`, and its budget if it is limited."""
    duration, money, energy = (get_run_total(point, name) for name in RUN_METRIC_NAMES)
    if point.measures and not get_run(point):
        step = point.measures.step_time_s
        rate = point.measures.throughput
        unit = "tokens" if point.measures.tokens_per_s else "samples"
        return f"takes {format_quantity(step, 's')} per step, at {rate:,.0f} {unit}/s"
    if duration == inf:
        return "never ends"
    text = f"takes {format_duration(duration)}"
    text += f", {format_dollars(money)}" if money else ""
    text += f", {format_quantity(energy, 'J')}" if energy else ""
    return text + describe_limited_budget(point, limits)


def describe_limited_budget(point: SweepPoint, limits: Collection[str]) -> str:
    """Return a clause with a run's budget; empty unless one of the limits applies to it."""
    return f"; its budget is {format_budget(point)}" if limits_budget(limits) else ""


def limits_budget(limits: Collection[str]) -> bool:
    """Return whether any of the limits applies to a budget."""
    return not BUDGET_TOTALS.keys().isdisjoint(limits)


def canonical_metric(name: str) -> str:
    """Return `money` for its alias `cost`; other names are unchanged."""
    return "money" if name == "cost" else name


def get_limited_figure(name: str) -> str:
    """Return the figure behind a limit or an objective, such as `money` for `cost_budget`."""
    return BUDGET_TOTALS.get(name, canonical_metric(name))


def _measure_excess(point: SweepPoint, name: str, limit: float, ceiling: Ratio = 1.0) -> Ratio:
    """Return the factor by which a layout misses a limit; at most 1 if it meets it.

    Above `ceiling`, it is only a lower bound, because a budget takes further predictions.
    """
    figure = get_limited_figure(name)
    if figure not in RUN_METRIC_NAMES and (metrics := point.measures):
        return metrics.step_time_s / limit if name == "step" else limit / metrics.throughput
    excess = get_run_total(point, figure) / limit
    if name not in BUDGET_TOTALS or excess > ceiling:
        return excess
    # The budget of a winner covers the other draws of a random graph, so those count here too.
    metrics = with_ranges(point, [DRAWS]).measures
    if metrics is None or metrics.is_estimate:  # a search simulates an estimate before it can win
        return excess
    factor = metrics.whole_uncertainty.budget
    if figure == "money" and (run := get_run(point)) and run.duration_s:
        factor = scale_billed_time(factor, run.duration_s, run.reservation_s)
    return excess * factor


def list_exceeded_limits(point: SweepPoint, limits: Mapping[str, float]) -> list[str]:
    """Return the limits that a layout misses, such as `days` or `cost`."""
    exceeded = (name for name, limit in limits.items() if _measure_excess(point, name, limit) > 1)
    return [_USUAL_NAMES.get(name, name) for name in exceeded]


def is_within_limits(point: SweepPoint, limits: Mapping[str, float]) -> bool:
    """Whether a layout meets all limits."""
    return not list_exceeded_limits(point, limits)


def find_closest_run(points: Sequence[SweepPoint], limits: Mapping[str, float]) -> SweepPoint:
    """Return the layout whose run exceeds the limits by the smallest factor."""

    def max_ratio_to_limit(point: SweepPoint, ceiling: Ratio) -> float:
        return max(_measure_excess(point, name, limit, ceiling) for name, limit in limits.items())

    # Only the layouts whose prediction beats this one's budget need a budget of their own.
    likely = min(points, key=lambda point: max_ratio_to_limit(point, 0.0))
    to_beat = max_ratio_to_limit(likely, inf)
    return min(points, key=lambda point: max_ratio_to_limit(point, to_beat))


def parse_limits(
    within: object, *, is_search: bool = False
) -> tuple[dict[str, float], list[PlanIssue]]:
    """Parse limits into SI units and dollars, with any errors."""
    if not isinstance(within, Mapping):
        return {}, [PlanIssue("within", "must be a dict of limits", 'use e.g. {"days": 30}')]
    limits = {}
    issues = []
    # Efficiency compares a layout with itself on one node, so it would favor slow layouts.
    allowed = [name for name in LIMIT_KINDS if not (is_search and name == "efficiency")]
    allowed.remove(SHARE_OF_BEST)
    for written_name, value in within.items():
        name = canonical_metric(written_name)
        issue_key = f"within.{written_name}"
        if name in limits:
            issues.append(PlanIssue(issue_key, "is given twice, as cost and as money"))
        if name not in allowed:
            problem = "applies only to `scale`" if name == "efficiency" else "unknown limit"
            names = ", ".join(allowed).replace("money", "cost, money")
            issues.append(PlanIssue(issue_key, f"{problem}; allowed: {names}"))
            continue
        text = str(value).strip()
        if "%" in text and name == "throughput":
            name = SHARE_OF_BEST
        elif "%" in text and name != "efficiency":
            hint = f"write a value such as {LIMIT_KINDS[name].example}, or throughput=90%"
            issues.append(PlanIssue(issue_key, "cannot be a percentage", hint))
            continue
        try:
            limits[name] = _parse_limit(name, text)
        except (UnitError, ValueError):
            example = f"write a positive value, such as {LIMIT_KINDS[name].example}"
            issues.append(PlanIssue(issue_key, f"cannot be {format_value(value)}", example))
    return limits, issues


def _parse_limit(name: str, text: str) -> float:
    unit = LIMIT_KINDS[name].unit
    is_percent = text.endswith("%")
    if unit == "s" and not text[-1:].isalpha():
        text += " d" if get_limited_figure(name) == "days" else " s"
    value = parse_quantity(text[:-1], unit) / 100 if is_percent else parse_quantity(text, unit)
    if not value or (name in {"efficiency", SHARE_OF_BEST} and value > 1):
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
    if plan.source.is_update_only:
        problem = "the duration and cost of an RL run depend on its generation"
        yield PlanIssue("rollout", problem, "add [rollout] with the length of the responses")
        return
    if "money" in map(get_limited_figure, names) and mean_device_price(plan) is None:
        problem = f"no price is known for {', '.join(list_unpriced_devices(plan.source))}"
        yield PlanIssue("run.price", problem, "add it or [run.prices], in dollars per GPU-hour")
    if "energy" in names and mean_device_power(plan) is None:
        devices = (device for device, _ in count_nodes_by_device(plan.cluster))
        unknown = sorted(device.name for device in devices if not device.power)
        problem = f"no power draw is known for {', '.join(unknown)}"
        yield PlanIssue("run.power", problem, 'add it, such as "700 W"')
