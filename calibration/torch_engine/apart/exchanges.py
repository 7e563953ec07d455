"""Real execution of each relaxed scheme: a worker's exchange, and its servers' rule."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from torch import nn

from rehearsal.calibration.torch_engine.apart import rules
from rehearsal.calibration.torch_engine.apart.beside import Beside
from rehearsal.calibration.torch_engine.apart.client import Client
from rehearsal.calibration.torch_engine.apart.exchange import Exchange
from rehearsal.calibration.torch_engine.apart.gossip import Gossip
from rehearsal.calibration.torch_engine.apart.means import GroupMeans, Means, PostLocal
from rehearsal.calibration.torch_engine.apart.neighbors import AmongNeighbors
from rehearsal.calibration.torch_engine.apart.ownership import Owned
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
from rehearsal.simulator.planning.tables.schemes import Scheme

_Parameters = Sequence[nn.Parameter]
_AmongWorkers = Callable[[SynchronizationSection, _Parameters, Groups, int], Exchange]
_WithServers = Callable[[Plan, nn.Module, _Parameters, Client], Exchange]


class WithServers(NamedTuple):
    """Both sides of a scheme with servers.

    Fields:
        exchange: of a worker, from the plan of all, its model, the parameters that it
            exchanges, and its client.
        rule: of a server, from the keys and the number of workers.
    """

    exchange: _WithServers
    rule: Callable[[SynchronizationSection, int], rules.Rule]


def _nothing(*_: object) -> Exchange:
    return lambda _: None


def _gossip(
    keys: SynchronizationSection, parameters: _Parameters, groups: Groups, seed: int
) -> Exchange:
    if keys.exchanges_in_background:
        return Beside(keys, parameters, groups, seed)
    return Gossip(keys, parameters, groups.group("data"), seed)


def _means(
    keys: SynchronizationSection, parameters: _Parameters, groups: Groups, seed: int
) -> Exchange:
    group = parameters.across if isinstance(parameters, Owned) else groups.group("data")
    if keys.synchronous_share:
        always = keys.model_copy(update={"period": 1, "global_period": 1})
        each = Means(always, parameters, group)
        rest = keys.model_copy(update={"synchronous_share": 0.0})
        return PostLocal(keys, each, _means(rest, parameters, groups, seed))
    if keys.global_period > 1 and keys.groups is not None:
        own = groups.make_parts("data", keys.groups)
        return GroupMeans(keys, parameters, group, own)
    return Means(keys, parameters, group)


def _of_parameters(
    kind: Callable[[SynchronizationSection, _Parameters, Client], Exchange],
) -> _WithServers:
    """Adapter for an exchange that needs only keys, parameters and a client."""
    return lambda whole, _, own, client: kind(whole.synchronization, own, client)


def _of_workers(
    kind: Callable[[SynchronizationSection, _Parameters, Client, int], Exchange],
) -> _WithServers:
    """Adapter for an exchange that also needs the number of workers."""

    def exchange(whole: Plan, _: nn.Module, own: _Parameters, client: Client) -> Exchange:
        workers = whole.world_size // devices_each(whole)
        return kind(whole.synchronization, own, client, workers)

    return exchange


def _vectors(whole: Plan, network: nn.Module, _: _Parameters, client: Client) -> Exchange:
    return Vectors(whole, network, client)


AMONG_WORKERS: Mapping[Scheme, _AmongWorkers] = {
    "elastic-averaging": AmongNeighbors,
    "local-sgd": _means,
    "diloco": _means,
    "gossip": _gossip,
    "hogwild": _nothing,
}
WITH_SERVERS: Mapping[Scheme, WithServers] = {
    "asynchronous": WithServers(_of_parameters(Downpour), rules.counting),
    "downpour": WithServers(_of_parameters(Downpour), rules.counting),
    "sandblaster": WithServers(_of_parameters(Downpour), rules.batches),
    "stale-synchronous": WithServers(_of_workers(StaleSynchronous), rules.bounded),
    "backup-workers": WithServers(_of_parameters(Downpour), rules.fastest),
    "elastic-averaging": WithServers(_of_workers(ElasticAveraging), rules.counting),
    "asynchronous-diloco": WithServers(_of_parameters(AsynchronousDiloco), rules.quorum),
    "project-adam": WithServers(_vectors, rules.counting),
}


def exchange_of(
    keys: SynchronizationSection, parameters: _Parameters, groups: Groups, seed: int
) -> Exchange:
    """Exchange of a worker with others, without servers.

    Args:
        keys: of the plan.
        parameters: of this worker.
        groups: of all workers.
        seed: of what is random.
    """
    group = parameters.across if isinstance(parameters, Owned) else None
    if 1 in {keys.workers, groups.size("data"), group and group.size()}:
        return _nothing()
    return AMONG_WORKERS[keys.scheme](keys, parameters, groups, seed)


def served_exchange_of(
    whole: Plan, network: nn.Module, parameters: _Parameters, client: Client
) -> Exchange:
    """Exchange of a worker with servers.

    Args:
        whole: plan of all workers.
        network: of this one.
        parameters: that this device pushes and pulls.
        client: of the servers.
    """
    return WITH_SERVERS[whole.synchronization.scheme].exchange(whole, network, parameters, client)
