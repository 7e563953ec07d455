"""Predicts the variants of a plan that the HTML report's chart and sliders show."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rehearsal.simulator.output.page.grid import Grid, grid, sliders
from rehearsal.simulator.output.page.grid import questions as grid_questions
from rehearsal.simulator.output.page.moves import Move, moves, questions
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.sweeping.cores import Cores
from rehearsal.simulator.prediction.sweeping.measuring import Estimate, Method, measures_of
from rehearsal.simulator.prediction.sweeping.points import Point, described
from rehearsal.simulator.prediction.sweeping.predicting import Predictions, Question
from rehearsal.simulator.process.progress import Progress
from rehearsal.topologies.units import Ratio

_MOST_KEYS = 8
_MOST_CELLS, _FEWEST_CELLS = 64, 8
_MOST_SPANS = 250_000  # of the predictions of a grid together
_TOLERANCE: Ratio = 0.05  # of the plan's own estimate, for its variants to be estimated
_CAVEAT = (
    "The chart and the sliders show estimates, which time each collective alone on the"
    " network. They assume that contention between collectives costs every variant the"
    " same share of its step as it costs this plan."
)


class Variants(NamedTuple):
    """The sensitivity chart, the sliders, and the approximation in both, if any."""

    moves: list[Move]
    grid: Grid
    caveat: str


def variants_of(result: Prediction) -> Variants:
    """Predict single changes to a plan, and combinations of them."""
    plan, method = result.plan, variant_method(result)
    spans = max(len(result.timeline.spans), 1)
    most = min(max(_MOST_SPANS // spans, _FEWEST_CELLS), _MOST_CELLS)
    chosen = sliders(plan, most)
    alone = questions(plan, method, most)
    asked = [*alone, *grid_questions(plan, chosen, method)]
    points = _answers(result, asked)
    return Variants(
        moves(result, points[: len(alone)], _MOST_KEYS),
        grid(plan, chosen, points[len(alone) :]),
        _CAVEAT if isinstance(method, Estimate) else "",
    )


def variant_method(result: Prediction) -> Method:
    """The quickest method that reproduces a prediction."""
    if not result.routed:
        return "analytical"  # both engines agree where no link is shared
    if estimate := Estimate().of(result.plan):
        correction = result.step_time_s / estimate.step_time_s
        if abs(correction - 1) <= _TOLERANCE:
            return Estimate(correction)
    return result.engine


def _answers(result: Prediction, asked: list[Question]) -> list[Point]:
    """The point of each question; equal changes are predicted once."""
    names = [frozenset(question.changes.items()) for question in asked]
    unknown = dict(zip(names, asked, strict=True))
    points: dict[frozenset[tuple[str, object]], Point] = {}
    if own := unknown.pop(frozenset(), None):
        points[frozenset()] = Point(
            settings=own.settings,
            devices=own.devices,
            plan=result.plan,
            status=result.status,
            reason="",
            measures=measures_of(result),
        )
    new, known = list(unknown), len(points)
    with Progress("simulating variants", len(new)) as progress, Cores() as cores:
        for index, point in Predictions(result.plan, cores).each([*unknown.values()]):
            points[new[index]] = point
            progress.show(len(points) - known, described(point.settings))
    return [
        replace(points[name], settings=question.settings)
        for name, question in zip(names, asked, strict=True)
    ]
