"""The predicted time and bandwidth of a single collective, without launch overhead."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from rehearsal.simulator.algorithms.collectives.algorithm import CollectivePattern
from rehearsal.simulator.algorithms.collectives.algorithm_choice import (
    AUTO_ALGORITHM,
    FASTEST_ALGORITHM,
)
from rehearsal.simulator.planning.network.auto_algorithm import has_fixed_algorithms
from rehearsal.simulator.planning.network.typical_random_graph import Draws, has_open_hash
from rehearsal.simulator.planning.network.unseen_links import has_unseen_links
from rehearsal.simulator.prediction.collective_benchmark.non_blocking_prediction import (
    PatternPrediction,
    predict_on_non_blocking_network,
)
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.intervals.draw_range import (
    choose_cluster_draws,
    list_other_draws,
)
from rehearsal.simulator.prediction.intervals.facts import describe_links
from rehearsal.simulator.prediction.intervals.kinds import collective_kind
from rehearsal.simulator.prediction.intervals.measured_unknowns import narrow_network
from rehearsal.simulator.prediction.intervals.shared_fabric import shared_fabric_variant
from rehearsal.simulator.prediction.intervals.shifts import (
    is_neutral,
    list_shifts,
    shift_to_extremes,
)
from rehearsal.simulator.prediction.intervals.step_time_bound import (
    Transfer,
    time_at_busiest_node,
    time_on_links,
    time_on_switch,
)
from rehearsal.simulator.prediction.intervals.table import Facts, Unknown, select_unknowns
from rehearsal.simulator.prediction.intervals.uncertainty import Uncertainty
from rehearsal.simulator.prediction.intervals.variations import Hardware, build_variation
from rehearsal.simulator.prediction.results.slow_cable import SlowCable, find_slow_cable
from rehearsal.simulator.primitives.mesh import GroupLayout
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.measured_network_rates import load_cluster_profile
from rehearsal.simulator.timing.plan_profile import with_measured_links
from rehearsal.units import BytesPerSecond, Count, Ratio, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.collective_benchmark.topology_prediction import (
        CollectiveLinkLoad,
    )

# These spread a node's traffic over all its NICs, and take little time to route at any size.
_MULTI_NIC_ALGORITHMS = {"ring", "bidirectional-ring", "double-binary-tree", "nvls-tree", "chain"}
_MAX_ROUTED_RANKS = 1200  # for other algorithms, whose messages may number the ranks squared


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectiveResult:
    """The predicted time, bandwidth and link load of a collective benchmark.

    Fields:
        parts: One prediction per collective pattern, in execution order.
        network: Load on the links of the network topology; None if the plan has none.
    """

    plan: CollectivePlan
    profile: Profile
    parts: tuple[PatternPrediction, ...]
    network: CollectiveLinkLoad | None = None

    @property
    def time_s(self) -> Seconds:
        """The total time of the benchmark's collectives [s]."""
        return sum(part.time_s for part in self.parts)

    @property
    def algbw(self) -> BytesPerSecond:
        """The algorithm bandwidth, size / time [B/s]; zero if it takes no time."""
        time = self.time_s
        return self.plan.collective.size / time if time else 0.0

    @property
    def busbw(self) -> BytesPerSecond:
        """The bus bandwidth as nccl-tests defines it [B/s]."""
        num_ranks = self.plan.num_ranks
        return self.algbw * sum(bus_factor(part.pattern, num_ranks) for part in self.parts)

    @property
    def uncertainty(self) -> Uncertainty:
        """What the interval of the time is made of."""
        if not self.time_s:
            return Uncertainty(())
        plan = self.plan
        cluster = plan.build_cluster()
        facts = Facts(plan, describe_links(plan.cluster, cluster, self.profile))
        unknowns = (narrow_network(each, cluster, self.profile) for each in select_unknowns(facts))
        shifts = list_shifts(unknowns, facts, self._compare)
        draws = shift_to_extremes("draw", facts, predict_collective_draws(self))
        return Uncertainty(shifts, self._compute_wire_time() / self.time_s).with_draws(draws)

    def _compare(self, unknown: Unknown, end: float) -> Ratio:
        """Return the time with an unknown at some value ÷ the predicted one."""
        target = unknown.varies[0]
        if is_neutral(target, end):
            return 1.0
        if target == "communication":
            return end
        plan = self.plan
        hardware = Hardware(plan.build_cluster(), self.profile)
        if target != "shared fabric":
            hardware = build_variation(unknown, end).apply(hardware)
        elif variant := shared_fabric_variant(plan.cluster, *hardware, share=end):
            plan = plan.replace(variant.changes)
        return predict_collective(plan, hardware.profile).time_s / self.time_s

    def _compute_wire_time(self) -> Seconds:
        plan = self.plan
        cluster = self.plan.build_cluster()
        if self.network is None:
            layout = GroupLayout(plan.num_ranks, 1)
            transfers = [
                Transfer(part.pattern, layout, plan.collective.size) for part in self.parts
            ]
            has_sharp = any("in-network" in part.algorithm for part in self.parts)
            busiest = (time_at_busiest_node(transfer, cluster) for transfer in transfers)
            return max(time_on_switch(transfers, cluster, has_sharp=has_sharp), *busiest)
        from rehearsal.simulator.engines.routing.node_bandwidth import get_whole_network  # noqa: PLC0415 - NumPy

        network = get_whole_network(self.network.builder.router).network
        return time_on_links(network, self.network.link_bytes, cluster, self.profile)

    @property
    def fastest_time_s(self) -> Seconds | None:
        """The time with custom algorithms, where the library cannot see the links [s]."""
        plan = self.plan
        cluster = self.plan.cluster
        is_auto = plan.collective.algorithm.strip() == AUTO_ALGORITHM
        if not (is_auto and has_fixed_algorithms(cluster) and has_unseen_links(cluster)):
            return None
        custom = plan.replace({"collective.algorithm": FASTEST_ALGORITHM})
        return predict_collective(custom, self.profile).time_s or None

    @property
    def slow_cable(self) -> SlowCable | None:
        """The degraded or slow cable that limits the time, if any."""
        if (load := self.network) is None:
            return None
        utilization = load.utilization(self.time_s)
        return find_slow_cable(self.plan.cluster, load.builder.router, utilization)

    def to_json(self) -> dict[str, Any]:
        """Return the predicted time, its interval and the bandwidths as JSON in SI units."""
        uncertainty = self.uncertainty
        return {
            "collective_time_s": self.time_s,
            "interval_s": list(uncertainty.interval.times(self.time_s)),
            "interval_basis": "measured" if uncertainty.is_measured else "assumed",
            "interval_kind": collective_kind(self.plan.build_cluster().num_nodes),
            "unknowns": [effect._asdict() for effect in uncertainty.rank(self.time_s)],
            "algbw_bytes_per_s": self.algbw,
            "busbw_bytes_per_s": self.busbw,
            "size_bytes": self.plan.collective.size,
            "ranks": self.plan.num_ranks,
            "parts": [asdict(part) for part in self.parts],
            **({"network": self.network.to_json(self.time_s)} if self.network else {}),
            **({"slow_cable": cable._asdict()} if (cable := self.slow_cable) else {}),
            **({"fastest_time_s": time} if (time := self.fastest_time_s) else {}),
            "profile": self.profile.name,
        }


