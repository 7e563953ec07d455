"""The time that NCCL expects of each algorithm and protocol: it runs the least.

    t = λ + S / B

S is the buffer of an all-reduce, and all blocks of an all-gather or reduce-scatter. A
node is an NVLink domain: a rack of GB200 NVL72 is one.

Source: NVIDIA/nccl v2.30.7 (73cf1122), src/graph/tuning.cc; `constants.py` has its
numbers, and tests/simulator/test_nccl.py the choices of 200 collectives.

Limits: collectives that run by themselves; no environment variables, no tuner plugin.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import floor, log2
from typing import NamedTuple

from rehearsal.simulator.cost_models.collectives.algorithm import Pattern
from rehearsal.simulator.pricing.nccl import constants
from rehearsal.simulator.pricing.nccl.constants import (
    CAPS,
    PROTOCOLS,
    RING,
    TREE,
    TREE_SHARES,
    Generation,
    Latencies,
    Protocol,
)
from rehearsal.topologies.units import Bytes, BytesPerSecond, Count, Ratio, Seconds

PASSES: dict[Pattern, Count] = {"all-reduce": 2, "all-gather": 1, "reduce-scatter": 1}
_LEAST_PIECE: Bytes = 64.0  # of a rank and channel, from which on large rings wait more
_FIRST_SHARE: Bytes = 64.0
_OWN_ADAPTERS: Ratio = 0.85  # of a tree's rate, where each GPU has an adapter


class Channels(NamedTuple):
    """What the search for a group's channels found.

    Fields:
        number: of channels, c [1].
        inside, between: rate of a channel inside nodes and between them [B/s].
    """

    number: Count
    inside: BytesPerSecond
    between: BytesPerSecond


class Communicator(NamedTuple):
    """What NCCL knows of a group.

    Fields:
        generation: of the GPUs.
        num_ranks, num_nodes: n and m [1].
        has_nvlink: whether GPUs of a node reach each other over NVLink.
        has_direct: whether adapters read and write the memory of GPUs.
        has_own_adapters: whether each GPU has an adapter.
        is_amd: whether the hosts' processors are AMD's.
        ring, tree: their channels.
        adding: channels of switches that add; none where they do not.
        executed: channels that large messages use [1].
        plugin_latency: that a network's plug-in says it has; 0 without one [s].
    """

    generation: Generation
    num_ranks: Count
    num_nodes: Count
    has_nvlink: bool
    has_direct: bool
    has_own_adapters: Count
    is_amd: bool
    ring: Channels
    tree: Channels
    adding: Channels | None
    executed: Count
    plugin_latency: Seconds = 0.0

    @property
    def per_node(self) -> Count:
        """Ranks of a node, g [1]."""
        return self.num_ranks / self.num_nodes

    @property
    def levels(self) -> Count:
        """Levels of a tree over the nodes, ⌊log₂ m⌋ [1]."""
        return floor(log2(self.num_nodes))

    @property
    def span(self) -> int:
        """Place in tables of one, two and more nodes [1]."""
        return min(int(self.num_nodes), 3) - 1


class Estimate(NamedTuple):
    """What NCCL expects of one algorithm under one protocol.

    Fields:
        algorithm: name in the table of collectives.
        protocol: of its messages.
        latency: λ [s].
        bandwidth: B, for messages so large that a tree reaches all of it [B/s].
        crossings: steps between nodes, one after the other [1].
        shares: f, what a tree reaches of B at 64 B, 128 B and so on; 1 beyond [1].
        is_shared: whether that is so for this group [1].
        is_open: whether it may be chosen [1].
        plugged: part of λ that is a plug-in's [s].
    """

    algorithm: str
    protocol: Protocol
    latency: Seconds
    bandwidth: BytesPerSecond
    crossings: Count = 0
    shares: tuple[Ratio, ...] = ()
    is_shared: Count = 1
    is_open: Count = 1
    plugged: Seconds = 0.0

    def time(self, size: Bytes) -> Seconds:
        """Return λ + S / (f B); for ever where it is not open."""
        sending = size / (self.bandwidth * self._share(size))
        return self.latency + sending if self.is_open else constants.NEVER

    def sending(self, size: Bytes) -> Seconds:
        """Return S / (f B) with f between its steps, so that more takes no less."""
        if not self.shares:
            return size / self.bandwidth
        place = log2(max(size, _FIRST_SHARE) / _FIRST_SHARE)
        below, over = self._share(size), self._share(2 * size)
        share = below + (place - floor(place)) * (over - below)
        return size / (self.bandwidth * share)

    def _share(self, size: Bytes) -> Ratio:
        if not self.shares:
            return 1.0
        place = floor(log2(max(size, 1) / _FIRST_SHARE))
        is_listed = self.is_shared and 0 <= place < len(self.shares)
        return self.shares[place] if is_listed else 1.0


def estimates(pattern: Pattern, size: Bytes, group: Communicator) -> Iterator[Estimate]:
    """Yield what NCCL expects of everything that it compares.

    Args:
        pattern: all-reduce, all-gather or reduce-scatter.
        size: S [B].
        group: the ranks and their channels; at least two.
    """
    for protocol in PROTOCOLS:
        yield _ring(pattern, size, group, protocol)
        if pattern == "all-reduce":
            yield _tree(group, protocol)
    if pattern == "all-reduce":
        if group.adding:
            yield _switches(pattern, group, group.adding)
            yield _switch_tree(group, group.adding)
        return
    if group.adding:
        yield _switches(pattern, group, group.adding)
    yield _aggregated_trees(group)


def known_size(size: Bytes, group: Communicator) -> Bytes:
    """A size for which a group's estimates are those for another: 0, or for ever.

    They only ask whether pieces of a ring are large.
    """
    is_large = size >= _LEAST_PIECE * group.executed * group.num_ranks
    return constants.NEVER if is_large else 0.0


def _ring(pattern: Pattern, size: Bytes, group: Communicator, protocol: Protocol) -> Estimate:
    """λ = α₀ + r [(n - m) max(αᵢ, o) + (m - 1) αₑ], B = β n / (r (n - 1))."""
    passes, ranks, nodes = PASSES[pattern], group.num_ranks, group.num_nodes
    step, is_spread = RING[protocol], nodes > 1
    rate = total = _total(group.ring, group)
    message = constants.POSTING * (1 + group.is_amd) * is_spread
    posting = constants.POSTED[protocol] * message
    if protocol == "ll":
        rate = min(_most_ll(group), total / 2)
    elif protocol == "ll128":
        most = group.ring.number * CAPS[group.generation].ring_ll128
        rate = min(0.92 * total, most)
    inside = (ranks - nodes) * max(_inside(step, group), posting)
    # Nothing hides a network's latency where each node has one rank.
    alone = TREE[protocol].network if group.per_node == 1 else step.network
    crossings = passes * (nodes - 1)
    waits = passes * inside + crossings * alone
    plugged = _plugged(crossings, protocol, group)
    if protocol == "simple" and pattern == "all-reduce":
        is_large = size >= _LEAST_PIECE * group.executed * ranks
        slower = constants.RING_WAITS[group.generation] if is_large and is_spread else 1
        waits, plugged = slower * waits, slower * plugged
    bandwidth = rate * ranks / (passes * (ranks - 1))
    return Estimate(
        "ring",
        protocol,
        step.base + waits + plugged,
        bandwidth,
        crossings,
        is_open=_has_protocol(protocol, group),
        plugged=plugged,
    )


def _tree(group: Communicator, protocol: Protocol) -> Estimate:
    """λ = α₀ + 2 [(g - 1) αᵢ + k αₑ], B = β f(S) / 2: a chain in each node."""
    step, caps = TREE[protocol], CAPS[group.generation]
    count, is_spread = group.tree.number, group.num_nodes > 1
    rate = min(0.92 * _total(group.tree, group), count * caps.tree[group.span])
    match protocol:
        case "ll":
            rate = min(rate / 3.8, _most_ll(group))
        case "ll128":
            share = 15 / 16 if is_spread else 7 / 9
            rate = min(share * rate, count * caps.tree_ll128[group.span])
    rate = rate * (_OWN_ADAPTERS if is_spread and group.has_own_adapters else 1)
    inside = (group.per_node - 1) * _inside(step, group)
    waits = 2 * (inside + group.levels * step.network)
    plugged = _plugged(2 * group.levels, protocol, group)
    return Estimate(
        "double-binary-tree",
        protocol,
        step.base + waits + plugged,
        rate / 2,
        2 * group.levels,
        TREE_SHARES[protocol][:-1],
        is_open=_has_protocol(protocol, group),
        plugged=plugged,
    )


def _switches(pattern: Pattern, group: Communicator, adding: Channels) -> Estimate:
    """NVLS: switches of one node add, or send to all."""
    count, ranks = adding.number, group.num_ranks
    passes = PASSES[pattern]
    rate = passes * CAPS[group.generation].nvls * adding.inside * (count - 1) / count
    is_open = (group.num_nodes == 1) * (ranks >= _fewest(group))
    if pattern != "all-reduce":
        rate = rate * (group.per_node - 1) / group.per_node
        is_open = is_open * (ranks <= constants.MOST_GATHERED)
    bandwidth = count * min(rate, adding.between) * ranks / (passes * (ranks - 1))
    return Estimate("in-network", "simple", constants.NVLS, max(bandwidth, 1), is_open=is_open)


def _switch_tree(group: Communicator, adding: Channels) -> Estimate:
    """NVLS tree: switches add inside nodes, a tree between them."""
    caps, count, ranks = CAPS[group.generation], adding.number, group.num_ranks
    inside = 2 * caps.nvls * adding.inside * (count - 1) / count
    between = (2 if group.num_nodes == 2 else 1) * adding.between
    rate = min(inside, between, caps.nvls_tree[group.span])
    waits = 2 * group.levels * constants.NVLS_NETWORK
    plugged = _plugged(2 * group.levels, "simple", group)
    bandwidth = count * rate * ranks / (2 * (ranks - 1))
    return Estimate(
        "nvls-tree",
        "simple",
        constants.NVLS + waits + plugged,
        max(bandwidth, 1),
        2 * group.levels,
        TREE_SHARES["simple"] if group.generation == "blackwell" else (),
        count <= constants.LARGEST_BOARD,
        (group.num_nodes > 1) * (group.per_node > 1),
        plugged,
    )


def _aggregated_trees(group: Communicator) -> Estimate:
    """PAT: λ = 8 + 4 k + 2.8 n µs, B = 3/4 c b, for nodes of one GPU in the group."""
    waits = constants.PAT_STEP * group.levels + constants.PAT_RANK * group.num_ranks
    plugged = _plugged(group.levels, "simple", group) / constants.PAT_HIDDEN
    is_open = (group.num_nodes > 1) * (group.per_node == 1)
    rate = 0.75 * _total(group.ring, group)
    return Estimate(
        "pat",
        "simple",
        constants.PAT + waits + plugged,
        rate,
        group.levels,
        is_open=is_open,
        plugged=plugged,
    )


def _plugged(steps: Count, protocol: Protocol, group: Communicator) -> Seconds:
    """Return what a plug-in adds to steps between nodes: twice as much under simple."""
    return steps * group.plugin_latency * (2 if protocol == "simple" else 1)


def _total(channels: Channels, group: Communicator) -> BytesPerSecond:
    """Return c b: over more than two nodes the rate between them counts."""
    rate = channels.inside if group.num_nodes <= 2 else channels.between
    return channels.number * rate


def _inside(step: Latencies, group: Communicator) -> Seconds:
    return step.nvlink if group.has_nvlink else step.pcie


def _most_ll(group: Communicator) -> BytesPerSecond:
    """Return the cap of LL: of the GPUs in one node, of the hosts over several."""
    between = constants.LL_BETWEEN_AMD if group.is_amd else constants.LL_BETWEEN
    return (CAPS[group.generation].ll, *between)[group.span]


def _fewest(group: Communicator) -> Count:
    return constants.DOMAINS[group.generation].fewest


def _has_protocol(protocol: Protocol, group: Communicator) -> Count:
    """Whether a group has a protocol: LL128 is for NVLink and adapters beside it."""
    if protocol != "ll128":
        return 1
    return group.has_nvlink * (group.has_direct if group.num_nodes > 1 else 1)
