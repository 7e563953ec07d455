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

from rehearsal.simulator.engines.mapping.rings import NodeOrder
from rehearsal.simulator.engines.mapping.routing import NetworkPlacement, build_network_placement
from rehearsal.simulator.engines.network import Router
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.planning.node_devices import (
    HOMOGENEOUS_OVERRIDES,
    iter_straggler_nodes,
    node_device_names,
    with_uniform_device,
)
from rehearsal.simulator.planning.nvlink_domains import requested_nodes_per_domain
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.planning.workers import WorkerLayout
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction
from rehearsal.simulator.prediction.results.step_prediction import predict_step, simulate_job
from rehearsal.simulator.prediction.runs.step_times import non_communication_time
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.topologies.cluster_graph import ClusterGraph
from rehearsal.topologies.graphs.network import PartitionError
from rehearsal.topologies.graphs.routed_network import RoutedNetwork, compute_link_loads
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.units import Ratio

_INTRA_WORKER_SYNC_KEYS = {"algorithm", "overlap", "bucket"}
_NIC_KEYS = frozenset({"link", "adapters_per_node", "bandwidth", "latency"})

_LOAD_ROUNDING_DIGITS = 9  # hides the order of summation


class WorkerStepPredictor(NamedTuple):
    """The options with which a worker's step is predicted. See `simulate`.

    `predict_run` handles a worker that is itself a group of Hogwild threads.
    """

    engine: Engine
    seed: int
    profile: Profile | None
    predict_run: Callable[..., Prediction]

    def __call__(self, step_spec: WorkerStepSpec) -> Prediction:
        """Predict a worker's step."""
        engine, seed, profile, predict_run = self
        plan = resolve_plan(step_spec.plan, profile)
        if step_spec.placement is None:
            predict = predict_run if plan.is_run else predict_step
            return predict(plan, engine=engine, seed=seed)
        job = build_job(plan, seed=seed, placement=step_spec.placement)
        return simulate_job(job, engine, seed)


def synchronous_step_specs(plan: ResolvedPlan) -> list[WorkerStepSpec]:
    """Return one step spec per node for a job in which all nodes step together."""
    return [WorkerStepSpec(plan.source.replace(HOMOGENEOUS_OVERRIDES))] * plan.cluster.nodes


def independent_step_specs(
    plan: ResolvedPlan,
    workers: WorkerLayout,
    predictor: WorkerStepPredictor,
    *,
    has_optimizer: bool,
) -> list[WorkerStepSpec]:
    """Return each worker's step spec. Identical workers share one object.

    Args:
        has_optimizer: Whether workers run the plan's optimizer. Otherwise they only add their
            gradients to their parameters.
    """
    single_worker_plan = build_worker_plan(
        plan.source.replace(HOMOGENEOUS_OVERRIDES), workers, has_optimizer=has_optimizer
    )
    network = plan.cluster.network
    if workers.nodes_per_worker == 1 or network is None or network.topology == "switch":
        return [WorkerStepSpec(single_worker_plan)] * workers.num_workers
    profile = predictor.profile or plan.profile
    return place_workers(plan, single_worker_plan, profile, predictor.seed)


def compute_node_slowdowns(
    cluster: ClusterSection,
    step_spec: WorkerStepSpec,
    step: Prediction,
    predict: WorkerStepPredictor,
) -> tuple[Ratio, ...]:
    """Return each node's compute time relative to a node with the default device.

    `step` is the prediction of `step_spec`.
    """
    device_names = node_device_names(cluster)
    slowdown_by_device = {cluster.device: 1.0}
    for name in set(device_names).difference(slowdown_by_device):
        other_step = predict(replace(step_spec, plan=with_uniform_device(step_spec.plan, name)))
        slowdown_by_device[name] = non_communication_time(other_step) / non_communication_time(step)
    node_slowdowns = [slowdown_by_device[name] for name in device_names]
    for straggler, nodes in iter_straggler_nodes(cluster):
        for node in nodes:
            node_slowdowns[node] = straggler.slowdown * slowdown_by_device[device_names[node]]
    return tuple(node_slowdowns)


