"""What a scheme knows of its run: workers, their step, and the machine around them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from random import Random
from typing import TYPE_CHECKING

from rehearsal.models.work import memory_work
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.replicas.compression import (
    Gradients,
    compressing,
    error_copies,
    sent_bytes,
)
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.index import SynchronizationSection
from rehearsal.simulator.planning.workers import Workers
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.runs.history import History
from rehearsal.simulator.prediction.runs.step_times import step_times
from rehearsal.topologies.hardware import Cluster
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Bytes, Count, Ratio, Seconds

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.runs.node_links import NodeLinks

_WORD = 4  # bytes of a parameter that workers keep for their exchanges


@dataclass(frozen=True, kw_only=True, eq=False)
class Setting:
    """A plan whose workers do not wait for all others.

    Fields:
        plan: as written.
        cluster: all of its hardware.
        workers: how they lie on it.
        steps: predictions of the workers' own steps; those that are alike share one.
        seed: of all that is random.
        slowdowns: of nodes, over those that are like most [1].
        history: that notes what happens to parameters; None where nobody asks.
    """

    plan: Plan
    cluster: Cluster
    workers: Workers
    steps: tuple[Prediction, ...]
    seed: int
    slowdowns: tuple[Ratio, ...]
    history: History | None = None

    @cached_property
    def step(self) -> Prediction:
        """Own step of a worker that is neither among the fast nor among the slow."""
        by_time = sorted(self.steps, key=lambda step: step.step_time_s)
        return by_time[(len(by_time) - 1) // 2]

    @property
    def keys(self) -> SynchronizationSection:
        """How the plan's replicas agree."""
        return self.plan.synchronization

    @property
    def profile(self) -> Profile:
        """Constants that price the plan."""
        return self.step.job.profile

    @property
    def steps_per_batch(self) -> int:
        """Steps of workers that process one global batch [1]."""
        return self.keys.portions or self.workers.count

    @property
    def is_random(self) -> bool:
        """Whether the same step takes unlike times."""
        cluster = self.plan.cluster
        return bool(cluster.jitter or cluster.pauses)

    def times(self, number: int) -> Iterator[Seconds]:
        """Times of a worker's steps, without end [s]."""
        cluster = self.plan.cluster
        return step_times(
            self.steps[number],
            self._slowdowns_of(number),
            cluster.jitter,
            cluster.pauses,
            Random(f"{self.seed} {number}"),  # noqa: S311 - no secret
        )

    def usual_time(self, number: int) -> Seconds:
        """Time of a worker's step without noise [s]."""
        rng = Random(0)  # noqa: S311 - of nothing
        return next(step_times(self.steps[number], self._slowdowns_of(number), 0, None, rng))

    def _slowdowns_of(self, number: int) -> tuple[Ratio, ...]:
        """Slowdowns of a worker's nodes [1]."""
        first = number * self.workers.nodes // self.workers.per_node
        return self.slowdowns[first : first + self.workers.nodes]

    @cached_property
    def outer(self) -> Cluster:
        """What workers are to each other: nodes with adapters.

        Where the plan says what connects a worker to the others, or a group of them,
        each is one node, and has one such adapter.
        """
        keys, network = self.keys, self.cluster.network
        if keys.latency is not None:
            moved = network.moved + keys.latency - network.latency
            network = replace(network, latency=keys.latency, moved=moved)
        if keys.bandwidth is None:
            return replace(self.cluster, network=network)
        return replace(
            self.cluster,
            num_nodes=keys.groups or self.workers.count,
            devices_per_node=1,
            network=replace(network, bandwidth=keys.bandwidth),
            adapters_per_node=1,
        )

    @cached_property
    def links(self) -> NodeLinks | None:
        """Graph of links between the nodes; None where each has a port of its own."""
        section = self.plan.cluster
        is_graph = section.network and section.network.topology != "switch"
        if section.nodes == 1 or not is_graph or self.keys.bandwidth is not None:
            return None
        from rehearsal.simulator.prediction.runs.node_links import NodeLinks  # noqa: PLC0415 - NumPy

        return NodeLinks.of(section, self.cluster, self.profile, self.seed)

    @property
    def span(self) -> int:
        """Nodes of `outer` that a worker fills [1]."""
        return self.workers.nodes if self.keys.bandwidth is None else 1

    @property
    def per_node(self) -> int:
        """Workers that share a port: those on a node, unless there is no other [1]."""
        is_one = self.outer.num_nodes == 1 or self.keys.bandwidth is not None
        return 1 if is_one else self.workers.per_node

    def passes_time(self, count: Count, part: Ratio = 1.0) -> Seconds:
        """Time in which devices read or write parameters of theirs so often [s].

        Args:
            count: of reads and writes [1].
            part: of the parameters [1].
        """
        size = count * part * _WORD * self.parameters * self.share
        return self.step.job.pricer.kernel_time(memory_work("parameters", size))

    @property
    def step_time(self) -> Seconds:
        """Time of a worker's own step [s]."""
        return self.step.step_time_s

    @cached_property
    def parameters(self) -> Count:
        """Parameters of the network [1]."""
        return float(self.step.job.model.parameters)

    @cached_property
    def gradients(self) -> Gradients:
        """All gradients of a worker."""
        element = element_bytes(self.plan.training.gradient_precision)
        return Gradients(self.parameters, element)

    @cached_property
    def gradient_bytes(self) -> Bytes:
        """All gradients, as they are sent [B]."""
        return sent_bytes(self.keys, self.gradients)

    @cached_property
    def compression_time(self) -> Seconds:
        """Time in which the fullest device makes its gradients small [s]."""
        own = self.gradients._replace(numbers=self.parameters * self.share)
        return self.step.job.pricer.items(compressing(self.keys, own), "step").issued

    @cached_property
    def error_bytes(self) -> Bytes:
        """What a device keeps of gradients that compression left out [B]."""
        if self.keys.spec.reduces_in_step:
            return 0.0  # among the states of its step
        size = self.gradients.numbers * self.gradients.element
        return error_copies(self.keys, 1) * size * self.share

    @cached_property
    def parameter_bytes(self) -> Bytes:
        """All parameters, as they are sent [B]."""
        return self.parameters * element_bytes(self.plan.training.precision)

    @cached_property
    def replicas(self) -> int:
        """Replicas in a worker [1]."""
        return int(self.step.job.plan.parallelism.replicas)

    @cached_property
    def share(self) -> Count:
        """Part of the parameters that the fullest device of a worker holds [1]."""
        held = self.step.memory.weights / element_bytes(self.plan.training.precision)
        return min(held / self.parameters, 1.0)
