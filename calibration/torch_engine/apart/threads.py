"""HOGWILD! for real; `simulator/prediction/runs/schemes/hogwild.py` has the scheme.

What it calls threads are processes here, as Python lets one thread compute at a time:
their weights are one piece of memory all the same, which each changes in place.

Source: Niu et al., arXiv:1106.5730.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from rehearsal.calibration.torch_engine.apart.exchange import read
from rehearsal.simulator.planning.tables.value_types import Writes

_MEMORY = Path("/dev/shm")  # noqa: S108 - in memory, where there is such a folder


class SharedWeights:
    """Weights that all threads read and write, and who may write them when."""

    def __init__(
        self,
        writes: Writes,
        parameters: Sequence[nn.Parameter],
        optimizer: torch.optim.Optimizer,
        threads: dist.ProcessGroup | None = None,
    ) -> None:
        """Put parameters where those of all others are; all threads do so together.

        Args:
            writes: when a thread may write.
            parameters: of this one, the same as those of the others.
            optimizer: by which it writes.
            threads: group of them; all processes if left out.
        """
        self._threads = threads
        self._number, self._count = dist.get_rank(threads), dist.get_world_size(threads)
        numbers = read(parameters)
        with _common_folder(threads) as folder:
            weights = torch.from_file(
                str(folder / "weights"), True, numbers.numel(), dtype=numbers.dtype
            )
            self._turn = np.memmap(folder / "turn", np.int64, "r+", shape=1)
            self._lock = (folder / "turn").open("rb")
        weights.copy_(numbers)
        dist.barrier(threads)
        parts = weights.split([parameter.numel() for parameter in parameters])
        for parameter, part in zip(parameters, parts, strict=True):
            parameter.data = part.view_as(parameter)
        self._is_locked = writes == "locked"
        if writes == "in-turn":
            optimizer.register_step_pre_hook(self._await_turn)
            optimizer.register_step_post_hook(self._pass_on)

    @contextmanager
    def step(self) -> Iterator[None]:
        """Time of a step, in which nobody else reads or writes if there is a lock."""
        if not self._is_locked:
            yield
            return
        fcntl.flock(self._lock, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(self._lock, fcntl.LOCK_UN)

    def close(self) -> None:
        """Wait until all have written."""
        dist.barrier(self._threads)
        self._lock.close()

    def _await_turn(self, *_: Any) -> None:
        while self._turn[0] != self._number:
            os.sched_yield()

    def _pass_on(self, *_: Any) -> None:
        self._turn[0] = (self._number + 1) % self._count


@contextmanager
def _common_folder(threads: dist.ProcessGroup | None) -> Iterator[Path]:
    """A folder of the first process that all know, until all have opened its files."""
    with ExitStack() as stack:
        names = [""]
        if dist.get_rank(threads) == 0:
            place = _MEMORY if os.access(_MEMORY, os.W_OK) else None
            names = [stack.enter_context(TemporaryDirectory(dir=place))]
            (Path(names[0]) / "turn").write_bytes(bytes(8))
        dist.broadcast_object_list(names, group=threads, group_src=0)
        yield Path(names[0])
        dist.barrier(threads)
