"""Predict the local step of each worker as an ordinary, smaller plan.

On a topology graph, the steps of all multi-node workers are routed together, each on its own hosts.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

from rehearsal.simulator.engines.mapping.ring_planning import NodeOrder
from rehearsal.simulator.engines.mapping.workload_routing import (
    NetworkPlacement,
    build_network_placement,
    find_library_order,
)
from rehearsal.simulator.planning.hardware.node_devices import (
    HOMOGENEOUS_OVERRIDES,
    iter_straggler_nodes,
    node_device_names,
    with_uniform_device,
)
from rehearsal.simulator.planning.hardware.nvlink_domains import requested_nodes_per_domain
from rehearsal.simulator.planning.network.auto_algorithm import runs_library
from rehearsal.simulator.planning.network.node_placement import place_nodes
from rehearsal.simulator.planning.network.non_blocking_network import with_ideal_network
from rehearsal.simulator.planning.network.sites import one_site
from rehearsal.simulator.planning.network.worker_layout import WorkerLayout
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.tables.cluster import NIC_KEYS
from rehearsal.simulator.planning.variants import list_fixed_sizes
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction
from rehearsal.simulator.prediction.results.step_prediction import predict_step, simulate_job
from rehearsal.simulator.prediction.runs.step_time_noise import non_communication_time
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio

_INTRA_WORKER_SYNC_KEYS = {"algorithm", "overlap", "bucket"}


class WorkerStepPredictor(NamedTuple):
    """Predicts a worker's local step with a fixed engine, seed and calibration profile.

    `predict_run` handles a worker that is itself a group of Hogwild threads. `hash_seed` seeds
    ECMP for workers that are placed on the whole job's network.
    """

    engine: Engine
    seed: int
    profile: Profile | None
    predict_run: Callable[..., Prediction]
    hash_seed: int

    def __call__(self, placed_plan: PlacedWorkerPlan) -> Prediction:
        """Predict a worker's step."""
        engine, seed, profile, predict_run, _ = self
        plan = resolve_plan(placed_plan.plan, profile)
        if placed_plan.placement is None:
            predict = predict_run if plan.is_run else predict_step
            return predict(plan, engine=engine, seed=seed)
        job = build_job(plan, seed=seed, placement=placed_plan.placement)
        return simulate_job(job, engine, seed)


def build_placed_worker_plan(
    plan: ResolvedPlan,
    workers: WorkerLayout,
    predictor: WorkerStepPredictor,
    *,
    has_optimizer: bool,
) -> PlacedWorkerPlan:
    """Return the plan of a worker's local step, and where all workers run it.

    Args:
        has_optimizer: Whether workers run the plan's optimizer. Otherwise they only add their
            gradients to their parameters.
    """
    single_worker_plan = build_worker_plan(
        plan.source.replace(HOMOGENEOUS_OVERRIDES), workers, has_optimizer=has_optimizer
    )
    network = plan.cluster.network
    if workers.nodes_per_worker == 1 or network is None or network.topology == "switch":
        return PlacedWorkerPlan(single_worker_plan)
    profile = predictor.profile or plan.profile
    return place_workers(plan, single_worker_plan, profile, predictor.hash_seed)


def compute_node_slowdowns(
    job_plan: ResolvedPlan,
    placed_plan: PlacedWorkerPlan,
    step: Prediction,
    predict: WorkerStepPredictor,
) -> tuple[Ratio, ...]:
    """Return the factor on the compute time of `step` that gives each node's step time.

    `step` is the predicted step of the given worker plan. A node with another GPU takes as long as
    a cluster of them. A slowdown also stretches the host work and copies that `step` hides behind
    its messages, so it applies to the step on an ideal network.
    """
    cluster = job_plan.cluster
    device_names = node_device_names(cluster)
    steps = {cluster.device: step}
    for name in set(device_names).difference(steps):
        plan = placed_plan.plan
        if "fabric" not in cluster.model_fields_set:  # another GPU lacks a topology file's links
            plan = plan.replace({"cluster.fabric": None})
        other = PlacedWorkerPlan(with_uniform_device(plan, name))
        if placed_plan.placement is not None:  # its links depend on the GPU's slots and profile
            uniform = resolve_plan(with_uniform_device(job_plan.source, name), predict.profile)
            other = place_workers(uniform, other.plan, uniform.profile, predict.hash_seed)
        steps[name] = predict(other)
    delays = [steps[name].step_time_s - step.step_time_s for name in device_names]
    for straggler, nodes in iter_straggler_nodes(cluster):
        if straggler.slowdown == 1:
            continue
        name = straggler.device or cluster.device
        ideal_step = steps[name]
        if placed_plan.plan.cluster.network:
            plan = with_uniform_device(placed_plan.plan, name, ideal_step.plan)
            ideal_step = predict(PlacedWorkerPlan(with_ideal_network(plan)))
        for node in nodes:
            delays[node] += (straggler.slowdown - 1) * non_communication_time(ideal_step)
    compute_time = non_communication_time(step)
    return tuple(max(1 + delay / compute_time, 0.0) for delay in delays)


