"""Run the forward and backward passes of a step, with or without a pipeline."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import nullcontext
from functools import partial
from math import prod
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.nn.parallel import DistributedDataParallel

from rehearsal.calibration.backend.communication.process_groups import ProcessGroups
from rehearsal.calibration.backend.parallelism.column_parallel_dense import (
    LossFn,
    SampleSliceRunner,
)
from rehearsal.calibration.backend.parallelism.fsdp import set_gradient_sync
from rehearsal.calibration.backend.parallelism.pipeline import build_pipeline_runtime
from rehearsal.calibration.backend.training.batches import as_tuple, split_batch
from rehearsal.calibration.backend.training.local_model import LocalModel
from rehearsal.calibration.backend.training.objective_training import has_objective_loss
from rehearsal.calibration.backend.training.training_task import TrainingTask
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.specs.sharding import ShardingConfig
from rehearsal.simulator.primitives.schedules.actions import RankSchedule

ForwardBackwardFn = Callable[[Any, Any], list[torch.Tensor]]
"""Runs the passes on a replica's inputs and targets; returns this rank's losses, if any."""


def run_microbatches(  # noqa: PLR0913 - independent inputs of a step
    module: nn.Module,
    schedule: RankSchedule,
    inputs: list[Any],
    targets: list[Any],
    loss_fn: LossFn,
    *,
    loss_divisor: float,
    sharding: ShardingConfig | None = None,
) -> list[Tensor]:
    """Run the forward and backward passes in `schedule`; return each micro-batch's loss.

    Args:
        inputs, targets: One entry per micro-batch.
        loss_divisor: Divides each loss before its backward pass.
        sharding: Says in which backward passes FSDP reduces gradients; by default the last.
    """
    last_backward = [action for action in schedule if action.kind == "B"][-1]
    pending_losses: dict[int, Tensor] = {}
    losses = []
    for action in schedule:
        microbatch = action.microbatch
        is_last_microbatch = microbatch == last_backward.microbatch
        with _maybe_no_sync(module, is_synced=is_last_microbatch):
            if action.kind == "F":
                args = as_tuple(inputs[microbatch])
                pending_losses[microbatch] = loss_fn(module(*args), targets[microbatch])
                losses.append(pending_losses[microbatch].detach())
            else:
                if isinstance(module, FSDPModule):
                    set_gradient_sync(module, sharding, is_last=is_last_microbatch)
                (pending_losses.pop(microbatch) / loss_divisor).backward()
    return losses


def _maybe_no_sync(module: nn.Module, *, is_synced: bool) -> Any:
    """Return DDP's `no_sync` context for all micro-batches but the last.

    DDP decides during the forward pass whether the backward pass will all-reduce.
    """
    if isinstance(module, DistributedDataParallel) and not is_synced:
        return module.no_sync()
    return nullcontext()


def build_forward_backward_fn(  # noqa: PLR0913 - independent inputs of a step
    task: TrainingTask,
    groups: ProcessGroups,
    local_model: LocalModel,
    loss_fn: LossFn | SampleSliceRunner,
    grad_ready_callbacks: Mapping[int, Callable[[], None]],
    *,
    after_backward: Callable[[int], None] | None = None,
) -> ForwardBackwardFn:
    """Build the function that runs all micro-batches of a step on this rank.

    Args:
        loss_fn: Computes a micro-batch's loss. A `SampleSliceRunner` also runs the layers that are
            sharded by output feature.
        grad_ready_callbacks: By stage index, called when the stage's gradients are complete.
        after_backward: Called with a pipeline stage's index after each pass that adds to its
            weight gradients.
    """
    parallelism = task.plan.parallelism
    if parallelism.num_stages == 1:
        return partial(_run_without_pipeline, task, local_model, loss_fn, dp_rank=groups.dp_rank)
    runtime = build_pipeline_runtime(
        modules={stage.stage_index: stage.module for stage in local_model.stages},
        schedule=task.schedules[groups.dp_rank],
        groups=groups,
        loss_fn=partial(_scaled_microbatch_loss, loss_fn, task.plan, task.loss_divisor),
        device=torch.device(task.device),
        grad_ready_callbacks=grad_ready_callbacks,
        after_backward=after_backward,
        boundaries=task.boundaries,
    )
    return partial(_run_pipeline, task, local_model, runtime)


def _run_without_pipeline(  # noqa: PLR0913 - a partial binds all but the batch
    task: TrainingTask,
    local_model: LocalModel,
    loss_fn: LossFn,
    inputs: Any,
    targets: Any,
    *,
    dp_rank: int,
) -> list[torch.Tensor]:
    (stage,) = local_model.stages
    (schedule,) = task.schedules[dp_rank]
    num_microbatches = task.plan.microbatches_per_replica[dp_rank]
    return run_microbatches(
        stage.module,
        schedule,
        split_batch(inputs, num_microbatches),
        list(targets)
        if isinstance(loss_fn, SampleSliceRunner)
        else split_batch(targets, num_microbatches),
        loss_fn,
        loss_divisor=task.loss_divisor,
        sharding=task.plan.sharding,
    )


def _run_pipeline(
    task: TrainingTask, local_model: LocalModel, runtime: Any, inputs: Any, targets: Any
) -> list[torch.Tensor]:
    stage_indices = {stage.stage_index for stage in local_model.stages}
    has_first_stage = 0 in stage_indices
    has_last_stage = task.plan.parallelism.num_stages - 1 in stage_indices
    losses: list[torch.Tensor] = []
    input_args = as_tuple(inputs) if has_first_stage else ()
    if isinstance(targets, tuple):
        targets = torch.cat(
            [head_targets.reshape(len(head_targets), -1) for head_targets in targets], 1
        )
    loss_kwargs = {"target": targets, "losses": losses} if has_last_stage else {}
    # Otherwise the last stage keeps the logits of all micro-batches, and joins them.
    runtime.step(*input_args, return_outputs=False, **loss_kwargs)
    # Undo the division in `_scaled_microbatch_loss`.
    divisor = task.loss_divisor
    return [microbatch_loss * divisor for microbatch_loss in losses]


def _scaled_microbatch_loss(
    loss_fn: LossFn, plan: ResolvedPlan, divisor: float, outputs: Any, targets: Any
) -> torch.Tensor:
    """Return one micro-batch's contribution to the mean loss.

    Torch's runtime takes one target tensor, so those of several heads are concatenated.
    """
    if isinstance(outputs, tuple) and not has_objective_loss(plan):
        targets = targets.split([prod(head_output.shape[1:-1]) for head_output in outputs], 1)
    return loss_fn(outputs, targets) / divisor
