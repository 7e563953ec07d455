"""Record one optimizer step of a library's own training loop, as rank 0 of a fake world."""

from __future__ import annotations

import gc
import io
import logging
import os
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, chdir, contextmanager, redirect_stdout, suppress
from typing import Any, NamedTuple, cast
from unittest.mock import patch

import torch.distributed as dist
from typing_extensions import override

from rehearsal.calibration.backend.library_validation.collectives import find_axis
from rehearsal.calibration.backend.library_validation.fake_gpu import fake_gpu
from rehearsal.calibration.backend.measuring.dispatch_recorder import Recorder
from rehearsal.calibration.backend.private_api.torch_api import (
    clear_sharding_cache,
    resolve_process_group,
)
from rehearsal.calibration.backend.validating.fake_ranks import fake_world
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.step_breakdown import CallCounts
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import Axis, Pattern
from rehearsal.units import Bytes

_WARM_UP_STEPS = 1
"""The first step allocates the optimizer state, and DDP orders its buckets by it."""


class RecordedStep(NamedTuple):
    """One rank's collectives and peak tensor memory in one optimizer step."""

    calls: CallCounts
    peak_bytes: Bytes


class _StepRecordedError(BaseException):
    """Ends the library's training loop. Libraries catch and log `Exception`."""


class _AxisByGroupName(dict[str, Axis | None]):
    """Finds the axis of each process group that the library creates, by its ranks."""

    def __init__(self, dims: ParallelDims) -> None:
        super().__init__()
        self._dims = dims

    @override
    def get(self, name: str, default: Any = None) -> Any:
        if name not in self:
            group = resolve_process_group(name)
            ranks = tuple(dist.get_process_group_ranks(group))
            self[name] = find_axis(ranks, self._dims) if len(ranks) > 1 else "stage"
        return self[name]


def call_after(train_step: Callable[..., Any], end_step: Callable[[], None]) -> Callable[..., Any]:
    """Return a library's step function, extended to call `end_step` when it is done."""

    def step_and_end(*args: Any) -> Any:
        result = train_step(*args)
        end_step()
        return result

    return step_and_end


def record_step(plan: ResolvedPlan, train: Callable[[Callable[[], None]], None]) -> RecordedStep:
    """Run a training loop on fake tensors, and return its first step after the warm-up.

    Args:
        train: Builds the job and trains. It must call its argument after each optimizer step.
    """
    axes = cast("Mapping[str, Axis]", _AxisByGroupName(plan.parallelism.parallel_dims))
    recorder = Recorder(axes)
    steps = list[RecordedStep]()

    def end_step() -> None:
        calls = Counter(
            (cast("Pattern", pattern), axis, float(size))
            for (pattern, axis, group_size), sizes in recorder.message_sizes.items()
            for size in sizes
            if group_size > 1
        )
        steps.append(RecordedStep(calls, recorder.peak_bytes))
        if len(steps) > _WARM_UP_STEPS:
            raise _StepRecordedError
        gc.collect()  # what building the model left in reference cycles
        recorder.restart()

    with (
        _isolated_rank(plan),
        fake_gpu(),
        recorder,
        recorder.track_resizes(),
        suppress(_StepRecordedError),
    ):
        train(end_step)
    return steps[_WARM_UP_STEPS]


@contextmanager
def _isolated_rank(plan: ResolvedPlan) -> Iterator[None]:
    """Act as rank 0 under torchrun; discard the library's output, files and settings."""
    variables = {
        **dict.fromkeys(("RANK", "LOCAL_RANK"), "0"),
        "MASTER_ADDR": "localhost",  # accelerate requires it, but nothing connects
        "ACCELERATE_TORCH_DEVICE": "cpu",  # fake tensors tell it apart from `cpu:0`
        "WORLD_SIZE": str(plan.world_size),
        "LOCAL_WORLD_SIZE": str(plan.cluster.gpus_per_node),
    }
    with ExitStack() as stack:
        stack.enter_context(patch.dict(os.environ, variables))
        stack.enter_context(chdir(stack.enter_context(tempfile.TemporaryDirectory())))
        stack.enter_context(redirect_stdout(io.StringIO()))
        stack.callback(logging.disable, logging.root.manager.disable)
        logging.disable(logging.WARNING)
        stack.callback(gc.enable if gc.isenabled() else gc.disable)
        # Cached decisions hold meshes, whose process groups are about to be destroyed.
        stack.callback(clear_sharding_cache)
        stack.enter_context(fake_world(plan.world_size, 0))
        yield