def build_worker_plan(plan: Plan, workers: WorkerLayout, *, has_optimizer: bool) -> Plan:
    """Derive the plan of one worker's local step from the plan of the whole job.

    Without `has_optimizer`, the worker uses plain SGD instead of the plan's optimizer.
    """
    num_workers = workers.num_workers
    sync = plan.synchronization
    overrides: dict[str, Any] = {
        **list_fixed_sizes(plan),
        "title": None,
        "cluster.nodes": workers.nodes_per_worker,
        "cluster.devices_per_node": plan.cluster.devices_per_node // workers.workers_per_node,
        "cluster.sites": None,
        "parallelism.data": None,
        "batch.global": plan.batch.global_ // (sync.portions or num_workers),
        "synchronization": sync.model_dump(include=_INTRA_WORKER_SYNC_KEYS, exclude_unset=True),
        "expect": None,
        "imported": None,
    }
    if workers.workers_per_node > 1:
        overrides["cluster.nvlink_domain"] = None
        if plan.cluster.topology_file:  # it has more GPUs than a worker, on one switch
            overrides |= {"cluster.topology_file": None, "cluster.fabric": plan.cluster.fabric}
    elif one_site(plan.cluster).has_graph and requested_nodes_per_domain(plan.cluster) > 1:
        # The graph that workers are placed on has no domains.
        overrides["cluster.nvlink_domain"] = plan.cluster.devices_per_node
    if plan.training.library:  # its default scheme could add servers to the worker
        overrides["synchronization"]["scheme"] = "all-reduce"
    if plan.cluster.read_rate is not None:
        overrides["cluster.read_rate"] = plan.cluster.read_rate / workers.workers_per_node
    if sync.spec.shares_memory:
        overrides |= {"cluster.devices_per_node": 1, "cluster.cores": 1}
    if sync.threads:
        overrides["synchronization"] = {"scheme": "hogwild"}
    network = plan.cluster.network
    if workers.nodes_per_worker == 1:
        overrides["cluster.network"] = None  # a single node needs no network
    elif network and network.topology != "switch":
        overrides["synchronization"] |= {"algorithm": sync.algorithm}
        overrides |= {
            f"cluster.network.{name}": None for name in network.model_fields_set - NIC_KEYS
        }
    if not has_optimizer:
        overrides["training.optimizer"] = "sgd"
    return plan.replace(overrides)


class PlacedWorkerPlan(NamedTuple):
    """The plan of one worker's local step, and the places of all workers if they share a graph."""

    plan: Plan
    placement: NetworkPlacement | None = None


def place_workers(
    plan: ResolvedPlan, worker_plan: Plan, profile: Profile, seed: int
) -> PlacedWorkerPlan:
    """Place all multi-node workers on the plan's network topology."""
    # A worker's own messages do not use the parameter servers' transport (gRPC).
    cluster = replace(plan.built_cluster, network=worker_plan.build_cluster().network)
    nodes = place_nodes(plan, profile)
    node_order: NodeOrder = plan.synchronization.ring_order
    if runs_library(plan):
        node_order = find_library_order(plan.cluster, node_order)
    placement = build_network_placement(plan.cluster, cluster, profile, seed, nodes)._replace(
        copies=tuple(range(0, plan.cluster.num_devices, worker_plan.cluster.num_devices)),
        node_order=node_order,
    )
    return PlacedWorkerPlan(worker_plan, placement)
