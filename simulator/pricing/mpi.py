"""The decision tables by which Open MPI and MPICH select collective algorithms.

Sources: open-mpi/ompi 8efebee7, ompi/mca/coll/tuned/coll_tuned_decision_fixed.c;
pmodels/mpich 0f75f277, maint/tuning/coll/mpir/generic.json.

Limits: an algorithm that is not implemented maps to one with about the same traffic and rounds.
Neighbour and pairwise exchanges map to a ring. Butterflies and an all-gather with a local sum map
to recursive doubling. K-nomial and binary trees map to a binomial tree.
"""

from __future__ import annotations

from rehearsal.simulator.cost_models.collectives.algorithm import CollectivePattern
from rehearsal.topologies.units import Bytes, Count, parse_quantity

SizeRules = tuple[tuple[str, str], ...]  # exclusive size limit and algorithm; the last has no limit

_ANY_SIZE = "any"
_DOUBLING, _HALVING, _TREE = "recursive-doubling", "halving-doubling", "tree"
_SCATTER_ALL_GATHER = "scatter-all-gather"

# Each rule applies to communicators with fewer ranks than its first entry.
_ALL_REDUCE_RULES: tuple[tuple[float, SizeRules], ...] = (
    (4, (("4 KiB", _DOUBLING), ("256 KiB", "ring"), (_ANY_SIZE, _HALVING))),
    (16, (("8 KiB", _DOUBLING), (_ANY_SIZE, _HALVING))),
    (32, (("4 KiB", _DOUBLING), (_ANY_SIZE, _HALVING))),
    (64, (("128 B", _DOUBLING), (_ANY_SIZE, _HALVING))),
    (128, (("256 KiB", _DOUBLING), (_ANY_SIZE, _HALVING))),
    (256, (("128 KiB", _TREE), ("256 KiB", _DOUBLING), (_ANY_SIZE, _HALVING))),
    (512, (("4 KiB", _TREE), (_ANY_SIZE, _HALVING))),
    (4096, (("2 KiB", _TREE), ("16 KiB", _DOUBLING), (_ANY_SIZE, _HALVING))),
    (float("inf"), (("2 KiB", _TREE), ("32 KiB", _DOUBLING), (_ANY_SIZE, _HALVING))),
)
_ONE_RANK_PER_NODE_RULES: tuple[tuple[float, SizeRules], ...] = (
    (8, ((_ANY_SIZE, _DOUBLING),)),
    (16, (("256 KiB", _DOUBLING), ("1 MiB", _HALVING), (_ANY_SIZE, _DOUBLING))),
    (32, (("32 KiB", _DOUBLING), ("128 KiB", _TREE), (_ANY_SIZE, _HALVING))),
    (65, (("128 KiB", _DOUBLING), (_ANY_SIZE, _HALVING))),
    *_ALL_REDUCE_RULES[4:],
)
_ALL_GATHER_RULES: tuple[tuple[float, SizeRules], ...] = (  # sizes are per rank
    (32, ((_ANY_SIZE, _DOUBLING),)),
    (64, (("1 KiB", _DOUBLING), (_ANY_SIZE, "ring"))),
    (256, (("512 B", _DOUBLING), (_ANY_SIZE, "ring"))),
    (1024, (("1 KiB", _DOUBLING), (_ANY_SIZE, "ring"))),
    (float("inf"), (("4 KiB", _DOUBLING), (_ANY_SIZE, "ring"))),
)
_REDUCE_SCATTER_RULES: tuple[tuple[float, SizeRules], ...] = (
    (4, ((_ANY_SIZE, "ring"),)),
    (32, (("256 KiB", "recursive-halving"), (_ANY_SIZE, "ring"))),
    (64, (("512 KiB", "recursive-halving"), (_ANY_SIZE, "ring"))),
    (float("inf"), ((_ANY_SIZE, "recursive-halving"),)),
)
_BROADCAST_RULES: tuple[tuple[float, SizeRules], ...] = (
    (8, (("1 MiB", "binomial"), (_ANY_SIZE, "chain"))),
    (16, ((_ANY_SIZE, "binomial"),)),
    (32, (("1 MiB", "binomial"), (_ANY_SIZE, _SCATTER_ALL_GATHER))),
    (1024, ((_ANY_SIZE, "binomial"),)),
    (float("inf"), (("512 KiB", "binomial"), (_ANY_SIZE, _SCATTER_ALL_GATHER))),
)
_NON_POWER_OF_TWO_VARIANTS = {"recursive-doubling": "bruck", "recursive-halving": "pat"}


def select_mpi_algorithm(
    library: str, pattern: CollectivePattern, size: Bytes, num_ranks: Count, num_nodes: Count
) -> str | None:
    """Return the algorithm that `open-mpi` or `mpich` selects, or None if unknown."""
    is_power_of_two = int(num_ranks) & (int(num_ranks) - 1) == 0
    if library == "mpich":
        name = _select_mpich(pattern, size, num_ranks, is_power_of_two=is_power_of_two)
    else:
        name = _select_open_mpi(pattern, size, num_ranks, num_nodes)
    # The all-reduce schedules handle any rank count themselves.
    if name is None or is_power_of_two or pattern == "all-reduce":
        return name
    return _NON_POWER_OF_TWO_VARIANTS.get(name, name)


def _select_open_mpi(
    pattern: CollectivePattern, size: Bytes, num_ranks: Count, num_nodes: Count
) -> str | None:
    match pattern:
        case "all-reduce":
            rules = _ONE_RANK_PER_NODE_RULES if num_nodes == num_ranks else _ALL_REDUCE_RULES
        case "all-gather":
            rules, size = _ALL_GATHER_RULES, size / num_ranks
        case "reduce-scatter":
            rules = _REDUCE_SCATTER_RULES
        case "broadcast":
            rules = _BROADCAST_RULES
        case _:
            return None
    return _lookup_by_size(size, next(rule for limit, rule in rules if num_ranks < limit))


def _select_mpich(
    pattern: CollectivePattern, size: Bytes, num_ranks: Count, *, is_power_of_two: bool
) -> str | None:
    match pattern:
        case "all-reduce":
            # Halving needs at least one 4 B element per rank.
            min_halving_size = max(parse_quantity("9 B", "B"), 4.0 * num_ranks)
            return _DOUBLING if size < min_halving_size else _HALVING
        case "all-gather":
            size_limit = "512 KiB" if is_power_of_two else "80 KiB"
            return _lookup_by_size(size, ((size_limit, _DOUBLING), (_ANY_SIZE, "ring")))
        case "reduce-scatter":
            return _lookup_by_size(size, (("512 KiB", "recursive-halving"), (_ANY_SIZE, "ring")))
        case "broadcast":
            is_small_group = num_ranks < 8
            return "binomial" if is_small_group else _lookup_by_size(size, _MPICH_BROADCAST_RULES)
        case _:
            return None


_MPICH_BROADCAST_RULES: SizeRules = (("12 KiB", "binomial"), (_ANY_SIZE, _SCATTER_ALL_GATHER))


def _lookup_by_size(size: Bytes, rules: SizeRules) -> str:
    """Return the algorithm of the first rule whose limit exceeds `size`."""
    names = (name for size_limit, name in rules[:-1] if size < parse_quantity(size_limit, "B"))
    return next(names, rules[-1][1])
