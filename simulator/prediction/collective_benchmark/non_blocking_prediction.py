"""Predict the time of each collective in a benchmark on a non-blocking network.

Limits: links are identical and idle, and switches are non-blocking.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import inf

from typing_extensions import override

from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    FASTEST_ALGORITHM,
    UNNAMED_ALGORITHMS,
)
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.formulas.scalar_or_array import maximum
from rehearsal.simulator.planning.network.auto_algorithm import LIBRARY_CHOICES, resolve_auto
from rehearsal.simulator.planning.network.sites import locate_cluster_sites
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.plan_validation import (
    collective_options,
    parse_patterns,
)
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import Message
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.algorithm_selection import select_algorithm
from rehearsal.simulator.timing.collective_estimates import (
    AllowedAlgorithms,
    CollectiveEstimate,
    default_algorithm,
    find_algorithms,
)
from rehearsal.simulator.timing.connection_and_host_limits import connection_bandwidth
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.group_placement import CommGroup, build_axis_group
from rehearsal.units import Bytes, Count, Seconds


@dataclass(frozen=True, slots=True, kw_only=True)
class PatternPrediction:
    """The predicted time and traffic of one of a benchmark's consecutive collectives.

    Fields:
        time_s, steps, wire_bytes: Time, rounds and bytes sent, over all calls.
        form: Level of detail of the simulation on a topology; empty without one.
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


def predict_on_non_blocking_network(
    plan: CollectivePlan, profile: Profile
) -> tuple[PatternPrediction, ...]:
    """Predict each collective of a benchmark plan that has no explicit topology.

    Raises:
        PlanError: The protocol does not support the algorithm.
    """
    if plan.num_ranks == 1:
        return predict_single_rank(plan, profile)
    num_calls = plan.collective.calls
    predictions = []
    size = plan.collective.size / num_calls
    cost_model = build_benchmark_cost_model(plan, profile)
    for pattern, algorithm in parse_patterns(plan.collective):
        try:
            estimate = cost_model.estimate_with_algorithm(build_message(pattern, size), algorithm)
        except ValueError as error:
            hint = "remove the key to use the fastest protocol"
            raise PlanError([PlanIssue("collective.protocol", str(error), hint)]) from None
        selected = COLLECTIVE_ALGORITHMS[pattern, estimate.algorithm]
        prediction = PatternPrediction(
            pattern=pattern,
            algorithm=estimate.algorithm,
            protocol=estimate.protocol,
            time_s=num_calls * estimate.time,
            steps=num_calls * estimate.steps,
            wire_bytes=num_calls * selected.wire_bytes(size, plan.num_ranks, cost_model.options),
        )
        predictions.append(prediction)
    return tuple(predictions)


def predict_single_rank(plan: CollectivePlan, profile: Profile) -> tuple[PatternPrediction, ...]:
    """Return zero time and traffic for each collective of a benchmark with one rank."""
    options = collective_options(plan.collective, plan.cluster)
    predictions = []
    for pattern, algorithm in parse_patterns(plan.collective):
        algorithms = find_algorithms(pattern, algorithm, profile.algorithms)
        supported_algorithms = [
            candidate for candidate in algorithms if not candidate.unsupported_reason(1, options)
        ]
        prediction = PatternPrediction(
            pattern=pattern,
            algorithm=(supported_algorithms or algorithms)[0].name,
            protocol=plan.collective.protocol or "simple",
            time_s=0.0,
            steps=0,
            wire_bytes=0.0,
        )
        predictions.append(prediction)
    return tuple(predictions)


def build_benchmark_cost_model(plan: CollectivePlan, profile: Profile) -> BenchmarkCostModel:
    """Return the cost model of a benchmark's ranks, which form one data-parallel group."""
    return BenchmarkCostModel(
        cluster=plan.build_cluster(),
        profile=profile,
        peak_flops=0.0,
        dims=ParallelDims(1, plan.num_ranks, 1),
        dp_algorithm=FASTEST_ALGORITHM,
        sites=locate_cluster_sites(plan.cluster, profile),
        runs_library=resolve_auto(plan.collective.algorithm, plan.cluster) in LIBRARY_CHOICES,
        protocol=plan.collective.protocol or "",
        options=collective_options(plan.collective, plan.cluster),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class BenchmarkCostModel(CostModel):
    """Times bare collectives, without the choices and the overheads of a training framework."""

    protocol: str
    options: CollectiveOptions

    @override
    def comm_group(self, message: Message) -> CommGroup:
        """Return the group of all ranks."""
        if message.pattern != "all-to-all":
            return CostModel.comm_group(self, message)  # `super()` fails in a class with slots
        # An all-to-all has more connections than a ring.
        cluster = replace(self.cluster, network=replace(self.cluster.network, send_buffer=inf))
        return build_axis_group("data", self.dims, cluster, self.profile)

    @override
    def allowed_algorithms(self, message: Message) -> AllowedAlgorithms:
        """Return the library's algorithms, with the plan's protocol and options."""
        algorithm = default_algorithm(message.pattern, self.cluster, self.profile)  # type: ignore[arg-type]  # never a send
        return AllowedAlgorithms(algorithm, self.protocol, self.profile.algorithms, self.options)

    @override
    def estimate_with_algorithm(self, message: Message, algorithm: str) -> CollectiveEstimate:
        """Return the time of a collective with the named algorithm, or else the library's."""
        group = self.comm_group(message)
        allowed = self.allowed_algorithms(message)
        if algorithm not in UNNAMED_ALGORITHMS:
            allowed = allowed._replace(algorithm=algorithm)
        estimate = select_algorithm(message.pattern, message.num_bytes, group, allowed)  # type: ignore[arg-type]  # never a send
        if message.pattern != "all-to-all" or group.num_nodes == 1:
            return estimate
        num_nics = max(self.cluster.nics_per_node / self.cluster.gpus_per_node, 1)
        pair_rate = num_nics * connection_bandwidth(self.cluster.network, self.profile)
        window_time = estimate.latency + message.num_bytes / group.num_ranks / pair_rate
        return estimate._replace(time=maximum(estimate.time, window_time))


def build_message(pattern: CollectivePattern, size: Bytes) -> Message:
    """Return one call of a benchmark's collective."""
    return Message(pattern, pattern, "data", size)  # type: ignore[arg-type]  # also gather and scatter
