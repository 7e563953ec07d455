"""Independent tasks: here while they are few, else on all cores or on a cluster.

joblib starts a process a core, which takes a second or two. So tasks begin in this
process, and move only if what is left of them takes longer than that.
"""

# ruff: noqa: PLC0415 - joblib is loaded where it is worth it

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, closing
from math import ceil
from types import TracebackType
from typing import Any, Self, TypeVar
from warnings import catch_warnings

from rehearsal.simulator.errors import MissingOptional
from rehearsal.simulator.prediction.sweeping.clusters import Backend, backend_of, local
from rehearsal.topologies.units import Seconds

_PATIENCE: Seconds = 1.0  # before it is known how long tasks take
_WORTH: Seconds = 6.0  # of work left, from which on several processes are faster
_CHUNK: Seconds = 0.25  # of work that a process is handed at once
_MOST = 64  # tasks of a chunk

_handed = threading.local()  # has a task, where one is being done: its own stay there

_Task = TypeVar("_Task")
_Done = TypeVar("_Done")


class Cores:
    """Where tasks of a sweep run.

        with Cores() as cores:
            for index, result in cores.each(function, tasks):
                ...

    Args:
        on: `dask://host:port` or `ray://host:port`; the cores of this machine if left
            out.
        are_long: whether tasks take so long that all cores are worth it at once.

    Raises:
        PlanError: `on` is no such address.
    """

    def __init__(self, on: str | None = None, *, are_long: bool = False) -> None:
        self._open = backend_of(on) if on else local
        self._is_spread = on is not None or are_long
        self._is_given = on is not None
        self._passed: Seconds = 0.0
        self._count = 0
        self._backend: Backend | None = None
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        """Nothing is started yet."""
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Leave the cluster."""
        self._stack.close()

    def each(
        self, function: Callable[[_Task], _Done], tasks: Sequence[_Task], *, is_open: bool = False
    ) -> Iterator[tuple[int, _Done]]:
        """Position and result of each task, as they come.

        Args:
            function: of a module, so that other processes find it.
            tasks: what it is called with.
            is_open: whether more may follow, nobody knows how many: then as much work
                as was done so far is taken to be left.
        """
        index = 0
        while index < len(tasks) and (hasattr(_handed, "task") or not self._is_spread):
            began = time.process_time()
            result = function(tasks[index])
            self._passed += time.process_time() - began
            self._count += 1
            yield index, result
            index += 1
            left = self._passed / self._count * (len(tasks) - index)
            left += self._passed * is_open
            self._is_spread = self._passed > _PATIENCE and left > _WORTH
        if index == len(tasks):
            return
        try:
            backend = self._connected()
        except MissingOptional:
            if self._is_given:
                raise
            backend = None
        if backend is None:
            for place in range(index, len(tasks)):
                yield place, function(tasks[place])
            return
        numbered = list(enumerate(tasks))[index:]
        results = self._spread(backend, function, numbered)
        # Nobody may wait for tasks that an interrupt left behind.
        self._stack.enter_context(closing(results))
        yield from results

    def _connected(self) -> Backend | None:
        """All cores, once; None where there is only one."""
        if self._backend is None:
            self._backend = self._stack.enter_context(self._open())
        return self._backend if self._backend.cores > 1 or self._is_given else None

    def _spread(
        self, backend: Backend, function: Callable[[_Task], _Done], tasks: list[tuple[int, _Task]]
    ) -> Generator[tuple[int, _Done]]:
        """Results of chunks of tasks; in rounds where a back end returns lists."""
        from joblib import Parallel, delayed, parallel_config

        size = self._chunk_size(len(tasks), backend.cores)
        chunks = [tasks[i : i + size] for i in range(0, len(tasks), size)]
        per_round = len(chunks) if backend.can_stream else 2 * backend.cores
        way = "generator_unordered" if backend.can_stream else "list"
        for first in range(0, len(chunks), per_round):
            with parallel_config(n_jobs=-1, **backend.options):
                parallel = Parallel(return_as=way, batch_size=1)
            calls = (delayed(_done)(function, chunk) for chunk in chunks[first : first + per_round])
            found = parallel(calls)
            try:
                for results in found:
                    yield from results
            finally:
                _end(found)

    def _chunk_size(self, count: int, cores: int) -> int:
        """Tasks that are handed over together, few enough for all cores."""
        alike = ceil(count / (4 * cores))
        if not self._count:
            return min(alike, _MOST) if self._is_given else 1
        average = self._passed / self._count
        return max(1, min(alike, int(_CHUNK / max(average, 1e-6)), _MOST))


def _end(found: Any) -> None:
    """End the tasks of a call that nobody waits for any more."""
    if isinstance(found, Generator):
        with catch_warnings(action="ignore"):  # of results that are not used
            found.close()


def _done(function: Callable[[Any], Any], tasks: list[tuple[int, Any]]) -> list[tuple[int, Any]]:
    """Results of a chunk, in another process."""
    _handed.task = function
    try:
        return [(index, function(task)) for index, task in tasks]
    finally:
        del _handed.task
