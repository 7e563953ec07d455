"""What RCCL, AMD's fork of NCCL, expects of an algorithm: it runs the least.

    t = λ + S / (w f(S) B)

λ is NCCL's with other latencies. The rates w and f were set so that the library chooses
well, and are no times: by them long rings between nodes take ten times as long as they
do. So choices follow from this, and their times from what NCCL expects.

Source: ROCm/rocm-systems 0065b2aa, projects/rccl/src/graph/tuning.cc: the tables that
it names for gfx90a, gfx942 and gfx950.

Limits: hosts have AMD's processors, and adapters are not AMD's own. Protocols, which
RCCL takes from the size between nodes, are those of the least time. Direct all-reduces
over xGMI, which its newest code has for some sizes, are left out.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import floor, log2
from typing import Literal, NamedTuple, get_args

from rehearsal.simulator.cost_models.collectives.algorithm import Pattern
from rehearsal.simulator.pricing.nccl.constants import MICROSECOND, NEVER, POSTING
from rehearsal.simulator.pricing.nccl.model import PASSES, Communicator
from rehearsal.topologies.units import Bytes, Ratio, Seconds

Architecture = Literal["cdna-2", "cdna-3", "cdna-4"]

AMD: dict[str, Architecture] = {each: each for each in get_args(Architecture)}
AMD["cdna"] = "cdna-3"
"""Architectures by what data sheets call them."""

_FIRST: Bytes = 64.0  # that f begins with; each next share is for twice as much
_BASES = (12, 12, 17)  # latencies of LL, LL128 and Simple, whatever the steps [us]
_POSTING = (2, 2, 6)  # the same of messages to the network, over Intel's hosts [1]


class Steps(NamedTuple):
    """Constants of rings or trees, each for LL, LL128 and Simple.

    Fields:
        inside, between: latency of a step in a node, and between nodes [us].
        few, many: w for up to two nodes, and for more [1].
        shares: f at 64 B, 128 B and so on; the last also for all beyond [1].
    """

    inside: tuple[float, ...]
    between: tuple[float, ...]
    few: tuple[Ratio, ...]
    many: tuple[Ratio, ...]
    shares: tuple[tuple[Ratio, ...], ...]


class Tuning(NamedTuple):
    """Constants of an architecture.

    Fields:
        ring, tree: of the algorithms.
        has_simple_tree: whether trees under Simple are open in a single node.
    """

    ring: Steps
    tree: Steps
    has_simple_tree: bool


def _tenths(*values: float) -> tuple[Ratio, ...]:
    return tuple(value / 10 for value in values)


_SMALL_RING_3 = _tenths(*[1] * 11, 10, 2, 10, 4, 4, 1, 2, 2, 1)
_SMALL_TREE_3 = _tenths(*[1] * 6, *[10] * 5, 6, 10, 9, 10, 10, 1)
_STEPS_3 = Steps((0.8, 0.8, 2.1), (9.5, 9.5, 320), (0.08, 0.08, 1), (0.08, 0.08, 1), ())
_TREES_3 = Steps((0.9, 0.9, 2.3), (10.5, 10.5, 25), (0.06, 0.06, 0.11), (0.06, 0.06, 0.59), ())
_TUNINGS: dict[Architecture, Tuning] = {
    "cdna-2": Tuning(
        Steps(
            (0.8, 2.2, 3.6),
            (9.5, 19.8, 15.1),
            (0.04, 0.34, 1),
            (0.04, 0.34, 1),
            (
                _tenths(1, 1, 1, 1, 1, 2, 4, 2, 3, 5, 3, 1, 5, 5, 3, 2, 2, 1),
                _tenths(*[1] * 9, 3, *[10] * 6, 8, 7, 5, 4, 4, 3),
                _tenths(*(10, 8, 2, 10, 10, 3, 10, 1, 1, 2, 2, 1, 5, 10, 8, 8, 10, 9, 10)),
            ),
        ),
        Steps(
            (0.8, 1.4, 2.5),
            (11.8, 18.2, 20.8),
            (0.04, 0.22, 0.91),
            (0.04, 0.22, 0.95),
            (
                _tenths(1, 2, 1, 1, 9, 3, 4, 1, 2, 4, 2, 1, 3, 3, 2, 2, 2, 1),
                _tenths(*(1, 3, 10, 1, 5, 10, 9, 10, 10, 10, 3, 1, 4, 5, 5, 4, 4, 3, 3, 2)),
                _tenths(
                    *(2, 10, 1, 1, 7, 2, 4, 1, 1, 3, 4, 3, 6, 8, 10, 10, 10, 10, 9),
                    *(8, 8, 8, 8, 8, 9),
                ),
            ),
        ),
        has_simple_tree=True,
    ),
    "cdna-3": Tuning(
        _STEPS_3._replace(shares=(_SMALL_RING_3, _SMALL_RING_3, _tenths(*[1] * 22, 7, 2, 10))),
        _TREES_3._replace(
            shares=(_SMALL_TREE_3, _SMALL_TREE_3, _tenths(*[1] * 15, 7, *[10] * 5, 7, 7, 5, 6))
        ),
        has_simple_tree=False,
    ),
    "cdna-4": Tuning(
        _STEPS_3._replace(
            shares=(
                _SMALL_RING_3,
                _tenths(*[1] * 11, *(10, 2, 10, 4, 4, 1, 2, 1, 1, 1, 1, 55, 1, 1, 10)),
                _tenths(*[1] * 20, 9, 1, 10, 1, 6, 10),
            )
        ),
        _TREES_3._replace(
            shares=(
                _SMALL_TREE_3,
                _tenths(*(*[1] * 6, *[10] * 5, 6, 10, 9, *[10] * 5), *(20, 20, 10, 1, 9, 9, 1)),
                _tenths(*[1] * 15, 7, 10, *[1] * 5, 7, 1.5, 6, 1, 6),
            )
        ),
        has_simple_tree=False,
    ),
}


def expected_time(
    pattern: Pattern, algorithm: str, size: Bytes, group: Communicator, architecture: Architecture
) -> Seconds:
    """Least time that RCCL expects of an algorithm; for ever if it has none.

    Args:
        pattern: all-reduce, all-gather or reduce-scatter.
        algorithm: `ring`, or `double-binary-tree` for an all-reduce.
        size: S [B].
        group: the ranks and their channels; at least two.
        architecture: of the devices.
    """
    tuning = _TUNINGS[architecture]
    if algorithm == "ring":
        return min(_rings(pattern, size, group, tuning.ring))
    if algorithm == "double-binary-tree":
        return min(_trees(size, group, tuning))
    return NEVER


def _rings(pattern: Pattern, size: Bytes, group: Communicator, steps: Steps) -> Iterator[Seconds]:
    """λ = α₀ + r [(n - m) max(αᵢ, o) + (m - 1) αₑ], B = β n / (r (n - 1))."""
    passes, ranks, nodes = PASSES[pattern], group.num_ranks, group.num_nodes
    rate = _rate(group) * ranks / (passes * (ranks - 1))
    for place, base in enumerate(_BASES):
        posting = _POSTING[place] * POSTING / MICROSECOND * (nodes > 1)
        inside = (ranks - nodes) * max(steps.inside[place], posting)
        waits = passes * (inside + (nodes - 1) * steps.between[place])
        share = _share(steps.shares[place], size) if nodes > 1 else 1
        sent = size / (rate * _width(steps, place, group) * share)
        yield MICROSECOND * (base + waits) + sent


def _trees(size: Bytes, group: Communicator, tuning: Tuning) -> Iterator[Seconds]:
    """λ = α₀ + 2 [(g - 1) αᵢ + k αₑ], B = β / 2."""
    steps, nodes = tuning.tree, group.num_nodes
    for place, base in enumerate(_BASES):
        inside = (group.per_node - 1) * steps.inside[place]
        waits = 2 * (inside + group.levels * steps.between[place])
        rate = _rate(group) / 2 * _width(steps, place, group)
        time = MICROSECOND * (base + waits) + size / (rate * _share(steps.shares[place], size))
        is_simple = place == len(_BASES) - 1
        is_open = tuning.has_simple_tree or not is_simple
        yield time if is_open or nodes > 1 else NEVER


def _rate(group: Communicator) -> float:
    """Rate of all channels, c b [B/s]."""
    channels = group.ring
    return channels.number * (channels.between if group.num_nodes > 1 else channels.inside)


def _width(steps: Steps, place: int, group: Communicator) -> Ratio:
    return steps.many[place] if group.num_nodes > 2 else steps.few[place]


def _share(shares: tuple[Ratio, ...], size: Bytes) -> Ratio:
    place = floor(log2(max(size, _FIRST) / _FIRST))
    return shares[min(place, len(shares) - 1)]
