"""HOGWILD!: workers that update shared weights in place.

Because of the GIL, the paper's threads are processes here. Their weights are one shared memory
mapping.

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

from rehearsal.calibration.backend.async_training.flat_parameters import flatten_parameters
from rehearsal.calibration.backend.communication.plain_messages import all_gather_value
from rehearsal.calibration.backend.timelines.activity_log import log_blocked, log_hold
from rehearsal.simulator.planning.sections.value_types import WritePolicy

_SHARED_MEMORY_DIR = Path("/dev/shm")  # noqa: S108 - RAM-backed, where it exists


class SharedWeights:
    """Weights in shared memory, with an optional lock or round-robin write order."""

    def __init__(
        self,
        write_mode: WritePolicy,
        parameters: Sequence[nn.Parameter],
        optimizer: torch.optim.Optimizer,
        thread_group: dist.ProcessGroup | None = None,
    ) -> None:
        """Move the parameters to shared memory; all ranks of the group must call this.

        Args:
            thread_group: The processes that share the weights. Defaults to all.
        """
        self._thread_group = thread_group
        self._rank = dist.get_rank(thread_group)
        self._num_threads = dist.get_world_size(thread_group)
        initial_weights = flatten_parameters(parameters)
        with _shared_temp_dir(thread_group) as directory:
            path = str(directory / "weights")
            size = initial_weights.numel()
            weights = torch.from_file(path, shared=True, size=size, dtype=initial_weights.dtype)
            self._next_writer = np.memmap(directory / "turn", np.int64, "r+", shape=1)
            self._lock_file = (directory / "turn").open("rb")
        # All threads write the same values; the barrier keeps a late one from undoing a step.
        weights.copy_(initial_weights)
        dist.barrier(thread_group)
        chunks = weights.split([parameter.numel() for parameter in parameters])
        for parameter, chunk in zip(parameters, chunks, strict=True):
            parameter.data = chunk.view_as(parameter)
        self._is_locked = write_mode == "locked"
        if write_mode == "in-turn":
            optimizer.register_step_pre_hook(self._wait_for_turn)
            optimizer.register_step_post_hook(self._pass_turn)

    @contextmanager
    def step_context(self) -> Iterator[None]:
        """Hold the shared weights' lock during a training step, if the write mode is `locked`."""
        if not self._is_locked:
            yield
            return
        with log_hold():
            fcntl.flock(self._lock_file, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(self._lock_file, fcntl.LOCK_UN)

    def close(self) -> None:
        """Wait until all threads have finished writing."""
        dist.barrier(self._thread_group)
        self._lock_file.close()

    def _wait_for_turn(self, *_: Any) -> None:
        with log_blocked(), log_hold():
            while self._next_writer[0] != self._rank:
                os.sched_yield()

    def _pass_turn(self, *_: Any) -> None:
        self._next_writer[0] = (self._rank + 1) % self._num_threads


@contextmanager
def _shared_temp_dir(thread_group: dist.ProcessGroup | None) -> Iterator[Path]:
    """Yield rank 0's temporary directory, until all ranks have opened its files."""
    with ExitStack() as stack:
        name = ""
        if dist.get_rank(thread_group) == 0:
            parent_dir = _SHARED_MEMORY_DIR if os.access(_SHARED_MEMORY_DIR, os.W_OK) else None
            name = stack.enter_context(TemporaryDirectory(dir=parent_dir))
            (Path(name) / "turn").write_bytes(bytes(8))
        name = all_gather_value(name, thread_group)[0]
        # Open files and mappings stay valid after rank 0 has deleted the directory.
        yield Path(name)
        dist.barrier(thread_group)
