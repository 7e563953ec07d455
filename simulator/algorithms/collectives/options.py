"""Tuning options of collective algorithms, and their defaults."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from math import isqrt
from typing import Any

from rehearsal.models.records import record
from rehearsal.simulator.formulas.scalar_or_array import where
from rehearsal.units import Bytes, Count


@record(kw_only=True)
class CollectiveOptions:
    """Options of collective algorithms; each algorithm uses only some.

    Attributes:
        root: Source or destination rank of a rooted collective.
        per_node: Ranks per node; ranks are numbered node by node.
        inter_node: What a hierarchical collective runs between the nodes; None for a ring.
        ranks_by_site: Replaces `per_node` in a hierarchical all-reduce over unequal sites.
        columns: Torus columns, ranks numbered row by row; None for the squarest torus.
        num_rings: Number of rings of multi-ring, unless `orders` is set.
        orders: Rank order of each ring of multi-ring.
        grain: Bandwidth-delay product, which sets the pipeline chunk size [B].
        num_servers: Shards of a parameter server; None for one per worker.
        is_colocated: Whether server j runs on worker j.
        pairs: Senders and receivers of a neighbour exchange. If empty, every rank sends to both of
            its neighbours on a ring.
    """

    root: int = 0
    per_node: int = 1
    inter_node: InterNodeAlgorithm | None = None
    ranks_by_site: tuple[int, ...] = ()
    columns: int | None = None
    num_rings: int = 2
    orders: tuple[tuple[int, ...], ...] = ()
    grain: Bytes = 131_072.0
    num_servers: int | None = None
    is_colocated: bool = False
    pairs: tuple[tuple[int, int], ...] = ()


InterNodeAlgorithm = tuple[str, CollectiveOptions]
DEFAULT_OPTIONS = CollectiveOptions()


def resolve_options(
    names: Iterable[str], num_ranks: Count, options: CollectiveOptions
) -> dict[str, Any]:
    """Return the named options as keyword arguments, with defaults filled in.

    A name is a field of `CollectiveOptions`, `mean_sends` or `max_sends`.
    """
    return {
        name: _OPTION_RESOLVERS[name](num_ranks, options)
        if name in _OPTION_RESOLVERS
        else getattr(options, name)
        for name in names
    }


def _num_columns(num_ranks: Count, options: CollectiveOptions) -> Count:
    """Return the torus columns: as set, or the largest divisor of n that is at most √n."""
    if options.columns is not None:
        return options.columns
    ranks = int(num_ranks)
    return next(divisor for divisor in range(isqrt(ranks), 0, -1) if ranks % divisor == 0)


def _num_servers(num_ranks: Count, options: CollectiveOptions) -> Count:
    return num_ranks if options.num_servers is None else options.num_servers


def _count_ring_neighbours(num_ranks: Count) -> Count:
    """Return the sends of a rank in the default exchange, which goes both ways around a ring."""
    return where(num_ranks > 1, 2, 0)


def _mean_sends_per_rank(num_ranks: Count, options: CollectiveOptions) -> Count:
    if options.pairs:
        return len(options.pairs) / num_ranks
    return _count_ring_neighbours(num_ranks)


def _max_sends_per_rank(num_ranks: Count, options: CollectiveOptions) -> Count:
    if not options.pairs:
        return _count_ring_neighbours(num_ranks)
    senders, receivers = zip(*options.pairs, strict=True)
    return max(*Counter(senders).values(), *Counter(receivers).values())


_OPTION_RESOLVERS: dict[str, Callable[[Count, CollectiveOptions], Count]] = {
    "columns": _num_columns,
    "num_servers": _num_servers,
    "mean_sends": _mean_sends_per_rank,
    "max_sends": _max_sends_per_rank,
}
