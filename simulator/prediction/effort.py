"""Refuses valid plans whose simulation would take too long, before it starts.

Most of a prediction is independent of the job's size, because equal layers, replicas
and micro-batches are simulated once. This module estimates the parts that are not, as
far as the plan alone tells; other modules check what only they know. Each rate is the
lowest that was measured for that part and its report, with CPython 3.11 on a server
core, so a refused plan is not a quick one.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.cluster import ClusterSection
from rehearsal.simulator.process.limits import Effort, check_limits
from rehearsal.topologies.units import Seconds

# CPU time [s] and memory [B] of each.
_REDUCED_LAYER = 118e-6, 3.5e3
_SHARDED_LAYER = 230e-6, 5e3
_PUSHED_LAYER = 300e-6, 5e3
_SEARCHED_LAYER = 120e-6, 18e3
_STAGE = 60e-6, 6e3
_BALANCED_CUT = 0.3e-6, 30.0
_WORKER = 120e-6, 6e3
_SERVER_ROUTE_IN_STEP = 2e-6, 300.0
_SERVER_ROUTE = 0.3e-6, 60.0
_NEIGHBOR = 1.2e-6, 200.0
_ROUND_PLACE = 4e-6, 100.0  # of a worker in a round of SGP

_PER_STAGE_AND_RANK: Seconds = 0.07e-6
_PER_RANDOM_STEP: Seconds = 1e-6  # of one node
_PER_PAIR_OF_STEP: Seconds = 0.5e-6  # of nodes of a random graph
_PER_PAIR_OF_COLLECTIVE: Seconds = 0.3e-6
_MIN_PERIODS = 5  # of a run: its warm-up and the measured ones


def check_effort(plan: Plan) -> None:
    """Check that a plan can be predicted within the limits on CPU time and memory.

    Raises:
        TooExpensive: it cannot; the message names a cheaper request.
    """
    parts = (_layers(plan), _stages(plan), _workers(plan), _servers(plan))
    check_limits(chain(*parts, _routes(plan.cluster, _PER_PAIR_OF_STEP)))


def check_routing_effort(cluster: ClusterSection) -> None:
    """Like `check_effort`, for one collective on a cluster's network."""
    check_limits(_routes(cluster, _PER_PAIR_OF_COLLECTIVE))


def check_search_effort(plan: Plan) -> None:
    """Like `check_effort`, for the tables of layer costs that a search builds."""
    blocks = plan.build_model().num_blocks
    cause = f"a search keeps the costs of {blocks:,} layers for each layout"
    remedy = "search with fewer layers"
    check_limits([_effort(blocks, _SEARCHED_LAYER, "model.layers", cause, remedy)])


def _effort(count: int, rates: tuple[float, float], key: str, cause: str, remedy: str) -> Effort:
    return Effort(count * rates[0], key, cause, remedy, count * rates[1])


def _layers(plan: Plan) -> Iterator[Effort]:
    """Gradient buckets and sharded parameters, which are lowered layer by layer."""
    mesh, keys = plan.parallelism, plan.synchronization
    is_by_layer = not keys.spec.is_relaxed and (keys.overlap or mesh.zero == 3)
    if mesh.replicas == 1 or not is_by_layer:
        return
    blocks = plan.build_model().num_blocks
    rates = _SHARDED_LAYER if mesh.zero == 3 else _REDUCED_LAYER
    yield _effort(
        blocks,
        _PUSHED_LAYER if keys.spec.pushes_in_step else rates,
        "model.layers",
        f"the DP communication of {blocks:,} layers is simulated layer by layer",
        "predict 1,024 and 2,048 layers and extrapolate linearly",
    )


def _stages(plan: Plan) -> Iterator[Effort]:
    """Pipeline stages, each of which is lowered by itself."""
    mesh = plan.parallelism
    count = mesh.num_stages
    if count == 1:
        return
    key = "virtual_stages" if mesh.virtual_stages > mesh.pipeline else "pipeline"
    yield _effort(
        count,
        (_STAGE[0] + mesh.pipeline * _PER_STAGE_AND_RANK, _STAGE[1]),
        f"parallelism.{key}",
        f"each of {count:,} pipeline stages is simulated separately",
        "use fewer stages",
    )
    if mesh.balance == "time":
        blocks = plan.build_model().num_blocks
        yield _effort(
            (count - 1) * (blocks - count // 2),
            _BALANCED_CUT,
            "parallelism.balance",
            f"balancing tries each of {count:,} stages at each of {blocks:,} layers",
            'use balance = "layers"',
        )


def _workers(plan: Plan) -> Iterator[Effort]:
    """Workers that run out of lockstep, each of which is a process of its own."""
    if not plan.is_run:
        return
    cluster, keys = plan.cluster, plan.synchronization
    if keys.spec.is_relaxed:
        count = keys.workers or plan.parallelism.data
        key = "synchronization.workers" if keys.workers else "cluster.nodes"
        cause = f"each of {count:,} {keys.scheme} workers is simulated separately"
        remedy = "group the GPUs into fewer workers with synchronization.workers"
        yield from _neighbors(plan, count)
    else:
        count, key = cluster.nodes, "cluster.nodes"
        cause = f"each of {count:,} uneven nodes is simulated separately"
        remedy = "remove jitter, pauses and stragglers, or use fewer nodes"
    yield _effort(count, _WORKER, key, cause, remedy)
    if keys.period > 1 and (cluster.jitter or cluster.pauses):
        yield Effort(
            _MIN_PERIODS * keys.period * cluster.nodes * _PER_RANDOM_STEP,
            "synchronization.period",
            f"each of {keys.period:,} local steps has a random time on each of"
            f" {cluster.nodes:,} nodes",
            "remove jitter and pauses, which average out over a long period",
        )


def _neighbors(plan: Plan, count: int) -> Iterator[Effort]:
    """Gossip in which a worker has all others as neighbours."""
    keys = plan.synchronization
    is_in_rounds = keys.exchange == "sgp" and keys.neighbors in {"complete", "wheel"}
    if is_in_rounds or (keys.exchange == "d-psgd" and keys.neighbors == "complete"):
        yield _effort(
            count * (count - 1),
            _ROUND_PLACE if is_in_rounds else _NEIGHBOR,
            "synchronization.neighbors",
            f"the exchanges of {count:,} workers are simulated pair by pair",
            'use neighbors = "exponential", or fewer workers',
        )


def _servers(plan: Plan) -> Iterator[Effort]:
    """Routes between every worker and every parameter server on a graph."""
    cluster, keys = plan.cluster, plan.synchronization
    is_in_step = keys.spec.pushes_in_step
    if cluster.network is None or cluster.network.topology == "switch":
        return
    if is_in_step or keys.has_central_servers:
        servers = keys.servers or cluster.nodes
        yield _effort(
            cluster.nodes * servers,
            _SERVER_ROUTE_IN_STEP if is_in_step else _SERVER_ROUTE,
            "synchronization.servers",
            f"{cluster.nodes:,} nodes need a route to each of {servers:,} servers",
            'use fewer servers, or topology = "switch"',
        )


def _routes(cluster: ClusterSection, per_pair: Seconds) -> Iterator[Effort]:
    """Routes that take a search of the whole graph from every node."""
    network, nodes = cluster.network, cluster.nodes
    if network is None:
        return
    if network.topology in {"random", "random-regular"}:
        yield Effort(
            nodes * nodes * per_pair,
            "cluster.network.topology",
            f"routes on a random graph need a search from each of {nodes:,} nodes",
            'use "switch" or a regular topology such as "fat-tree"',
        )
