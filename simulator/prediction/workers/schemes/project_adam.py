"""Project Adam: workers send activations and errors instead of large gradients.

While it computes the next k images, a worker pulls the parameters and pushes the results of the
last k: summed gradients for convolutions, and the k (m + n) inputs and errors for each fully
connected layer of m x n weights. The servers multiply those vectors, update, and replicate all new
updates to the other copies over dedicated NICs.

A worker never waits for another, only for its own last exchange if that takes longer than k images.
An epoch ends after 75 % of its images, so there is no wait at its end.

Source: Chilimbi et al., Project Adam, 2014, as described in public reading notes.

Limits: no vector is needed on two servers. Replication costs the servers only memory bandwidth, and
their NICs are as fast as a node's.
"""

from __future__ import annotations

from functools import partial
from typing import ClassVar

import simpy
from typing_extensions import override

from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.operators import Linear
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.schemes.base import ParameterServerScheme
from rehearsal.simulator.prediction.workers.server_simulation import (
    PushPayload,
    ServerSimulation,
)
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker
from rehearsal.simulator.prediction.workers.worker_simulation import SimProcess, WorkerSimulation
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.kernel_times.analytical import analytical_kernel_time
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from rehearsal.units import Bytes, Count, Seconds

_FP32_BYTES = 4  # servers compute in fp32


class ProjectAdamScheme(ParameterServerScheme):
    """Project Adam: parameter servers compute the gradients of fully connected layers."""

    has_optimizer: ClassVar[bool] = False

    def __init__(self, context: SimulationContext) -> None:
        sync = context.sync
        num_workers = context.num_workers
        super().__init__(context)
        self._n_push = sync.n_push
        num_images = sync.n_push * context.plan.batch.global_ / num_workers
        self._payload = PushPayload(
            push_payload_bytes(context, num_images), server_gemm_time(context, num_images)
        )
        self.steps_per_update = float(sync.n_push)
        buffer_bytes = self._payload.size + context.parameter_bytes
        self.buffer_bytes = buffer_bytes * context.shard_fraction

    @property
    @override
    def push_bytes(self) -> Bytes:
        """The bytes of a push: convolution gradients, and linear layers' inputs and errors."""
        return self._payload.size

    @override
    def simulate(self) -> WorkerSimulation:
        simulation = WorkerSimulation(self._context, self._n_push)
        servers = ServerSimulation(simulation, payload=self._payload)
        replicator = ParameterReplicator(simulation.env, self._context, servers)
        simulation.run_workers(
            partial(self._worker_loop, simulation, servers, replicator), stagger=True
        )
        return simulation

    def _worker_loop(
        self,
        simulation: WorkerSimulation,
        servers: ServerSimulation,
        replicator: ParameterReplicator,
        worker: SimulatedWorker,
    ) -> SimProcess:
        start_process = simulation.env.process
        pushed = simulation.env.event().succeed()
        pulled = simulation.env.event().succeed(0)
        pulled_version = 0
        while True:
            simulation.end_period(worker)
            versions = []
            for _ in range(self._n_push):
                # New parameters take effect at the next image, without waiting for them.
                if pulled.triggered:
                    pulled_version = yield pulled
                    simulation.record_event("take", worker.index)
                versions.append(pulled_version)
                yield worker.compute()
            yield pushed
            pulled_version = yield pulled
            simulation.record_event("take", worker.index)
            simulation.record_event("push", worker.index)
            simulation.record_event("pull", worker.index)
            pushed = start_process(
                _push_in_background(simulation, servers, replicator, worker, versions)
            )
            pulled = servers.pull(worker)


def _push_in_background(
    simulation: WorkerSimulation,
    servers: ServerSimulation,
    replicator: ParameterReplicator,
    worker: SimulatedWorker,
    versions: list[int],
) -> SimProcess:
    applied_version = yield from servers.push(worker)
    simulation.record_event("add", worker.index)
    for pulled_version in versions:
        worker.record_staleness(applied_version - pulled_version)
    replicator.replicate()


class ParameterReplicator:
    """Keeps the backup copies of the parameters on other servers up to date."""

    def __init__(
        self, env: simpy.Environment, context: SimulationContext, servers: ServerSimulation
    ) -> None:
        num_backups = context.sync.copies - 1
        parameter_bytes = _FP32_BYTES * context.num_parameters
        size = num_backups * parameter_bytes / context.servers.effective_servers
        self._env = env
        self._servers = servers
        self._send_time = size / context.node_bandwidth
        self._memory_time = 2 * size / context.servers.memory_bandwidth  # one read and one write
        self._is_writing = False

    def replicate(self) -> None:
        """Start replicating the latest updates, unless that is already in progress."""
        if self._send_time and not self._is_writing:
            self._env.process(self._replication_loop())

    def _replication_loop(self) -> SimProcess:
        self._is_writing = True
        version = -1
        # Updates that arrive during a replication are sent together in the next.
        while version != self._servers.version:
            version = self._servers.version
            yield self._servers.run_task(self._memory_time)
            yield self._env.timeout(self._send_time)
        self._is_writing = False


def push_payload_bytes(context: SimulationContext, num_images: Count) -> Bytes:
    """Return the bytes that a worker sends to the servers for `num_images` images.

    That is parameters - Σ m n + images · Σ (m + n) elements, summed over the fully connected layers
    of m x n weights, which send inputs and errors instead of gradients.
    """
    layers = _fully_connected_layers(context)
    num_gradients = context.num_parameters - sum(layer.parameters for layer in layers)
    elements_per_image = sum(
        layer.rows_per_sample * (layer.in_features + layer.out_features) for layer in layers
    )
    return context.plan.grad_dtype_bytes * (num_gradients + num_images * elements_per_image)


def server_gemm_time(context: SimulationContext, num_images: Count) -> Seconds:
    """Return the time in which a server computes its shard of the weight gradients."""
    assert context.sync.server_device is not None, "checked with the plan"
    cpu = load_device(context.sync.server_device)
    peak = cpu.peak["fp32"]
    device_rates = DeviceRates(cpu, load_profile(cpu.profile), peak, peak)
    shard = ShardSpec(samples=num_images, dtype_bytes=_FP32_BYTES, grad_dtype_bytes=_FP32_BYTES)
    layers = _fully_connected_layers(context)
    gemms = (kernel for layer in layers for kernel in layer.backward_weight(shard))
    total_time = sum(analytical_kernel_time(kernel, device_rates) for kernel in gemms)
    return total_time / context.servers.effective_servers


def _fully_connected_layers(context: SimulationContext) -> list[Linear]:
    layers = context.median_step.job.model.layers
    operators = (operator for layer in layers for operator in layer.operators)
    return [operator for operator in operators if isinstance(operator, Linear)]