def apply_memory_settings(
    step_specs: list[WorkerStepSpec], mixed_plan: Plan
) -> list[WorkerStepSpec]:
    """Apply the memory settings chosen for heterogeneous nodes to all step specs."""
    name = mixed_plan.cluster.device
    updated = {
        step_spec: replace(
            step_spec, plan=with_uniform_device(step_spec.plan, name, reference_plan=mixed_plan)
        )
        for step_spec in set(step_specs)
    }
    return [updated[step_spec] for step_spec in step_specs]


def build_worker_plan(plan: Plan, workers: WorkerLayout, *, has_optimizer: bool) -> Plan:
    """Derive the plan of one worker's local step from the plan of the whole job.

    See `independent_step_specs` for `has_optimizer`.
    """
    num_workers, sync = workers.num_workers, plan.synchronization
    changes: dict[str, Any] = {
        "title": None,
        "cluster.nodes": workers.nodes_per_worker,
        "cluster.devices_per_node": plan.cluster.devices_per_node // workers.workers_per_node,
        "parallelism.data": None,
        "batch.global": plan.batch.global_ // (sync.portions or num_workers),
        "synchronization": sync.model_dump(include=_INTRA_WORKER_SYNC_KEYS, exclude_unset=True),
        "expect": None,
    }
    if workers.workers_per_node > 1:
        changes["cluster.nvlink_domain"] = None
    elif plan.cluster.has_graph and requested_nodes_per_domain(plan.cluster) > 1:
        # The graph that workers are placed on has no domains.
        changes["cluster.nvlink_domain"] = plan.cluster.devices_per_node
    if plan.training.library:  # its default scheme could add servers to the worker
        changes["synchronization"]["scheme"] = "all-reduce"
    if plan.cluster.read_rate is not None:
        changes["cluster.read_rate"] = plan.cluster.read_rate / workers.workers_per_node
    if sync.spec.shares_memory:
        changes |= {"cluster.devices_per_node": 1, "cluster.cores": 1}
    if sync.threads:
        changes["synchronization"] = {"scheme": "hogwild"}
    network = plan.cluster.network
    if workers.nodes_per_worker == 1:
        changes["cluster.network"] = None  # a single node needs no network
    elif network and network.topology != "switch":
        changes["synchronization"] |= {"algorithm": sync.algorithm}
        changes |= {
            f"cluster.network.{name}": None for name in network.model_fields_set - _NIC_KEYS
        }
    if not has_optimizer:
        changes["training.optimizer"] = "sgd"
    return plan.replace(changes)


@dataclass(frozen=True, slots=True, eq=False)
class WorkerStepSpec:
    """The plan of one worker's local step, and its location if it shares a network."""

    plan: Plan
    placement: NetworkPlacement | None = None


def place_workers(
    plan: ResolvedPlan, single_worker_plan: Plan, profile: Profile, seed: int
) -> list[WorkerStepSpec]:
    """Place each multi-node worker on its hosts of the plan's topology graph.

    Workers whose hosts are connected identically share one step spec.

    Raises:
        Infeasible: Failed links separate the hosts of a worker.
    """
    # A worker's own messages do not use the parameter servers' transport (gRPC).
    cluster = replace(plan.built_cluster, network=single_worker_plan.build_cluster().network)
    cluster_placement = build_network_placement(plan.cluster, cluster, profile, seed)
    spec_by_topology: dict[tuple[NodeOrder, bytes], WorkerStepSpec] = {}
    step_specs = []
    for first_node in range(0, cluster.num_nodes, single_worker_plan.cluster.nodes):
        nodes = range(first_node, first_node + single_worker_plan.cluster.nodes)
        order = plan.synchronization.ring_order
        if not isinstance(order, str):
            order = tuple(node - first_node for node in order if node in nodes)
        router = cluster_placement.router
        key = order, _topology_fingerprint(router, nodes, cluster.devices_per_node)
        if key not in spec_by_topology:
            worker_plan = single_worker_plan.replace({"synchronization.ring_order": order})
            first_device = first_node * cluster.devices_per_node
            placement = cluster_placement._replace(first_device=first_device)
            spec_by_topology[key] = WorkerStepSpec(worker_plan, placement)
        step_specs.append(spec_by_topology[key])
    return step_specs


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
