"""Which nodes send to which others when workers exchange something."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from rehearsal.simulator.prediction.runs.neighbors import Graph
from rehearsal.simulator.prediction.runs.node_links import Messages
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.pricing.servers import assigned, server_nodes, variables
from rehearsal.topologies.graphs.arrays import Floats, Integers, sums


def server_messages(setting: Setting) -> Messages:
    """Messages of a push: a group for each worker, with a message to every server.

    Servers lie evenly on the cluster's nodes, or on the hosts behind them. A worker of
    several nodes sends from all of them alike.
    """
    keys, nodes, span = setting.keys, setting.outer.num_nodes, setting.span
    count = keys.servers or nodes
    servers = np.array(server_nodes(count, nodes, is_dedicated=keys.dedicated_servers))
    held = np.ones(count)
    if keys.whole_variables:
        sizes = variables(setting.step.job.model)
        held = sums(np.array(assigned(sizes, count)), np.array(sizes), count)
    servers, held = servers[held > 0], held[held > 0]
    senders = np.arange(setting.workers.count * span)
    return Messages(
        group=np.repeat(senders // span, len(servers)),
        sender=np.repeat(_nodes(setting, senders), len(servers)),
        receiver=np.tile(servers, len(senders)),
        share=np.tile(held / held.sum() / span, len(senders)),
    )


def neighbor_messages(setting: Setting, senders: Graph) -> Messages:
    """Messages of exchanges: a group for each, with all that one worker receives.

    Args:
        setting: what the run is of.
        senders: of each worker, round after round.
    """
    counts = [len(others) for others in senders]
    group = np.repeat(np.arange(len(senders)), counts)
    from_ = np.array([other for others in senders for other in others], np.int64)
    to = group % setting.workers.count
    share = 1 / np.repeat(np.maximum(counts, 1.0), counts)
    return _between(setting, group, from_, to, share)


def pair_messages(setting: Setting, pairs: Sequence[tuple[int, int]]) -> Messages:
    """Messages of pairs of workers: a group for each, with one in either direction."""
    one, other = np.array(pairs, np.int64).T
    group, share = np.arange(len(pairs)), np.ones(len(pairs))
    return _between(setting, group, one, other, share).and_back(0)


def _between(
    setting: Setting, group: Integers, from_: Integers, to: Integers, share: Floats
) -> Messages:
    """Messages between workers; each node sends its part to the one in its place."""
    span = setting.span
    place = np.tile(np.arange(span), len(group))
    sender, receiver = (
        _nodes(setting, np.repeat(workers, span) * span + place) for workers in (from_, to)
    )
    return Messages(np.repeat(group, span), sender, receiver, np.repeat(share / span, span))


def _nodes(setting: Setting, parts: Integers) -> Integers:
    """Node of each of some workers, or of their parts that fill one."""
    return parts // setting.per_node
