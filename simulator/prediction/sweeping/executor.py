"""Run independent tasks serially, on all cores, or on a cluster.

Each of joblib's worker processes takes seconds to start and to fill its caches. Tasks therefore
start in this process, and move to workers only if these would save more time than that.

If a worker is lost, as when the system runs out of memory, the unfinished tasks start again on
fewer workers. They do not move to this process, because a task itself may be the cause.
"""

# ruff: noqa: PLC0415 - joblib is imported only when it pays off

from __future__ import annotations

import gc
import os
import signal
import threading
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from math import ceil
from re import findall, fullmatch
from threading import Thread
from typing import Any, Self, TypeVar
from warnings import catch_warnings

from rehearsal.simulator.errors import MissingOptional, PlanError, PlanIssue, RehearsalError
from rehearsal.simulator.prediction.sweeping.cache import code_version
from rehearsal.simulator.process.atomic_write import log_to_stderr
from rehearsal.simulator.process.garbage_collection import RARE_THRESHOLDS, gc_rarely
from rehearsal.units import Seconds

_MIN_SERIAL_TIME: Seconds = 1.0  # goes into imports and caches, which later tasks reuse
_MIN_PARALLEL_WORK: Seconds = 6.0  # that other cores must take over for workers to pay off
_TARGET_CHUNK_TIME: Seconds = 0.25
_MAX_CHUNK_SIZE = 64
_MAX_RESTARTS = 2
_MIN_WORKERS = 2  # joblib would run the tasks of a single worker in this process

_worker_state = threading.local()  # `task` is set in workers; nested tasks stay serial

_TaskT = TypeVar("_TaskT")
_ResultT = TypeVar("_ResultT")


def needs_workers(cpu_time: Seconds, num_done: int, num_left: int) -> bool:
    """Return whether worker processes pay off, given the time of the tasks that are done."""
    time_per_task = (cpu_time - _MIN_SERIAL_TIME) / num_done
    moved_share = 1 - 1 / (os.cpu_count() or 1)
    return moved_share * time_per_task * num_left > _MIN_PARALLEL_WORK


