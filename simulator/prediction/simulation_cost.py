"""Reject valid plans that would take too long to simulate, before starting.

Identical layers, replicas and micro-batches are mostly simulated once. This module estimates, from
the plan alone, the CPU time and memory of the work that does grow with the job. Each cost constant
is the lowest measured with CPython 3.11 on a server core, report included, so a rejected plan is
certain to be slow.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.network.sites import count_sites, one_site
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.process.resource_limits import SimulationCost, check_limits
from rehearsal.units import Seconds

# The simulator's own CPU time [s] and memory [B].
_COST_PER_DDP_LAYER = 118e-6, 3.5e3
_COST_PER_ZERO3_LAYER = 230e-6, 5e3
_COST_PER_PUSHED_LAYER = 300e-6, 5e3
_COST_PER_SEARCHED_LAYER = 120e-6, 18e3
_COST_PER_STAGE = 60e-6, 6e3
_COST_PER_SPLIT_POINT = 0.3e-6, 30.0
_COST_PER_WORKER = 120e-6, 6e3
_COST_PER_SYNC_SERVER_ROUTE = 2e-6, 300.0
_COST_PER_ASYNC_SERVER_ROUTE = 0.3e-6, 60.0
_COST_PER_NEIGHBOR = 1.2e-6, 200.0
_COST_PER_SGP_WORKER_ROUND = 4e-6, 100.0

_TIME_PER_STAGE_AND_RANK: Seconds = 0.07e-6
_TIME_PER_RANDOM_STEP: Seconds = 1e-6  # per node
_STEP_TIME_PER_NODE_PAIR: Seconds = 0.5e-6  # on a random graph
_COLLECTIVE_TIME_PER_NODE_PAIR: Seconds = 0.3e-6
_MIN_PERIODS = 5  # warm-up plus measured periods


def check_simulation_cost(plan: Plan) -> None:
    """Check that a plan can be predicted within the CPU time and memory limits.

    Raises:
        TooExpensive: It cannot. The message suggests a cheaper request.
    """
    costs = (_layer_costs(plan), _stage_costs(plan), _worker_costs(plan), _server_route_costs(plan))
    check_limits(chain(*costs, _routing_costs(plan.cluster, _STEP_TIME_PER_NODE_PAIR)))


def check_routing_cost(cluster: ClusterSection) -> None:
    """Check that routing one collective on a cluster is within the simulator's CPU limit."""
    check_limits(_routing_costs(cluster, _COLLECTIVE_TIME_PER_NODE_PAIR))


def check_search_cost(plan: Plan) -> None:
    """Check that a parallelism search is within the simulator's CPU time and memory limits."""
    num_blocks = build_model(plan.model).num_blocks
    cause = f"a search keeps the costs of {num_blocks:,} layers for each layout"
    hint = "search with fewer layers"
    check_limits([_scaled_cost(num_blocks, _COST_PER_SEARCHED_LAYER, "model.layers", cause, hint)])


def _scaled_cost(
    count: int, unit_cost: tuple[float, float], key: str, cause: str, hint: str
) -> SimulationCost:
    return SimulationCost(count * unit_cost[0], key, cause, hint, count * unit_cost[1])


def _layer_costs(plan: Plan) -> Iterator[SimulationCost]:
    """Yield the simulator's cost of lowering data-parallel communication layer by layer."""
    parallelism = plan.parallelism
    sync = plan.synchronization
    is_by_layer = not sync.spec.has_independent_workers and (sync.overlap or parallelism.zero == 3)
    if parallelism.num_replicas == 1 or not is_by_layer:
        return
    num_blocks = build_model(plan.model).num_blocks
    unit_cost = _COST_PER_ZERO3_LAYER if parallelism.zero == 3 else _COST_PER_DDP_LAYER
    yield _scaled_cost(
        num_blocks,
        _COST_PER_PUSHED_LAYER if sync.spec.pushes_in_step else unit_cost,
        "model.layers",
        f"the DP communication of {num_blocks:,} layers is simulated layer by layer",
        "predict 1,024 and 2,048 layers and extrapolate linearly",
    )


