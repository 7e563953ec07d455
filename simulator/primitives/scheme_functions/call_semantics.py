"""Turn the calls and `yield`s of one worker's scheme function into batches of work."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator
from itertools import chain, takewhile
from typing import Any, NamedTuple

from rehearsal.simulator.primitives.compression.arrays import name_dtype
from rehearsal.simulator.primitives.scheme_functions.requests import Batch, Group, Replica, Request
from rehearsal.simulator.primitives.scheme_functions.usage import Storage, VectorUsage
from rehearsal.simulator.primitives.scheme_functions.vector import Value, Vector

_MAX_YIELDS_PER_ROUND = 100_000
_MAX_ROUNDS_PER_YIELD = 10_000
_Combine = Callable[[list[Any]], Value]


class MisuseError(Exception):
    """A scheme function broke a rule of the interface.

    Fields:
        request: The call that was at fault, if it is not the line being executed.
    """

    def __init__(self, problem: str, request: Request | None = None) -> None:
        super().__init__(problem)
        self.request = request


class Handle:
    """The future result of a worker's call. `yield` it, alone or in a list, to get that result."""

    __slots__ = ("_combine", "_dropped", "_result", "requests")

    def __init__(
        self, requests: list[Request], combine: _Combine | None, dropped: list[Request]
    ) -> None:
        self.requests = requests
        self._combine = combine
        self._dropped = dropped
        self._result: Value | None = None

    def __del__(self) -> None:
        """Report results that nobody waited for."""
        self._dropped += [request for request in self.requests if request.kind != "send"]

    def collect(self) -> Value | None:
        """Return the result of the finished requests, and release their buffers."""
        values = [request.value for request in self.requests if request.kind != "send"]
        if self._combine or values:
            self._result = self._combine(values) if self._combine else values[0]
        for request in self.requests:
            request.value = None
        self.requests = []
        self._combine = None
        return self._result


class _QueuedBatch(NamedTuple):
    """A batch, the parameters that the model gets before it, and the groups that it waits for."""

    batch: Batch
    parameters: Vector | None
    awaited: list[Group]


