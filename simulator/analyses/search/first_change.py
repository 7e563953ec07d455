"""Which small step towards the best plan helps the given one most."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations

from rehearsal.simulator.analyses.search.pricing import fits, has_room, merit
from rehearsal.simulator.analyses.search.request import Request
from rehearsal.simulator.analyses.search.split import KEYS, changes, split_of
from rehearsal.simulator.prediction.sweeping.points import Point
from rehearsal.simulator.prediction.sweeping.predicting import Predictions, Question
from rehearsal.topologies.units import Ratio

_FOLLOWS = "data"  # from the other degrees and the devices
_ENABLING = frozenset({"zero", "micro"})
_LARGE: Ratio = 0.25  # of what the best plan gains


def first_change(
    request: Request, own: Point, best: Point, predictions: Predictions
) -> Point | None:
    """The plan as given with one choice of the best plan, that which gains most.

    Where no choice alone gains a quarter of what all do, one together with ZeRO, whose
    memory others may need, or with the size of micro-batches, which may be larger where
    there are fewer replicas. None if nothing gains.
    """
    given = split_of(request.plan)
    names = [
        name
        for name, key in KEYS.items()
        if name != _FOLLOWS and best.settings[key] != getattr(given, name)
    ]
    alone = _best(request, own, best, [(name,) for name in names], predictions)
    if alone and _gain(own, alone) > _LARGE * _gain(own, best):
        return alone
    pairs = [pair for pair in combinations(names, 2) if not _ENABLING.isdisjoint(pair)]
    found = alone, _best(request, own, best, pairs, predictions)
    return min(
        (point for point in found if point),
        key=lambda point: merit(point, request),
        default=None,
    )


def _gain(own: Point, other: Point) -> float:
    assert own.measures
    assert other.measures
    return own.measures.step_time_s - other.measures.step_time_s


def _best(
    request: Request,
    own: Point,
    best: Point,
    choices: Sequence[tuple[str, ...]],
    predictions: Predictions,
) -> Point | None:
    """The best of the plans that take some of the best plan's choices."""
    plan, given = request.plan, split_of(request.plan)
    asked = []
    for names in choices:
        taken = {name: best.settings[KEYS[name]] for name in names}
        changed = {**changes(plan, given._replace(**taken)), KEYS[_FOLLOWS]: None}
        settings = {KEYS[name]: value for name, value in taken.items()}
        if has_room(plan, changed, request.memory):  # known long before time is
            asked.append(Question(plan, settings, changed, "event", None))
    points = [point for _, point in predictions.each(asked) if fits(point, request)]
    is_valid = fits(own, request)
    better = [
        p for p in points if not is_valid or merit(p, request) < merit(own, request)
    ]
    return min(better, key=lambda point: merit(point, request), default=None)
