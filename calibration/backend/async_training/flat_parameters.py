"""Read and write a worker's parameters as one flat tensor."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import nn

from rehearsal.calibration.backend.async_training.checkpoint import TrainingCheckpoint
from rehearsal.calibration.backend.async_training.shard_ownership import (
    OwnedParameters,
    unpadded_shard,
)
from rehearsal.calibration.backend.communication.flat_tensors import copy_from_flat
from rehearsal.calibration.backend.errors import ExecutionError

ParameterExchange = Callable[[int], None]
"""Called after each step of a worker, with the number of steps completed in this run."""


@torch.no_grad()
def restore_parameters(
    checkpoint: TrainingCheckpoint, parameters: Mapping[str, nn.Parameter]
) -> None:
    """Load a checkpoint's parameters; raise `ExecutionError` if it is of another model."""
    shapes = {name: tuple(parameter.shape) for name, parameter in parameters.items()}
    if shapes != {name: array.shape for name, array in checkpoint.parameters.items()}:
        raise ExecutionError("the checkpoint's parameters belong to a different model")
    for name, parameter in parameters.items():
        parameter.copy_(torch.from_numpy(checkpoint.parameters[name]))


@torch.no_grad()
def flatten_parameters(parameters: Sequence[nn.Parameter]) -> torch.Tensor:
    """Return a copy of the local parameters as one flat tensor."""
    return torch.cat([unpadded_shard(parameter).flatten() for parameter in parameters])


@torch.no_grad()
def load_flat_parameters(parameters: Sequence[nn.Parameter], flat_weights: torch.Tensor) -> None:
    """Copy a flat tensor into the parameters and their replicas on the worker's devices."""
    copy_from_flat([unpadded_shard(parameter) for parameter in parameters], flat_weights)
    if isinstance(parameters, OwnedParameters):
        parameters.sync_copies()
