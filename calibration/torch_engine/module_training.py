"""Trains the user's own module under DDP or FSDP2, wrapped as its capture assumes."""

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
from torch.utils._pytree import tree_map_only
from torch.utils.checkpoint import checkpoint

from rehearsal.calibration.capture.errors import CaptureError
from rehearsal.calibration.capture.job import built, load_build, loss_of
from rehearsal.calibration.capture.layers import traced_layers
from rehearsal.calibration.capture.recorder import record
from rehearsal.calibration.devices import device_of
from rehearsal.calibration.torch_engine.errors import UnrunnableError
from rehearsal.calibration.torch_engine.groups import Groups, wanted_axes
from rehearsal.calibration.torch_engine.mixed_precision import optimizer_tensors
from rehearsal.calibration.torch_engine.optimizers import make_optimizer
from rehearsal.calibration.torch_engine.processes.rank import Member, cause_of
from rehearsal.calibration.torch_engine.recording import Recorder
from rehearsal.calibration.torch_engine.splits.replicas import Copies, replicate
from rehearsal.calibration.torch_engine.splits.step_end import gradient_norm, local_of
from rehearsal.calibration.torch_engine.step_profile import profiled
from rehearsal.calibration.torch_engine.task import TORCH_FORMATS, Assignment, Report, Spans
from rehearsal.calibration.torch_engine.training import choose_device, measure
from rehearsal.models.captured.file import parse
from rehearsal.simulator.lowering.replicas.sharding.rule import sharding_of
from rehearsal.simulator.lowering.replicas.states import kept_precision
from rehearsal.simulator.planning.model_source import model_source
from rehearsal.simulator.planning.plan import Plan

_MAX_BUCKET = 1e12
"""Bytes of a DDP bucket that holds all gradients."""


class _Prepared(NamedTuple):
    """The user's module before it is wrapped.

    Fields:
        module, inputs: as `build` returned them.
        blocks: the units of FSDP and activation checkpointing.
        trained: names of the parameters that get a gradient.
        in_root: names of the parameters of FSDP's root unit.
    """

    module: nn.Module
    inputs: Any
    blocks: list[nn.Module]
    trained: list[str]
    in_root: list[str]


def train_module(task: Assignment, target: str, member: Member) -> Report:
    """Report of this rank on a few steps of the module of `FILE.py:FUNCTION`."""
    choose_device(task, member, task.plan.world_size)
    groups = Groups(task.plan.parallelism.degrees, member.rank, task.device)
    groups.make(wanted_axes(task.plan.parallelism))
    trainer: Any = ModuleTrainer(task, target, groups)
    return measure(trainer, task, member)


