"""The assumptions that decide a sweep or a search, and their findings.

Each alternative is predicted on one row. That is the first that fits, except for an assumption
about links or a scheme that it lacks, and for TCP's limits. Those are tested where they should cost
the most. A table that compares RoCE with InfiniBand always says that it assumes load balancing.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import replace
from math import isclose, log
from operator import attrgetter
from typing import Any, NamedTuple

from rehearsal.simulator.analyses.order_confidence import MIN_LEAD, get_time_per_work
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.findings import Finding
from rehearsal.simulator.memory.oom_risk import PEAK_ERROR
from rehearsal.simulator.output.reporting.assumptions import (
    build_assumption_finding,
    is_decisive,
    name_minor_guesses,
)
from rehearsal.simulator.planning.sections.short_keys import MULTIPATH_KEY, WINDOW_KEY
from rehearsal.simulator.prediction.assumptions.collectives import add_collective_effects
from rehearsal.simulator.prediction.assumptions.effects import (
    rank_assumptions,
)
from rehearsal.simulator.prediction.assumptions.listing import (
    list_assumptions,
    list_link_assumptions,
)
from rehearsal.simulator.prediction.assumptions.load_balancing import (
    PERFECT_BALANCE,
    has_switch_tiers,
    is_roce,
)
from rehearsal.simulator.prediction.assumptions.plan_defaults import iter_automatic_choices
from rehearsal.simulator.prediction.assumptions.record import Assumption
from rehearsal.simulator.prediction.assumptions.transport_limits import (
    BUCKET_KEY,
    TCP_LIMIT_KEY,
    TCP_WINDOW_KEY,
    find_tcp_loss,
)
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.results.step_prediction import recall_step
from rehearsal.simulator.prediction.sweeping.point_ranges import get_range_source
from rehearsal.simulator.prediction.sweeping.points import (
    SweepPoint,
    is_comparable,
    with_work_split,
)
from rehearsal.simulator.prediction.sweeping.ratio_range import error_range
from rehearsal.topologies import catalogue
from rehearsal.units import Ratio

_TIE: Ratio = 0.01
_WEIGHED_KEYS = frozenset({TCP_WINDOW_KEY, WINDOW_KEY, BUCKET_KEY, MULTIPATH_KEY})


class RowEffect(NamedTuple):
    """What the alternative to an assumption does to one row.

    Fields:
        row: The point on which it was predicted.
        finding: The assumption with its overrides and their effect, before it is judged.
        separates_links: Whether it is RoCE's load balancing, in a comparison with InfiniBand.
    """

    assumption: Assumption
    row: Any
    finding: Finding
    separates_links: bool = False


def list_step_effects(
    points: Sequence[SweepPoint], skipped_keys: Container[str] = ()
) -> list[RowEffect]:
    """Return the effects of the assumptions of a table of training plans."""
    rows = [point for point in points if point.measures]
    if not rows:
        return []
    rows.sort(key=lambda point: not point.is_feasible)
    tested = _choose_rows(rows, _get_exposed_share)
    effects = {each.assumption.key: each for each in _predict_effects(rows[0], [], skipped_keys)}
    for row, assumptions in tested:
        if row is rows[0]:
            continue
        for effect in _predict_effects(row, assumptions):
            key = effect.assumption.key
            effects[key] = max(effect, effects.get(key, effect), key=_measure)
    for effect in list_balance_effects(rows):
        effects[MULTIPATH_KEY] = effect
    return sorted(effects.values(), key=_measure, reverse=True)


def list_balance_effects(points: Sequence[SweepPoint]) -> list[RowEffect]:
    """Return the effect of plain ECMP on one row, if the points compare RoCE with InfiniBand."""
    rows = _list_roce_rows(points, lambda point: (point.is_feasible, _get_exposed_share(point)))
    effects = [effect for row in rows for effect in _predict_effects(row, [PERFECT_BALANCE])]
    return _select_balance_effect(effects)


def _select_balance_effect(effects: Sequence[RowEffect]) -> list[RowEffect]:
    """Return the largest effect of plain ECMP, if there is any, for a finding on the links."""
    if not effects:
        return []
    largest = max(effects, key=lambda effect: effect.assumption.time_ratio or 0.0)
    return [largest._replace(separates_links=True)]


def _get_exposed_share(point: SweepPoint) -> Ratio:
    assert point.measures
    return point.measures.share("exposed_communication_s")


def _list_roce_rows(rows: Sequence[Any], weigh: Callable[[Any], Any]) -> list[Any]:
    """Return the heaviest row of balanced RoCE on each topology; none without InfiniBand rows."""
    balanced = []
    has_infiniband = False
    for row in rows:
        cluster = row.plan.cluster
        if cluster.network is None or cluster.nodes == 1:
            continue
        link = catalogue.get_link(cluster.network.link)
        has_infiniband |= link.kind == "infiniband"
        is_balanced = cluster.network.multipath == "split" or not has_switch_tiers(cluster)
        if is_roce(link) and is_balanced:
            balanced.append(row)
    if not has_infiniband:
        return []
    by_topology = {row.plan.cluster.network.topology: row for row in sorted(balanced, key=weigh)}
    return [*by_topology.values()]


def list_collective_effects(points: Sequence[Any]) -> list[RowEffect]:
    """Return the effects of the assumptions of a table of collectives."""
    rows = [point for point in points if point.time_s]
    # Links matter least for small messages, with which most sweeps start.
    rows.sort(key=lambda point: -point.plan.collective.size)
    effects = []
    for row, assumptions in _choose_rows(rows, lambda point: point.plan.collective.size):
        effects += _predict_collective_effects(row, assumptions)
    balance = []
    for row in _list_roce_rows(rows, lambda point: point.plan.collective.size):
        balance += _predict_collective_effects(row, [PERFECT_BALANCE])
    by_key = {each.assumption.key: each for each in [*effects, *_select_balance_effect(balance)]}
    return sorted(by_key.values(), key=_measure, reverse=True)


def _predict_collective_effects(row: Any, assumptions: Sequence[Assumption]) -> list[RowEffect]:
    predicted = add_collective_effects(row.plan, row.time_s, assumptions)
    return [RowEffect(each, row, build_assumption_finding(each, row.plan)) for each in predicted]


def _choose_rows(
    rows: Sequence[Any], weigh: Callable[[Any], float]
) -> list[tuple[Any, list[Assumption]]]:
    """Assign each assumption about links or a scheme to a row; `weigh` says where they matter."""
    # Rows with the same cluster and scheme share their assumptions, so the heaviest stands for all.
    distinct = {
        (row.plan.cluster, getattr(row.plan, "synchronization", None)): row
        for row in sorted(rows, key=weigh)
    }

    # An assumption goes to the first row if that has it. The limits of a transport and the load
    # balancing instead go to the row where they weigh most.
    chosen: dict[str, tuple[float, Any, Assumption]] = {}
    for row in (*rows[:1], *distinct.values()):
        for assumption in _list_row_assumptions(row):
            key = assumption.key
            weight = weigh(row)
            if key == TCP_LIMIT_KEY:
                weight *= find_tcp_loss(row.plan)
            elif key not in _WEIGHED_KEYS and row is rows[0]:
                weight = float("inf")
            if key not in chosen or weight > chosen[key][0]:
                chosen[key] = weight, row, assumption

    by_row: dict[int, tuple[Any, list[Assumption]]] = {}
    for _, row, assumption in chosen.values():
        _, row_assumptions = by_row.setdefault(id(row), (row, []))
        row_assumptions.append(assumption)
    return [*by_row.values()]


def _predict_effects(
    point: SweepPoint, assumptions: Sequence[Assumption], skipped_keys: Container[str] = ()
) -> list[RowEffect]:
    """Predict the effects of some assumptions of a row, or else of all; the row keeps them."""
    source = get_range_source(point)
    known = source.effects if source else {}
    keys = tuple(each.key for each in assumptions)
    if keys not in known:
        assert point.plan and point.measures  # noqa: PT018 - narrows types
        try:
            plan = freeze_plan(point.plan, source.profile if source else None)  # it has its choices
            plan = with_work_split(plan, point.measures)
            engine = source.engine if source else "event"
            if plan.simulates_workers or plan.source.rollout:
                result = predict(plan, engine=engine)
            else:
                result = recall_step(plan, point.measures.step_time_s, engine)
            assumptions = assumptions or list_assumptions(result)
        except RehearsalError:  # a cached row may exceed this process's limits
            return []
        listed = [each for each in assumptions if each.key not in skipped_keys]
        known[keys] = [
            RowEffect(each, None, build_assumption_finding(each, result.plan, result))
            for each in rank_assumptions(result, listed)
        ]
    # The cache does not hold the row, which would then refer to itself.
    return [effect._replace(row=point) for effect in known[keys]]


def _measure(effect: RowEffect) -> float:
    return abs(log(effect.assumption.time_ratio or 1.0))


def list_effect_findings(
    effects: Sequence[RowEffect], figures: Sequence[str], rows: Mapping[int, Any]
) -> list[Finding]:
    """Return a finding for each effect, which is relevant if it could change the decision.

    Args:
        figures: Those of `time`, `cost` and `memory` that the table is about.
        rows: The points that compete, by their index in the result's rows.
    """
    indices = {id(point): index for index, point in rows.items()}
    findings = []
    for effect in effects:
        finding = (
            _judge_balance(effect) if effect.separates_links else _judge(effect, figures, rows)
        )
        if finding.effect and len(rows) > 1 and id(effect.row) in indices:
            finding = replace(finding, rows=(indices[id(effect.row)],))
        findings.append(finding)
    findings += name_minor_guesses(findings)
    # An OOM comes first.
    return sorted(findings, key=lambda each: not (each.effect and each.effect.changes_verdict))


def _judge_balance(effect: RowEffect) -> Finding:
    """Say that RoCE is taken to balance its load, and what plain ECMP would cost."""
    text = "RoCE balances its load perfectly, as InfiniBand does"
    if effect.finding.effect:
        return replace(effect.finding, text=text)
    advice = (
        "across spine switches, plain ECMP can be much slower; to predict it, set"
        " topology=leaf-spine or rail-optimized, and multipath=hashed"
    )
    return replace(effect.finding, text=text, details=(advice,))


def _judge(effect: RowEffect, figures: Sequence[str], rows: Mapping[int, Any]) -> Finding:
    finding = effect.finding
    assumption = effect.assumption
    if (change := finding.effect) is None:
        return replace(finding, is_relevant=is_decisive(assumption, finding, {}))
    is_about_speed = "time" in figures or "cost" in figures
    if is_about_speed and _may_change_winner(effect, [*rows.values()]):
        change = replace(change, changes_winner=True)
    ranges = {name: _find_range(effect.row, name) for name in figures}
    judged = change
    # The automatic size is chosen to fit, and few jobs fit on half the memory, so neither is news.
    is_automatic = (assumption.key, assumption.origin) == ("batch.micro", "automatic")
    is_variant = (assumption.key, assumption.origin) == ("cluster.device", "hardware")
    if is_automatic or (is_variant and "memory" not in figures):
        judged = replace(change, changes_verdict=False, memory_ratio=None)
    is_relevant = is_decisive(assumption, replace(finding, effect=judged), ranges)
    return replace(finding, effect=change, is_relevant=is_relevant)


def _find_range(point: Any, figure: str) -> tuple[Ratio, Ratio]:
    """Return the ends of a row's time, cost or memory, as factors on it."""
    if figure == "memory":
        return PEAK_ERROR
    if isinstance(point, SweepPoint):
        assert point.measures and point.measures.uncertainty  # noqa: PT018 - narrows types
        return point.measures.uncertainty.interval  # other draws would cost predictions
    low, high = point.interval_s
    return low / point.time_s, high / point.time_s