class Batcher:
    """The state of one worker between its function and the program that executes it.

    Fields:
        reads_graph: Whether the function has asked for any worker's neighbours so far.
    """

    def __init__(self, rank: int, size: int, replica: Replica) -> None:
        self.rank = rank
        self._size = size
        self.replica = replica
        self.reads_graph = False
        self.usage = VectorUsage()
        if (parameters := replica.read()) is not None:
            self.usage = VectorUsage(len(parameters), name_dtype(parameters.dtype))
        self._parameters: Vector | None = None
        self._has_changed = False
        self._round = -1
        self._yields_in_round = 0
        self._new: list[Request] = []
        self._dropped: list[Request] = []
        self._unfinished: deque[tuple[int, Group]] = deque()  # with their rounds
        self._queue: deque[_QueuedBatch] = deque()

    def submit(self, requests: list[Request], combine: _Combine | None = None) -> Handle:
        """Add requests to the next batch."""
        self._new += requests
        return Handle(requests, combine, self._dropped)

    def read_parameters(self) -> Vector:
        """Return the parameters, which are copied out of the model once after each step."""
        self._check_yields()
        if self._parameters is None:
            self._parameters = Vector(self.usage, self.replica.read())
            self.usage.passes += 2
        return self._parameters

    def set_parameters(self, parameters: Vector) -> None:
        """Set the parameters, which reach the model before its next step or round."""
        self._check_yields()
        self._parameters = parameters
        self._has_changed = True

    def start_round(self) -> int:
        """End the current round, if any, and return the number of the next."""
        if self._round >= 0:
            self._check_yields()
            if len(self._queue) > _MAX_ROUNDS_PER_YIELD:
                raise MisuseError(f"has no yield in {_MAX_ROUNDS_PER_YIELD:,} rounds")
            # Sends need no yield. The end of the next round waits for them, to free their vectors.
            is_due = (
                at < self._round and group[0].kind == "send" for at, group in self._unfinished
            )
            num_awaited = len([*takewhile(bool, is_due)])
            self._queue_batch(self._start_groups(), None, num_awaited, ends_round=True)
        self._round = self._round + 1
        self._yields_in_round = 0
        return self._round

    def iter_batches(self, generator: Generator[Any, Any, Any]) -> Iterator[Batch]:
        """Run the function, and yield its batches. Execute each before asking for the next."""
        yielded = None
        while True:
            try:
                yielded = generator.send(_collect(yielded))
            except StopIteration:
                raise MisuseError("returns, but must loop over rounds() without end") from None
            try:
                self._read_yield(yielded)
            except MisuseError as error:
                generator.throw(error)  # adds the user's line to the traceback
            while self._queue:
                batch, parameters, awaited = self._queue.popleft()
                if parameters is not None:
                    self.replica.write(parameters.data)
                del parameters
                if batch.compute:
                    self.usage.record("step", Storage())
                yield batch
                for request in chain(*awaited):
                    if request.kind == "send":
                        request.value = None

    def _read_yield(self, yielded: Any) -> None:
        """Queue the batch of a `yield`."""
        self._yields_in_round += 1
        if self._yields_in_round > _MAX_YIELDS_PER_ROUND:
            raise MisuseError(f"yields {_MAX_YIELDS_PER_ROUND:,} times without a turn of rounds()")
        awaited = {request for handle in _list_handles(yielded) for request in handle.requests}
        compute = next((each for each in self._new if each.steps and each in awaited), None)
        if compute:
            self._new.remove(compute)
        self._check_yields()
        groups = self._start_groups()
        num_awaited = 0
        for count, (_, group) in enumerate(self._unfinished, start=1):
            num_awaited = num_awaited if awaited.isdisjoint(group) else count
        self._queue_batch(groups, compute, num_awaited)

    def _check_yields(self) -> None:
        """Refuse to go on if a step has not been waited for, or a result has been dropped."""
        if forgotten := self._dropped or [each for each in self._new if each.steps]:
            raise MisuseError(f"needs a yield for {forgotten[0].describe()}", forgotten[0])

    def _start_groups(self) -> tuple[Group, ...]:
        """Group the new messages, and complete those that stay within the worker."""
        new = self._new
        self._new = []
        receives = [each for each in new if each.kind == "recv"]
        sends = [each for each in new if each.kind == "send"]
        own = [[each for each in side if each.peer == self.rank] for side in (receives, sends)]
        for receive, send in zip(*own, strict=False):
            assert send.value is not None
            if receive.is_vector:  # its buffer is not used, but the memory log needs its size
                receive.expect(getattr(send.value, "storage", Storage()))
            if isinstance(send.value, Vector) and send.value.encoding:
                receive.value = send.value
            else:
                receive.value = 1 * send.value  # a copy
            receives.remove(receive)
            sends.remove(send)
        # Receives go first: Gloo sends nothing until the peer has posted its receive.
        groups = [(*receives, *sends)] if receives or sends else []
        groups += [(each,) for each in new if each.kind == "all_reduce" and self._size > 1]
        self._unfinished += [(self._round, group) for group in groups]
        return tuple(groups)

    def _queue_batch(
        self,
        groups: tuple[Group, ...],
        compute: Request | None,
        num_awaited: int,
        *,
        ends_round: bool = False,
    ) -> None:
        parameters = None
        if self._has_changed and (compute or ends_round):
            parameters = self._parameters
            self._has_changed = False
            self.usage.passes += 2
        if compute:
            self._parameters = None
        awaited = [self._unfinished.popleft()[1] for _ in range(num_awaited)]
        batch = Batch(self.usage.take_work(), groups, compute, len(self._unfinished), ends_round)
        self._queue.append(_QueuedBatch(batch, parameters, awaited))


def _list_handles(yielded: Any) -> list[Handle]:
    """Return the handles of a `yield`: none, one, or a list or tuple of them."""
    if yielded is None:
        return []
    items = yielded if isinstance(yielded, list | tuple) else [yielded]
    for item in items:
        if isinstance(item, Generator):
            raise MisuseError("yields a generator, which needs `yield from`")
        if not isinstance(item, Handle):
            raise MisuseError(f"yields {type(item).__name__}, not a handle or a list of handles")
    return list(items)


def _collect(yielded: Any) -> Any:
    results = [handle.collect() for handle in _list_handles(yielded)]
    return results if isinstance(yielded, list | tuple) else next(iter(results), None)
