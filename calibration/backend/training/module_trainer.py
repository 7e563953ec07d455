"""Train the user's own `nn.Module` under DDP or FSDP2, for `simulate run --module`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from rehearsal.calibration.backend.communication.process_groups import (
    ProcessGroups,
    create_process_groups,
)
from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.calibration.backend.measuring.dispatch_recorder import Recorder
from rehearsal.calibration.backend.measuring.step_profiler import profile_step
from rehearsal.calibration.backend.parallelism.ddp import ReplicaGroup, wrap_in_ddp
from rehearsal.calibration.backend.parallelism.fsdp import set_gradient_sync
from rehearsal.calibration.backend.parallelism.gradient_reduction import (
    compute_gradient_norm,
    to_local_tensor,
)
from rehearsal.calibration.backend.private_api.torch_api import tree_map_only
from rehearsal.calibration.backend.processes.rank_loop import RankContext, format_root_cause
from rehearsal.calibration.backend.timelines.activity_log import (
    log_gradient_sync,
    log_step,
    watch_gradients,
)
from rehearsal.calibration.backend.training.local_model import TORCH_DTYPES
from rehearsal.calibration.backend.training.mixed_precision import optimizer_tensors
from rehearsal.calibration.backend.training.optimizers import make_optimizer
from rehearsal.calibration.backend.training.trainer import measure_steps, select_device
from rehearsal.calibration.backend.training.training_task import (
    RankReport,
    StepProfile,
    TrainingTask,
)
from rehearsal.calibration.capture.errors import CaptureError
from rehearsal.calibration.capture.layer_grouping import group_into_layers
from rehearsal.calibration.capture.recorder import record_trace
from rehearsal.calibration.capture.user_module import call_build, compute_loss, load_build
from rehearsal.calibration.devices import get_device
from rehearsal.models.captured.file_format import parse_capture
from rehearsal.simulator.planning.model_setup.model_source import resolve_model_source
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan

_MAX_BUCKET_BYTES = 1e12
"""A DDP bucket size that holds all gradients."""


class _TracedModule(NamedTuple):
    """The user's `nn.Module`, its example inputs and its blocks, before DDP or FSDP.

    Fields:
        blocks: The units of FSDP and activation checkpointing.
        trainable_names: Parameters that receive a gradient.
        root_parameter_names: Parameters of FSDP's root unit.
    """

    module: nn.Module
    inputs: Any
    blocks: list[nn.Module]
    trainable_names: list[str]
    root_parameter_names: list[str]


def train_module(task: TrainingTask, target: str, rank_context: RankContext) -> RankReport:
    """Train the module of `FILE.py:FUNCTION` for a few steps on this rank."""
    select_device(task, rank_context, task.plan.world_size)
    groups = create_process_groups(task.plan.parallelism, rank_context.rank, task.device)
    trainer: Any = ModuleTrainer(task, target, groups)
    return measure_steps(trainer, task, rank_context)


class ModuleTrainer:
    """Trains the user's module on one rank, with the example input as every micro-batch."""

    def __init__(self, task: TrainingTask, target: str, groups: ProcessGroups) -> None:
        self._task = task
        self._groups = groups
        plan = task.plan
        self._num_microbatches = plan.microbatches_per_replica[groups.dp_rank]
        self._sharding = plan.sharding if plan.world_size > 1 else None
        param_dtype = TORCH_DTYPES[plan.param_precision]
        compute_dtype = TORCH_DTYPES[plan.training.precision]
        self._is_autocast = param_dtype != compute_dtype and self._sharding is None
        torch.manual_seed(task.seed)  # so that all ranks start from the same weights
        traced = _build_and_trace(plan, target)
        module = traced.module
        inputs = traced.inputs
        self._unwrapped_module = module.to(task.device, param_dtype)
        input_dtype = param_dtype if self._is_autocast else compute_dtype
        self._inputs = tree_map_only(torch.Tensor, partial(self._to_device, input_dtype), inputs)
        self._module = self._wrap_module(traced)
        self._trainable_parameters = [*map(module.get_parameter, traced.trainable_names)]
        watch_gradients(self._trainable_parameters)
        self._optimizer = make_optimizer(plan, self._trainable_parameters)
        self._losses: list[float] = []
        self._grad_norm = 0.0

    def _to_device(self, dtype: torch.dtype, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.to(self._task.device, dtype if tensor.is_floating_point() else None)

    def _wrap_module(self, traced: _TracedModule) -> nn.Module:
        plan = self._task.plan
        module = traced.module
        blocks = traced.blocks
        if plan.parallelism.recompute == "full":
            for block in blocks:
                block.forward = partial(checkpoint, block.forward, use_reentrant=False)
        reduce_dtype = TORCH_DTYPES[plan.training.gradient_precision]
        if self._sharding is not None:
            apply_fsdp = partial(
                fully_shard,
                mesh=self._groups.fsdp_mesh(),
                mp_policy=MixedPrecisionPolicy(TORCH_DTYPES[plan.training.precision], reduce_dtype),
            )
            for buffer in module.buffers():  # FSDP2 casts parameters only
                buffer.data = self._to_device(TORCH_DTYPES[plan.training.precision], buffer)
            for scalar in (parameter for parameter in module.parameters() if not parameter.dim()):
                scalar.data = scalar.data.view(1)  # FSDP2 shards dimension 0
            root_parameters = _register_shared_on_root(traced)
            reshards = plan.parallelism.reshard
            if plan.parallelism.gather != "model":
                for block in blocks:
                    apply_fsdp(
                        block, reshard_after_forward=reshards, ignored_params=root_parameters
                    )
            return apply_fsdp(module, reshard_after_forward=False)
        if plan.world_size == 1:
            return module
        sync = plan.synchronization
        bucket_bytes = sync.bucket if sync.overlap else _MAX_BUCKET_BYTES
        # DDP would wait for their gradients. Freezing them would change what is saved.
        named_parameters = module.named_parameters()
        trainable_names = set(traced.trainable_names)
        unused = [parameter for name, parameter in named_parameters if name not in trainable_names]
        replica_group = ReplicaGroup(self._groups.group("data"))
        return wrap_in_ddp(module, replica_group, bucket_bytes, reduce_dtype, unused)

    def prepare_step(self, _: int) -> Callable[[], None]:
        """Return a function that runs one training step on the example inputs."""
        return self._step

    def barrier(self) -> None:
        """Wait for all ranks before a timed step."""
        dist.barrier()

    def _step(self) -> None:
        with log_step():
            self._train()

    def _train(self) -> None:
        num_microbatches = self._num_microbatches
        self._optimizer.zero_grad()
        losses = [
            self._forward_backward(is_last=n == num_microbatches - 1)
            for n in range(num_microbatches)
        ]
        log_gradient_sync()  # DDP and FSDP have reduced the gradients within `backward`
        is_sharded = self._sharding is not None and self._groups.group_size("shard") > 1
        norm_groups = [self._groups.group("shard")] if is_sharded else []
        gradients = [parameter.grad for parameter in self._trainable_parameters]
        self._grad_norm = compute_gradient_norm(gradients, norm_groups, self._task.device)
        self._optimizer.step()
        self._losses.append(float(torch.stack(losses).float().mean()))

    def _forward_backward(self, *, is_last: bool) -> torch.Tensor:
        """Run one micro-batch and return its loss."""
        module = self._module
        task = self._task
        if isinstance(module, FSDPModule) and self._sharding is not None:
            set_gradient_sync(module, self._sharding, is_last=is_last)
        skips_sync = isinstance(module, DistributedDataParallel) and not is_last
        with module.no_sync() if skips_sync else nullcontext():
            device_type = torch.device(task.device).type
            with torch.autocast(device_type, torch.bfloat16, self._is_autocast):
                loss = compute_loss(module, self._inputs)[0]
            (loss / task.loss_divisor).backward()
        return loss.detach()

    def record_step(self, _: int) -> Recorder:
        """Run one step under a `Recorder` and return the recorder."""
        recorder = Recorder(self._groups.axis_by_group_name)
        module = self._unwrapped_module
        gradients = [parameter.grad for parameter in self._trainable_parameters]
        recorder.track_tensors([*module.parameters(), *module.buffers(), self._inputs, gradients])
        # This reference would keep the old gradients alive after `zero_grad`.
        del gradients
        recorder.track_tensors(optimizer_tensors(self._optimizer))
        with recorder, recorder.track_resizes():
            self._step()
        return recorder

    def profile_step(self, _: int) -> StepProfile:
        """Run one training step under the torch profiler."""
        return profile_step(self._step, self.barrier, get_device(self._task.device))

    def close(self) -> None:
        """Do nothing; this trainer holds no resources between steps."""

    def build_report(self, recorder: Recorder, times: tuple[float, ...]) -> RankReport:
        """Collect this rank's communication, FLOPs, memory, step times and losses in a report."""
        return RankReport(
            comm_stats=recorder.comm_stats,
            flop=recorder.flop,
            parameters=sum(
                to_local_tensor(parameter).numel() for parameter in self._trainable_parameters
            ),
            memory_peak=recorder.peak_bytes,
            times=times,
            losses=tuple(self._losses),
            loss_weight=self._num_microbatches,
            gradient_norm=self._grad_norm,
        )


def _register_shared_on_root(traced: _TracedModule) -> set[nn.Parameter]:
    """Register block parameters that other layers also use on FSDP's root module.

    FSDP gathers a block's parameters only while that block runs. DiT, for example, calls its first
    block's timestep embedding again after the last block.
    """
    module = traced.module
    block_parameters = {parameter for block in traced.blocks for parameter in block.parameters()}
    shared_parameters = [
        parameter
        for parameter in map(module.get_parameter, traced.root_parameter_names)
        if parameter in block_parameters
    ]
    for index, parameter in enumerate(shared_parameters):
        module.register_parameter(f"_shared_{index}", parameter)
    return set(shared_parameters)


def _build_and_trace(plan: ResolvedPlan, target: str) -> _TracedModule:
    """Build the user's module, and trace it to find its blocks and trainable parameters.

    Raises:
        UnrunnableError: The module cannot be built, or does not match the capture.
    """
    capture = parse_capture(resolve_model_source(plan.model).config or "")
    seq_len = plan.model.sequence_length or capture["sequence_length"]
    try:
        module, inputs = call_build(load_build(target), plan.batch.micro, seq_len)
        trace = record_trace(module, inputs, "fp32", blocks=capture["blocks"])
    except CaptureError as error:
        raise UnrunnableError(f"--module: {error}") from None
    except Exception as error:  # noqa: BLE001 - the user's code may raise anything
        raise UnrunnableError(f"--module {target}: {format_root_cause(error)}") from None
    trainable_names = [
        name for name, _ in module.named_parameters() if name in trace.gradient_ready_at
    ]
    num_trainable = sum(module.get_parameter(name).numel() for name in trainable_names)
    block_paths = [segment.path for segment in trace.segments if segment.path]
    model = plan.built_model
    num_captured_blocks = sum(
        bool(layer.measurements and layer.measurements.is_block) for layer in model.layers
    )
    for quantity, actual, captured in (
        ("trained parameters", num_trainable, model.parameters),
        ("block calls", len(block_paths), num_captured_blocks),
    ):
        if actual != captured:
            raise UnrunnableError(
                f"--module {target} is not the module of model.file: it has {actual:,}"
                f" {quantity}, the capture has {captured:,}; pass the module that was"
                " captured, or capture this one"
            )
    root_layers = (layer for layer in group_into_layers(trace)[0] if not layer.path)
    return _TracedModule(
        module,
        inputs,
        [*map(module.get_submodule, dict.fromkeys(block_paths))],
        trainable_names,
        [name for layer in root_layers for name in layer.parameters],
    )
