"""Run the simulator's pipeline schedules on torch's pipeline runtime.

A path is the sequence of ranks that a micro-batch passes through. DualPipe has two, one from each
end. Torch maps a stage index to a single rank, so each stage gets the index `path * (num_stages +
1) + stage`. The `+ 1` leaves a gap between paths, because torch treats consecutive indices as
neighbours.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.pipelining import PipelineStage
from torch.distributed.pipelining._utils import InferenceMode
from torch.distributed.pipelining.schedules import _Action, _PipelineScheduleRuntime
from torch.nn.parallel import DistributedDataParallel
from typing_extensions import override

from rehearsal.calibration.torch_engine.training_task import StageBoundary
from rehearsal.simulator.primitives.schedules.actions import (
    Action,
    PassKind,
    RankSchedule,
    Schedule,
)

TorchActionsByRank = dict[int, list[_Action]]


class MicrobatchPaths(NamedTuple):
    """The sequences of ranks that micro-batches pass through; DualPipe has two such paths.

    Fields:
        ranks_by_path: For each path, the rank of every stage.
    """

    ranks_by_path: tuple[tuple[int, ...], ...]
    path_by_microbatch: tuple[int, ...]

    @property
    def num_stages(self) -> int:
        """Number of pipeline stages that one micro-batch passes through."""
        return len(self.ranks_by_path[0])

    def torch_stage_index(self, stage: int, path: int) -> int:
        """Return the `torch.distributed.pipelining` index of a stage on one micro-batch path."""
        return path * (self.num_stages + 1) + stage

    def local_stages(self, rank: int) -> list[tuple[int, int]]:
        """Return a rank's stages as `(path, stage)` pairs."""
        return [
            (path, stage)
            for path, stage_ranks in enumerate(self.ranks_by_path)
            for stage, stage_rank in enumerate(stage_ranks)
            if stage_rank == rank
        ]

    def rank_by_torch_stage(self) -> dict[int, int]:
        """Map torch's stage indices to ranks."""
        return {
            self.torch_stage_index(stage, path): rank
            for path, stage_ranks in enumerate(self.ranks_by_path)
            for stage, rank in enumerate(stage_ranks)
        }


def find_microbatch_paths(schedule: Schedule) -> MicrobatchPaths:
    """Find the sequence of ranks that each micro-batch of a schedule passes through."""
    rank_by_action = {
        action: rank for rank, rank_schedule in enumerate(schedule) for action in rank_schedule
    }
    forward_passes = sorted(
        (action.microbatch, action.stage, rank)
        for action, rank in rank_by_action.items()
        if action.kind == "F"
    )
    ranks_by_microbatch: dict[int, tuple[int, ...]] = {}
    for microbatch, _, rank in forward_passes:
        ranks_by_microbatch[microbatch] = (*ranks_by_microbatch.get(microbatch, ()), rank)
    distinct_paths = tuple(dict.fromkeys(ranks_by_microbatch.values()))
    path_indices = map(distinct_paths.index, ranks_by_microbatch.values())
    return MicrobatchPaths(distinct_paths, tuple(path_indices))


def to_torch_actions(schedule: Schedule, paths: MicrobatchPaths) -> TorchActionsByRank:
    """Translate a schedule into torch's actions, with sends and receives.

    The ranks advance in turns as their dependencies allow, and a receive is added along with its
    send. Two ranks therefore list the messages between them in the same order.
    """
    torch_actions: TorchActionsByRank = {rank: [] for rank in range(len(schedule))}
    queues = [list(_with_fsdp_actions(rank_schedule, paths)) for rank_schedule in schedule]
    done_actions: set[Action] = set()
    while any(queues):
        for rank, queue in enumerate(queues):
            if not queue or not _is_ready(queue[0], done_actions, paths):
                continue
            action = queue.pop(0)
            if not isinstance(action, Action):
                torch_actions[rank].append(action)
                continue
            done_actions.add(action)
            torch_actions[rank].append(_to_torch_action(action, paths, action.kind))
            for comm_rank, comm_action in _send_recv_actions(action, rank, paths):
                torch_actions[comm_rank].append(comm_action)
    return torch_actions


def _with_fsdp_actions(
    rank_schedule: RankSchedule, paths: MicrobatchPaths
) -> Iterator[Action | _Action]:
    """Add the unshard, gradient reduction and reshard actions to a rank's schedule.

    All stages unshard first, as torch does for up to three stages per rank. Each reduces its
    gradients after its last backward pass.
    """
    stage_by_action = {
        action: paths.torch_stage_index(action.stage, paths.path_by_microbatch[action.microbatch])
        for action in rank_schedule
    }
    last_backward = {
        stage_by_action[action]: action for action in rank_schedule if action.kind in {"B", "W"}
    }
    for torch_stage in dict.fromkeys(stage_by_action.values()):
        yield _Action.from_str(f"{torch_stage}UNSHARD")
    for action in rank_schedule:
        yield action
        if last_backward[stage_by_action[action]] == action:
            yield _Action.from_str(f"{stage_by_action[action]}REDUCE_GRAD")
    for torch_stage in last_backward:
        yield _Action.from_str(f"{torch_stage}RESHARD")


def _is_ready(action: Action | _Action, done_actions: set[Action], paths: MicrobatchPaths) -> bool:
    """Return whether the forward or backward pass that `action` depends on is done."""
    if not isinstance(action, Action) or action.kind == "W":
        return True
    previous_stage = action.stage + (-1 if action.kind == "F" else 1)
    if not 0 <= previous_stage < paths.num_stages:
        return True
    kinds: tuple[PassKind, ...] = ("F",) if action.kind == "F" else ("B", "I")
    return any(Action(previous_stage, kind, action.microbatch) in done_actions for kind in kinds)


