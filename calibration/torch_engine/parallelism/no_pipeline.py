"""Run a step's micro-batches on one replica, without pipeline parallelism."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.nn.parallel import DistributedDataParallel

from rehearsal.calibration.torch_engine.parallelism.sample_slices import LossFn
from rehearsal.simulator.primitives.schedules.actions import RankSchedule


def run_microbatches(  # noqa: PLR0913 - independent inputs of a step
    module: nn.Module,
    schedule: RankSchedule,
    inputs: list[Any],
    targets: list[Any],
    loss_fn: LossFn,
    *,
    reduces_every_microbatch: bool = False,
) -> list[Tensor]:
    """Run the passes in `schedule`, accumulating the gradients of the mean loss.

    Args:
        inputs, targets: One entry per micro-batch.
        reduces_every_microbatch: Whether FSDP reduce-scatters in every backward pass.
    """
    num_microbatches = len(inputs)
    last_backward = [action for action in schedule if action.kind == "B"][-1]
    pending_losses: dict[int, Tensor] = {}
    losses = []
    for action in schedule:
        microbatch = action.microbatch
        is_synced = microbatch == last_backward.microbatch
        with _maybe_no_sync(module, is_synced=is_synced):
            if action.kind == "F":
                batch = inputs[microbatch]
                args = batch if isinstance(batch, tuple) else (batch,)
                pending_losses[microbatch] = loss_fn(module(*args), targets[microbatch])
                losses.append(pending_losses[microbatch].detach())
            else:
                if isinstance(module, FSDPModule):
                    is_reduced = is_synced or reduces_every_microbatch
                    module.set_requires_gradient_sync(is_reduced)
                (pending_losses.pop(microbatch) / num_microbatches).backward()
    return losses


def _maybe_no_sync(module: nn.Module, *, is_synced: bool) -> Any:
    """Return DDP's `no_sync` context for all micro-batches but the last.

    DDP decides during the forward pass whether the backward pass will all-reduce.
    """
    if isinstance(module, DistributedDataParallel) and not is_synced:
        return module.no_sync()
    return nullcontext()
