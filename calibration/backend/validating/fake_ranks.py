"""Run one full-size training step on fake tensors and a fake process group.

Fake tensors have shapes but no data, and the fake group's collectives return immediately. The ranks
of a pipeline stage that have equally many micro-batches do the same work, so only one of them runs.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from operator import add
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from typing_extensions import override

from rehearsal.calibration.backend.communication.process_groups import (
    ProcessGroups,
    create_process_groups,
)
from rehearsal.calibration.backend.measuring.dispatch_recorder import get_storage
from rehearsal.calibration.backend.models import StageModule, build_module, make_random_batch
from rehearsal.calibration.backend.models.initialization import allocate_parameters, iter_init_specs
from rehearsal.calibration.backend.private_api import torch_api
from rehearsal.calibration.backend.private_api.torch_api import (
    ITEM_OP,
    FakeStore,
    FakeTensorMode,
    TorchDispatchMode,
    active_fake_mode,
)
from rehearsal.calibration.backend.training.batches import as_tuple, cast_inputs
from rehearsal.calibration.backend.training.local_model import (
    TORCH_DTYPES,
    build_reference_task,
    parallelize_chunk,
)
from rehearsal.calibration.backend.training.mixed_precision import unwrap_optimizer
from rehearsal.calibration.backend.training.trainer import Trainer
from rehearsal.calibration.backend.training.training_task import (
    RankReport,
    StageBoundary,
    TrainingTask,
)
from rehearsal.simulator.planning.post_training.objectives import sequences_per_sample
from rehearsal.units import Bytes

_INDEX_DTYPES = (torch.int64, torch.int32)


class FakeStepResult(NamedTuple):
    """What one rank measured during a training step on fake tensors.

    Fields:
        report: Its collectives, FLOPs and peak tensor memory.
        model_state_bytes: Parameters, gradients and optimizer state during the optimizer step.
    """

    report: RankReport
    model_state_bytes: Bytes


class FakeAllocationMode(TorchDispatchMode):
    """Makes every new CPU tensor fake, except for indices such as tokens and ranks.

    Inside a `FakeTensorMode` proper, DTensor would take the step for a trace and stop
    caching its sharding decisions, and `DeviceMesh` could not read its ranks.
    """

    def __init__(self) -> None:
        super().__init__()
        _ = torch_api.fake_collective_kernels  # importing them registers them
        self.fake_mode = FakeTensorMode(allow_non_fake_inputs=True)

    @override
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(issubclass(tensor_type, DTensor) for tensor_type in types):
            return NotImplemented  # DTensor redispatches on the local tensors
        kwargs = kwargs or {}
        if func is ITEM_OP and types:
            return 1.0  # for the loss and the gradient norm, which decide nothing
        device = kwargs.get("device")
        is_factory_call = device is not None and device.type == "cpu" and not types
        is_data = is_factory_call and not _creates_index_tensor(func, args, kwargs)
        if is_data and not active_fake_mode():
            with self.fake_mode:
                return func(*args, **kwargs)
        return func(*args, **kwargs)


def _creates_index_tensor(func: Any, args: Any, kwargs: Any) -> bool:
    if dtype := kwargs.get("dtype"):
        return dtype in _INDEX_DTYPES
    if args and isinstance(args[0], torch.Tensor):
        return args[0].dtype in _INDEX_DTYPES
    return func.overloadpacket in {torch.ops.aten.arange, torch.ops.aten.randint}


@contextmanager
def fake_world(world_size: int, rank: int) -> Iterator[None]:
    """Initialize a fake process group as `rank`, and destroy it after the context."""
    store = FakeStore()
    dist.init_process_group("fake", rank=rank, world_size=world_size, store=store)
    try:
        yield
    finally:
        if dist.is_initialized():
            dist.destroy_process_group()


@contextmanager
def _fake_rank(task: TrainingTask, rank: int) -> Iterator[ProcessGroups]:
    """Initialize a fake process group as `rank`, and make new tensors fake in the context."""
    plan = task.plan
    with fake_world(plan.world_size, rank):
        groups = create_process_groups(plan.parallelism, rank, task.device)
        with FakeAllocationMode(), warnings.catch_warnings():
            # Torch's warnings address authors of training code, not our users.
            warnings.filterwarnings("ignore", module="torch")
            yield groups


def with_stage_boundaries(task: TrainingTask) -> TrainingTask:
    """Return `task` with the shapes and dtypes of the activations between pipeline stages."""
    plan = task.plan
    if plan.parallelism.num_stages == 1:
        return task
    boundaries = _infer_boundaries(task, has_gradient=True)
    if task.reference_layer_ranges:  # its activations follow the policy's
        frozen = _infer_boundaries(build_reference_task(task) or task, has_gradient=False)
        boundaries = [boundaries[0], *map(add, boundaries[1:], frozen[1:])]
    return replace(task, boundaries=tuple(boundaries))


def _infer_boundaries(task: TrainingTask, *, has_gradient: bool) -> list[StageBoundary]:
    plan = task.plan
    batch_size = plan.batch.micro * sequences_per_sample(plan.training)
    model = plan.built_model
    dtype = TORCH_DTYPES[plan.training.precision]
    full_module = build_module(model, dtype=dtype, device="meta")
    with _fake_rank(task, 0) as groups, torch.no_grad():
        activations = cast_inputs(make_random_batch(model, batch_size)[0], dtype)
        if plan.parallelism.context > 1:
            activations = activations.chunk(plan.parallelism.context, 1)[0]
        boundaries = [_describe_tensors(activations, has_gradient=False)]
        for layer_range in task.stage_layer_ranges:
            chunk = StageModule(full_module, range(*layer_range))
            parallelize_chunk(chunk, plan, groups)
            allocate_parameters(iter_init_specs(chunk), task.device)
            activations = chunk(*as_tuple(activations))
            boundaries.append(_describe_tensors(activations, has_gradient=has_gradient))
    return boundaries


def _describe_tensors(activations: Any, *, has_gradient: bool) -> StageBoundary:
    return tuple(
        (tuple(tensor.shape), tensor.dtype, has_gradient and tensor.is_floating_point())
        for tensor in as_tuple(activations)
    )


def run_fake_step(task: TrainingTask, rank: int) -> FakeStepResult:
    """Run one rank's training step on fake tensors; record its collectives and memory."""
    with _fake_rank(task, rank) as groups:
        trainer = Trainer(task, groups, None)
        state_bytes: list[Bytes] = []

        def measure_model_states(*_: Any) -> None:
            storages = {get_storage(tensor) for tensor in trainer.model_state_tensors()}
            state_bytes.append(sum(storage.nbytes() for storage in storages))

        for optimizer in trainer.local_optimizers():
            _init_optimizer_state(optimizer)
            unwrap_optimizer(optimizer).register_step_post_hook(measure_model_states)
        recorder = trainer.record_step(0)
        return FakeStepResult(trainer.build_report(recorder, ()), max(state_bytes))


def _init_optimizer_state(optimizer: torch.optim.Optimizer) -> None:
    """Take an optimizer step on zero gradients, so that its lazy state is allocated."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            parameter.grad = torch.zeros_like(parameter, dtype=parameter.grad_dtype)
    optimizer.step()
    optimizer.zero_grad()
