"""The unknowns of a table's rows: their columns, and the findings on what to measure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.output.reporting.narrowing_advice import adapt_to_plan
from rehearsal.simulator.output.reporting.unknowns import (
    Ranking,
    get_spread,
    list_next_step_findings,
    select_named,
)
from rehearsal.simulator.output.table import Column, Item
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.intervals.uncertainty import Uncertainty, UnknownEffect
from rehearsal.simulator.prediction.sweeping.point_ranges import get_range_source
from rehearsal.simulator.prediction.sweeping.points import PointMetrics, SweepPoint
from rehearsal.units import Ratio, Seconds

_MIN_WAITING_SHARE: Ratio = 0.02  # of a step; below it, a row is not worth another prediction


def rank_point(point: SweepPoint) -> Ranking | None:
    """Return the unknowns of a point's step time; None if it has no prediction."""
    return _rank(point, point.measures.whole_uncertainty) if point.measures else None


def _rank(point: SweepPoint, uncertainty: Uncertainty) -> Ranking:
    assert point.plan and point.measures  # noqa: PT018 - narrows types
    source = get_range_source(point)
    plan = freeze_plan(point.plan, source.profile if source else None)  # it has its choices
    time = point.measures.step_time_s
    return Ranking(time, adapt_to_plan(uncertainty.rank(time), plan))


def declare_data_columns(rank: Callable[[Item], Ranking | None]) -> list[Column[Item]]:
    """Declare the name of a row's largest unknown and its next step, as flat data."""

    def get_name(item: Item) -> str | None:
        ranking = rank(item)
        return ranking.effects[0].name if ranking and ranking.effects else None

    def get_next_step(item: Item) -> str | None:
        ranking = rank(item)
        return ranking.next_step if ranking else None

    return [Column("largest_unknown", None, get_name), Column("next_step", None, get_next_step)]


def declare_json_column(rank: Callable[[Item], Ranking | None]) -> Column[Item]:
    """Declare all unknowns of a row, as nested data."""

    def get_records(item: Item) -> list[dict[str, Any]] | None:
        ranking = rank(item)
        return ranking.to_json()["unknowns"] if ranking else None

    return Column("unknowns", None, get_records)


def _get_largest_title(point: SweepPoint) -> str | None:
    effects = point.measures.whole_uncertainty.rank(1.0) if point.measures else []
    return effects[0].title if effects else None


UNKNOWN_COLUMNS = declare_data_columns(rank_point)
ALL_UNKNOWNS = declare_json_column(rank_point)
LARGEST_UNKNOWN = Column(None, "largest unknown", _get_largest_title, is_text=True)


def list_ranking_findings(rankings: Iterable[Ranking | None]) -> list[Finding]:
    """Return a next step for each measurement of some rows' unknowns, each at its largest.

    The large unknowns are relevant. So is the largest of the others, if no unknown is large.
    """
    ranked = [*filter(None, rankings)]
    large = _keep_largest(ranked, has_next=False)
    named = _keep_largest(ranked, has_next=True)
    shown = large or named[:1]
    shown_names = {effect.name for effect, _ in shown}
    others = [(effect, time) for effect, time in named if effect.name not in shown_names]
    details = (replace(each, is_relevant=False) for each in list_next_step_findings(others))
    return [*list_next_step_findings(shown), *details]


def _keep_largest(
    rankings: Iterable[Ranking], *, has_next: bool
) -> list[tuple[UnknownEffect, Seconds]]:
    named: list[tuple[UnknownEffect, Seconds]] = []
    for ranking in rankings:
        named += [(effect, ranking.time) for effect in select_named(ranking, has_next=has_next)]
    largest: dict[str, tuple[UnknownEffect, Seconds]] = {}
    for effect, time in sorted(named, key=lambda pair: -get_spread(pair[0])):
        largest.setdefault(effect.name, (effect, time))
    return [*largest.values()]


def list_measurement_findings(
    points: Iterable[SweepPoint], *, best: SweepPoint | None = None, explain: bool = False
) -> list[Finding]:
    """Return the result of `list_ranking_findings` for the points of a table.

    A point's uncertainty may cost a prediction. Without `explain`, it is therefore read only for
    the `best` point, and for those that wait longest for each kind of link and for the host.
    """
    predicted = [point for point in points if point.plan and point.measures]
    # The times of jobs that cannot run matter only if there are no others.
    predicted = [point for point in predicted if point.is_feasible] or predicted
    if not explain:
        predicted = [*filter(None, [best]), *_select_waiting_points(predicted)]
    rankings = []
    for point in {id(point): point for point in predicted}.values():
        assert point.measures and point.measures.uncertainty  # noqa: PT018 - narrows types
        rankings.append(_rank(point, point.measures.uncertainty))  # other draws would cost more
    return list_ranking_findings(rankings)


def list_winner_measurements(points: Sequence[SweepPoint]) -> list[Finding]:
    """Return those findings for ranked points: the first, and any that waits for the host."""
    offloading = [
        point for point in points[1:] if point.measures and _get_host_share(point.measures)
    ]
    best = next((point for point in points[:1] if point.plan and point.measures), None)
    return list_measurement_findings([*points[:1], *offloading], best=best)


def _select_waiting_points(points: Iterable[SweepPoint]) -> list[SweepPoint]:
    longest: dict[object, tuple[Ratio, SweepPoint]] = {}
    for point in points:
        assert point.measures is not None
        waits = {
            _name_links(point): point.measures.share("exposed_communication_s"),
            "host": _get_host_share(point.measures),
        }
        for cause, share in waits.items():
            if share > longest.get(cause, (_MIN_WAITING_SHARE,))[0]:
                longest[cause] = share, point
    return [*{id(point): point for _, point in longest.values()}.values()]


def _get_host_share(metrics: PointMetrics) -> Ratio:
    return metrics.share("cpu_optimizer_s") + metrics.share("host_copies_s")


def _name_links(point: SweepPoint) -> object:
    """Return what decides which unknowns a point's links have."""
    assert point.plan is not None
    cluster = point.plan.build_cluster()
    return cluster.fabric.kind, cluster.network.kind
