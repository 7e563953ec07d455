"""Timing model of each scheme."""

from __future__ import annotations

from collections.abc import Mapping

from rehearsal.simulator.prediction.runs.schemes.asynchronous import Asynchronous
from rehearsal.simulator.prediction.runs.schemes.asynchronous_diloco import AsynchronousDiloco
from rehearsal.simulator.prediction.runs.schemes.backup_workers import BackupWorkers
from rehearsal.simulator.prediction.runs.schemes.elastic_averaging import ElasticAveraging
from rehearsal.simulator.prediction.runs.schemes.gossip import Gossip
from rehearsal.simulator.prediction.runs.schemes.hogwild import Hogwild
from rehearsal.simulator.prediction.runs.schemes.periodic_means import PeriodicMeans
from rehearsal.simulator.prediction.runs.schemes.project_adam import ProjectAdam
from rehearsal.simulator.prediction.runs.schemes.sandblaster import Sandblaster
from rehearsal.simulator.prediction.runs.schemes.scheme import Scheme
from rehearsal.simulator.prediction.runs.schemes.stale_synchronous import StaleSynchronous
from rehearsal.simulator.prediction.runs.schemes.synchronous import Synchronous

SCHEMES: Mapping[str, type[Scheme]] = {
    "all-reduce": Synchronous,
    "parameter-server": Synchronous,
    "asynchronous": Asynchronous,
    "downpour": Asynchronous,
    "sandblaster": Sandblaster,
    "stale-synchronous": StaleSynchronous,
    "backup-workers": BackupWorkers,
    "elastic-averaging": ElasticAveraging,
    "local-sgd": PeriodicMeans,
    "diloco": PeriodicMeans,
    "asynchronous-diloco": AsynchronousDiloco,
    "project-adam": ProjectAdam,
    "gossip": Gossip,
    "hogwild": Hogwild,
}
