"""The timing model of each synchronization scheme, by the name that plans use."""

from __future__ import annotations

from collections.abc import Mapping

from rehearsal.simulator.prediction.workers.schemes.asynchronous_diloco import (
    AsynchronousDilocoScheme,
)
from rehearsal.simulator.prediction.workers.schemes.asynchronous_sgd import AsynchronousScheme
from rehearsal.simulator.prediction.workers.schemes.backup_workers import BackupWorkersScheme
from rehearsal.simulator.prediction.workers.schemes.base import SchemeTiming
from rehearsal.simulator.prediction.workers.schemes.elastic_averaging import ElasticAveragingScheme
from rehearsal.simulator.prediction.workers.schemes.function import FunctionScheme
from rehearsal.simulator.prediction.workers.schemes.gossip import GossipScheme
from rehearsal.simulator.prediction.workers.schemes.hogwild import HogwildScheme
from rehearsal.simulator.prediction.workers.schemes.local_sgd import LocalSgdScheme
from rehearsal.simulator.prediction.workers.schemes.project_adam import ProjectAdamScheme
from rehearsal.simulator.prediction.workers.schemes.sandblaster import SandblasterScheme
from rehearsal.simulator.prediction.workers.schemes.stale_synchronous import StaleSynchronousScheme
from rehearsal.simulator.prediction.workers.schemes.synchronous import SynchronousScheme

SCHEMES: Mapping[str, type[SchemeTiming]] = {
    "all-reduce": SynchronousScheme,
    "parameter-server": SynchronousScheme,
    "asynchronous": AsynchronousScheme,
    "downpour": AsynchronousScheme,
    "sandblaster": SandblasterScheme,
    "stale-synchronous": StaleSynchronousScheme,
    "backup-workers": BackupWorkersScheme,
    "elastic-averaging": ElasticAveragingScheme,
    "local-sgd": LocalSgdScheme,
    "diloco": LocalSgdScheme,
    "asynchronous-diloco": AsynchronousDilocoScheme,
    "project-adam": ProjectAdamScheme,
    "gossip": GossipScheme,
    "hogwild": HogwildScheme,
    "function": FunctionScheme,
}