def _send_recv_actions(
    action: Action, rank: int, paths: MicrobatchPaths
) -> Iterator[tuple[int, _Action]]:
    """Yield `(rank, action)` for the send that follows a pass, and for its receive."""
    if action.kind == "W":
        return
    direction = "F" if action.kind == "F" else "B"
    next_stage = action.stage + (1 if direction == "F" else -1)
    if not 0 <= next_stage < paths.num_stages:
        return
    dst_rank = paths.ranks_by_path[paths.path_by_microbatch[action.microbatch]][next_stage]
    # Consecutive stages on one rank hand over their tensors without a message.
    if dst_rank != rank:
        yield rank, _to_torch_action(action, paths, f"SEND_{direction}")
        next_action = action._replace(stage=next_stage)
        yield dst_rank, _to_torch_action(next_action, paths, f"RECV_{direction}")


def _to_torch_action(action: Action, paths: MicrobatchPaths, action_type: str) -> _Action:
    torch_stage = paths.torch_stage_index(action.stage, paths.path_by_microbatch[action.microbatch])
    return _Action.from_str(f"{torch_stage}{action_type}{action.microbatch}")


def build_pipeline_runtime(  # noqa: PLR0913 - keyword-only
    *,
    modules: Mapping[int, nn.Module],
    schedule: Schedule,
    group: dist.ProcessGroup,
    loss_fn: Callable[[Any, Tensor], Tensor],
    device: torch.device,
    grad_ready_callbacks: Mapping[int, Callable[[], None]],
    after_backward: Callable[[int], None] | None = None,
    boundaries: Sequence[StageBoundary] = (),
) -> _PipelineScheduleRuntime:
    """Build the runtime that executes this rank's part of `schedule`.

    Args:
        modules: This rank's stages, by stage index.
        loss_fn: One micro-batch's contribution to the mean loss.
        grad_ready_callbacks: By stage, called when its gradients are complete.
        after_backward: Called with the stage index after each pass that adds weight gradients.
        boundaries: Shapes and dtypes of each stage's inputs and of the final output. If empty,
            torch infers them in the first step.
    """
    paths = find_microbatch_paths(schedule)
    stages = [
        _PathStage(
            modules[stage], paths, paths.torch_stage_index(stage, path), device, group, boundaries
        )
        for path, stage in paths.local_stages(group.rank())
    ]
    # `loss_fn` already divides by the number of micro-batches, so torch must not scale again.
    runtime = _MultiPathRuntime(
        stages, len(paths.path_by_microbatch), loss_fn=loss_fn, scale_grads=False
    )
    runtime.stage_index_to_group_rank = paths.rank_by_torch_stage()
    for pipeline_stage in stages:
        pipeline_stage.on_gradients_ready = grad_ready_callbacks.get(
            pipeline_stage.model_stage_index
        )
        pipeline_stage.after_backward = after_backward
        pipeline_stage.stage_index_to_group_rank = runtime.stage_index_to_group_rank
    runtime.pipeline_order_with_comms = to_torch_actions(schedule, paths)
    return runtime


class _PathStage(PipelineStage):
    """A pipeline stage for one direction of DualPipe, which has its own first and last stage.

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
        self.after_backward: Callable[[int], None] | None = None
        num_torch_stages = paths.torch_stage_index(paths.num_stages, len(paths.ranks_by_path))
        self.is_static = bool(boundaries)
        example_tensors = [
            _make_example_tensors(boundaries[index], device)
            for index in (self.model_stage_index, self.model_stage_index + 1)
            if boundaries
        ]
        super().__init__(
            module, torch_index, num_torch_stages, device, *example_tensors, group=group
        )

    @property
    @override
    def is_first(self) -> bool:
        """Whether this is the first stage that its micro-batches pass through."""
        return self.model_stage_index == 0

    @property
    @override
    def is_last(self) -> bool:
        """Whether this stage computes the loss."""
        return self.model_stage_index == self.path_length - 1

    @override
    def backward_one_chunk(self, *args: Any, full_backward: bool = True, **kwargs: Any) -> None:
        """Run a backward pass, and then `after_backward` if it computed weight gradients."""
        super().backward_one_chunk(*args, full_backward=full_backward, **kwargs)
        if full_backward and self.after_backward is not None:
            self.after_backward(self.model_stage_index)

    @override
    def backward_weight_one_chunk(self, bwd_chunk_id: int, last_backward: bool = False) -> None:
        """Compute weight gradients; torch expects a first stage to have index 0."""
        torch_index = self.stage_index
        if self.is_first:
            self.stage_index = 0
        super().backward_weight_one_chunk(bwd_chunk_id, last_backward)
        self.stage_index = torch_index
        if self.after_backward is not None:
            self.after_backward(self.model_stage_index)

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


def _make_example_tensors(boundary: StageBoundary, device: torch.device) -> tuple[Tensor, ...]:
    return tuple(
        torch.empty(shape, dtype=dtype, device=device, requires_grad=requires_grad)
        for shape, dtype, requires_grad in boundary
    )


class _MultiPathRuntime(_PipelineScheduleRuntime):
    """Torch's pipeline runtime, extended to ranks that compute only some micro-batch losses."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.loss_by_microbatch: dict[int, Tensor] = {}

    @override
    def _warmup_p2p(self, stages: list[Any], *args: Any, **kwargs: Any) -> None:
        """Skip torch's shape-inference handshake if all stages were given their tensor shapes."""
        if not stages[0].is_static:
            super()._warmup_p2p(stages, *args, **kwargs)
            return
        for stage in stages:
            stage._inference_mode = InferenceMode.STATIC  # noqa: SLF001 - as torch's vote does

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
