"""Run the simulator's pipeline schedules on torch's pipeline runtime.

A micro-batch takes a path through the ranks. DualPipe has two paths, one from each end, and a rank
then holds a stage of each. Torch maps a stage index to a single rank, so stage s of path w gets the
index w (S + 1) + s. The index between two paths is unused, because torch treats consecutive indices
as neighbours.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.pipelining import PipelineStage
from torch.distributed.pipelining._utils import InferenceMode
from torch.distributed.pipelining.schedules import _PipelineScheduleRuntime
from torch.nn.parallel import DistributedDataParallel
from typing_extensions import override

from rehearsal.calibration.torch_engine.parallelism.torch_actions import (
    MicrobatchPaths,
    find_microbatch_paths,
    to_torch_actions,
)
from rehearsal.calibration.torch_engine.task import StageBoundary
from rehearsal.simulator.primitives.schedules.actions import Schedule


def build_pipeline_runtime(  # noqa: PLR0913 - what a pipeline is made of
    *,
    modules: Mapping[int, nn.Module],
    schedule: Schedule,
    group: dist.ProcessGroup,
    loss_fn: Callable[[Any, Tensor], Tensor],
    device: torch.device,
    grad_ready_callbacks: Mapping[int, Callable[[], None]],
    boundaries: Sequence[StageBoundary] = (),
) -> _PipelineScheduleRuntime:
    """Build the runtime that executes this rank's part of `schedule`.

    Args:
        modules: This rank's stages, by stage index.
        loss_fn: One micro-batch's contribution to the mean loss.
        grad_ready_callbacks: By stage, called when its gradients are complete.
        boundaries: Inputs of all stages, then the last output. If empty, the stages infer and
            exchange them in the first step.
    """
    paths = find_microbatch_paths(schedule)
    stages = [
        _PathStage(
            modules[stage], paths, paths.torch_stage_index(stage, path), device, group, boundaries
        )
        for path, stage in paths.local_stages(group.rank())
    ]
    runtime = _MultiPathRuntime(
        stages, len(paths.path_by_microbatch), loss_fn=loss_fn, scale_grads=False
    )
    runtime.stage_index_to_group_rank = paths.rank_by_torch_stage()
    for pipeline_stage in stages:
        pipeline_stage.on_gradients_ready = grad_ready_callbacks.get(
            pipeline_stage.model_stage_index
        )
        pipeline_stage.stage_index_to_group_rank = runtime.stage_index_to_group_rank
    runtime.pipeline_order_with_comms = to_torch_actions(schedule, paths)
    return runtime


class _PathStage(PipelineStage):
    """A pipeline stage on one path; each path has its own first and last stage.

    Fields:
        is_static: Whether the shapes of its inputs and outputs were given.
    """

    def __init__(  # noqa: PLR0913, PLR0917 - torch's arguments
        self,
        module: nn.Module,
        paths: MicrobatchPaths,
        torch_index: int,
        device: torch.device,
        group: dist.ProcessGroup,
        boundaries: Sequence[StageBoundary],
    ) -> None:
        self.stage_index: int = torch_index
        self.model_stage_index = torch_index % (paths.num_stages + 1)
        self.path_length = paths.num_stages
        self.on_gradients_ready: Callable[[], None] | None = None
        num_torch_stages = paths.torch_stage_index(paths.num_stages, len(paths.ranks_by_path))
        self.is_static = bool(boundaries)
        example_tensors = [
            _make_example_tensors(
                boundaries[boundary_index], device, has_gradient=boundary_index > 0
            )
            for boundary_index in (self.model_stage_index, self.model_stage_index + 1)
            if boundaries
        ]
        super().__init__(
            module, torch_index, num_torch_stages, device, *example_tensors, group=group
        )

    @property
    @override
    def is_first(self) -> bool:
        """Whether this stage starts its path."""
        return self.model_stage_index == 0

    @property
    @override
    def is_last(self) -> bool:
        """Whether this stage computes the loss."""
        return self.model_stage_index == self.path_length - 1

    @override
    def backward_weight_one_chunk(self, bwd_chunk_id: int, last_backward: bool = False) -> None:
        """Compute weight gradients; torch expects a first stage to have index 0."""
        torch_index = self.stage_index
        if self.is_first:
            self.stage_index = 0
        super().backward_weight_one_chunk(bwd_chunk_id, last_backward)
        self.stage_index = torch_index

    @override
    def perform_reduce_grad(self, grad_scale_factor: int) -> None:
        """Reduce the complete gradients across replicas, and run the callback."""
        super().perform_reduce_grad(grad_scale_factor)
        if self.on_gradients_ready is not None:
            self.on_gradients_ready()

    @override
    def _prepare_forward_infra(self, *args: Any, **kwargs: Any) -> Any:
        """Infer shapes under `no_sync`, or DDP would expect a backward pass."""
        is_ddp = isinstance(self.submod, DistributedDataParallel)
        with self.submod.no_sync() if is_ddp else nullcontext():
            return super()._prepare_forward_infra(*args, **kwargs)


def _make_example_tensors(
    boundary: StageBoundary, device: torch.device, *, has_gradient: bool
) -> tuple[Tensor, ...]:
    return tuple(
        torch.empty(shape, dtype=dtype, device=device).requires_grad_(
            has_gradient and dtype.is_floating_point
        )
        for shape, dtype in boundary
    )


class _MultiPathRuntime(_PipelineScheduleRuntime):
    """Torch's runtime, extended to ranks that compute only some of the losses."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.loss_by_microbatch: dict[int, Tensor] = {}

    @override
    def _warmup_p2p(self, stages: list[Any], *args: Any, **kwargs: Any) -> None:
        """Skip torch's vote on inferring shapes where all stages are given them."""
        if not stages[0].is_static:
            super()._warmup_p2p(stages, *args, **kwargs)
            return
        for stage in stages:
            stage._inference_mode = InferenceMode.STATIC  # noqa: SLF001 - as the vote does

    @override
    def _maybe_compute_loss(
        self, stage: Any, output: Any, target_mbs: Any, mb_index: int, loss_kwargs: Any = None
    ) -> None:
        if stage.is_last:
            loss = self._compute_loss(output, target_mbs[mb_index], loss_kwargs)
            self.loss_by_microbatch[mb_index] = loss

    @override
    def _maybe_get_loss(self, stage: Any, mb_index: int) -> Tensor | None:
        return self.loss_by_microbatch[mb_index] if stage.is_last else None

    @override
    def _update_losses(self, stages: Any, losses: list[Tensor] | None) -> None:
        if losses is not None:
            losses[:] = self.loss_by_microbatch.values()
        self.loss_by_microbatch.clear()
