"""The optimizer's update, by the bytes that the layer table says it moves."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import torch
from torch import nn

from rehearsal.calibration.devices import get_device
from rehearsal.calibration.machine.operator_timing import OperatorCall
from rehearsal.calibration.machine.step_benchmark import build_optimizer
from rehearsal.calibration.modules import build_module
from rehearsal.calibration.torch_engine.parallelism.gradient_reduction import compute_gradient_norm
from rehearsal.models.kernel_work import memory_kernel
from rehearsal.models.model import Model
from rehearsal.simulator.lowering.dtype_sizes import optimizer_bytes_accessed

OPTIMIZERS = ("sgd", "momentum", "adam")


def iter_optimizer_calls(
    model: Model, dtype_name: str, dtype: torch.dtype, device: str
) -> Iterator[OperatorCall]:
    """Yield one optimizer step of the model for each optimizer."""
    module = build_module(model, dtype=dtype, device=device)
    parameters = list(module.parameters())
    num_params = sum(parameter.numel() for parameter in parameters)
    for parameter in parameters:
        parameter.grad = torch.full_like(parameter, 1e-3)
    for name in OPTIMIZERS:
        bytes_accessed = num_params * optimizer_bytes_accessed(name, dtype_name, dtype_name)
        kernel = memory_kernel("optimizer", bytes_accessed, function=f"{name} optimizer")
        call = partial(_optimizer_step, build_optimizer(name, parameters), parameters, device)
        yield OperatorCall((kernel,), call, is_backward=False)


def _optimizer_step(
    optimizer: torch.optim.Optimizer, parameters: list[nn.Parameter], device: str
) -> None:
    """Step the optimizer. A GPU skips the gradient norm, which would sync the host."""
    if not get_device(device).is_asynchronous:
        gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
        compute_gradient_norm(gradients, (), device)
    optimizer.step()
