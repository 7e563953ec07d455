"""The registry of collective algorithms, keyed by pattern and algorithm name.

Message sizes follow NCCL's convention. The size is one rank's buffer for all-reduce, broadcast,
reduce and all-to-all, and the unsharded buffer for all-gather, reduce-scatter, gather and scatter.
It is one worker's parameters for push and pull, and one message for neighbour-exchange.
"""

from __future__ import annotations

from functools import partial

from rehearsal.simulator.algorithms.collectives import constraints
from rehearsal.simulator.algorithms.collectives.algorithm import (
    CollectiveAlgorithm,
    CollectivePattern,
)
from rehearsal.simulator.formulas import (
    all_reduces,
    exchanges,
    gather_scatter_broadcast,
)

_CENTRAL_SERVER_COST = partial(exchanges.server_exchange, num_servers=1)


def _all_reduce_algorithms() -> list[CollectiveAlgorithm]:
    all_reduce = partial(CollectiveAlgorithm, "all-reduce")
    return [
        all_reduce("ring", all_reduces.ring_all_reduce, "rings.all_reduce"),
        all_reduce(
            "bidirectional-ring", all_reduces.ring_all_reduce, "rings.bidirectional_all_reduce"
        ),
        all_reduce(
            "multi-ring",
            all_reduces.ring_all_reduce,
            "rings.multi_ring_all_reduce",
            validate=constraints.check_rings,
        ),
        all_reduce("tree", all_reduces.tree_all_reduce, "trees.all_reduce"),
        all_reduce(
            "double-binary-tree",
            all_reduces.double_tree_all_reduce,
            "pipelines.double_tree_all_reduce",
        ),
        all_reduce(
            "recursive-doubling", all_reduces.doubling_all_reduce, "doubling.doubling_all_reduce"
        ),
        all_reduce(
            "halving-doubling",
            all_reduces.halving_doubling_all_reduce,
            "doubling.halving_doubling_all_reduce",
        ),
        all_reduce(
            "hierarchical",
            all_reduces.two_level_all_reduce,
            "hierarchical.all_reduce",
            validate=constraints.check_full_nodes,
        ),
        all_reduce(
            "torus-2d",
            all_reduces.torus_all_reduce,
            "hierarchical.torus_all_reduce",
            validate=constraints.check_torus,
        ),
        all_reduce(
            "in-network",
            all_reduces.in_network_all_reduce,
            "pipelines.in_network_all_reduce",
            is_in_switch=True,
        ),
        all_reduce(
            "nvls-tree",
            all_reduces.nvls_tree_all_reduce,
            "pipelines.nvls_tree_all_reduce",
            validate=constraints.check_full_nodes,
            is_explicit_only=True,
        ),
        all_reduce(
            "parameter-server",
            exchanges.server_all_reduce,
            "servers.all_reduce",
            is_explicit_only=True,
        ),
        all_reduce(
            "sharded-servers",
            exchanges.sharded_all_reduce,
            "servers.sharded_all_reduce",
            is_explicit_only=True,
        ),
    ]


def _all_gather_and_reduce_scatter_algorithms() -> list[CollectiveAlgorithm]:
    reduce_scatter = partial(CollectiveAlgorithm, "reduce-scatter")
    all_gather = partial(CollectiveAlgorithm, "all-gather")
    doubling_cost = gather_scatter_broadcast.doubling_pass
    ring_cost = gather_scatter_broadcast.ring_pass
    check_rings = constraints.check_rings
    two_level = partial(
        CollectiveAlgorithm,
        name="hierarchical",
        formula=gather_scatter_broadcast.two_level_pass,
        validate=constraints.check_full_nodes,
        is_explicit_only=True,
    )
    return [
        reduce_scatter("ring", ring_cost, "rings.reduce_scatter"),
        reduce_scatter("bidirectional-ring", ring_cost, "rings.bidirectional_reduce_scatter"),
        reduce_scatter(
            "multi-ring", ring_cost, "rings.multi_ring_reduce_scatter", validate=check_rings
        ),
        reduce_scatter(
            "recursive-halving",
            doubling_cost,
            "doubling.halving_reduce_scatter",
            validate=constraints.check_power_of_two,
        ),
        reduce_scatter("pat", doubling_cost, "doubling.aggregated_reduce_scatter"),
        reduce_scatter(
            "direct", gather_scatter_broadcast.direct_pass, "exchange.direct_reduce_scatter"
        ),
        two_level("reduce-scatter", schedule_builder="hierarchical.reduce_scatter"),
        all_gather("ring", ring_cost, "rings.all_gather"),
        all_gather("bidirectional-ring", ring_cost, "rings.bidirectional_all_gather"),
        all_gather("multi-ring", ring_cost, "rings.multi_ring_all_gather", validate=check_rings),
        all_gather(
            "recursive-doubling",
            doubling_cost,
            "doubling.doubling_all_gather",
            validate=constraints.check_power_of_two,
        ),
        all_gather("pat", doubling_cost, "doubling.bruck_all_gather"),
        all_gather("bruck", doubling_cost, "doubling.bruck_all_gather"),
        all_gather("direct", gather_scatter_broadcast.direct_pass, "exchange.direct_all_gather"),
        two_level("all-gather", schedule_builder="hierarchical.all_gather"),
    ]


