"""Predict a single collective's time and link traffic on an explicit network topology.

This module uses NumPy and is imported only for plans with such a topology.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from typing import Any

import numpy as np
from typing_extensions import override

from rehearsal.simulator.algorithms.collectives.algorithm import (
    CollectiveAlgorithm,
)
from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    LIBRARY_ALGORITHM,
    UNNAMED_ALGORITHMS,
)
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.engines.network import Traffic
from rehearsal.simulator.engines.routing.device_groups import DeviceGroup
from rehearsal.simulator.engines.routing.nvlink_domains import with_nvlink_domains
from rehearsal.simulator.engines.routing.traffic_builder import TrafficBuilder
from rehearsal.simulator.engines.routing.typical_ecmp_hash import rank_traffic_hashes
from rehearsal.simulator.engines.routing.workload_routing import (
    build_network_placement,
    build_traffic_builder,
)
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.planning.network.auto_algorithm import resolve_auto
from rehearsal.simulator.planning.network.routed_graph import NodePlacement
from rehearsal.simulator.planning.network.typical_random_graph import NO_DRAWS, has_open_hash
from rehearsal.simulator.prediction.background_traffic import simulate_collective_series
from rehearsal.simulator.prediction.collective_benchmark.non_blocking_prediction import (
    PatternPrediction,
    build_benchmark_cost_model,
    build_message,
    predict_single_rank,
)
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.plan_validation import (
    parse_patterns,
)
from rehearsal.simulator.prediction.results.link_load import (
    LinkLoad,
    describe_approximation,
)
from rehearsal.simulator.prediction.simulation_cost import check_routing_cost
from rehearsal.simulator.primitives.workload import Message
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.topologies.graphs import GraphError
from rehearsal.units import Seconds


class CollectiveLinkLoad(LinkLoad):
    """The bytes that a benchmarked collective puts on each link of a network topology."""

    __slots__ = ()

    @override
    def to_json(self, time: Seconds) -> dict[str, Any]:
        """Return the link loads of a collective that took `time`, as JSON data in SI units."""
        return {
            "link_bytes": float(self.link_bytes.sum()),
            **super().to_json(time),
        }


def predict_on_topology(
    plan: CollectivePlan, profile: Profile, seed: int = 0
) -> tuple[tuple[PatternPrediction, ...], CollectiveLinkLoad]:
    """Predict the time of each collective in a benchmark, and the load on each link.

    Raises:
        Infeasible: Failed links disconnect the ranks, or switches cannot reduce.
    """
    check_routing_cost(plan.cluster)
    cost_model = build_benchmark_cost_model(plan, profile)
    hardware = plan.cluster, cost_model.cluster, profile
    placement = build_network_placement(*hardware, seed, NodePlacement(cost_model.sites))
    placement = with_nvlink_domains(placement, *hardware)
    builder = build_traffic_builder(
        plan.cluster, cost_model, placement, plan.collective.ring_order, cost_model.options
    )
    link_bytes = np.zeros(len(builder.router.bandwidth))
    if plan.num_ranks == 1:
        link_load = CollectiveLinkLoad(builder=builder, link_bytes=link_bytes, approximations=())
        return predict_single_rank(plan, profile), link_load
    num_calls = plan.collective.calls
    ranks = tuple(range(plan.num_ranks))
    size = plan.collective.size / num_calls
    try:
        algorithms = [
            _select_algorithm(
                builder, build_message(pattern, size), resolve_auto(name, plan.cluster), ranks
            )
            for pattern, name in parse_patterns(plan.collective)
        ]
        all_traffic = [
            builder.collective_traffic(build_message(each.pattern, size), (ranks,), each.name)
            for each in algorithms
        ]
    except GraphError as error:
        raise Infeasible(str(error)) from None
    draws = NO_DRAWS
    if not seed and has_open_hash(plan.cluster):
        draws = rank_traffic_hashes(builder, ({traffic: 1} for traffic in all_traffic))
    if draws.typical:
        parts, link_load = predict_on_topology(plan, profile, draws.typical)
        return parts, replace(link_load, hash_draws=draws)
    protocols = {(kind.op, kind.algorithm): kind.protocol for kind in builder.traffic_by_collective}
    times = _pattern_times(plan, builder, all_traffic)
    predictions = []
    approximations = []
    for algorithm, traffic, time in zip(algorithms, all_traffic, times, strict=True):
        pattern = algorithm.pattern
        name = algorithm.name
        options = builder.layouts.plan_layout(pattern, size, (ranks,), name).options
        prediction = PatternPrediction(
            pattern=pattern,
            algorithm=name,
            protocol=protocols[pattern, name],  # type: ignore[index]  # also gather and scatter
            time_s=time,
            steps=num_calls * algorithm.num_steps(len(ranks), size, options),
            wire_bytes=num_calls * algorithm.wire_bytes(size, len(ranks), options),
            form=traffic.form,
            is_exact=traffic.is_exact,
        )
        predictions.append(prediction)
        link_bytes += num_calls * traffic.bytes_on_links()
        if not traffic.is_exact:
            approximations.append(describe_approximation(f"{name} {pattern}", traffic))
    link_load = CollectiveLinkLoad(
        builder=builder,
        link_bytes=link_bytes,
        approximations=tuple(approximations),
        hash_draws=draws,
    )
    return tuple(predictions), link_load


def _select_algorithm(
    builder: TrafficBuilder, message: Message, name: str, ranks: DeviceGroup
) -> CollectiveAlgorithm:
    """Return the algorithm that a name in the plan, such as `fastest`, stands for."""
    if name in UNNAMED_ALGORITHMS - {LIBRARY_ALGORITHM} and builder.has_unseen_links(ranks):
        name = builder.fastest_algorithm(message, (ranks,), name)
    elif name in UNNAMED_ALGORITHMS:
        name = builder.library_algorithm(message)
    return COLLECTIVE_ALGORITHMS[message.pattern, name]  # type: ignore[index]  # never a send


def _pattern_times(
    plan: CollectivePlan, builder: TrafficBuilder, traffic_by_pattern: list[Traffic]
) -> list[Seconds]:
    """Return the total time of all calls of each collective in the benchmark."""
    num_calls = plan.collective.calls
    background = plan.cluster.background
    if not background:
        return [num_calls * traffic.isolated_time() for traffic in traffic_by_pattern]
    all_calls = [traffic for traffic in traffic_by_pattern for _ in range(num_calls)]
    end_times = simulate_collective_series(all_calls, background, builder)
    # A pattern ends with its last call and starts where the previous pattern ended.
    return [end - start for start, end in pairwise([0.0, *end_times[num_calls - 1 :: num_calls]])]
