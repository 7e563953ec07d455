"""Run independent tasks serially, on all cores, or on a cluster.

Starting joblib's worker processes takes a second or two. Tasks therefore start in this process, and
move to workers only if the remaining work takes longer than that.
"""

# ruff: noqa: PLC0415 - joblib is imported only when it pays off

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
from rehearsal.simulator.prediction.sweeping.backends import (
    SweepBackend,
    get_backend_factory,
    local_backend,
)
from rehearsal.topologies.units import Seconds

_MIN_SERIAL_TIME: Seconds = 1.0  # to estimate the time per task
_MIN_PARALLEL_WORK: Seconds = 6.0  # remaining work at which workers pay off
_TARGET_CHUNK_TIME: Seconds = 0.25
_MAX_CHUNK_SIZE = 64

_worker_state = threading.local()  # `task` is set in workers; nested tasks stay serial

_TaskT = TypeVar("_TaskT")
_ResultT = TypeVar("_ResultT")


class SweepExecutor:
    """A context manager that runs the tasks of a sweep.

    Args:
        on: `dask://host:port` or `ray://host:port`. Defaults to the local cores.
        start_parallel: Use all cores from the start, for tasks known to be slow.

    Raises:
        PlanError: `on` is not a valid address.
    """

    def __init__(self, on: str | None = None, *, start_parallel: bool = False) -> None:
        self._connect = get_backend_factory(on) if on else local_backend
        self._is_parallel = on is not None or start_parallel
        self._has_address = on is not None
        self._serial_time: Seconds = 0.0
        self._num_serial_tasks = 0
        self._backend: SweepBackend | None = None
        self._exit_stack = ExitStack()

    def __enter__(self) -> Self:
        """Return the executor. Workers start only when they are needed."""
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc_value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Disconnect from the backend."""
        self._exit_stack.close()

    def map_unordered(
        self,
        function: Callable[[_TaskT], _ResultT],
        tasks: Sequence[_TaskT],
        *,
        more_may_follow: bool = False,
    ) -> Iterator[tuple[int, _ResultT]]:
        """Yield `(index, function(task))` for each task as it completes.

        Args:
            function: A module-level function, so that other processes can import it.
            more_may_follow: Whether an unknown number of tasks may follow. They are then assumed to
                take as long as all tasks so far.
        """
        index = 0
        while index < len(tasks) and (hasattr(_worker_state, "task") or not self._is_parallel):
            start_time = time.process_time()
            result = function(tasks[index])
            self._serial_time += time.process_time() - start_time
            self._num_serial_tasks += 1
            yield index, result
            index += 1
            remaining_time = self._serial_time / self._num_serial_tasks * (len(tasks) - index)
            remaining_time += self._serial_time * more_may_follow
            self._is_parallel = (
                self._serial_time > _MIN_SERIAL_TIME and remaining_time > _MIN_PARALLEL_WORK
            )
        if index == len(tasks):
            return
        try:
            backend = self._get_backend()
        except MissingOptional:
            if self._has_address:
                raise
            backend = None
        if backend is None:
            for task_index in range(index, len(tasks)):
                yield task_index, function(tasks[task_index])
            return
        indexed_tasks = list(enumerate(tasks))[index:]
        results = self._run_parallel(backend, function, indexed_tasks)
        # After an interrupt, cancel the pending tasks instead of waiting for them.
        self._exit_stack.enter_context(closing(results))
        yield from results

    def _get_backend(self) -> SweepBackend | None:
        """Connect on first use. Return None if there is only one local core."""
        if self._backend is None:
            self._backend = self._exit_stack.enter_context(self._connect())
        return self._backend if self._backend.num_cores > 1 or self._has_address else None

    def _run_parallel(
        self,
        backend: SweepBackend,
        function: Callable[[_TaskT], _ResultT],
        tasks: list[tuple[int, _TaskT]],
    ) -> Generator[tuple[int, _ResultT]]:
        """Run the tasks in chunks, and in rounds if the backend cannot stream."""
        from joblib import Parallel, delayed, parallel_config

        chunk_size = self._chunk_size(len(tasks), backend.num_cores)
        chunks = [tasks[i : i + chunk_size] for i in range(0, len(tasks), chunk_size)]
        chunks_per_round = len(chunks) if backend.can_stream else 2 * backend.num_cores
        return_as = "generator_unordered" if backend.can_stream else "list"
        for round_start in range(0, len(chunks), chunks_per_round):
            with parallel_config(n_jobs=-1, **backend.joblib_options):
                parallel = Parallel(return_as=return_as, batch_size=1)
            calls = (
                delayed(_run_chunk)(function, chunk)
                for chunk in chunks[round_start : round_start + chunks_per_round]
            )
            chunk_results = parallel(calls)
            try:
                for results in chunk_results:
                    yield from results
            finally:
                _cancel_pending(chunk_results)

    def _chunk_size(self, num_tasks: int, num_cores: int) -> int:
        """Return a chunk size that is small enough to keep all cores busy."""
        balanced_size = ceil(num_tasks / (4 * num_cores))
        if not self._num_serial_tasks:
            return min(balanced_size, _MAX_CHUNK_SIZE) if self._has_address else 1
        time_per_task = self._serial_time / self._num_serial_tasks
        return max(
            1,
            min(balanced_size, int(_TARGET_CHUNK_TIME / max(time_per_task, 1e-6)), _MAX_CHUNK_SIZE),
        )


def _cancel_pending(chunk_results: Any) -> None:
    """Cancel the unfinished tasks of a joblib call."""
    if isinstance(chunk_results, Generator):
        with catch_warnings(action="ignore"):  # joblib warns about unused results
            chunk_results.close()


def _run_chunk(
    function: Callable[[Any], Any], tasks: list[tuple[int, Any]]
) -> list[tuple[int, Any]]:
    """Run a chunk of tasks in a worker process."""
    _worker_state.task = function
    try:
        return [(index, function(task)) for index, task in tasks]
    finally:
        del _worker_state.task
