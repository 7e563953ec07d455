"""What schemes do to parameters, by name, and what is not covered."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial

from rehearsal.simulator.analyses.learning.optimizers import OPTIMIZERS
from rehearsal.simulator.analyses.learning.schemes.algorithm import Algorithm
from rehearsal.simulator.analyses.learning.schemes.asynchronous_diloco import AsynchronousDiloco
from rehearsal.simulator.analyses.learning.schemes.elastic import Elastic
from rehearsal.simulator.analyses.learning.schemes.gossip import Gossip
from rehearsal.simulator.analyses.learning.schemes.gossip_beside import GossipBeside
from rehearsal.simulator.analyses.learning.schemes.means import Means
from rehearsal.simulator.analyses.learning.schemes.served import Served
from rehearsal.simulator.analyses.learning.task import Task
from rehearsal.simulator.errors import Fault
from rehearsal.simulator.planning.plan import Plan


def gossip(task: Task) -> Algorithm:
    """Gossip in step, or beside the steps."""
    return (GossipBeside if task.setting.keys.exchange == "ad-psgd" else Gossip)(task)


def downpour(task: Task) -> Algorithm:
    """Workers that apply their own gradients, unless every step begins with a pull."""
    return Served(task, moves=task.setting.keys.n_fetch > 1)


ALGORITHMS: Mapping[str, Callable[[Task], Algorithm]] = {
    "all-reduce": Served,
    "parameter-server": Served,
    "asynchronous": Served,
    "downpour": downpour,
    "sandblaster": Served,
    "stale-synchronous": partial(Served, moves=True),
    "backup-workers": Served,
    "elastic-averaging": Elastic,
    "local-sgd": Means,
    "diloco": Means,
    "asynchronous-diloco": AsynchronousDiloco,
    "gossip": gossip,
    "hogwild": Served,
    "project-adam": partial(Served, moves=True, waits=False),
}


def uncovered(plan: Plan) -> Iterator[Fault]:
    """What keeps a plan from being learnt with."""
    keys, optimizer = plan.synchronization, plan.training.optimizer
    if keys.compression not in {None, "fp16", "bf16"}:
        remedy = "remove the key, or use fp16 or bf16"
        yield _not_learnt("synchronization.compression", keys.compression, remedy)
    if 0 < keys.synchronous_share < 1:
        remedy = "use 0 or 1"
        share = keys.synchronous_share
        yield _not_learnt("synchronization.synchronous_share", share, remedy)
    covered = (*OPTIMIZERS, "lbfgs")
    if optimizer not in covered:
        remedy = f"supported: {', '.join(covered)}"
        yield _not_learnt("training.optimizer", optimizer, remedy)


def _not_learnt(key: str, value: object, remedy: str) -> Fault:
    return Fault(key, f"`simulate learn` does not support {value}", remedy)
