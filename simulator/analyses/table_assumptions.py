"""The assumptions that decide a sweep or a search, and the notes that describe them.

Each alternative is predicted on one row. That is the first that fits, except for an assumption
about links or a scheme that it lacks, and for TCP's limits. Those are tested where they should cost
the most. A table that compares RoCE with InfiniBand always says that it assumes load balancing.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from math import log
from typing import Any, NamedTuple

from rehearsal.parsing.name_matching import join_names
from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.key_aliases import shortest_name
from rehearsal.simulator.output.reporting.assumptions import format_time_ratio, shows_tcp_lead
from rehearsal.simulator.output.reporting.labels import format_verdict
from rehearsal.simulator.planning.sections.short_keys import MULTIPATH_KEY, WINDOW_KEY
from rehearsal.simulator.planning.text.toml_writer import toml_value
from rehearsal.simulator.prediction.assumptions.collectives import add_collective_effects
from rehearsal.simulator.prediction.assumptions.effects import (
    changes_verdict,
    find_cost_ratio,
    is_large_effect,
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
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.results.step_prediction import recall_step
from rehearsal.simulator.prediction.sweeping.point_ranges import get_range_source
from rehearsal.simulator.prediction.sweeping.points import SweepPoint, with_work_split
from rehearsal.topologies import catalogue
from rehearsal.units import Ratio, format_quantity

_MAX_DESCRIBED = 2
_WEIGHED_KEYS = frozenset({TCP_WINDOW_KEY, WINDOW_KEY, BUCKET_KEY, MULTIPATH_KEY})
_FIGURE_NAMES = {"time": "time", "cost": "cost", "peak": "peak memory"}


class Effect(NamedTuple):
    """What the alternative to an assumption does to one row.

    Fields:
        row: The point on which it was predicted.
        ratios: The row's `time`, `cost` and `peak` with the alternative ÷ without it, if known.
        verdict: The memory verdict with the alternative in words; empty if it stays.
        separates_links: Whether it is RoCE's load balancing, in a comparison with InfiniBand.
    """

    assumption: Assumption
    row: Any
    ratios: dict[str, Ratio]
    verdict: str = ""
    separates_links: bool = False


def list_step_effects(
    points: Sequence[SweepPoint], skipped_keys: Container[str] = ()
) -> list[Effect]:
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


def list_balance_effects(points: Sequence[SweepPoint]) -> list[Effect]:
    """Return the effect of plain ECMP on one row, if the points compare RoCE with InfiniBand."""
    rows = _list_roce_rows(points, lambda point: (point.is_feasible, _get_exposed_share(point)))
    effects = [effect for row in rows for effect in _predict_effects(row, [PERFECT_BALANCE])]
    return _select_balance_effect(effects)


def _select_balance_effect(effects: Sequence[Effect]) -> list[Effect]:
    """Return the largest effect of plain ECMP, if there is any, for a note on the links."""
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


def list_collective_effects(points: Sequence[Any]) -> list[Effect]:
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


def _predict_collective_effects(row: Any, assumptions: Sequence[Assumption]) -> list[Effect]:
    predicted = add_collective_effects(row.plan, row.time_s, assumptions)
    return [Effect(each, row, {"time": each.time_ratio or 1.0}) for each in predicted]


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
        assumptions = list_link_assumptions(row.plan)
        if isinstance(row, SweepPoint) and row.plan:
            assumptions += [a for a in iter_automatic_choices(row.plan) if a.origin == "default"]
        for assumption in assumptions:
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
) -> list[Effect]:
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
        known[keys] = [_to_effect(result, each) for each in rank_assumptions(result, listed)]
    # The cache does not hold the row, which would then refer to itself.
    return [effect._replace(row=point) for effect in known[keys]]


def _to_effect(result: Prediction, assumption: Assumption) -> Effect:
    ratios = {"time": assumption.time_ratio or 1.0}
    if cost_ratio := find_cost_ratio(result, assumption):
        ratios["cost"] = cost_ratio
    if assumption.memory_peak_bytes:
        ratios["peak"] = assumption.memory_peak_bytes / result.memory_peak_bytes
    # The automatic size is chosen to fit, so the memory of a larger one is no news.
    if (assumption.key, assumption.origin) == ("batch.micro", "automatic"):
        return Effect(assumption, None, {"time": ratios["time"]})
    if not changes_verdict(result, assumption):
        return Effect(assumption, None, ratios)
    is_oom = (result.status != "completed") != assumption.reverses_verdict
    return Effect(assumption, None, ratios, format_verdict(assumption.fits, is_oom=is_oom))


def _measure(effect: Effect) -> float:
    return abs(log(effect.ratios["time"]))


def describe_effects(
    effects: Sequence[Effect],
    figures: Sequence[str],
    name_row: Callable[[Any], str],
    *,
    explain: bool = False,
) -> list[str]:
    """Describe the assumptions that decide a table: the two largest in full, and the rest by name.

    Args:
        figures: Those of `time`, `cost` and `peak` that the table is about.
        name_row: Returns the subject of a sentence about a row, such as `Row 2`.
        explain: Describe all of them in full.
    """
    notes = [_describe_balance(each, name_row) for each in effects if each.separates_links]
    effects = [each for each in effects if not each.separates_links]
    decisive = [(each, change) for each in effects if (change := _describe_change(each, figures))]
    decisive.sort(key=lambda pair: not _get_verdict(pair[0], figures))  # an OOM comes first
    num_described = len(decisive) if explain else _MAX_DESCRIBED
    for effect, change in decisive[:num_described]:
        assumption = effect.assumption
        alternative = _name_alternative(assumption)
        claim = f"{name_row(effect.row)} rests on an assumption: {assumption.description}."
        notes.append(f"{claim} With {alternative}, {change}.")
        if shows_tcp_lead(effect.row.plan.cluster, assumption):
            notes[-1] += " No run has checked that."
    if names := [shortest_name(effect.assumption.key) for effect, _ in decisive[num_described:]]:
        verb = "matter" if names[1:] else "matters"
        notes.append(
            f"The assumed {join_names(names, 'and')} {verb} too; `--explain` says how much."
        )
    return notes


def _describe_balance(effect: Effect, name_row: Callable[[Any], str]) -> str:
    """Say that RoCE is taken to balance its load, and what plain ECMP would cost."""
    claim = "RoCE is assumed to balance its load perfectly, as InfiniBand does."
    if (time := effect.assumption.step_time_s) is None:
        return (
            f"{claim} Where traffic crosses spine switches, plain ECMP can be much slower; to"
            " predict it, set topology=leaf-spine or rail-optimized, and multipath=hashed."
        )
    change = format_time_ratio(effect.ratios["time"])
    return (
        f"{claim} {name_row(effect.row)} would take {format_quantity(time, 's')} ({change}) under"
        " plain ECMP, with multipath=hashed."
    )


def _get_verdict(effect: Effect, figures: Sequence[str]) -> str:
    assumption = effect.assumption
    is_variant = assumption.key == "cluster.device" and assumption.origin == "hardware"
    if is_variant and "peak" not in figures:  # few jobs fit on half the memory, which is no news
        return ""
    return effect.verdict


def _describe_change(effect: Effect, figures: Sequence[str]) -> str:
    """Say what an alternative does to its row; empty if that is too little to matter."""
    if verdict := _get_verdict(effect, figures):
        return f'its memory verdict would be "{verdict}"'
    for name in figures:
        if is_large_effect(effect.ratios.get(name)):
            ratio = effect.ratios[name]
            about = "about " if effect.assumption.is_estimate and name != "peak" else ""
            if round(ratio, 2) >= 2:
                change = f"{ratio:.1f} times as high"
            else:
                change = f"{abs(ratio - 1):.0%} {'higher' if ratio > 1 else 'lower'}"
            return f"its {_FIGURE_NAMES[name]} would be {about}{change}"
    return ""


def _name_alternative(assumption: Assumption) -> str:
    """Give the keys of an alternative, as `--set` takes them."""
    settings = []
    for key, value in (assumption.alternative or {}).items():
        name = shortest_name(key)
        text = toml_value(value).strip('"') if value is not None else ""
        settings.append(f"{name}={text}" if text else f"{name} unset")
    return join_names(settings, "and")
