"""Train on one batch for a few steps, in the plan's layout or in a single process.

The single process is the reference. It shares the model's modules and the optimizer with the ranks,
but no mesh, schedule, gradient reduction or training loop.
"""

from __future__ import annotations

from contextlib import suppress

import torch

from rehearsal.calibration.backend.models import StageModule, build_module, get_loss_function
from rehearsal.calibration.backend.parallelism.gradient_reduction import compute_gradient_norm
from rehearsal.calibration.backend.processes.rank_loop import RankContext
from rehearsal.calibration.backend.training.batches import (
    as_tuple,
    cast_inputs,
    get_global_batch,
    split_batch,
)
from rehearsal.calibration.backend.training.local_model import (
    TORCH_DTYPES,
    apply_activation_checkpointing,
    build_reference_task,
    get_layers,
)
from rehearsal.calibration.backend.training.mixed_precision import LossScaler, set_grad_dtype
from rehearsal.calibration.backend.training.objective_training import (
    ObjectiveLossFn,
    ReferenceHooks,
    has_objective_loss,
)
from rehearsal.calibration.backend.training.optimizers import make_optimizer
from rehearsal.calibration.backend.training.trainer import Trainer, build_trainer, select_device
from rehearsal.calibration.backend.training.training_task import TrainingTask
from rehearsal.calibration.backend.validating.loss_check import depends_on_micro_batches
from rehearsal.calibration.devices import get_device


def train_rank(task: TrainingTask, rank_context: RankContext) -> tuple[list[float], int]:
    """Train on the first batch as one rank; return its losses, if any, and their weight."""
    select_device(task, rank_context, task.plan.world_size)
    trainer = build_trainer(task, rank_context)
    if not isinstance(trainer, Trainer):  # a parameter server
        for _ in range(task.steps):
            trainer.prepare_step(0)()
        return [], 0
    with get_device(task.device).tf32(enabled=task.plan.training.precision == "tf32"):
        for step in range(task.steps):
            rank_context.report_progress(f"step {step} of the loss check")
            trainer.prepare_step(0)()
            while _must_repeat(trainer.loss_scaler):
                del trainer.losses[-1:]
                trainer.prepare_step(0)()
    trainer.close()
    return trainer.losses, trainer.loss_weight


def _must_repeat(loss_scaler: LossScaler | None) -> bool:
    """Return whether an overflow skipped the update, and a smaller loss scale may help.

    The scale at which gradients overflow depends on the layout, so such steps do not count.
    """
    return loss_scaler is not None and loss_scaler.has_overflow and loss_scaler.scale >= 1


def train_alone(task: TrainingTask, rank_context: RankContext) -> list[float]:
    """Train on all of the first batch in this process; return its losses, or none after an OOM."""
    select_device(task, rank_context, task.plan.world_size)
    device = get_device(task.device)
    is_tf32 = task.plan.training.precision == "tf32"
    sizes = [task.plan.batch.micro]
    if sizes[0] > 1 and not depends_on_micro_batches(task.plan):
        sizes.append(1)  # a micro-batch that the ranks share may not fit on one GPU
    for micro in sizes:
        with suppress(torch.OutOfMemoryError), device.tf32(enabled=is_tf32):
            return _train_full_model(task, rank_context, micro)
    return []


def _train_full_model(task: TrainingTask, rank_context: RankContext, micro: int) -> list[float]:
    plan = task.plan
    model = task.plan.built_model
    module = _build_full_model(task)
    parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]
    loss_scaler = LossScaler() if plan.training.precision == "fp16" else None
    optimizer = make_optimizer(plan, parameters, loss_scaler)
    loss_fn = get_loss_function(model)
    if has_objective_loss(plan):
        loss_fn = ObjectiveLossFn(plan.training.objective)
    if task.reference_layer_ranges:
        reference_task = build_reference_task(task)
        ReferenceHooks(module, reference_task and _build_full_model(reference_task, is_frozen=True))
    inputs, targets = get_global_batch(task, model, 0)
    inputs = cast_inputs(inputs, TORCH_DTYPES[plan.training.precision])
    num_microbatches = plan.batch.global_ // micro
    losses: list[float] = []
    while (step := len(losses)) < task.steps:
        optimizer.zero_grad()
        scale = loss_scaler.scale if loss_scaler else 1.0
        total_loss = 0.0
        for samples, labels in zip(
            *(split_batch(values, num_microbatches) for values in (inputs, targets)), strict=True
        ):
            rank_context.report_progress(f"step {step} of the single process")
            outputs = module(*as_tuple(samples))
            loss = loss_fn(outputs, labels) / num_microbatches
            (scale * loss).backward()
            total_loss += float(loss.detach())
        if loss_scaler:
            gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
            loss_scaler.check_and_unscale(compute_gradient_norm(gradients, [], task.device))
        optimizer.step()
        if loss_scaler:
            loss_scaler.update()
        if not _must_repeat(loss_scaler):
            losses.append(total_loss)
    return losses


def _build_full_model(task: TrainingTask, *, is_frozen: bool = False) -> StageModule:
    """Build all layers in the plan's precisions, checkpointed as planned to save memory."""
    plan = task.plan
    training = task.plan.training
    dtype = TORCH_DTYPES[plan.param_precision]
    compute_dtype = TORCH_DTYPES[training.precision]
    full_module = build_module(plan.built_model, dtype=dtype, device=task.device, seed=task.seed)
    module = StageModule(full_module, range(len(full_module.layers)))
    for parameter in module.parameters():
        if is_frozen or not parameter.requires_grad:
            parameter.requires_grad = False
            parameter.data = parameter.data.to(compute_dtype)
    set_grad_dtype(TORCH_DTYPES[training.gradient_precision], module.parameters())
    for layer in get_layers(module):
        apply_activation_checkpointing(layer, plan)
        if compute_dtype != dtype:
            layer.autocast_dtype = compute_dtype
    return module
