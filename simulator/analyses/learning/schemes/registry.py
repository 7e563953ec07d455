"""Map synchronization schemes to update rules, and find settings `learn` cannot train."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial

from rehearsal.simulator.analyses.learning.optimizers import OPTIMIZERS
from rehearsal.simulator.analyses.learning.schemes.algorithm_protocol import TrainingAlgorithm
from rehearsal.simulator.analyses.learning.schemes.asynchronous_diloco import AsynchronousDiloco
from rehearsal.simulator.analyses.learning.schemes.asynchronous_gossip import AsynchronousGossip
from rehearsal.simulator.analyses.learning.schemes.elastic_averaging import ElasticAveraging
from rehearsal.simulator.analyses.learning.schemes.function import FunctionTraining
from rehearsal.simulator.analyses.learning.schemes.gossip import SynchronousGossip
from rehearsal.simulator.analyses.learning.schemes.local_sgd import PeriodicAveraging
from rehearsal.simulator.analyses.learning.schemes.parameter_server import ParameterServerSGD
from rehearsal.simulator.analyses.learning.training_task import TrainingTask
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.plan import Plan


def build_gossip(task: TrainingTask) -> TrainingAlgorithm:
    """Build asynchronous gossip for AD-PSGD, and synchronous gossip otherwise."""
    is_asynchronous = task.context.sync.exchange == "ad-psgd"
    return AsynchronousGossip(task) if is_asynchronous else SynchronousGossip(task)


def build_downpour(task: TrainingTask) -> TrainingAlgorithm:
    """Build Downpour, which updates locally unless every step starts with a pull."""
    return ParameterServerSGD(task, has_local_updates=task.context.sync.n_fetch > 1)


ALGORITHMS: Mapping[str, Callable[[TrainingTask], TrainingAlgorithm]] = {
    "all-reduce": ParameterServerSGD,
    "parameter-server": ParameterServerSGD,
    "asynchronous": ParameterServerSGD,
    "downpour": build_downpour,
    "sandblaster": ParameterServerSGD,
    "stale-synchronous": partial(ParameterServerSGD, has_local_updates=True),
    "backup-workers": ParameterServerSGD,
    "elastic-averaging": ElasticAveraging,
    "local-sgd": PeriodicAveraging,
    "diloco": PeriodicAveraging,
    "asynchronous-diloco": AsynchronousDiloco,
    "gossip": build_gossip,
    "hogwild": ParameterServerSGD,
    "function": FunctionTraining,
    "project-adam": partial(ParameterServerSGD, has_local_updates=True, is_pull_blocking=False),
}


def iter_unsupported_settings(plan: Plan) -> Iterator[PlanIssue]:
    """Yield an issue for each setting of `plan` that `learn` does not support."""
    sync_config = plan.synchronization
    optimizer = plan.training.optimizer
    if sync_config.compression not in {None, "fp16", "bf16"}:
        hint = "remove the key, use fp16 or bf16, or write a scheme function with w.compress"
        yield _unsupported_issue("synchronization.compression", sync_config.compression, hint)
    if 0 < sync_config.synchronous_share < 1:
        synchronous_fraction = sync_config.synchronous_share
        yield _unsupported_issue(
            "synchronization.synchronous_share", synchronous_fraction, "use 0 or 1"
        )
    supported_optimizers = (*OPTIMIZERS, "lbfgs")
    if optimizer not in supported_optimizers:
        hint = f"supported: {', '.join(supported_optimizers)}"
        yield _unsupported_issue("training.optimizer", optimizer, hint)


def _unsupported_issue(key: str, value: object, hint: str) -> PlanIssue:
    return PlanIssue(key, f"`simulate learn` does not support {value}", hint)
