"""Predict each pattern of a collective on ideal switches.

Limits: links are identical and idle, and switches are non-blocking.
"""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.simulator.cost_models.collectives.algorithm import CollectivePattern
from rehearsal.simulator.cost_models.collectives.options import CollectiveOptions
from rehearsal.simulator.cost_models.collectives.table import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.prediction.collective_benchmark.checks import (
    collective_options,
    parse_patterns,
)
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.pricing.algorithm_selection import select_algorithm
from rehearsal.simulator.pricing.closed_form import (
    AUTO,
    AllowedAlgorithms,
    default_algorithm,
    find_algorithms,
)
from rehearsal.simulator.pricing.placement import CommGroup, build_axis_group
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Bytes, Count, Seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectivePart:
    """The prediction for one of the patterns that run in sequence.

    Fields:
        time_s, steps, wire_bytes: Time, rounds and bytes sent, over all calls.
        form: Simulation form on a graph; empty on ideal switches.
        is_exact: Whether its uncontended time equals a message-by-message simulation's.
    """

    pattern: CollectivePattern
    algorithm: str
    protocol: str
    time_s: Seconds
    steps: Count
    wire_bytes: Bytes
    form: str = ""
    is_exact: bool = True


def predict_on_switches(plan: CollectivePlan, profile: Profile) -> tuple[CollectivePart, ...]:
    """Predict each pattern of a collective whose plan has no graph.

    Raises:
        PlanError: The protocol does not support the algorithm.
    """
    if plan.num_ranks == 1:
        return predict_single_rank(plan, profile)
    options = collective_options(plan.collective, plan.cluster)
    return tuple(
        _predict_pattern(plan, profile, pattern, algorithm, options)
        for pattern, algorithm in parse_patterns(plan.collective)
    )


def predict_single_rank(plan: CollectivePlan, profile: Profile) -> tuple[CollectivePart, ...]:
    """Predict each pattern of a collective on one rank, which sends nothing."""
    options = collective_options(plan.collective, plan.cluster)
    predictions = []
    for pattern, algorithm in parse_patterns(plan.collective):
        algorithms = find_algorithms(pattern, algorithm, profile.algorithms)
        supported = [entry for entry in algorithms if not entry.unsupported_reason(1, options)]
        part = CollectivePart(
            pattern=pattern,
            algorithm=(supported or algorithms)[0].name,
            protocol=plan.collective.protocol or "simple",
            time_s=0.0,
            steps=0,
            wire_bytes=0.0,
        )
        predictions.append(part)
    return tuple(predictions)


def resolve_group_and_algorithms(  # noqa: PLR0913, PLR0917 - the last is optional
    plan: CollectivePlan,
    profile: Profile,
    pattern: CollectivePattern,
    algorithm: str,
    options: CollectiveOptions,
    cluster: Cluster | None = None,
) -> tuple[CommGroup, AllowedAlgorithms]:
    """Return the plan's group on an ideal switch, and what a pattern may use.

    `cluster` overrides the plan's own.
    """
    cluster = cluster or plan.build_cluster()
    group = build_axis_group("data", ParallelDims(1, plan.num_ranks, 1), cluster, profile)
    if algorithm == AUTO:
        algorithm = default_algorithm(pattern, cluster, profile)
    protocol = plan.collective.protocol or ""
    return group, AllowedAlgorithms(algorithm, protocol, profile.algorithms, options)


def _predict_pattern(
    plan: CollectivePlan,
    profile: Profile,
    pattern: CollectivePattern,
    algorithm: str,
    options: CollectiveOptions,
) -> CollectivePart:
    num_calls, num_ranks = plan.collective.calls, plan.num_ranks
    size = plan.collective.size / num_calls
    group, allowed = resolve_group_and_algorithms(plan, profile, pattern, algorithm, options)
    try:
        estimate = select_algorithm(pattern, size, group, allowed)
    except ValueError as error:
        hint = "remove the key to use the fastest protocol"
        raise PlanError([PlanIssue("collective.protocol", str(error), hint)]) from None
    selected = COLLECTIVE_ALGORITHMS[pattern, estimate.algorithm]
    return CollectivePart(
        pattern=pattern,
        algorithm=estimate.algorithm,
        protocol=estimate.protocol,
        time_s=num_calls * estimate.time,
        steps=num_calls * estimate.steps,
        wire_bytes=num_calls * selected.wire_bytes(size, num_ranks, options),
    )
