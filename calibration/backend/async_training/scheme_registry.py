"""Map each asynchronous scheme to its workers' communication and its server policy."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from torch import nn

from rehearsal.calibration.backend.async_training.ad_psgd import AdPsgdExchange
from rehearsal.calibration.backend.async_training.decentralized_easgd import (
    DecentralizedElasticAveraging,
)
from rehearsal.calibration.backend.async_training.flat_parameters import ParameterExchange
from rehearsal.calibration.backend.async_training.gossip import GossipExchange
from rehearsal.calibration.backend.async_training.local_sgd import (
    HierarchicalAverager,
    PeriodicAverager,
    PostLocalSgd,
)
from rehearsal.calibration.backend.async_training.shard_ownership import (
    OwnedParameters,
    WorkerGroups,
)
from rehearsal.calibration.backend.async_training.update_policies import (
    UpdatePolicy,
    build_async_policy,
    build_backup_worker_policy,
    build_full_batch_policy,
    build_quorum_policy,
    build_stale_synchronous_policy,
)
from rehearsal.calibration.backend.async_training.worker_exchanges import (
    AsyncDilocoExchange,
    DownpourExchange,
    ElasticAveragingExchange,
    ProjectAdamExchange,
    ServerWorker,
    StaleSynchronousExchange,
)
from rehearsal.calibration.backend.communication.process_groups import ProcessGroups
from rehearsal.calibration.backend.parallelism.ddp import ReplicaGroup
from rehearsal.calibration.backend.parallelism.p2p_all_reduce import GradientTransport
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection
from rehearsal.simulator.planning.sections.synchronization_schemes import Scheme
from rehearsal.simulator.prediction.workers.worker_neighbors import find_neighbors

_Parameters = Sequence[nn.Parameter]
_PeerExchangeFactory = Callable[[ResolvedPlan, _Parameters, ProcessGroups, int], ParameterExchange]
_AveragerFactory = Callable[
    [SynchronizationSection, _Parameters, ProcessGroups, ReplicaGroup], ParameterExchange
]


class ServerScheme(NamedTuple):
    """The worker side and the server side of a scheme with parameter servers.

    Fields:
        build_policy: Takes the synchronization section and the number of workers.
    """

    build_exchange: Callable[[ServerWorker], ParameterExchange]
    build_policy: Callable[[SynchronizationSection, int], UpdatePolicy]


def _build_no_exchange(*_: object) -> ParameterExchange:
    return lambda _: None


def _build_gossip(
    plan: ResolvedPlan, parameters: _Parameters, groups: ProcessGroups, seed: int
) -> ParameterExchange:
    sync = plan.synchronization
    neighbors = find_neighbors(plan, groups.group_size("data"), seed)
    if sync.exchanges_in_background:
        return AdPsgdExchange(parameters, groups, neighbors, seed)
    return GossipExchange(sync, parameters, groups.group("data"), neighbors)


def _build_elastic_averaging(
    plan: ResolvedPlan, parameters: _Parameters, groups: ProcessGroups, seed: int
) -> ParameterExchange:
    neighbors = find_neighbors(plan, groups.group_size("data"), seed)
    return DecentralizedElasticAveraging(plan.synchronization, parameters, groups, neighbors)


def _build_averager(
    sync: SynchronizationSection,
    parameters: _Parameters,
    groups: ProcessGroups,
    group: ReplicaGroup,
) -> ParameterExchange:
    if sync.synchronous_share:
        every_step_sync = sync.model_copy(update={"period": 1, "global_period": 1})
        every_step_averager = PeriodicAverager(every_step_sync, parameters, group)
        periodic_sync = sync.model_copy(update={"synchronous_share": 0.0})
        return PostLocalSgd(
            sync, every_step_averager, _build_averager(periodic_sync, parameters, groups, group)
        )
    if sync.global_period > 1 and sync.groups is not None:
        subgroup = ReplicaGroup(groups.create_subgroups("data", sync.groups), group.transport)
        return HierarchicalAverager(sync, parameters, group, subgroup)
    return PeriodicAverager(sync, parameters, group)


AVERAGING_SCHEMES: Mapping[Scheme, _AveragerFactory] = {
    "local-sgd": _build_averager,
    "diloco": _build_averager,
}
PEER_SCHEMES: Mapping[Scheme, _PeerExchangeFactory] = {
    "elastic-averaging": _build_elastic_averaging,
    "gossip": _build_gossip,
    "hogwild": _build_no_exchange,
}
SERVER_SCHEMES: Mapping[Scheme, ServerScheme] = {
    "asynchronous": ServerScheme(DownpourExchange, build_async_policy),
    "downpour": ServerScheme(DownpourExchange, build_async_policy),
    "sandblaster": ServerScheme(DownpourExchange, build_full_batch_policy),
    "stale-synchronous": ServerScheme(StaleSynchronousExchange, build_stale_synchronous_policy),
    "backup-workers": ServerScheme(DownpourExchange, build_backup_worker_policy),
    "elastic-averaging": ServerScheme(ElasticAveragingExchange, build_async_policy),
    "asynchronous-diloco": ServerScheme(AsyncDilocoExchange, build_quorum_policy),
    "project-adam": ServerScheme(ProjectAdamExchange, build_async_policy),
}


def build_peer_exchange(  # noqa: PLR0913 - one argument per kind of connection
    plan: ResolvedPlan,
    parameters: _Parameters,
    groups: ProcessGroups,
    seed: int,
    *,
    transport: GradientTransport | None,
    worker_groups: WorkerGroups | None,
) -> ParameterExchange:
    """Build the callback that averages a worker's parameters with its peers after a step."""
    sync = plan.synchronization
    group = worker_groups.inter_worker if worker_groups else None
    if sync.is_function or 1 in {sync.workers, groups.group_size("data"), group and group.size()}:
        return _build_no_exchange()
    if sync.all_reduces_parameters:
        has_replicas = not isinstance(parameters, OwnedParameters)
        replicas = worker_groups.intra_worker if worker_groups and has_replicas else None
        workers = ReplicaGroup(group or groups.group("data"), transport, replicas)
        return AVERAGING_SCHEMES[sync.scheme](sync, parameters, groups, workers)
    return PEER_SCHEMES[sync.scheme](plan, parameters, groups, seed)
