"""Running tasks in a job that torchrun or srun has started, as one of its ranks.

All processes must make the same calls in the same order. They share one store for their
lifetime, so they can run any number of tasks, each in a new process group.
"""

from __future__ import annotations

import os
import pickle
import traceback
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import cache, partial
from importlib import import_module
from itertools import count
from typing import Any, TypeVar

from rehearsal.calibration.torch_engine.errors import RankError, RunError, UnrunnableError
from rehearsal.calibration.torch_engine.processes.launch import Launch, positions
from rehearsal.calibration.torch_engine.processes.rank import (
    Member,
    Session,
    Task,
    cause_of,
    in_group,
)
from rehearsal.topologies.units import Seconds

_Value = TypeVar("_Value")
_USES = count()
_CONNECTING = timedelta(minutes=5)  # nodes load torch at very different speeds


class LaunchedWorld:
    """The processes of a launched job.

    Fields:
        launch: of this process.
        nodes: of all processes, in the launcher's order.
        local_rank: this process's number within its node.
    """

    def __init__(self, launch: Launch, patience: Seconds) -> None:
        """Meet the other processes; `patience` is the timeout of their messages [s]."""
        self.launch, self._patience = launch, patience
        self.nodes = self.all_gather(launch.node)
        _, counted = positions(self.nodes)[launch.rank]
        self.local_rank = counted if launch.local_rank is None else launch.local_rank

    def all_gather(self, value: _Value, timeout: timedelta = _CONNECTING) -> list[_Value]:
        """A small value from every process, without a process group.

        Raises:
            RunError: a process did not answer in time.
        """
        keys = [str(rank) for rank in range(self.launch.size)]
        try:
            store = self._new_store()
            store.set(str(self.launch.rank), pickle.dumps(value))
            store.wait(keys, timeout)
            found = store.multi_get(keys)
            # Rank 0 may host the store, so it must not exit before all have read.
            store.set(f"read {self.launch.rank}", "")
            if self.launch.rank == 0:
                store.wait([f"read {key}" for key in keys], timeout)
        except RuntimeError as error:
            place = f"{self.launch.address}:{self.launch.port}"
            reason = cause_of(error).partition("\n")[0]
            raise RunError(f"not all ranks reached {place}: {reason}") from None
        return [pickle.loads(each) for each in found]  # noqa: S301 - our own ranks'

    def run(self, task: Task, backend: str, order: Sequence[int] | None = None) -> list[Any] | None:
        """Results of a task on all ranks, on rank 0; None on the others.

        Args:
            task: for every rank.
            backend: of torch.distributed.
            order: the launcher's rank of each rank of the task; its own if left out.

        Raises:
            RankError: the task failed on this rank.
            UnrunnableError: it refused its input.
        """
        rank = order.index(self.launch.rank) if order else self.launch.rank
        member = Member(rank, self.launch.size, lambda _: None, self.local_rank)
        session = Session(self._new_store(), backend, self._patience)
        try:
            results: list[Any] | None = in_group(partial(_gathered, task), session, member)
        except UnrunnableError:
            raise
        except Exception as error:  # noqa: BLE001 - reported like a local rank's
            message = f"rank {rank}: {cause_of(error)}"
            raise RankError(message, rank, traceback.format_exc()) from None
        return results

    def _new_store(self) -> Any:
        """An empty section of the job's store."""
        restart = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
        prefix = f"rehearsal/{restart}/{next(_USES)}"
        dist = import_module("torch.distributed")
        return dist.PrefixStore(prefix, _store(self.launch))


@cache
def _store(launch: Launch) -> Any:
    """The job's store: torchrun's own, or else one that rank 0 hosts."""
    host = f"[{launch.address}]" if ":" in launch.address else launch.address
    meeting = import_module("torch.distributed").rendezvous(
        f"tcp://{host}:{launch.port}", launch.rank, launch.size, timeout=_CONNECTING
    )
    return next(meeting)[0]


def _gathered(task: Callable[[Member], Any], member: Member) -> list[Any] | None:
    result = task(member)
    results = [None] * member.size if member.rank == 0 else None
    import_module("torch.distributed").gather_object(result, results)
    return results
