"""Messages between workers, as rows of the communication table."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from statistics import fmean
from typing import NamedTuple

import simpy

from rehearsal.simulator.planning.network.sites import locate_sites
from rehearsal.simulator.prediction.results.message_stats import (
    MessageKind,
    RankMessageCount,
)
from rehearsal.simulator.prediction.workers.context import SimulationContext
from rehearsal.simulator.prediction.workers.record import WorkerMessageStats
from rehearsal.simulator.prediction.workers.worker import SimulatedWorker, WorkerRates
from rehearsal.simulator.prediction.workers.worker_simulation import WorkerSimulation
from rehearsal.simulator.primitives.workload import Pattern
from rehearsal.units import Bytes, BytesPerSecond, PerSecond, Seconds


class WorkerTransfer(NamedTuple):
    """One kind of message that a worker exchanges with peers or servers.

    Fields:
        payload: What it carries, such as `parameter`.
        size: Bytes per message, over all devices of a worker.
        rate: Messages per second and worker.
        time: Time of one message on idle links.
        algorithm: Of an all-reduce; empty for other messages.
    """

    payload: str
    op: Pattern
    num_workers: int
    size: Bytes
    rate: PerSecond
    time: Seconds
    algorithm: str = ""


def mean_server_transfer_time(
    context: SimulationContext,
    send: Callable[[WorkerSimulation, SimulatedWorker], simpy.Event],
    rates: Sequence[BytesPerSecond],
) -> Seconds:
    """Return the uncontended time of a push or pull, averaged over all messages.

    A worker on a server's node or site finishes sooner and may send far more often, so each worker
    is weighted by its entry in `rates`.
    """
    server_hosts = set(context.servers.nodes)
    sites = locate_sites(context.plan)
    workers_by_local_servers: dict[tuple[int, int], list[int]] = defaultdict(list)
    for worker_index in range(len(rates)):
        first_node = worker_index * context.nodes_per_worker // context.workers_per_port
        nodes = range(first_node, first_node + context.nodes_per_worker)
        site = sites.site_of(worker_index * sites.num_ranks // len(rates)) if sites else 0
        workers_by_local_servers[site, len(server_hosts.intersection(nodes))].append(worker_index)
    groups = workers_by_local_servers.values()
    transfer_times = []
    for group in groups:
        simulation = WorkerSimulation(context, 1)
        simulation.env.run(until=send(simulation, simulation.workers[group[-1]]))
        transfer_times.append(simulation.env.now)
    weights = [sum(rates[worker_index] for worker_index in group) for group in groups]
    return fmean(transfer_times, weights if any(weights) else None)


def mean_send_rate(worker_rates: Sequence[WorkerRates], size: Bytes) -> PerSecond:
    """Return the mean number of `size`-byte messages a worker sends per second."""
    return fmean(rates.sent_bytes_per_s for rates in worker_rates) / size


def mean_receive_rate(worker_rates: Sequence[WorkerRates], size: Bytes) -> PerSecond:
    """Return the mean number of `size`-byte messages a worker receives per second."""
    return fmean(rates.received_bytes_per_s for rates in worker_rates) / size


def build_worker_message_stats(
    transfers: Sequence[WorkerTransfer], num_devices: int, step_time: Seconds, exposed_time: Seconds
) -> tuple[WorkerMessageStats, ...]:
    """Return the message statistics of each kind of transfer over one global step.

    `exposed_time` is split among the transfers in proportion to their uncontended times.
    """
    active_transfers = [transfer for transfer in transfers if transfer.rate > 0]
    uncontended_times = [transfer.rate * step_time * transfer.time for transfer in active_transfers]
    total_time = sum(uncontended_times)
    return tuple(
        WorkerMessageStats(
            MessageKind(f"{payload} {op}", op, "data", num_workers, algorithm, "", size),
            {0: RankMessageCount(num_devices, rate * step_time)},
            time,
            exposed_time * (time / total_time if total_time else 1 / len(active_transfers)),
        )
        for (payload, op, num_workers, size, rate, _, algorithm), time in zip(
            active_transfers, uncontended_times, strict=True
        )
    )
