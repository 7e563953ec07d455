"""Predict the local step of each worker as an ordinary, smaller plan.

On a topology graph, a multi-node worker is placed on its own hosts. Workers whose hosts are
connected differently have different step times.

Limits: a worker's internal messages do not contend with other workers' traffic.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from rehearsal.simulator.engines.mapping.ring_planning import NodeOrder
from rehearsal.simulator.engines.mapping.workload_routing import (
    NetworkPlacement,
    build_network_placement,
)
from rehearsal.simulator.engines.network import Router
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.planning.node_devices import (
    HOMOGENEOUS_OVERRIDES,
    iter_straggler_nodes,
    node_device_names,
    with_uniform_device,
)
from rehearsal.simulator.planning.non_blocking_network import with_ideal_network
from rehearsal.simulator.planning.nvlink_domains import requested_nodes_per_domain
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sites import one_site
from rehearsal.simulator.planning.tables.cluster import NIC_KEYS
from rehearsal.simulator.planning.worker_layout import WorkerLayout
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction
from rehearsal.simulator.prediction.results.step_prediction import predict_step, simulate_job
from rehearsal.simulator.prediction.runs.step_time_noise import non_communication_time
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.network import PartitionError
from rehearsal.topologies.graphs.routed_network import RoutedNetwork, compute_link_loads
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio

_INTRA_WORKER_SYNC_KEYS = {"algorithm", "overlap", "bucket"}

_LOAD_ROUNDING_DIGITS = 9  # hides the order of summation


class WorkerStepPredictor(NamedTuple):
    """Predicts a worker's local step with a fixed engine, seed and calibration profile.

    `predict_run` handles a worker that is itself a group of Hogwild threads.
    """

    engine: Engine
    seed: int
    profile: Profile | None
    predict_run: Callable[..., Prediction]

    def __call__(self, placed_plan: PlacedWorkerPlan) -> Prediction:
        """Predict a worker's step."""
        engine, seed, profile, predict_run = self
        plan = resolve_plan(placed_plan.plan, profile)
        if placed_plan.placement is None:
            predict = predict_run if plan.is_run else predict_step
            return predict(plan, engine=engine, seed=seed)
        job = build_job(plan, seed=seed, placement=placed_plan.placement)
        return simulate_job(job, engine, seed)


def independent_worker_plans(
    plan: ResolvedPlan,
    workers: WorkerLayout,
    predictor: WorkerStepPredictor,
    *,
    has_optimizer: bool,
) -> list[PlacedWorkerPlan]:
    """Return each worker's own plan and placement. Identical workers share one object.

    Args:
        has_optimizer: Whether workers run the plan's optimizer. Otherwise they only add their
            gradients to their parameters.
    """
    single_worker_plan = build_worker_plan(
        plan.source.replace(HOMOGENEOUS_OVERRIDES), workers, has_optimizer=has_optimizer
    )
    network = plan.cluster.network
    if workers.nodes_per_worker == 1 or network is None or network.topology == "switch":
        return [PlacedWorkerPlan(single_worker_plan)] * workers.num_workers
    profile = predictor.profile or plan.profile
    return place_workers(plan, single_worker_plan, profile, predictor.seed)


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
            other = place_workers(uniform, other.plan, uniform.profile, predict.seed)[0]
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


def apply_memory_settings(
    placed_plans: list[PlacedWorkerPlan], mixed_plan: Plan
) -> list[PlacedWorkerPlan]:
    """Apply the memory settings chosen for heterogeneous nodes to every worker's plan."""
    name = mixed_plan.cluster.device
    updated = {
        placed_plan: replace(
            placed_plan, plan=with_uniform_device(placed_plan.plan, name, reference_plan=mixed_plan)
        )
        for placed_plan in set(placed_plans)
    }
    return [updated[placed_plan] for placed_plan in placed_plans]


def build_worker_plan(plan: Plan, workers: WorkerLayout, *, has_optimizer: bool) -> Plan:
    """Derive the plan of one worker's local step from the plan of the whole job.

    Without `has_optimizer`, the worker uses plain SGD instead of the plan's optimizer.
    """
    num_workers, sync = workers.num_workers, plan.synchronization
    overrides: dict[str, Any] = {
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


@dataclass(frozen=True, slots=True, eq=False)
class PlacedWorkerPlan:
    """The plan of one worker's local step, and its location if it shares a network."""

    plan: Plan
    placement: NetworkPlacement | None = None


def place_workers(
    plan: ResolvedPlan, single_worker_plan: Plan, profile: Profile, seed: int
) -> list[PlacedWorkerPlan]:
    """Place each multi-node worker on its hosts of the plan's network topology.

    Workers whose hosts are connected identically share one object.

    Raises:
        Infeasible: Failed links separate the hosts of a worker.
    """
    # A worker's own messages do not use the parameter servers' transport (gRPC).
    cluster = replace(plan.built_cluster, network=single_worker_plan.build_cluster().network)
    cluster_placement = build_network_placement(plan.cluster, cluster, profile, seed)
    plan_by_topology: dict[tuple[NodeOrder, bytes], PlacedWorkerPlan] = {}
    placed_plans = []
    for first_node in range(0, cluster.num_nodes, single_worker_plan.cluster.nodes):
        nodes = range(first_node, first_node + single_worker_plan.cluster.nodes)
        ring_order = plan.synchronization.ring_order
        if not isinstance(ring_order, str):
            ring_order = tuple(node - first_node for node in ring_order if node in nodes)
        router = cluster_placement.router
        topology_key = ring_order, _topology_fingerprint(router, nodes, cluster.devices_per_node)
        if topology_key not in plan_by_topology:
            worker_plan = single_worker_plan.replace({"synchronization.ring_order": ring_order})
            first_device = first_node * cluster.devices_per_node
            placement = cluster_placement._replace(first_device=first_device)
            plan_by_topology[topology_key] = PlacedWorkerPlan(worker_plan, placement)
        placed_plans.append(plan_by_topology[topology_key])
    return placed_plans


def _topology_fingerprint(router: Router, nodes: range, devices_per_node: int) -> bytes:
    """Return a fingerprint of the links between some nodes, ignoring link indices.

    Every host pair sends a distinct random amount, so a link's load identifies the pairs that share
    it.
    """
    hosts = np.arange(nodes.start, nodes.stop)
    if isinstance(router, ClusterGraph):
        router = router.inter_node
    else:  # its hosts are devices
        hosts = np.arange(nodes.start * devices_per_node, nodes.stop * devices_per_node)
    assert isinstance(router, RoutedNetwork)
    endpoints = np.stack(np.meshgrid(hosts, hosts), -1).reshape(-1, 2)
    amounts = np.random.default_rng(0).random(len(endpoints))
    try:
        load = compute_link_loads(router, endpoints, amounts)
    except PartitionError as error:
        raise Infeasible(str(error)) from None
    network = router.network
    link_table = np.stack([load.round(_LOAD_ROUNDING_DIGITS), network.bandwidth, network.latency])
    used_links = link_table[:, load > 0]
    # Sorting removes the dependence on link indices.
    return used_links[:, np.lexsort(used_links)].tobytes()