class ModuleTrainer:
    """One rank's module and optimizer. Every micro-batch is the example input."""

    def __init__(self, task: Assignment, target: str, groups: Groups) -> None:
        self._task, self._groups, plan = task, groups, task.plan
        self._rule = sharding_of(plan) if plan.world_size > 1 else None
        kept, compute = _dtype(kept_precision(plan)), _dtype(plan.training.precision)
        self._is_autocast = kept != compute and self._rule is None
        torch.manual_seed(task.seed)  # so that all ranks start from the same weights
        prepared = _prepared(plan, target)
        module, inputs = prepared.module, prepared.inputs
        self._own = module.to(task.device, kept)
        fed = kept if self._is_autocast else compute
        self._inputs = tree_map_only(torch.Tensor, partial(self._placed, fed), inputs)
        self._module = self._wrapped(prepared)
        self._trained = [*map(module.get_parameter, prepared.trained)]
        self._optimizer = make_optimizer(plan, self._trained, is_fused=True)
        self._losses: list[float] = []
        self._norm = 0.0

    def _placed(self, dtype: torch.dtype, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.to(self._task.device, dtype if tensor.is_floating_point() else None)

    def _wrapped(self, prepared: _Prepared) -> nn.Module:
        plan, module, blocks = self._task.plan, prepared.module, prepared.blocks
        if plan.parallelism.recompute == "full":
            for block in blocks:
                block.forward = partial(checkpoint, block.forward, use_reentrant=False)
        sent = _dtype(plan.training.gradient_precision)
        if self._rule is not None:
            shard = partial(
                fully_shard,
                mesh=self._groups.mesh_of_shards(),
                mp_policy=MixedPrecisionPolicy(_dtype(plan.training.precision), sent),
            )
            for buffer in module.buffers():  # FSDP2 casts parameters only
                buffer.data = self._placed(_dtype(plan.training.precision), buffer)
            for scalar in (each for each in module.parameters() if not each.dim()):
                scalar.data = scalar.data.view(1)  # FSDP2 shards dimension 0
            shared = _moved_to_root(prepared)
            reshards = plan.parallelism.reshard
            for block in blocks:
                shard(block, reshard_after_forward=reshards, ignored_params=shared)
            return shard(module, reshard_after_forward=False)
        if plan.world_size == 1:
            return module
        keys = plan.synchronization
        bucket = keys.bucket if keys.overlap else _MAX_BUCKET
        # DDP would wait for their gradients. Freezing them would change what is saved.
        named, trained = module.named_parameters(), set(prepared.trained)
        unused = [each for name, each in named if name not in trained]
        copies = Copies(self._groups.group("data"))
        return replicate(module, copies, bucket, sent, unused)

    def ready(self, _: int) -> Callable[[], None]:
        """The next step."""
        return self._step

    def meet(self) -> None:
        """Wait for all ranks before a timed step."""
        dist.barrier()

    def _step(self) -> None:
        count = self._task.plan.num_microbatches
        self._optimizer.zero_grad()
        losses = [self._pass(is_last=n == count - 1) for n in range(count)]
        is_sharded = self._rule is not None and self._groups.size("shard") > 1
        groups = [self._groups.group("shard")] if is_sharded else []
        # Each tensor's norm first, as in `clip_grad_norm_`: it copies no gradient.
        norm = partial(torch.linalg.vector_norm, dtype=torch.float32)
        norms = [norm(local_of(each.grad)) for each in self._trained]
        self._norm = gradient_norm(norms, groups, self._task.device)
        self._optimizer.step()
        self._losses.append(float(torch.stack(losses).float().mean()))

    def _pass(self, *, is_last: bool) -> torch.Tensor:
        """Forward and backward of one micro-batch; returns its loss."""
        module, task = self._module, self._task
        if isinstance(module, FSDPModule) and self._rule is not None:
            is_kept = self._rule.keeps_whole_gradients(self._rule.stage)
            module.set_requires_gradient_sync(is_last or not is_kept)
        is_local = isinstance(module, DistributedDataParallel) and not is_last
        with module.no_sync() if is_local else nullcontext():
            device = torch.device(task.device).type
            with torch.autocast(device, torch.bfloat16, self._is_autocast):
                loss = loss_of(module, self._inputs)[0]
            (loss / task.plan.num_microbatches).backward()
        return loss.detach()

    def record(self, _: int) -> Recorder:
        """Do one step and return what was recorded of it."""
        recorder = Recorder(self._groups.axes)
        own, gradients = self._own, [each.grad for each in self._trained]
        recorder.hold([*own.parameters(), *own.buffers(), self._inputs, gradients])
        del gradients
        recorder.hold(optimizer_tensors(self._optimizer))
        with recorder, recorder.following_resizes():
            self._step()
        return recorder

    def profiled(self, _: int) -> Spans:
        """Do one step and return what this rank did when."""
        return profiled(self._step, device_of(self._task.device))

    def close(self) -> None:
        """Nothing outlives a step."""

    def report(self, recorder: Recorder, times: tuple[float, ...], spans: Spans) -> Report:
        """Report of the run, at its end."""
        return Report(
            calls=recorder.calls,
            flop=recorder.flop,
            parameters=sum(local_of(each).numel() for each in self._trained),
            memory_peak=recorder.peak,
            times=times,
            spans=spans,
            losses=tuple(self._losses),
            gradient_norm=self._norm,
        )


def _dtype(precision: str) -> torch.dtype:
    return getattr(torch, TORCH_FORMATS[precision])


def _moved_to_root(prepared: _Prepared) -> set[nn.Parameter]:
    """Register on the root the blocks' parameters that are also used elsewhere.

    They are gathered only while their unit runs, and DiT, for one, calls its first
    block's timestep embedding again after the last block.
    """
    module = prepared.module
    in_blocks = {each for block in prepared.blocks for each in block.parameters()}
    shared = [p for p in map(module.get_parameter, prepared.in_root) if p in in_blocks]
    for number, parameter in enumerate(shared):
        module.register_parameter(f"_shared_{number}", parameter)
    return set(shared)


def _prepared(plan: Plan, target: str) -> _Prepared:
    """Build the module, and trace it to find what its capture found.

    Raises:
        UnrunnableError: it cannot be built, or the plan's capture is of another module.
    """
    content = parse(model_source(plan.model).config or "")
    length = plan.model.sequence_length or content["sequence_length"]
    try:
        module, inputs = built(load_build(target), plan.batch.micro, length)
        trace = record(module, inputs, "fp32", blocks=content["blocks"])
    except CaptureError as error:
        raise UnrunnableError(f"--module: {error}") from None
    except Exception as error:  # noqa: BLE001 - the user's code may raise anything
        raise UnrunnableError(f"--module {target}: {cause_of(error)}") from None
    names = [name for name, _ in module.named_parameters() if name in trace.ready]
    trained = sum(module.get_parameter(name).numel() for name in names)
    paths = [segment.path for segment in trace.segments if segment.path]
    model = plan.build_model()
    blocks = sum(bool(each.recorded and each.recorded.is_block) for each in model.layers)
    for what, own, captured in (
        ("trained parameters", trained, model.parameters),
        ("block calls", len(paths), blocks),
    ):
        if own != captured:
            raise UnrunnableError(
                f"--module {target} is not the module of model.file: it has {own:,}"
                f" {what}, the capture has {captured:,}; pass the module that was"
                " captured, or capture this one"
            )
    outside = (layer for layer in traced_layers(trace)[0] if not layer.path)
    return _Prepared(
        module,
        inputs,
        [*map(module.get_submodule, dict.fromkeys(paths))],
        names,
        [name for layer in outside for name in layer.parameters],
    )
