"""Constraints of collective algorithms on the rank count and the options.

Each check returns an error message, or an empty string if the constraint holds.
"""

from __future__ import annotations

from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions, resolve_options


def check_nothing(_num_ranks: int, _options: CollectiveOptions) -> str:
    """Accept any rank count and options."""
    return ""


def check_power_of_two(num_ranks: int, _options: CollectiveOptions) -> str:
    """Check that the rank count is a power of two."""
    if num_ranks & (num_ranks - 1) == 0:
        return ""
    return f"takes a power of two of ranks, not {num_ranks}"


def check_root(num_ranks: int, options: CollectiveOptions) -> str:
    """Check that the root is a valid rank."""
    if 0 <= options.root < num_ranks:
        return ""
    return f"root {options.root} is none of {num_ranks} ranks"


def check_full_nodes(num_ranks: int, options: CollectiveOptions) -> str:
    """Check that the ranks per node divide the rank count."""
    return _check_divides(options.per_node, num_ranks, "per_node")


def check_torus(num_ranks: int, options: CollectiveOptions) -> str:
    """Check that the number of torus columns divides the rank count."""
    num_columns = resolve_options(["columns"], num_ranks, options)["columns"]
    return _check_divides(num_columns, num_ranks, "columns")


def check_rings(num_ranks: int, options: CollectiveOptions) -> str:
    """Check that every ring contains every rank exactly once."""
    if not options.orders and options.num_rings < 1:
        return f"takes at least one ring, not {options.num_rings}"
    for order in options.orders:
        if sorted(order) != list(range(num_ranks)):
            return f"order {order} does not have each of {num_ranks} ranks once"
    return ""


def check_servers(num_ranks: int, options: CollectiveOptions) -> str:
    """Check for at least one parameter server, and at most one per worker if colocated."""
    num_servers = resolve_options(["num_servers"], num_ranks, options)["num_servers"]
    if num_servers < 1:
        return f"takes at least one server, not {num_servers}"
    if options.is_colocated and num_servers > num_ranks:
        return f"{num_servers} servers do not fit on {num_ranks} workers"
    return ""


def check_pairs(num_ranks: int, options: CollectiveOptions) -> str:
    """Check that each sender-receiver pair consists of two different valid ranks."""
    for pair in options.pairs:
        if not all(0 <= rank < num_ranks for rank in pair) or pair[0] == pair[1]:
            return f"pair {pair} is not two of {num_ranks} ranks"
    return ""


def _check_divides(divisor: int, num_ranks: int, name: str) -> str:
    if divisor >= 1 and num_ranks % divisor == 0:
        return ""
    return f"{name} = {divisor} does not divide {num_ranks} ranks"
