"""Store the causes of slow or fast runs in their profile, so that intervals can cover them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from rehearsal.calibration.from_training.cause_sizes import Solution
from rehearsal.calibration.from_training.causes import NETWORK, SLOW_NODE, round_size
from rehearsal.calibration.from_training.components import NETWORKS
from rehearsal.calibration.from_training.explanations import explain_runs, is_far_off
from rehearsal.calibration.from_training.measured_times import MeasuredTimes
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.intervals.sensitivity import get_link_parameter
from rehearsal.simulator.profiles.calibration_record import StoredCause
from rehearsal.simulator.timing.connection_and_host_limits import node_bandwidth
from rehearsal.units import Ratio

_SLOWDOWNS = "cluster.slowdowns."


def list_stored_causes(
    before: Sequence[MeasuredTimes], after: Sequence[MeasuredTimes], slowdowns: Mapping[str, Ratio]
) -> list[StoredCause]:
    """Return the causes that a report lists, except for settings, which change a job's ops.

    Args:
        before, after: The runs without and with the fitted parameters.
        slowdowns: Those parameters, as the keys of `[cluster.slowdowns]`.
    """
    timed = [run for run in before if run.record.is_whole_step]
    has_rl = any(run.plan.source.rollout for run in before)
    if has_rl or not any(is_far_off(run.measured[0], run.predict()[0]) for run in timed):
        return []
    undone = {f"site.{key}": 1 / value for key, value in slowdowns.items() if key not in NETWORKS}
    for unfitted, fitted in zip(before, after, strict=True):
        if fitted.record.network:
            undone[_name_network(fitted.plan)] = _get_rate(fitted.plan) / _get_rate(unfitted.plan)
    _, solutions = explain_runs(before)
    return [_store(each, undone) for each in solutions if each.cause.setting is None]


def _store(solution: Solution, undone: Mapping[str, Ratio]) -> StoredCause:
    changes = solution.at_size().changes
    factors = dict(undone)
    for name, factor in _iter_factors(solution, changes):
        factors[name] = factor * factors.get(name, 1.0)
    rounded = {name: round_size(factor) for name, factor in factors.items()}
    return StoredCause(
        name=solution.cause.name,
        factors={name: factor for name, factor in rounded.items() if factor != 1},
        read_rate=changes.get("cluster.read_rate"),
    )


def _iter_factors(solution: Solution, changes: Mapping[str, Any]) -> Iterator[tuple[str, Ratio]]:
    """Yield each parameter that a cause changes, with the factor on its time."""
    plan = solution.reference.plan
    stated = dict(plan.cluster.slowdowns or ())
    for key, value in changes.items():
        if key.startswith(_SLOWDOWNS):
            name = key.removeprefix(_SLOWDOWNS)
            yield f"site.{name}", value / stated.get(name, 1.0)
    if solution.cause.name == NETWORK:
        yield _name_network(plan), solution.size
    if solution.cause.name == SLOW_NODE:  # a synchronous step waits for it
        yield "site.compute", solution.size


def _name_network(plan: ResolvedPlan) -> str:
    return get_link_parameter(plan.built_cluster.network)


def _get_rate(plan: ResolvedPlan) -> float:
    return node_bandwidth(plan.built_cluster, plan.profile)