def _may_change_winner(effect: RowEffect, points: Sequence[Any]) -> bool:
    """Return whether an alternative ends a tie with the best other row, or reverses their order.

    A reversal counts only beyond the range of their ratio, which the answer already states.
    """
    row = effect.row
    rivals = [p for p in points if p is not row and p.is_feasible and _do_compete(row, p)]
    if not (rivals and row.is_feasible):
        return False
    rival = min(rivals, key=get_time_per_work)
    before = get_time_per_work(rival) / get_time_per_work(row)
    after = before / (effect.assumption.time_ratio or 1.0)
    is_tie = isclose(before, 1, rel_tol=_TIE)
    is_reversed = (before > 1) != (after > 1)
    if not (is_tie or is_reversed) or max(after, 1 / after) < MIN_LEAD:
        return False
    if not _is_own(effect.assumption, row, rival):
        return False
    if is_tie or not isinstance(row, SweepPoint):
        return True
    low, high = error_range(rival, row).times(before)
    return not low <= after <= high


def _do_compete(point: Any, other: Any) -> bool:
    """Return whether two rows do the same job on equally many GPUs."""
    if isinstance(point, SweepPoint):
        return point.devices == other.devices and is_comparable(point, other)
    get_job = attrgetter("collective.pattern", "collective.size", "num_ranks")
    return bool(get_job(point.plan) == get_job(other.plan))


def _is_own(assumption: Assumption, row: Any, rival: Any) -> bool:
    """Return whether an assumption is about a row's links or scheme, and a rival's may differ.

    Any other would move both rows alike. A TCP limit binds each line rate differently.
    """
    if assumption.key == TCP_LIMIT_KEY and find_tcp_loss(row.plan) != find_tcp_loss(rival.plan):
        return True
    own, others = ({each.key for each in _list_row_assumptions(p)} for p in (row, rival))
    return assumption.key in own - others


def _list_row_assumptions(row: Any) -> list[Assumption]:
    """Return the assumptions that follow from a row's cluster and scheme."""
    assumptions = list_link_assumptions(row.plan)
    if isinstance(row, SweepPoint) and row.plan:
        assumptions += [a for a in iter_automatic_choices(row.plan) if a.origin == "default"]
    return assumptions
