"""The main loop of a rank: receive a task, run it in a process group, and reply.

Results are pickled in the rank and unpickled by their reader, so no live torch object leaves the
process.
"""

from __future__ import annotations

import gc
import os
import pickle
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.units import Seconds


class StoreAddress(NamedTuple):
    """Where a launched job's `TCPStore` is, and the prefix of one task's keys in it."""

    host: str
    port: int
    prefix: str


class ProcessGroupConfig(NamedTuple):
    """The arguments of `init_process_group` for one task.

    Fields:
        store: The path of a `FileStore`, a `StoreAddress` or a `Store`.
        local_rank: As in `RankContext`.
    """

    store: Any
    backend: str
    timeout: Seconds
    local_rank: int | None = None


@dataclass(frozen=True, slots=True)
class RankContext:
    """The identity of a rank, as passed to its task.

    Fields:
        report_progress: Heartbeat; its last message appears in the error on a hang.
        local_rank: Rank within the node under a launcher, and None otherwise.
        publish: Hands a partial result to the caller of the task, who keeps it if the task fails.
    """

    rank: int
    world_size: int
    report_progress: Callable[[str], None]
    local_rank: int | None = None
    publish: Callable[[Any], None] = lambda _: None

    @property
    def device_index(self) -> int:
        """The index of this rank's device within its node."""
        return self.rank if self.local_rank is None else self.local_rank


RankFn = Callable[[RankContext], Any]

_TIMEOUT: ContextVar[timedelta | None] = ContextVar("timeout", default=None)
_WORKERS: ContextVar[tuple[int, str] | None] = ContextVar("workers", default=None)
"""The number of workers and their backend, while a task with parameter servers runs."""


def call_on_rank(module: str, function: str, *args: Any) -> Any:
    """Import `module` of the backend and call `function`, so only ranks load torch."""
    imported = import_module(f"rehearsal.calibration.backend.{module}")
    return getattr(imported, function)(*args)


def serve_tasks(connection: Connection, rank: int, world_size: int) -> None:
    """Run each function that the parent sends, until the pipe closes or one of them fails."""

    def send(kind: str, content: object) -> None:
        connection.send_bytes(pickle.dumps((kind, content)))

    rank_context = RankContext(
        rank, world_size, partial(send, "progress"), publish=partial(send, "partial")
    )
    while True:
        try:
            message = connection.recv_bytes()
        except (EOFError, OSError):
            return
        reply = _run_task(message, rank_context)
        connection.send_bytes(pickle.dumps(reply))
        if reply[0] != "result":
            # Skip destroying the process groups: that would block on ranks that are waiting for
            # this one.
            os._exit(1)


def _run_task(message: bytes, rank_context: RankContext) -> tuple[str, Any]:
    try:
        task, group_config = pickle.loads(message)  # noqa: S301 - from our own parent
        rank_context = replace(rank_context, local_rank=group_config.local_rank)
        return "result", pickle.dumps(run_in_process_group(task, group_config, rank_context))
    except UnrunnableError as error:
        return "unrunnable", str(error)
    except BaseException as error:  # noqa: BLE001 - reported to the parent
        return "error", (format_root_cause(error), traceback.format_exc())


def format_root_cause(error: BaseException) -> str:
    """Format the innermost cause of an exception."""
    while error.__cause__ is not None:
        error = error.__cause__
    return f"{type(error).__name__}: {str(error).strip()}"


def run_in_process_group(
    task: RankFn, group_config: ProcessGroupConfig, rank_context: RankContext
) -> Any:
    """Run a task in a new process group, and destroy the group afterwards."""
    import torch  # noqa: PLC0415 - only ranks load torch
    import torch.distributed as dist  # noqa: PLC0415 - only ranks load torch

    warnings.simplefilter("ignore", FutureWarning)
    torch.set_num_threads(1)
    import_module("rehearsal.calibration.backend.private_api.torch_api").keep_operators_alive()
    store = group_config.store
    timeout = timedelta(seconds=group_config.timeout)
    if isinstance(store, str):
        store = dist.FileStore(store, rank_context.world_size)
    elif isinstance(store, StoreAddress):
        client = dist.TCPStore(store.host, store.port, timeout=timeout, wait_for_workers=False)
        store = dist.PrefixStore(store.prefix, client)
    # Since torch 2.15, each new NCCL group binds the GPU of LOCAL_RANK, which only torchrun sets.
    with set_variable("LOCAL_RANK", str(rank_context.device_index)):
        # Without the barrier, a rank that finishes or fails early closes its sockets while another
        # is still connecting. Later groups omit it, since it would wait for their non-members too.
        with set_variable("TORCH_DIST_INIT_BARRIER", "1"):
            dist.init_process_group(
                group_config.backend,
                store=store,
                rank=rank_context.rank,
                world_size=rank_context.world_size,
                timeout=timeout,
            )
        _TIMEOUT.set(timeout)
        result = task(rank_context)
    # Collect first: a model that outlives its process group hangs at exit.
    gc.collect()
    dist.destroy_process_group()
    return result


@contextmanager
def set_variable(name: str, value: str) -> Iterator[None]:
    """Set an environment variable, and restore it afterwards."""
    previous = os.environ.get(name)
    os.environ[name] = value
    try:
        yield
    finally:
        del os.environ[name]
        if previous is not None:
            os.environ[name] = previous


def run_with_servers(
    num_workers: int, backend: str, task: RankFn, rank_context: RankContext
) -> Any:
    """Run a task in a Gloo world, in which groups of workers alone use `backend`.

    The ranks from `num_workers` on are parameter servers. They may have no GPU, and NCCL cannot
    even create a group without one.
    """
    token = _WORKERS.set((num_workers, backend))
    try:
        return task(rank_context)
    finally:
        _WORKERS.reset(token)


def new_group(ranks: Sequence[int] | None = None, backend: str | None = None) -> Any:
    """Create a process group with the task's timeout, which torch does not inherit."""
    import torch.distributed as dist  # noqa: PLC0415 - only ranks load torch

    if backend is None and (workers := _WORKERS.get()):
        num_workers, worker_backend = workers
        if ranks is None or max(ranks) >= num_workers:
            backend = "gloo"
        elif worker_backend != "gloo":
            backend = worker_backend
    return dist.new_group(ranks, timeout=_TIMEOUT.get(), backend=backend)
