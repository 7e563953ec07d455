"""What a rank does: it waits for tasks, joins a process group for each, and answers.

No torch object leaves it: results are pickled here and unpickled where they are read.
"""

from __future__ import annotations

import gc
import os
import pickle
import traceback
import warnings
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from rehearsal.calibration.torch_engine.errors import UnrunnableError
from rehearsal.topologies.units import Seconds


class Session(NamedTuple):
    """The process group of one task.

    Fields:
        store: in which ranks find each other: a file's path, or a `Store`.
        backend: of torch.distributed.
        timeout: how long a rank waits for another [s].
    """

    store: Any
    backend: str
    timeout: Seconds


@dataclass(frozen=True, slots=True)
class Member:
    """A rank, as a task sees itself.

    Fields:
        rank: 0 … size - 1.
        size: ranks of the world [1].
        tell: says where the task has come to, which a message names if it hangs there.
        local_rank: number within its node; None if all ranks are on this machine.
    """

    rank: int
    size: int
    tell: Callable[[str], None]
    local_rank: int | None = None

    @property
    def number_in_node(self) -> int:
        """Which of its node's devices this rank takes."""
        return self.rank if self.local_rank is None else self.local_rank


Task = Callable[[Member], Any]

_TIMEOUT: ContextVar[timedelta | None] = ContextVar("timeout", default=None)


def serve(connection: Connection, rank: int, size: int) -> None:
    """Do tasks until there are no more, or one fails."""
    member = Member(rank, size, lambda place: connection.send_bytes(_place(place)))
    while True:
        try:
            message = connection.recv_bytes()
        except (EOFError, OSError):
            return
        answer = _answer(message, member)
        connection.send_bytes(pickle.dumps(answer))
        if answer[0] != "result":
            # Its groups are left as they are: to take leave of ranks that wait for
            # this one would mean to wait for them.
            os._exit(1)


def _place(text: str) -> bytes:
    return pickle.dumps(("place", text))


def _answer(message: bytes, member: Member) -> tuple[str, Any]:
    try:
        task, session = pickle.loads(message)  # noqa: S301 - from our own parent
        return "result", pickle.dumps(in_group(task, session, member))
    except UnrunnableError as error:
        return "refusal", str(error)
    except BaseException as error:  # noqa: BLE001 - it goes to the parent
        return "error", (cause_of(error), traceback.format_exc())


def cause_of(error: BaseException) -> str:
    """Message of an error, or of the one that it was raised for."""
    while error.__cause__ is not None:
        error = error.__cause__
    return f"{type(error).__name__}: {str(error).strip()}"


def in_group(task: Task, session: Session, member: Member) -> Any:
    """Result of a task inside a process group, which is gone afterwards."""
    import torch  # noqa: PLC0415 - the parent need not have it
    import torch.distributed as dist  # noqa: PLC0415 - same

    warnings.simplefilter("ignore", FutureWarning)
    torch.set_num_threads(1)
    store, timeout = session.store, timedelta(seconds=session.timeout)
    if isinstance(store, str):
        store = dist.FileStore(store, member.size)
    dist.init_process_group(
        session.backend, store=store, rank=member.rank, world_size=member.size, timeout=timeout
    )
    _TIMEOUT.set(timeout)
    result = task(member)
    # What a task made and dropped has to be gone before its group: a model that
    # outlives the group of its gradients hangs at exit.
    gc.collect()
    dist.destroy_process_group()
    return result


def new_group(ranks: Sequence[int] | None = None, backend: str | None = None) -> Any:
    """A process group with the task's timeout, which torch does not pass on."""
    import torch.distributed as dist  # noqa: PLC0415 - the parent need not have it

    return dist.new_group(ranks, timeout=_TIMEOUT.get(), backend=backend)
