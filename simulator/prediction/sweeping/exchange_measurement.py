"""Derive the `Exchange` of a sweep point from its prediction."""

from __future__ import annotations

from rehearsal.simulator.prediction.intervals.step_time_bound import find_link_bytes
from rehearsal.simulator.prediction.results.exchange import Exchange
from rehearsal.simulator.prediction.results.message_stats import find_main_algorithm
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.sweeping.sent_bytes import count_sent_bytes
from rehearsal.simulator.prediction.workers.gossip_graphs import spectral_gap


def measure_exchange(result: Prediction) -> Exchange:
    """Return what a prediction's workers exchange, how often, and over which links."""
    plan = result.plan
    record = result.run
    sync = result.plan.synchronization
    staleness = result.rollout.staleness if result.rollout else record and record.all_staleness
    sent = None if result.rollout else count_sent_bytes(result)
    exchange = Exchange(
        bytes_per_step=sent.total / result.world_size if sent else None,
        inter_node_bytes_per_step=sent.inter_node / plan.cluster.nodes if sent else None,
        period=max(sync.period, sync.n_push),
        workers=record.workers.num_workers
        if record and sync.spec.has_independent_workers
        else plan.parallelism.data,
        staleness=staleness.mean if staleness else 0.0,
        spectral_gap=spectral_gap(record.neighbors) if record and record.neighbors else None,
        algorithm=find_main_algorithm(record.messages if record else (), result.known_from) or None,
    )
    if record and sync.is_function:
        steps_per_update = record.steps_per_s / record.updates_per_s
        exchange = exchange._replace(period=round(steps_per_update / record.workers.num_workers))
    if plan.cluster.nodes == 1:
        return exchange
    return _add_link_load(exchange._replace(cables_per_node=1.0), result)


def _add_link_load(exchange: Exchange, result: Prediction) -> Exchange:
    """Add the cables and the busiest link between nodes, if the plan has a topology graph."""
    if (found := find_link_bytes(result)) is None:
        return exchange
    import numpy as np  # noqa: PLC0415 - only graphs need it

    network, loads = found
    if not network.num_links:  # the graph is inside a node, and a switch joins the nodes
        return exchange
    times = loads[: network.num_links] / network.bandwidth
    cables = np.bincount(network.source)
    # The hosts of a rail-optimized graph are GPUs, which share their node's NICs.
    has_rails = network.name.startswith("rails,")
    return exchange._replace(
        cables_per_node=1.0 if has_rails else float(cables[: network.num_hosts].mean()),
        link_bytes=float(loads[times.argmax()]),
    )
