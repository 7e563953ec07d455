"""Workers' own steps: ordinary predictions of a smaller plan.

On a graph of links a worker of several nodes has hosts of its own there, and workers
whose hosts have unlike links between them need unlike times.

Limits: a worker's own messages have these links for themselves, whatever other workers
send over them meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

from rehearsal.simulator.planning.node_devices import EVEN, node_devices, on_device, straggler_nodes
from rehearsal.simulator.planning.nvlink_domains import wanted_nodes
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.workers import Workers
from rehearsal.simulator.prediction.defaults import with_micro_batches
from rehearsal.simulator.prediction.results.of_step import predict_step, simulate_job
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction
from rehearsal.simulator.prediction.runs.step_times import own_time
from rehearsal.simulator.prediction.runs.worker_places import OwnStep, placed_steps
from rehearsal.simulator.prediction.step.job import plan_profile, prepare
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio

_INSIDE_WORKERS = {"algorithm", "overlap", "bucket"}
_OF_ADAPTERS = frozenset({"link", "adapters_per_node", "bandwidth", "latency"})


class Predictor(NamedTuple):
    """Options with which a worker's step is predicted; see `simulate`.

    `predict_run` handles a worker that is itself a group of Hogwild threads.
    """

    engine: Engine
    seed: int
    profile: Profile | None
    predict_run: Callable[..., Prediction]

    def __call__(self, own: OwnStep) -> Prediction:
        """Prediction of a worker's step."""
        engine, seed, profile, predict_run = self
        plan = with_micro_batches(own.plan)
        if own.place is None:
            predict = predict_run if plan.is_run else predict_step
            return predict(plan, engine=engine, seed=seed, profile=profile)
        job = prepare(plan, profile=profile, seed=seed, place=own.place)
        return simulate_job(job, engine, seed)


def common_steps(plan: Plan) -> list[OwnStep]:
    """Step of every node where all nodes take part in each."""
    return [OwnStep(plan.replace(EVEN))] * plan.cluster.nodes


def separate_steps(
    plan: Plan, workers: Workers, how: Predictor, *, has_optimizer: bool
) -> list[OwnStep]:
    """Step of every worker of a relaxed scheme; those that are alike share one.

    Args:
        plan: of all.
        workers: how they lie on the nodes.
        how: steps are predicted.
        has_optimizer: whether a worker steps by the plan's optimizer; else it only adds
            its gradients to its parameters.
    """
    alone = worker_plan(plan.replace(EVEN), workers, has_optimizer=has_optimizer)
    network = plan.cluster.network
    if workers.nodes == 1 or network is None or network.topology == "switch":
        return [OwnStep(alone)] * workers.count
    cluster = plan.build_cluster()
    profile = how.profile or plan_profile(plan, cluster)
    return placed_steps(plan, alone, cluster, profile, how.seed)


def slowdowns(
    cluster: ClusterSection, own: OwnStep, step: Prediction, predict: Predictor
) -> tuple[Ratio, ...]:
    """Times of nodes for a step, messages apart, over those that are like most [1].

    Args:
        cluster: of all nodes.
        own: step of a worker.
        step: its prediction.
        predict: what predicts steps.
    """
    names = node_devices(cluster)
    ratios = {cluster.device: 1.0}
    for name in set(names).difference(ratios):
        other = predict(replace(own, plan=on_device(own.plan, name)))
        ratios[name] = own_time(other) / own_time(step)
    found = [ratios[name] for name in names]
    for each, nodes in straggler_nodes(cluster):
        for node in nodes:
            found[node] = each.slowdown * ratios[names[node]]
    return tuple(found)


def configured_like(steps: list[OwnStep], mixed: Plan) -> list[OwnStep]:
    """Workers' steps with the memory settings chosen for their heterogeneous nodes."""
    name = mixed.cluster.device
    changed = {
        each: replace(each, plan=on_device(each.plan, name, like=mixed)) for each in set(steps)
    }
    return [changed[each] for each in steps]


def worker_plan(plan: Plan, workers: Workers, *, has_optimizer: bool) -> Plan:
    """Plan of one worker's own step.

    Args:
        plan: of all.
        workers: how they lie on the nodes.
        has_optimizer: whether a worker steps by the plan's optimizer; else it only adds
            its gradients to its parameters.
    """
    count, keys = workers.count, plan.synchronization
    changes: dict[str, Any] = {
        "title": None,
        "cluster.nodes": workers.nodes,
        "cluster.devices_per_node": plan.cluster.devices_per_node // workers.per_node,
        "parallelism.data": None,
        "batch.global": plan.batch.global_ // (keys.portions or count),
        "synchronization": keys.model_dump(include=_INSIDE_WORKERS, exclude_unset=True),
        "expect": None,
    }
    if workers.per_node > 1:
        changes["cluster.nvlink_domain"] = None
    elif plan.cluster.has_graph and wanted_nodes(plan.cluster) > 1:
        # The graph that workers are placed on has no domains.
        changes["cluster.nvlink_domain"] = plan.cluster.devices_per_node
    if plan.training.library:  # whose own scheme would add servers inside the worker
        changes["synchronization"]["scheme"] = "all-reduce"
    if plan.cluster.read_rate is not None:
        changes["cluster.read_rate"] = plan.cluster.read_rate / workers.per_node
    if keys.spec.shares_memory:
        changes |= {"cluster.devices_per_node": 1, "cluster.cores": 1}
    if keys.threads:
        changes["synchronization"] = {"scheme": "hogwild"}
    network = plan.cluster.network
    if workers.nodes == 1:
        changes["cluster.network"] = None  # a graph of all nodes is none of one
    elif network and network.topology != "switch":
        changes["synchronization"] |= {"algorithm": keys.algorithm}
        changes |= {
            f"cluster.network.{name}": None for name in network.model_fields_set - _OF_ADAPTERS
        }
    if not has_optimizer:
        changes["training.optimizer"] = "sgd"
    return plan.replace(changes)
