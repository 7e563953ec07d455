"""Predict the local step of each worker as an ordinary, smaller plan.

On a topology graph, the steps of all multi-node workers are routed together, each on its own hosts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from rehearsal.simulator.engines.routing.ring_planning import NodeOrder
from rehearsal.simulator.engines.routing.workload_routing import (
    NetworkPlacement,
    build_network_placement,
    find_library_order,
)
from rehearsal.simulator.planning.hardware.node_devices import (
    NodeKind,
    format_node_kinds,
    with_equal_nodes,
    with_uniform_device,
)
from rehearsal.simulator.planning.hardware.nvlink_domains import requested_nodes_per_domain
from rehearsal.simulator.planning.network.auto_algorithm import runs_library
from rehearsal.simulator.planning.network.sites import one_site
from rehearsal.simulator.planning.network.worker_layout import WorkerLayout
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.cluster import NIC_KEYS
from rehearsal.simulator.planning.sections.reference_device import choose_reference_device
from rehearsal.simulator.planning.variants import list_fixed_sizes
from rehearsal.simulator.prediction.placement.node_placement import place_nodes
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.results.prediction import Engine, Prediction
from rehearsal.simulator.prediction.results.step_prediction import predict_step, simulate_job
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.topologies import catalogue
from rehearsal.units import Bytes

_INTRA_WORKER_SYNC_KEYS = {"algorithm", "overlap", "bucket"}


class WorkerStepPredictor(NamedTuple):
    """Predicts a worker's local step with a fixed engine, seed and calibration profile.

    `predict_steps` handles a worker that is itself a group of Hogwild threads. `hash_seed` seeds
    ECMP for workers that are placed on the whole job's network. `scheme_bytes` is as in
    `ResolvedPlan`.
    """

    engine: Engine
    seed: int
    profile: Profile | None
    predict_steps: Callable[..., Prediction]
    hash_seed: int
    scheme_bytes: Bytes = 0.0

    def __call__(self, placed_plan: PlacedWorkerPlan) -> Prediction:
        """Predict a worker's step."""
        engine, seed, profile, predict_steps, _, scheme_bytes = self
        plan = resolve_plan(placed_plan.plan, profile, scheme_bytes=scheme_bytes)
        if placed_plan.placement is None:
            predict = predict_step
            if plan.synchronization.spec.has_independent_workers:
                predict = predict_steps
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
        with_equal_nodes(plan.source), workers, has_optimizer=has_optimizer
    )
    network = plan.cluster.network
    if workers.nodes_per_worker == 1 or network is None or network.topology == "switch":
        return PlacedWorkerPlan(single_worker_plan)
    profile = predictor.profile or plan.profile
    return place_workers(plan, single_worker_plan, profile, predictor.hash_seed)


def move_worker_to_nodes(
    job_plan: ResolvedPlan,
    placed_plan: PlacedWorkerPlan,
    kinds: Sequence[NodeKind],
    predict: WorkerStepPredictor,
) -> PlacedWorkerPlan:
    """Return the plan of a worker whose nodes are of the given kinds."""
    cluster = job_plan.cluster
    own_device = catalogue.resolve_device_name(cluster.device)
    names = list(dict.fromkeys(kind.device for kind in kinds))
    device = choose_reference_device(names, cluster.profile)
    # A measured step and a topology file describe `cluster.device`; other types follow from it.
    if job_plan.device_step or (cluster.topology_file and len(names) > 1):
        device = own_device
    if device != own_device:
        plan = placed_plan.plan
        if "fabric" not in cluster.model_fields_set:  # another GPU lacks a topology file's links
            plan = plan.replace({"cluster.fabric": None})
        plan = with_uniform_device(plan, device)
        if placed_plan.placement is None:
            placed_plan = PlacedWorkerPlan(plan)
        else:  # its links depend on the GPU's slots and profile
            uniform = resolve_plan(with_uniform_device(job_plan.source, device), predict.profile)
            placed_plan = place_workers(uniform, plan, uniform.profile, predict.hash_seed)
    if set(kinds) == {NodeKind(device)}:
        return placed_plan
    plan = placed_plan.plan.replace({"cluster.stragglers": format_node_kinds(kinds)})
    return placed_plan._replace(plan=plan)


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
        "cluster.gpus_per_node": plan.cluster.gpus_per_node // workers.workers_per_node,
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
        overrides["cluster.nvlink_domain"] = plan.cluster.gpus_per_node
    if plan.training.library:  # its default scheme could add servers to the worker
        overrides["synchronization"]["scheme"] = "all-reduce"
    if plan.cluster.read_rate is not None:
        overrides["cluster.read_rate"] = plan.cluster.read_rate / workers.workers_per_node
    if sync.spec.shares_memory:
        overrides |= {"cluster.gpus_per_node": 1, "cluster.cores": 1}
    elif workers.workers_per_node > 1:  # the speed of a GPU can depend on the size of its node
        overrides["cluster.gpus"] = overrides["cluster.gpus_per_node"]
        overrides["cluster.gpus_per_node"] = plan.cluster.node_size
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
