"""The results of a simulation: throughput, worker utilization and gradient staleness."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from typing_extensions import override

from rehearsal.simulator.memory.host_memory import HostMemory
from rehearsal.simulator.planning.network.neighbor_graphs import NeighborLists
from rehearsal.simulator.planning.network.typical_random_graph import NO_DRAWS, Draws
from rehearsal.simulator.planning.network.worker_layout import WorkerLayout
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.message_stats import MessageStats
from rehearsal.simulator.prediction.results.staleness import Staleness
from rehearsal.simulator.prediction.results.step_breakdown import CommTableRow
from rehearsal.simulator.prediction.workers.gossip_graphs import spectral_gap
from rehearsal.simulator.prediction.workers.worker import WorkerRates
from rehearsal.simulator.primitives.workload import Pattern
from rehearsal.topologies.hardware import Cluster, Device
from rehearsal.units import Bytes, BytesPerSecond, Count, PerSecond, Ratio, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.workers.node_links import NodeLinks
    from rehearsal.topologies.graphs.ragged_arrays import FloatArray


@dataclass(frozen=True, slots=True)
class WorkerMessageStats(MessageStats):
    """Messages between workers per global step. The count may be fractional."""

    @override
    def to_json(self) -> dict[str, str | float]:
        """Return the statistics as a dict, adding the time per message and the steps between."""
        per_message_stats = {"each_s": self.alone_s / self.count, "every_steps": 1 / self.count}
        return MessageStats.to_json(self) | per_message_stats


@dataclass(frozen=True, slots=True, eq=False)
class MeanLinkUsage:
    """The mean traffic on every link of the network [B/s]."""

    links: NodeLinks
    rates: FloatArray

    @property
    def utilization(self) -> FloatArray:
        """The fraction of each link's bandwidth that is used."""
        return self.rates / self.links.routed_network.bandwidth

    def busiest(self, count: int) -> list[tuple[str, BytesPerSecond, Ratio]]:
        """Return the name, traffic [B/s] and utilization of the `count` busiest links."""
        routed_network = self.links.routed_network
        utilization = self.utilization
        order = (-utilization).argsort(kind="stable")[:count].tolist()
        return [
            (routed_network.link_name(link), float(self.rates[link]), float(utilization[link]))
            for link in order
        ]

    def to_json(self) -> dict[str, list[Any]]:
        """Return the links' names, traffic [B/s] and utilization as parallel lists."""
        routed_network = self.links.routed_network
        return {
            "link": [routed_network.link_name(link) for link in range(len(self.rates))],
            "bytes_per_s": self.rates.tolist(),
            "utilization": self.utilization.tolist(),
        }


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class WorkersRecord:
    """The outcome of a simulation of workers.

    Fields:
        resolved_memory_plan, memory_device: The worker plan and device that are closest to OOM.
        step_time_s: Time of a worker's local step.
        worker_plans: The distinct plans of the workers' steps.
        staleness: Histogram of gradient staleness for each worker.
        updates_per_s: Update rate of the shared parameters.
        lost_fraction: Fraction of steps whose gradients were discarded.
        exchanges_per_period: Messages between workers in one period, after which they repeat.
        steps_per_period: Total steps of all workers during one period.
        neighbors: Each worker's gossip receivers. None for other schemes.
        collisions: Weights in a HOGWILD! step that another thread touches concurrently.
        rounds_examined: The rounds of a scheme function on which its time rests.
        inter_node_share: The share of the bytes of pushes, pulls and sends that leaves its node.
        link_usage: Traffic on the plan's topology graph. None without one.
        messages: Messages between workers, per global step.
        host_memory: A node's RAM for offloading, with that of the outer step.
        hash_draws: The seeds among which the ECMP hash of independent workers was chosen.
        num_periods: The periods that were simulated after the warm-up, over all workers.
    """

    resolved: ResolvedPlan
    cluster: Cluster
    workers: WorkerLayout
    resolved_memory_plan: ResolvedPlan
    memory_device: Device
    step_time_s: Seconds
    worker_rates: tuple[WorkerRates, ...]
    staleness: tuple[Counter[int], ...]
    updates_per_s: PerSecond
    lost_fraction: Ratio
    exchanges_per_period: tuple[CommTableRow, ...] = ()
    steps_per_period: int = 0
    neighbors: NeighborLists | None = None
    collisions: Count | None = None
    rounds_examined: int | None = None
    inter_node_share: Ratio = 0.0
    worker_plans: tuple[ResolvedPlan, ...] = ()
    link_usage: MeanLinkUsage | None = None
    messages: tuple[WorkerMessageStats, ...] = ()
    host_memory: HostMemory | None = None
    hash_draws: Draws = NO_DRAWS
    num_periods: int = 0

    @property
    def plan(self) -> Plan:
        """The plan of the whole job."""
        return self.resolved.source

    @property
    def memory_plan(self) -> Plan:
        """The plan of the worker that is closest to OOM."""
        return self.resolved_memory_plan.source

    @property
    def steps_per_s(self) -> PerSecond:
        """The total step rate of all workers."""
        return sum(rates.steps_per_s for rates in self.worker_rates)

    @property
    def compute_fraction(self) -> Ratio:
        """The mean fraction of time that workers spend in their local steps."""
        return sum(rates.compute_fraction for rates in self.worker_rates) / len(self.worker_rates)

    @property
    def wait_fraction(self) -> Ratio:
        """The mean fraction of time that workers wait for each other."""
        return sum(rates.wait_fraction for rates in self.worker_rates) / len(self.worker_rates)

    def bytes_per_step(self, op: Pattern) -> Bytes:
        """Return the bytes that all workers move with `op` while each does one step."""
        active_rates = [rates for rates in self.worker_rates if rates.steps_per_s]
        if op in {"pull", "broadcast"}:
            return sum(rates.received_bytes_per_s / rates.steps_per_s for rates in active_rates)
        return sum(rates.sent_bytes_per_s / rates.steps_per_s for rates in active_rates)

    @property
    def all_staleness(self) -> Staleness:
        """The staleness statistics over all workers."""
        return Staleness.from_histogram(sum(self.staleness, Counter()))

    def to_json(self) -> dict[str, Any]:
        """Return the simulation's throughput, utilization and staleness as a dict in SI units."""
        staleness = [Staleness.from_histogram(histogram) for histogram in self.staleness]
        exchanges = [asdict(row) for row in self.exchanges_per_period]
        return {
            "scheme": self.plan.synchronization.scheme,
            "workers": self.workers.num_workers,
            "worker_devices": self.workers.devices_per_worker,
            "worker_step_time_s": self.step_time_s,
            "steps_per_s": self.steps_per_s,
            "updates_per_s": self.updates_per_s,
            "utilization": self.compute_fraction,
            "waiting": self.wait_fraction,
            "lost": self.lost_fraction,
            "by_worker": {
                "steps_per_s": [rates.steps_per_s for rates in self.worker_rates],
                "utilization": [rates.compute_fraction for rates in self.worker_rates],
                "waiting": [rates.wait_fraction for rates in self.worker_rates],
                "sent_bytes_per_s": [rates.sent_bytes_per_s for rates in self.worker_rates],
                "received_bytes_per_s": [rates.received_bytes_per_s for rates in self.worker_rates],
                "staleness_mean": [statistics.mean for statistics in staleness],
                "staleness_max": [statistics.max for statistics in staleness],
            },
            **({"exchanged": exchanges} if exchanges else {}),
            **({"spectral_gap": spectral_gap(self.neighbors)} if self.neighbors else {}),
            **({} if self.collisions is None else {"collisions": self.collisions}),
            **({"rounds_examined": self.rounds_examined} if self.rounds_examined else {}),
            **({"by_link": self.link_usage.to_json()} if self.link_usage else {}),
        }