class SweepExecutor:
    """A context manager that runs sweep tasks serially, on local cores, or on Dask or Ray.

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
        self._max_workers = -1  # joblib's value for all cores
        self._exit_stack = ExitStack()

    def __enter__(self) -> Self:
        """Return the executor. Workers start only when they are needed."""
        self._exit_stack.enter_context(gc_rarely())
        return self

    def __exit__(self, *_exception: object) -> None:
        """Disconnect from the backend."""
        self._exit_stack.close()

    def map_unordered(
        self, function: Callable[[_TaskT], _ResultT], tasks: Sequence[_TaskT]
    ) -> Iterator[tuple[int, _ResultT]]:
        """Yield `(index, function(task))` for each task as it completes.

        Args:
            function: A module-level function, so that other processes can import it.

        Raises:
            KeyboardInterrupt: Also if workers are lost again and again, so that the caller keeps
                the finished results.
        """
        index = 0
        while index < len(tasks) and (hasattr(_worker_state, "task") or not self._is_parallel):
            start_time = time.process_time()
            result = function(tasks[index])
            self._serial_time += time.process_time() - start_time
            self._num_serial_tasks += 1
            yield index, result
            index += 1
            num_left = len(tasks) - index
            self._is_parallel = needs_workers(self._serial_time, self._num_serial_tasks, num_left)
        if index == len(tasks):
            return
        backend = self._get_backend()
        if backend is None:
            for task_index in range(index, len(tasks)):
                yield task_index, function(tasks[task_index])
            return
        unfinished = dict(enumerate(tasks[index:], start=index))
        results = self._run_with_restarts(backend, function, unfinished)
        # After an interrupt, cancel the pending tasks instead of waiting for them.
        self._exit_stack.enter_context(closing(results))
        yield from results

    def has_workers(self) -> bool:
        """Return whether other processes can take tasks, and connect to them if so."""
        return not hasattr(_worker_state, "task") and self._get_backend() is not None

    def _get_backend(self) -> SweepBackend | None:
        """Return the worker pool, connecting on first use; None without joblib or a second core."""
        try:
            self._backend = self._backend or self._exit_stack.enter_context(self._connect())
        except MissingOptional:
            if self._has_address:
                raise
            return None
        return self._backend if self._backend.num_cores > 1 or self._has_address else None

    def _run_with_restarts(
        self,
        backend: SweepBackend,
        function: Callable[[_TaskT], _ResultT],
        unfinished: dict[int, _TaskT],
    ) -> Generator[tuple[int, _ResultT]]:
        """Yield each task's result once, and remove the task, even if workers are lost."""
        num_losses = 0
        while unfinished:
            try:
                with closing(self._run_parallel(backend, function, [*unfinished.items()])) as done:
                    for index, result in done:
                        del unfinished[index]
                        yield index, result
            except backend.lost_worker_errors:
                num_losses += 1
                lost = "a worker process was lost, perhaps for lack of memory"
                if num_losses > _MAX_RESTARTS:
                    log_to_stderr(f"{lost}; stopping, since that has happened {num_losses} times")
                    raise KeyboardInterrupt from None
                log_to_stderr(f"{lost}; starting the unfinished tasks again")
                if not self._has_address:  # a cluster has the memory of many machines
                    num_workers = max(self._max_workers, 0) or backend.num_cores
                    self._max_workers = max(num_workers // 2, _MIN_WORKERS)

    def _run_parallel(
        self,
        backend: SweepBackend,
        function: Callable[[_TaskT], _ResultT],
        tasks: list[tuple[int, _TaskT]],
    ) -> Generator[tuple[int, _ResultT]]:
        """Run tasks with joblib in chunks, yielding `(index, result)` for each."""
        from joblib import Parallel, delayed, parallel_config

        chunk_size = self._chunk_size(len(tasks), backend.num_cores)
        chunks = [tasks[i : i + chunk_size] for i in range(0, len(tasks), chunk_size)]
        chunks_per_round = len(chunks) if backend.can_stream else 2 * backend.num_cores
        return_as = "generator_unordered" if backend.can_stream else "list"
        for round_start in range(0, len(chunks), chunks_per_round):
            with parallel_config(n_jobs=self._max_workers, **backend.joblib_options):
                parallel = Parallel(return_as=return_as, batch_size=1)
            round_chunks = chunks[round_start : round_start + chunks_per_round]
            chunk_results = parallel(delayed(_run_chunk)(function, chunk) for chunk in round_chunks)
            try:
                for results in chunk_results:
                    yield from results
            finally:
                if isinstance(chunk_results, Generator):  # closing cancels the unfinished tasks
                    with catch_warnings(action="ignore"):  # joblib warns about unused results
                        chunk_results.close()

    def _chunk_size(self, num_tasks: int, num_cores: int) -> int:
        """Return a chunk size that is small enough to keep all cores busy."""
        balanced_size = ceil(num_tasks / (4 * num_cores))
        if not self._num_serial_tasks:
            return min(balanced_size, _MAX_CHUNK_SIZE) if self._has_address else 1
        time_per_task = self._serial_time / self._num_serial_tasks
        target_size = int(_TARGET_CHUNK_TIME / max(time_per_task, 1e-6))
        return max(1, min(balanced_size, target_size, _MAX_CHUNK_SIZE))


def _run_chunk(
    function: Callable[[Any], Any], tasks: list[tuple[int, Any]]
) -> list[tuple[int, Any]]:
    """Run a chunk of tasks in a worker process."""
    _worker_state.task = function
    try:
        return [(index, function(task)) for index, task in tasks]
    finally:
        del _worker_state.task


class NoCluster(RehearsalError):  # noqa: N818 - public name
    """Raised when a Dask or Ray cluster is unreachable or has no usable workers."""

    exit_code = 5


@dataclass(frozen=True, slots=True)
class SweepBackend:
    """A pool of worker processes for joblib.

    Fields:
        can_stream: Whether results arrive one by one rather than all together.
        lost_worker_errors: What joblib raises if a worker has died.
    """

    num_cores: int
    joblib_options: Mapping[str, Any]
    can_stream: bool = True
    lost_worker_errors: tuple[type[BaseException], ...] = ()


def get_backend_factory(address: str) -> Callable[[], AbstractContextManager[SweepBackend]]:
    """Return a function that connects to the cluster at `address`.

    Raises:
        PlanError: The address is not a Dask or Ray address.
    """
    factories = {"dask": _dask_backend, "ray": _ray_backend}
    match = fullmatch(r"(\w+)://([^/\s]+:\d+)/?", address)
    if not match or match[1] not in factories:
        problem = f"'{address}' is not a cluster address"
        hint = "use dask://host:port or ray://host:port"
        raise PlanError([PlanIssue("on", problem, hint)], "the request")
    return partial(factories[match[1]], match[2])


@contextmanager
def local_backend() -> Iterator[SweepBackend]:
    """Provide a joblib backend with one worker process per local core.

    Raises:
        MissingOptional: joblib is missing or too old.
    """
    joblib = _import_joblib()
    options = {"backend": "loky", "initializer": _initialize_worker, "initargs": (os.getpid(),)}
    loky = import_module("joblib.externals.loky.process_executor")
    errors = (loky.TerminatedWorkerError,)
    yield SweepBackend(joblib.cpu_count(), options, lost_worker_errors=errors)


def _initialize_worker(parent_pid: int) -> None:
    """Make a worker process collect garbage rarely, ignore signals and exit with its parent.

    Terminals and batch systems signal every process of a program. The parent saves the finished
    results and stops the workers. If it is killed, the workers exit too.
    """
    gc.set_threshold(*RARE_THRESHOLDS)
    for name in ("SIGINT", "SIGTERM", "SIGHUP"):
        if hasattr(signal, name):  # Windows lacks some
            signal.signal(getattr(signal, name), signal.SIG_IGN)
    Thread(target=_exit_with_parent, args=(parent_pid,), daemon=True).start()


def _exit_with_parent(parent_pid: int) -> None:
    while os.getppid() == parent_pid:
        time.sleep(1.0)
    os._exit(1)


@contextmanager
def _dask_backend(address: str) -> Iterator[SweepBackend]:
    distributed = _import_optional("distributed", "dask[distributed]")
    _import_joblib()
    try:
        client = distributed.Client(f"tcp://{address}", set_as_default=False)
    except OSError:  # includes timeouts
        raise NoCluster(f"cannot connect to a Dask scheduler at {address}") from None
    with client:
        num_cores = sum(client.ncores().values())
        if not num_cores:
            raise NoCluster(f"the Dask cluster at {address} has no workers")
        _check_worker_versions(address, lambda: client.run(code_version).values())
        # Dask itself repeats a task a few times. It cancels those whose input a worker has lost.
        errors = (distributed.KilledWorker, CancelledError)
        options = {"backend": "dask", "client": client}
        yield SweepBackend(num_cores, options, lost_worker_errors=errors)


@contextmanager
def _ray_backend(address: str) -> Iterator[SweepBackend]:
    ray = _import_optional("ray", "ray[client]")
    _import_joblib()
    try:
        ray.init(address=f"ray://{address}", log_to_driver=False)
    # Also raised: ValueError without the client extra, RuntimeError on other versions.
    except (OSError, ValueError, RuntimeError) as error:
        raise NoCluster(f"cannot connect to Ray at {address}: {error}") from None
    try:
        _check_worker_versions(address, lambda: [_ray_version(ray, address)])
        import_module("ray.util.joblib").register_ray()
        num_cores = int(ray.cluster_resources().get("CPU", 1))
        errors = (ray.exceptions.RayActorError,)  # joblib's workers are actors
        options = {"backend": "ray"}
        yield SweepBackend(num_cores, options, can_stream=False, lost_worker_errors=errors)
    finally:
        ray.shutdown()


def _ray_version(ray: Any, address: str) -> str:
    try:
        version: str = ray.get(make_version_task(ray).remote())
    except ray.exceptions.RayError as error:
        problem = f"the workers at {address} cannot run rehearsal; is it installed there?"
        raise NoCluster(f"{problem} Ray reported: {error}") from None
    return version


def make_version_task(ray: Any) -> Any:
    """Return a Ray task that reports the code version of its worker."""
    return ray.remote(_worker_version)


def _worker_version() -> str:
    # `ray.remote` takes plain functions only, and `code_version` is a cache object.
    return code_version()


def _check_worker_versions(address: str, get_versions: Callable[[], Iterable[str]]) -> None:
    """Raise unless all workers run the same version of the code as this process."""
    try:
        is_same = set(get_versions()) == {code_version()}
    except (ImportError, AttributeError):
        is_same = False
    if not is_same:
        problem = f"rehearsal is missing or has a different version on the workers at {address}"
        raise NoCluster(f"{problem}; install the same version there")


def _import_joblib() -> Any:
    joblib = _import_optional("joblib")
    # Another package may have installed an older release, whose workers take no initializer.
    if tuple(map(int, findall(r"\d+", joblib.__version__))) < (1, 5):
        missing = "joblib 1.5 or later"
        raise MissingOptional(missing, "pip install --upgrade joblib")
    return joblib


def _import_optional(name: str, package: str = "") -> Any:
    try:
        return import_module(name)
    except ImportError:
        raise MissingOptional(name, f"pip install '{package or name}'") from None
