"""Which algorithm does an MPI library run? It looks sizes and ranks up in a table.

Sources: open-mpi/ompi 8efebee7, ompi/mca/coll/tuned/coll_tuned_decision_fixed.c;
pmodels/mpich 0f75f277, maint/tuning/coll/mpir/generic.json.

Limits: what has no row here has one that sends as much in as many rounds, or nearly: a
ring for exchanges between neighbours and for pairs, doubling for butterflies and for a
gather that all ranks then sum, a binomial tree for k-nomial and binary ones.
"""

from __future__ import annotations

from rehearsal.simulator.cost_models.collectives.algorithm import Pattern
from rehearsal.topologies.units import Bytes, Count, parse_quantity

Sizes = tuple[tuple[str, str], ...]
"""Algorithms, each up to the size that is too large for it; the last for all others."""

_ANY = "any"
_DOUBLING, _HALVING, _TREE = "recursive-doubling", "halving-doubling", "tree"
_PARTS = "scatter-all-gather"

# Of communicators with fewer ranks than the number says; the last of all others.
_SHARED: tuple[tuple[float, Sizes], ...] = (
    (4, (("4 KiB", _DOUBLING), ("256 KiB", "ring"), (_ANY, _HALVING))),
    (16, (("8 KiB", _DOUBLING), (_ANY, _HALVING))),
    (32, (("4 KiB", _DOUBLING), (_ANY, _HALVING))),
    (64, (("128 B", _DOUBLING), (_ANY, _HALVING))),
    (128, (("256 KiB", _DOUBLING), (_ANY, _HALVING))),
    (256, (("128 KiB", _TREE), ("256 KiB", _DOUBLING), (_ANY, _HALVING))),
    (512, (("4 KiB", _TREE), (_ANY, _HALVING))),
    (4096, (("2 KiB", _TREE), ("16 KiB", _DOUBLING), (_ANY, _HALVING))),
    (float("inf"), (("2 KiB", _TREE), ("32 KiB", _DOUBLING), (_ANY, _HALVING))),
)
_APART: tuple[tuple[float, Sizes], ...] = (  # where each rank has a node of its own
    (8, ((_ANY, _DOUBLING),)),
    (16, (("256 KiB", _DOUBLING), ("1 MiB", _HALVING), (_ANY, _DOUBLING))),
    (32, (("32 KiB", _DOUBLING), ("128 KiB", _TREE), (_ANY, _HALVING))),
    (65, (("128 KiB", _DOUBLING), (_ANY, _HALVING))),
    *_SHARED[4:],
)
_GATHERS: tuple[tuple[float, Sizes], ...] = (  # by the bytes of a rank
    (32, ((_ANY, _DOUBLING),)),
    (64, (("1 KiB", _DOUBLING), (_ANY, "ring"))),
    (256, (("512 B", _DOUBLING), (_ANY, "ring"))),
    (1024, (("1 KiB", _DOUBLING), (_ANY, "ring"))),
    (float("inf"), (("4 KiB", _DOUBLING), (_ANY, "ring"))),
)
_SCATTERS: tuple[tuple[float, Sizes], ...] = (
    (4, ((_ANY, "ring"),)),
    (32, (("256 KiB", "recursive-halving"), (_ANY, "ring"))),
    (64, (("512 KiB", "recursive-halving"), (_ANY, "ring"))),
    (float("inf"), ((_ANY, "recursive-halving"),)),
)
_BROADCASTS: tuple[tuple[float, Sizes], ...] = (
    (8, (("1 MiB", "binomial"), (_ANY, "chain"))),
    (16, ((_ANY, "binomial"),)),
    (32, (("1 MiB", "binomial"), (_ANY, _PARTS))),
    (1024, ((_ANY, "binomial"),)),
    (float("inf"), (("512 KiB", "binomial"), (_ANY, _PARTS))),
)
_FOR_ANY_NUMBER = {"recursive-doubling": "bruck", "recursive-halving": "pat"}


def mpi_algorithm(
    library: str, pattern: Pattern, size: Bytes, num_ranks: Count, num_nodes: Count
) -> str | None:
    """Algorithm of a collective; None where no rule is known.

    Args:
        library: `open-mpi` or `mpich`.
        pattern: what it does.
        size: in NCCL's convention for the pattern [B].
        num_ranks: n [1].
        num_nodes: that have them [1].
    """
    is_power = int(num_ranks) & (int(num_ranks) - 1) == 0
    if library == "mpich":
        name = _of_mpich(pattern, size, num_ranks, is_power=is_power)
    else:
        name = _of_open_mpi(pattern, size, num_ranks, num_nodes)
    if name is None or is_power or pattern == "all-reduce":
        return name
    return _FOR_ANY_NUMBER.get(name, name)


def _of_open_mpi(pattern: Pattern, size: Bytes, num_ranks: Count, num_nodes: Count) -> str | None:
    match pattern:
        case "all-reduce":
            rules = _APART if num_nodes == num_ranks else _SHARED
        case "all-gather":
            rules, size = _GATHERS, size / num_ranks
        case "reduce-scatter":
            rules = _SCATTERS
        case "broadcast":
            rules = _BROADCASTS
        case _:
            return None
    sizes = next(sizes for ranks, sizes in rules if num_ranks < ranks)
    return _up_to(size, sizes)


def _of_mpich(pattern: Pattern, size: Bytes, num_ranks: Count, *, is_power: bool) -> str | None:
    match pattern:
        case "all-reduce":
            # Every rank needs a number, of 4 B, to sum by itself.
            least = max(parse_quantity("9 B", "B"), 4.0 * num_ranks)
            return _DOUBLING if size < least else _HALVING
        case "all-gather":
            most = "512 KiB" if is_power else "80 KiB"
            return _up_to(size, ((most, _DOUBLING), (_ANY, "ring")))
        case "reduce-scatter":
            return _up_to(size, (("512 KiB", "recursive-halving"), (_ANY, "ring")))
        case "broadcast":
            is_few = num_ranks < 8
            return "binomial" if is_few else _up_to(size, _MPICH_BROADCASTS)
        case _:
            return None


_MPICH_BROADCASTS: Sizes = (("12 KiB", "binomial"), (_ANY, _PARTS))


def _up_to(size: Bytes, sizes: Sizes) -> str:
    """Algorithm of the first size that is larger."""
    return next(
        (name for most, name in sizes[:-1] if size < parse_quantity(most, "B")), sizes[-1][1]
    )
