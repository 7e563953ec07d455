"""Execute a scheme function on all workers in one process, round by round and without time.

No branch of a function depends on time or on vectors, so the order of workers does not matter.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from copy import copy

from rehearsal.simulator.primitives.compression.arrays import Array
from rehearsal.simulator.primitives.compression.codecs import ShardedMessages
from rehearsal.simulator.primitives.scheme_functions.matching import Matcher
from rehearsal.simulator.primitives.scheme_functions.program import (
    SchemeProgram,
    describe_worker,
    scheme_error,
)
from rehearsal.simulator.primitives.scheme_functions.requests import Batch, Replica, Request
from rehearsal.simulator.primitives.scheme_functions.vector import Vector, count_elements, get_codec


class Execution:
    """All workers of a program.

    Fields:
        batchers: The state of each worker.
    """

    def __init__(
        self,
        program: SchemeProgram,
        replicas: Sequence[Replica],
        on_batch: Callable[[int, Batch], None],
    ) -> None:
        """Start the workers. `on_batch` gets a rank and its batch, and does its `compute`."""
        started = [program.start(rank, replica) for rank, replica in enumerate(replicas)]
        self.batchers, self._batches = zip(*started, strict=True)
        self._on_batch = on_batch
        self._matcher: Matcher[Request] = Matcher(len(replicas))

    def run_round(self) -> None:
        """Run every worker to the end of its next round.

        Raises:
            PlanError: The function fails or deadlocks, or a message has only one end.
        """
        matcher = self._matcher
        ready = deque(range(len(self._batches)))
        blocked: dict[int, int] = {}  # by rank, the groups that may stay unfinished
        while ready:
            rank = ready.popleft()
            for batch in self._batches[rank]:
                self._on_batch(rank, batch)
                for group in batch.groups:
                    matcher.post(rank, group)
                while matcher.started:
                    _deliver(message := matcher.started.popleft())
                    matcher.finish(message)
                    for peer, _ in message:
                        if len(matcher.groups[peer]) <= blocked.get(peer, -1):
                            del blocked[peer]
                            ready.append(peer)
                if batch.ends_round:  # it waits only for earlier rounds, which are complete
                    break
                if len(matcher.groups[rank]) > batch.num_unawaited:
                    blocked[rank] = batch.num_unawaited
                    break
        if any(matcher.groups):
            self._report_stuck(blocked)

    def _report_stuck(self, blocked: dict[int, int]) -> None:
        """Raise an error that names an unmatched call, and what the missing worker does instead."""
        waiting = [end for ends in self._matcher.waiting.values() for end in ends]
        by_rank = dict(reversed(waiting))
        # A call whose counterpart has ended the round explains more than those that it holds up.
        pairs = [(rank, call, self._find_missing(call, by_rank)) for rank, call in waiting]
        rank, request, missing = min(pairs, key=lambda pair: (pair[2] in by_rank, pair[0]))
        first = describe_worker(rank, f"waits for {request.describe()}", request.place)
        if missing not in by_rank:
            kind = "a message is never received" if request.kind == "send" else "deadlock"
            raise scheme_error(f"{kind}: {first}", f"worker {missing} ends the round without it")
        other = by_rank[missing]
        second = describe_worker(missing, f"waits for {other.describe()}", other.place)
        hint = ""
        if blocked:
            hint = (
                "a send needs its recv, and yields run in order, so start both directions with one"
            )
        raise scheme_error(f"deadlock: {first}, but {second}", hint)

    def _find_missing(self, request: Request, by_rank: dict[int, Request]) -> int:
        """Return a worker that has not made the call that matches `request`."""
        if request.peer is not None:
            return request.peer
        ranks = range(len(self._batches))
        return next(rank for rank in ranks if rank not in by_rank or by_rank[rank].peer is not None)


def _deliver(message: list[tuple[int, Request]]) -> None:
    """Give the receivers their own copies of the sent value, or of the result of an all-reduce."""
    for end in message[1:]:
        _check_ends(message[0], end)
    requests = [request for _, request in message]
    first = requests[0]
    if first.kind == "send":
        _, receive = requests
        if isinstance(first.value, Vector):
            receive.expect(first.value.storage)
        receive.data = copy(first.data)
    elif first.data is not None:
        values = [request.data for request in requests]
        if isinstance(first.value, Vector) and first.value.encoding:
            result = _average_messages(first.value, values)
        else:
            result = sum(values)
        for request in requests:
            request.data = copy(result)


def _check_ends(*ends: tuple[int, Request]) -> None:
    """Refuse two ends of a message that carry different things."""
    (_, first), (_, other) = ends
    if first.is_vector != other.is_vector:
        things = ["a vector" if end.is_vector else "a number" for end in (first, other)]
        hint = "receive a number with recv(peer, float)"
    elif isinstance(first.value, Vector) and isinstance(other.value, Vector):
        if first.kind == "send" or first.value.storage == other.value.storage:
            return
        things = [first.value.storage.describe(), other.value.storage.describe()]
        hint = "an all-reduce needs the same slice and compression on all workers"
    else:
        return
    texts = [
        describe_worker(rank, f"has {thing}", end.place)
        for (rank, end), thing in zip(ends, things, strict=True)
    ]
    raise scheme_error(", but ".join(texts), hint)


def _average_messages(vector: Vector, messages: list[Array]) -> Array:
    """Return the mean of messages like `vector`, with the rounding that their collectives add."""
    assert vector.encoding is not None
    codec = get_codec(vector)
    length = count_elements(vector)
    mean = sum(codec.decode(message, length) for message in messages) / len(messages)
    if vector.encoding.averaging == "by shard":
        return ShardedMessages(vector.encoding, length, len(messages)).round_mean(mean)
    if vector.encoding.averaging == "in transit":  # a real all-reduce also rounds partial sums
        return codec.decode(codec.encode(mean), length)
    return mean