def _rooted_algorithms() -> list[CollectiveAlgorithm]:
    rooted_algorithm = partial(CollectiveAlgorithm, validate=constraints.check_root)
    return [
        rooted_algorithm(
            "broadcast", "binomial", gather_scatter_broadcast.binomial_tree, "trees.broadcast"
        ),
        rooted_algorithm(
            "broadcast",
            "chain",
            gather_scatter_broadcast.pipelined_chain,
            "pipelines.chain_broadcast",
        ),
        rooted_algorithm(
            "broadcast",
            "scatter-all-gather",
            gather_scatter_broadcast.scatter_all_gather,
            "trees.scatter_all_gather_broadcast",
        ),
        rooted_algorithm(
            "reduce", "binomial", gather_scatter_broadcast.binomial_tree, "trees.reduce"
        ),
        rooted_algorithm(
            "reduce", "chain", gather_scatter_broadcast.pipelined_chain, "pipelines.chain_reduce"
        ),
        rooted_algorithm(
            "gather", "direct", gather_scatter_broadcast.direct_gather, "trees.direct_gather"
        ),
        rooted_algorithm(
            "gather", "binomial", gather_scatter_broadcast.binomial_gather, "trees.gather"
        ),
        rooted_algorithm(
            "scatter", "direct", gather_scatter_broadcast.direct_gather, "trees.direct_scatter"
        ),
        rooted_algorithm(
            "scatter", "binomial", gather_scatter_broadcast.binomial_gather, "trees.scatter"
        ),
    ]


def _exchange_algorithms() -> list[CollectiveAlgorithm]:
    all_to_all = partial(CollectiveAlgorithm, "all-to-all")
    return [
        all_to_all("pairwise", exchanges.pairwise_all_to_all, "exchange.pairwise_all_to_all"),
        all_to_all("bruck", exchanges.bruck_all_to_all, "exchange.bruck_all_to_all"),
        all_to_all("direct", exchanges.direct_all_to_all, "exchange.direct_all_to_all"),
        all_to_all(
            "hierarchical",
            exchanges.two_level_all_to_all,
            "hierarchical.all_to_all",
            validate=constraints.check_full_nodes,
        ),
        CollectiveAlgorithm(
            "neighbour-exchange",
            "direct",
            exchanges.neighbour_exchange,
            "exchange.neighbour_exchange",
            validate=constraints.check_pairs,
        ),
        CollectiveAlgorithm(
            "barrier", "dissemination", exchanges.dissemination_barrier, "exchange.barrier"
        ),
    ]


def _parameter_server_algorithms() -> list[CollectiveAlgorithm]:
    sharded_algorithm = partial(CollectiveAlgorithm, validate=constraints.check_servers)
    return [
        CollectiveAlgorithm("push", "central", _CENTRAL_SERVER_COST, "servers.central_push"),
        CollectiveAlgorithm("pull", "central", _CENTRAL_SERVER_COST, "servers.central_pull"),
        sharded_algorithm("push", "sharded", exchanges.server_exchange, "servers.push"),
        sharded_algorithm("pull", "sharded", exchanges.server_exchange, "servers.pull"),
    ]


# The order matters: error messages list algorithms in it, and ties go to the first.
COLLECTIVE_ALGORITHMS: dict[tuple[CollectivePattern, str], CollectiveAlgorithm] = {
    (algorithm.pattern, algorithm.name): algorithm
    for algorithm in (
        *_all_reduce_algorithms(),
        *_all_gather_and_reduce_scatter_algorithms(),
        *_rooted_algorithms(),
        *_exchange_algorithms(),
        *_parameter_server_algorithms(),
    )
}