def _stage_costs(plan: Plan) -> Iterator[SimulationCost]:
    """Yield the simulator's costs of lowering and balancing the pipeline stages."""
    parallelism = plan.parallelism
    num_stages = parallelism.num_stages
    if num_stages == 1:
        return
    plan_key = "virtual_stages" if parallelism.virtual_stages > parallelism.pipeline else "pipeline"
    yield _scaled_cost(
        num_stages,
        (_COST_PER_STAGE[0] + parallelism.pipeline * _TIME_PER_STAGE_AND_RANK, _COST_PER_STAGE[1]),
        f"parallelism.{plan_key}",
        f"each of {num_stages:,} pipeline stages is simulated separately",
        "use fewer stages",
    )
    if parallelism.balance == "time":
        num_blocks = build_model(plan.model).num_blocks
        yield _scaled_cost(
            (num_stages - 1) * (num_blocks - num_stages // 2),
            _COST_PER_SPLIT_POINT,
            "parallelism.balance",
            f"balancing tries each of {num_stages:,} stages at each of {num_blocks:,} layers",
            'use balance = "layers"',
        )


def _worker_costs(plan: Plan) -> Iterator[SimulationCost]:
    """Yield the costs of simulating each worker as a separate process."""
    if not plan.simulates_workers:
        return
    cluster = plan.cluster
    sync = plan.synchronization
    if sync.spec.has_independent_workers:
        num_workers = sync.workers or plan.parallelism.data
        plan_key = "synchronization.workers" if sync.workers else "cluster.nodes"
        cause = f"each of {num_workers:,} {sync.scheme} workers is simulated separately"
        hint = "group the GPUs into fewer workers with synchronization.workers"
        yield from _neighbor_costs(plan, num_workers)
    else:
        num_workers = cluster.nodes
        plan_key = "cluster.nodes"
        cause = f"each of {num_workers:,} uneven nodes is simulated separately"
        hint = "remove jitter, pauses and stragglers, or use fewer nodes"
    yield _scaled_cost(num_workers, _COST_PER_WORKER, plan_key, cause, hint)
    if sync.period > 1 and (cluster.jitter or cluster.pauses):
        yield SimulationCost(
            _MIN_PERIODS * sync.period * cluster.nodes * _TIME_PER_RANDOM_STEP,
            "synchronization.period",
            f"each of {sync.period:,} local steps has a random time on each of"
            f" {cluster.nodes:,} nodes",
            "remove jitter and pauses, which average out over a long period",
        )


def _neighbor_costs(plan: Plan, num_workers: int) -> Iterator[SimulationCost]:
    """Yield the simulator's cost of gossip SGD in which all workers are neighbours."""
    sync = plan.synchronization
    network = plan.cluster.network
    graph = network.topology if network and sync.neighbors == "topology" else sync.neighbors
    is_dense_sgp = sync.exchange == "sgp" and graph in {"complete", "full", "wheel"}
    if is_dense_sgp or (sync.exchange == "d-psgd" and graph in {"complete", "full"}):
        yield _scaled_cost(
            num_workers * (num_workers - 1),
            _COST_PER_SGP_WORKER_ROUND if is_dense_sgp else _COST_PER_NEIGHBOR,
            "synchronization.neighbors",
            f"the exchanges of {num_workers:,} workers are simulated pair by pair",
            'use neighbors = "exponential", or fewer workers',
        )


def _server_route_costs(plan: Plan) -> Iterator[SimulationCost]:
    """Yield the simulator's cost of routing every worker to every parameter server."""
    cluster = plan.cluster
    sync = plan.synchronization
    is_synchronous = sync.spec.pushes_in_step
    is_switch = cluster.network is None or cluster.network.topology == "switch"
    if is_switch and count_sites(cluster) == 1:
        return
    if is_synchronous or sync.has_central_servers:
        num_servers = sync.servers or cluster.nodes
        hint = "use fewer servers"
        if count_sites(cluster) == 1:
            hint += ', or topology = "switch"'
        yield _scaled_cost(
            cluster.nodes * num_servers,
            _COST_PER_SYNC_SERVER_ROUTE if is_synchronous else _COST_PER_ASYNC_SERVER_ROUTE,
            "synchronization.servers",
            f"{cluster.nodes:,} nodes need a route to each of {num_servers:,} servers",
            hint,
        )


def _routing_costs(cluster: ClusterSection, time_per_pair: Seconds) -> Iterator[SimulationCost]:
    """Yield the simulator's cost of finding routes from every node of a random topology."""
    network = cluster.network
    num_nodes = one_site(cluster).nodes
    if network is None:
        return
    if network.topology in {"random", "random-regular"}:
        yield SimulationCost(
            num_nodes * num_nodes * time_per_pair,
            "cluster.network.topology",
            f"routes on a random graph need a search from each of {num_nodes:,} nodes",
            'use "switch" or a regular topology such as "fat-tree"',
        )
