"""The optimizer's update, by the bytes that the layer table says it moves."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import torch
from torch import nn

from rehearsal.calibration.devices import device_of
from rehearsal.calibration.machine.operator_timing import Job
from rehearsal.calibration.machine.steps import optimizer_of
from rehearsal.calibration.modules import build
from rehearsal.calibration.torch_engine.splits.step_end import gradient_norm
from rehearsal.models.model import Model
from rehearsal.models.work import memory_work
from rehearsal.simulator.lowering.formats import optimizer_traffic

OPTIMIZERS = ("sgd", "momentum", "adam")


def updates(model: Model, number_format: str, dtype: torch.dtype, device: str) -> Iterator[Job]:
    """One update of a network by every optimizer."""
    network = build(model, dtype=dtype, device=device)
    parameters = list(network.parameters())
    held = sum(weight.numel() for weight in parameters)
    for parameter in parameters:
        parameter.grad = torch.full_like(parameter, 1e-3)
    for name in OPTIMIZERS:
        size = held * optimizer_traffic(name, number_format, number_format)
        work = memory_work("optimizer", size, function=f"{name} optimizer")
        call = partial(_update, optimizer_of(name, parameters), parameters, device)
        yield Job((work,), call, is_gradient=False)


def _update(optimizer: torch.optim.Optimizer, parameters: list[nn.Parameter], device: str) -> None:
    """The end of a run's step; on a GPU without the norm, for which the host waits."""
    if not device_of(device).is_asynchronous:
        gradients = [each.grad for each in parameters if each.grad is not None]
        gradient_norm(gradients, (), device)
    optimizer.step()
