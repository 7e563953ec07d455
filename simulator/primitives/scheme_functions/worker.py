"""The worker that a scheme function receives as its first argument."""

from __future__ import annotations

import operator
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from numbers import Real
from typing import Any

from rehearsal.simulator.primitives.compression.compressed_sizes import (
    DEFAULT_SHARE,
    METHODS,
    SPARSE_METHODS,
    Encoding,
)
from rehearsal.simulator.primitives.scheme_functions import extents
from rehearsal.simulator.primitives.scheme_functions.call_semantics import (
    Batcher,
    Handle,
    MisuseError,
)
from rehearsal.simulator.primitives.scheme_functions.requests import Request, RequestKind
from rehearsal.simulator.primitives.scheme_functions.usage import Form
from rehearsal.simulator.primitives.scheme_functions.vector import (
    Value,
    Vector,
    concat,
    decode,
    encode,
    finish_average,
    mix,
    prepare_average,
)


class Worker:
    """One worker of a scheme. Steps and messages return handles, whose results `yield` waits for.

    Fields:
        rank, size: Its index, and the number of workers.
    """

    def __init__(
        self, batcher: Batcher, graph: Sequence[Sequence[int]], weights: Mapping[int, float]
    ) -> None:
        self._batcher = batcher
        self._num_draws = 0  # of random-k
        self.rank = batcher.rank
        self.size = len(graph)
        self._graph = graph
        self._weights = weights

    @cached_property
    def graph(self) -> Sequence[Sequence[int]]:
        """The `out_neighbors` of every worker, from `synchronization.neighbors`."""
        self._batcher.reads_graph = True
        return self._graph

    @cached_property
    def out_neighbors(self) -> list[int]:
        """The workers to which it sends."""
        return list(self.graph[self.rank])

    @cached_property
    def in_neighbors(self) -> dict[int, float]:
        """The workers that send to it, with their weights in its average."""
        self._batcher.reads_graph = True
        return dict(self._weights)

    @property
    def lr(self) -> float:
        """The learning rate."""
        return self._batcher.replica.lr

    @property
    def params(self) -> Vector:
        """The parameters of its model. Assign a vector to change them."""
        return self._batcher.read_parameters()

    @params.setter
    def params(self, value: Vector) -> None:
        if not isinstance(value, Vector):
            raise TypeError(f"params must be a Vector, not {type(value).__name__}")
        if value.extent not in {extents.WHOLE, extents.UNKNOWN}:
            found = extents.describe(value.extent)
            raise ValueError(f"params needs the concat of all slices in order, not {found}")
        self._batcher.set_parameters(decode(value))

    def rounds(self) -> Iterator[int]:
        """Count the rounds of the scheme, endlessly. All workers go through the same rounds."""
        while True:
            yield self._batcher.start_round()

    def step(self, count: int = 1) -> Handle:
        """Take `count` local steps with the plan's optimizer."""
        if operator.index(count) < 1:
            raise ValueError(f"step({count}) needs a count of at least 1")
        return self._batcher.submit([Request("step", _find_caller(), steps=int(count))])

    def gradient(self) -> Handle:
        """Compute the gradient of the next batch at `params`, and leave them unchanged."""
        return self._batcher.submit(
            [Request("gradient", _find_caller(), Vector(self._batcher.usage), steps=1)]
        )

    def compress(self, x: Vector, method: str, share: Any = DEFAULT_SHARE) -> Vector:
        """Return the vector that a receiver would decode. Messages carry only its encoded bytes.

        Args:
            share: The fraction of the elements that top-k and random-k keep. Others ignore it.
        """
        if not isinstance(x, Vector):
            raise TypeError(f"compress needs a vector, not {type(x).__name__}")
        if method not in METHODS:
            raise ValueError(f"compress has no method {method!r}; use {', '.join(METHODS)}")
        if method not in SPARSE_METHODS:
            return encode(x, Encoding(method), seed=0)
        if not (isinstance(share, Real) and 0 < float(share) <= 1):
            raise ValueError(f"share must be a number above 0 and at most 1, not {share!r}")
        seed = 0
        if method == "random-k":  # all workers draw alike, so an all-reduce needs no indices
            self._num_draws += 1
            seed = self._num_draws
        return encode(x, Encoding(method, float(share)), seed)

    def concat(self, parts: Iterable[Vector]) -> Vector:
        """Join slices into one plain vector."""
        parts = list(parts)
        if not parts:
            raise ValueError("concat needs at least one vector")
        for part in parts:
            if not isinstance(part, Vector):
                raise TypeError(f"concat needs vectors, not {type(part).__name__}")
        return concat(parts)

    def send(self, value: Value, peer: int) -> Handle:
        """Send a vector or a number to a worker."""
        return self._batcher.submit([self._message("send", _check_value(value), peer)])

    def recv(self, peer: int, kind: type = Vector) -> Handle:
        """Receive a worker's next message: a vector, or a number if `kind` is `float`."""
        if kind not in {Vector, float}:
            raise ValueError("the second argument of recv can only be float")
        buffer = 0.0 if kind is float else self._new_buffer()
        return self._batcher.submit([self._message("recv", buffer, peer)])

    def all_reduce(self, value: Value) -> Handle:
        """Average a vector or a number over all workers."""
        if isinstance(value, Vector) and value.encoding and self.size > 1:
            request = Request("all_reduce", _find_caller(), prepare_average(value, self.size))
            # The handle keeps `value`, whose message the collectives may still read.
            return self._batcher.submit([request], lambda buffers: finish_average(value, *buffers))
        return self._batcher.submit(
            [Request("all_reduce", _find_caller(), _check_value(value) / self.size)]
        )

    def neighbor_average(
        self,
        value: Value,
        sources: Any = None,
        destinations: Iterable[int] | None = None,
        self_weight: float | None = None,
    ) -> Handle:
        """Average a vector or a number with other workers, like BlueFog's `neighbor_allreduce`.

        Args:
            sources: A dict of weights by the workers to receive from. Default: `in_neighbors`.
            destinations: The workers to send to. Default: `out_neighbors`.
            self_weight: The weight of `value`. Default: such that the weights sum to 1.
        """
        own = _check_value(value)
        sources = self.in_neighbors if sources is None else sources
        if not isinstance(sources, Mapping):
            raise TypeError("sources must be a dict of weights by rank")
        own_weight = 1 - sum(sources.values()) if self_weight is None else self_weight
        weights = [*map(float, (own_weight, *sources.values()))]
        requests = [
            self._message("recv", self._new_buffer() if isinstance(own, Vector) else 0.0, peer)
            for peer in sources
        ]
        peers = self.out_neighbors if destinations is None else destinations
        requests += [self._message("send", own, peer) for peer in peers]

        def average(received: list[Any]) -> Value:
            if not isinstance(own, Vector):
                return sum(map(operator.mul, weights, (own, *received)), 0.0)
            try:
                return mix(weights, own, received)
            except ValueError as error:  # this runs outside the function, so name its line
                raise MisuseError(f"cannot average ({error})", requests[0]) from None

        return self._batcher.submit(requests, average)

    def _new_buffer(self) -> Vector:
        return Vector(self._batcher.usage, None, Form(extents.UNKNOWN))

    def _message(self, kind: RequestKind, value: Value, peer: int) -> Request:
        if not 0 <= operator.index(peer) < self.size:
            raise ValueError(f"{kind} names worker {peer}, but ranks are 0 to {self.size - 1}")
        return Request(kind, _find_caller(), value, int(peer))


def _check_value(value: object) -> Value:
    if isinstance(value, Vector):
        return value
    if isinstance(value, Real):
        return float(value)
    raise TypeError(f"a message is one Vector or one number, not {type(value).__name__}")


def _find_caller() -> Any:
    """Return the code and the line of the user's function that called the worker."""
    frame: Any = sys._getframe(1)  # noqa: SLF001 - `inspect.stack` would read the source files
    while frame.f_globals is globals():
        frame = frame.f_back
    return frame.f_code, frame.f_lineno