def get_collective_draws(result: CollectiveResult) -> Draws:
    """Return the draws of a collective's ECMP hash or random graph."""
    if result.network and has_open_hash(result.plan.cluster):
        return result.network.hash_draws
    return choose_cluster_draws(result.plan.cluster)


def predict_collective_draws(result: CollectiveResult) -> list[Ratio]:
    """Return the times on the best and the worst draw ÷ that of `result`."""
    if not result.time_s:
        return []
    plans = map(result.plan.replace, list_other_draws(get_collective_draws(result)))
    return [predict_collective(plan, result.profile).time_s / result.time_s for plan in plans]


def bus_factor(pattern: CollectivePattern, num_ranks: Count) -> Ratio:
    """Return the ratio of bus bandwidth to algorithm bandwidth.

    It is 2 (n - 1) / n for all-reduce, (n - 1) / n for all-gather, reduce-scatter, all-to-all,
    gather and scatter, and 1 otherwise.

    Source: nccl-tests doc/PERFORMANCE.md.

    >>> bus_factor("all-reduce", 8)
    1.75
    """
    remote_fraction = (num_ranks - 1) / num_ranks
    if pattern == "all-reduce":
        return 2 * remote_fraction
    sharded_patterns = {"all-gather", "reduce-scatter", "all-to-all", "gather", "scatter"}
    return remote_fraction if pattern in sharded_patterns else 1.0


def predict_collective(
    plan: CollectivePlan, profile: Profile | None = None, *, seed: int = 0
) -> CollectiveResult:
    """Predict the time of a collective.

    Args:
        plan: The collective and its cluster.
        profile: Calibration profile. Defaults to the plan's.
        seed: Seed of ECMP hashing; 0 for a typical one.

    Raises:
        PlanError: The protocol does not support the algorithm.
        Infeasible: Failed links disconnect the ranks, or switches cannot reduce.
    """
    if profile is None:
        cluster = plan.build_cluster()
        profile = load_cluster_profile(plan.cluster)
        # A network fit reproduces its log only with its base profile's NVLink fits.
        if f"links.{cluster.network.name}" not in profile.stated:
            profile = with_measured_links(profile, cluster.device)
    if not plan.cluster.has_graph:
        predictions = predict_on_non_blocking_network(plan, profile)
        if not (_has_unequal_nodes(plan) and _can_route(plan, predictions)):
            return CollectiveResult(plan=plan, profile=profile, parts=predictions)
    from rehearsal.simulator.prediction.collective_benchmark.topology_prediction import (  # noqa: PLC0415 - NumPy
        predict_on_topology,
    )

    if plan.cluster.has_graph:
        predictions, link_load = predict_on_topology(plan, profile, seed)
        return CollectiveResult(plan=plan, profile=profile, parts=predictions, network=link_load)
    # The last node's ranks reach only their own NICs, and the formulas assume equal nodes.
    star = plan.replace({"cluster.network.topology": "star"})
    predictions, _ = predict_on_topology(star, profile, seed)
    return CollectiveResult(plan=plan, profile=profile, parts=predictions)


def _has_unequal_nodes(plan: CollectivePlan) -> bool:
    """Return whether the ranks fill at least one node, and only a part of the last."""
    num_full_nodes, num_remaining = divmod(plan.num_ranks, plan.cluster.gpus_per_node)
    return bool(num_full_nodes and num_remaining) and (
        plan.num_ranks > plan.build_cluster().gpus_per_node  # an NVLink domain needs no NIC
    )


def _can_route(plan: CollectivePlan, parts: tuple[PatternPrediction, ...]) -> bool:
    """Return whether a star can run the selected algorithms, and is quick to simulate."""
    algorithms = {part.algorithm for part in parts}
    is_quick = plan.num_ranks <= _MAX_ROUTED_RANKS or algorithms <= _MULTI_NIC_ALGORITHMS
    return is_quick and "in-network" not in algorithms
