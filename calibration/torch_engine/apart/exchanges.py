"""What a worker does after a step, by its plan's scheme."""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn

from rehearsal.calibration.torch_engine.apart.beside import Beside
from rehearsal.calibration.torch_engine.apart.client import Client
from rehearsal.calibration.torch_engine.apart.exchange import Exchange
from rehearsal.calibration.torch_engine.apart.gossip import Gossip
from rehearsal.calibration.torch_engine.apart.means import GroupMeans, Means, PostLocal
from rehearsal.calibration.torch_engine.apart.neighbors import AmongNeighbors
from rehearsal.calibration.torch_engine.apart.plans import devices_each
from rehearsal.calibration.torch_engine.apart.served import (
    AsynchronousDiloco,
    Downpour,
    ElasticAveraging,
    StaleSynchronous,
)
from rehearsal.calibration.torch_engine.apart.vectors import Vectors
from rehearsal.calibration.torch_engine.groups import Groups
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.index import SynchronizationSection


def exchange_of(
    keys: SynchronizationSection,
    parameters: Sequence[nn.Parameter],
    groups: Groups,
    seed: int,
) -> Exchange:
    """Exchange of a worker with others, without servers.

    Args:
        keys: of the plan.
        parameters: of this worker.
        groups: of all workers.
        seed: of what is random.
    """
    if keys.scheme == "hogwild" or 1 in {keys.workers, groups.size("data")}:
        return lambda _: None  # nothing to send, or nobody else
    if keys.scheme == "elastic-averaging":
        return AmongNeighbors(keys, parameters, groups, seed)
    if keys.exchange == "ad-psgd":
        return Beside(keys, parameters, groups, seed)
    if keys.scheme == "gossip":
        return Gossip(keys, parameters, groups.group("data"), seed)
    if keys.synchronous_share:
        always = keys.model_copy(update={"period": 1, "global_period": 1})
        each = Means(always, parameters, groups.group("data"))
        rest = keys.model_copy(update={"synchronous_share": 0.0})
        return PostLocal(keys, each, exchange_of(rest, parameters, groups, seed))
    if keys.global_period > 1 and keys.groups is not None:
        own = groups.make_parts("data", keys.groups)
        return GroupMeans(keys, parameters, groups.group("data"), own)
    return Means(keys, parameters, groups.group("data"))


def served_exchange_of(whole: Plan, network: nn.Module, client: Client) -> Exchange:
    """Exchange of a worker with servers.

    Args:
        whole: plan of all workers.
        network: of this one.
        client: of the servers.
    """
    keys, parameters = whole.synchronization, list(network.parameters())
    workers = whole.world_size // devices_each(whole)
    match keys.scheme:
        case "project-adam":
            return Vectors(whole, network, client)
        case "elastic-averaging":
            return ElasticAveraging(keys, parameters, client, workers)
        case "stale-synchronous":
            return StaleSynchronous(keys, parameters, client, workers)
        case "asynchronous-diloco":
            return AsynchronousDiloco(keys, parameters, client)
        case _:
            return Downpour(keys, parameters, client)
