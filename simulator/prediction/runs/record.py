"""What a run has shown: rates, workers' time, and how stale gradients are."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.workers import Workers
from rehearsal.simulator.prediction.results.metrics import LedgerRow
from rehearsal.simulator.prediction.runs.neighbors import Graph, spectral_gap
from rehearsal.simulator.prediction.runs.transfers import WorkerMessages
from rehearsal.simulator.prediction.runs.worker import Pace
from rehearsal.simulator.primitives.workload import Pattern
from rehearsal.topologies.hardware import Cluster, Device
from rehearsal.topologies.units import Bytes, Count, PerSecond, Ratio, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.runs.link_use import LinkUse


class Staleness(NamedTuple):
    """Updates between reading parameters and applying a gradient made with them [1].

    Fields:
        mean, p50, p99, max: of all gradients that were applied.
    """

    mean: float
    p50: float
    p99: float
    max: float

    @classmethod
    def of(cls, counts: Mapping[int, int]) -> Staleness:
        """Summary of how often each number of updates was seen."""
        total = sum(counts.values())
        if not total:
            return cls(0.0, 0.0, 0.0, 0.0)
        mean = sum(value * count for value, count in counts.items()) / total
        median, high = (_quantile(counts, share * total) for share in (0.5, 0.99))
        return cls(mean, median, high, float(max(counts)))


def _quantile(counts: Mapping[int, int], rank: float) -> float:
    """Least value that this many of all do not exceed."""
    seen = 0
    for value in sorted(counts):
        seen += counts[value]
        if seen >= rank:
            return float(value)
    return float(max(counts))


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class RunRecord:
    """What the workers of a plan did.

    Fields:
        plan, cluster: of the whole run.
        workers: how they lie on the nodes.
        memory_plan: of the worker that is closest to running out of memory.
        memory_device: the device on which it is.
        step_time_s: of a worker's own step [s].
        paces: what each worker does in a second.
        staleness: of each worker's gradients.
        updates_per_s: of the parameters that workers share [1/s].
        lost: share of steps whose gradients nobody used [1].
        exchanged: messages between workers, while each does a period of steps.
        period: steps of all workers meanwhile [1].
        neighbors: to whom each worker sends under gossip; None under other schemes.
        collisions: weights of a HOGWILD! step that another thread's step touches at the
            same time [1].
        links: what exchanges put on the links of the plan's graph; None without one.
        messages: between workers, per global step.
    """

    plan: Plan
    cluster: Cluster
    workers: Workers
    memory_plan: Plan
    memory_device: Device
    step_time_s: Seconds
    paces: tuple[Pace, ...]
    staleness: tuple[Counter[int], ...]
    updates_per_s: PerSecond
    lost: Ratio
    exchanged: tuple[LedgerRow, ...] = ()
    period: int = 0
    neighbors: Graph | None = None
    collisions: Count | None = None
    links: LinkUse | None = None
    messages: tuple[WorkerMessages, ...] = ()

    @property
    def steps_per_s(self) -> PerSecond:
        """Steps of all workers together [1/s]."""
        return sum(pace.steps for pace in self.paces)

    @property
    def computing(self) -> Ratio:
        """Share of their time that workers spend in their own steps [1]."""
        return _mean(pace.computing for pace in self.paces)

    @property
    def waiting(self) -> Ratio:
        """Share of their time in which workers wait for others [1]."""
        return _mean(pace.waiting for pace in self.paces)

    def mean_bytes(self, op: Pattern) -> Bytes:
        """What all workers send by messages of a kind while each does a step [B]."""
        working = [pace for pace in self.paces if pace.steps]
        if op in {"pull", "broadcast"}:
            return sum(pace.received / pace.steps for pace in working)
        return sum(pace.sent / pace.steps for pace in working)

    @property
    def all_staleness(self) -> Staleness:
        """Staleness of all workers' gradients."""
        return Staleness.of(sum(self.staleness, Counter()))

    def to_json(self) -> dict[str, Any]:
        """Plain data in SI units."""
        return {
            "scheme": self.plan.synchronization.scheme,
            "workers": self.workers.count,
            "worker_devices": self.workers.devices,
            "worker_step_time_s": self.step_time_s,
            "steps_per_s": self.steps_per_s,
            "updates_per_s": self.updates_per_s,
            "utilization": self.computing,
            "waiting": self.waiting,
            "lost": self.lost,
            "by_worker": {
                "steps_per_s": [pace.steps for pace in self.paces],
                "utilization": [pace.computing for pace in self.paces],
                "waiting": [pace.waiting for pace in self.paces],
                "sent_bytes_per_s": [pace.sent for pace in self.paces],
                "received_bytes_per_s": [pace.received for pace in self.paces],
                "staleness_mean": [Staleness.of(each).mean for each in self.staleness],
                "staleness_max": [Staleness.of(each).max for each in self.staleness],
            },
            **({"exchanged": [asdict(row) for row in self.exchanged]} if self.exchanged else {}),
            **({"spectral_gap": spectral_gap(self.neighbors)} if self.neighbors else {}),
            **({} if self.collisions is None else {"collisions": self.collisions}),
            **({"by_link": self.links.to_json()} if self.links else {}),
        }


def _mean(values: Iterable[float]) -> Count:
    """Mean of some numbers."""
    numbers = list(values)
    return sum(numbers) / len(numbers)
