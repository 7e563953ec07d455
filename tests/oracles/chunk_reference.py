"""A slow reference for streams: it moves every chunk of a collective through FIFO links."""

import heapq
from collections import Counter, defaultdict
from itertools import count, pairwise

import networkx as nx


def simulate_chunks(steps, graph):
    """Return when the last chunk arrives. Edges have a `rate` [B/s] and a `delay` [s].

    A rank sends a chunk as soon as it has received all that earlier rounds bring of that chunk.
    """
    sends, followers, num_inputs = [], defaultdict(list), []
    received = defaultdict(list)
    for step in steps:
        for repetition in range(step.round.count):
            first = len(sends)
            sends += zip(*step.round[:3], step.blocks(repetition)[:, 0], strict=True)
            for index, (sender, _, _, block) in enumerate(sends[first:], first):
                num_inputs.append(len(received[sender, block]))
                for earlier in received[sender, block]:
                    followers[earlier].append(index)
            for index, (_, receiver, _, block) in enumerate(sends[first:], first):
                received[receiver, block].append(index)
    paths = dict(nx.all_pairs_shortest_path(graph))
    order, free = count(), Counter()
    # A first sender keeps one chunk at the link, as a socket does, so that streams take turns.
    queues = defaultdict(list)
    for index, num in enumerate(num_inputs):
        if not num:
            queues[sends[index][:2]].append(index)
    next_in_queue = dict(pair for queue in queues.values() for pair in pairwise(queue))
    events = [(0.0, next(order), queue[0], 0) for queue in queues.values()]
    while events:
        now, _, index, hop = heapq.heappop(events)
        sender, receiver, size, _ = sends[index]
        link = tuple(paths[sender][receiver][hop : hop + 2])
        if len(link) == 2:
            edge = graph.edges[link]
            free[link] = max(free[link], now) + size / edge["rate"]
            heapq.heappush(events, (free[link] + edge["delay"], next(order), index, hop + 1))
            if hop == 0 and index in next_in_queue:
                heapq.heappush(events, (free[link], next(order), next_in_queue[index], 0))
            continue
        for follower in followers[index]:
            num_inputs[follower] -= 1
            if not num_inputs[follower]:
                heapq.heappush(events, (now, next(order), follower, 0))
    return now
