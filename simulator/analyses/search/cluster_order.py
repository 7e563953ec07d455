"""Say by how much the best cluster leads its runner-up, and how sure that order is."""

from __future__ import annotations

from math import floor

from rehearsal.simulator.analyses.order_confidence import PROBABLE
from rehearsal.simulator.analyses.search.conclusion import (
    Row,
    build_rival_finding,
    format_excess,
    measure_excess,
)
from rehearsal.simulator.analyses.search.goals import GOALS, Goal
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.prediction.intervals.formula import Range, estimate_chance_above
from rehearsal.simulator.prediction.sweeping.ratio_range import (
    cost_error_range,
    error_range,
    format_uncertainty,
)
from rehearsal.units import Ratio

_COMPARATIVES = {"cheapest": "cheaper", "fastest": "faster"}
_CHANCE_STEP = 5  # percent; the ranges are not known more exactly
_MAX_CHANCE = 95  # percent; the ends of the ranges rest on few runs


def compare_with_runner_up(winner: Row, rival: Row, goal: Goal) -> Finding | None:
    """Give the runner-up's excess with its likely range, in which shared errors cancel."""
    ratio = measure_excess(winner, rival)
    # A count of GPUs is exact, and so is a cost of nothing.
    if ratio is None or goal is GOALS["devices"] or not winner.value:
        return build_rival_finding("runner-up", winner, rival, goal, has_order=False)
    estimate_errors = cost_error_range if goal is GOALS["money"] else error_range
    errors = estimate_errors(rival.point, winner.point)
    ends = errors.times(ratio)
    chance = estimate_chance_above(errors, 1 / ratio)
    text = f"for {rival.name}, the {goal.name} is {format_excess(ratio)}"
    text += format_uncertainty(*map(format_excess, ends))
    text += f", so {_judge_order(winner.name, goal, ends, chance)}"
    figures = {"ratio": ratio, "ratio_low": ends.low, "ratio_high": ends.high, "chance": chance}
    return Finding("runner-up", text, rows=(winner.position, rival.position), figures=figures)


def _judge_order(name: str, goal: Goal, ends: Range, chance: Ratio) -> str:
    comparative = _COMPARATIVES.get(goal.superlative, goal.superlative.replace("most", "more"))
    if round(ends.low, 2) > 1:  # as it is printed
        return f"{name} is {comparative}"
    if round(ends.high, 2) == round(ends.low, 2):
        return "they tie"
    percent = min(_CHANCE_STEP * floor(100 * chance / _CHANCE_STEP), _MAX_CHANCE)
    if chance >= PROBABLE:
        return f"{name} is probably {comparative}, with a chance of about {percent} %"
    return f"the order is open: {name} is {comparative} with a chance of about {percent} %"
