"""Widen the ranges of predictions on a random topology, so that they cover its other draws.

Only the best and the worst draw are predicted, and only when a range is read.
"""

from __future__ import annotations

from dataclasses import fields, replace
from weakref import WeakKeyDictionary

from rehearsal.simulator.prediction.intervals.draw_range import cover_draws_s, list_other_draws
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.proposals import predict_proposal, resolve_proposal
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.lazy_fields import Unread
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction
from rehearsal.simulator.prediction.sweeping.methods import with_run_figures
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint
from rehearsal.topologies.units import Ratio

_ratios_by_result: WeakKeyDictionary[Prediction, tuple[Ratio, ...]] = WeakKeyDictionary()


def predict_draw_ratios(result: Prediction) -> tuple[Ratio, ...]:
    """Return the step times on the draws of `list_other_draws` ÷ that of `result`."""
    if result not in _ratios_by_result:
        plans = (resolve_proposal(result, draw) for draw in list_other_draws(result.plan.cluster))
        times = (predict_proposal(result, plan).step_time_s for plan in plans)
        _ratios_by_result[result] = tuple(time / result.step_time_s for time in times)
    return _ratios_by_result[result]


def with_other_draws(point: SweepPoint, engine: Engine = "event") -> SweepPoint:
    """Return a sweep point whose `draw_ratios` and ranges are computed on first access."""
    plan, typical = point.plan, point.measures
    if not (plan and typical and (draws := list_other_draws(plan.cluster))):
        return point
    known = {field.name: getattr(typical, field.name) for field in fields(typical)}
    time = typical.step_time_s
    unread = {
        "draw_ratios": lambda _: tuple(
            predict(plan.replace(draw), engine=engine).step_time_s / time for draw in draws
        ),
        "interval_s": lambda self: cover_draws_s(typical.interval_s, time, self.draw_ratios),
        "run": lambda self: (
            typical.run
            and with_run_figures(
                replace(typical, interval_s=self.interval_s), resolve_plan(plan)
            ).run
        ),
    }
    known = {name: value for name, value in known.items() if name not in unread}
    return replace(point, measures=_LazyMetrics.made(known, unread))


class _LazyMetrics(Unread, PointMetrics):
    """The metrics of a sweep point, of which some are computed on first access."""

    __slots__ = ("_unread",)
