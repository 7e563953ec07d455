"""Convert optimizer state to and from flat arrays in parameter order.

The arrays are the same whether one optimizer holds all parameters or several servers hold a shard
each. L-BFGS has no per-parameter state and is skipped.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn

from rehearsal.calibration.backend.async_training.server_sharding import ServerSharding
from rehearsal.calibration.backend.training.mixed_precision import (
    get_master_weight,
    unwrap_optimizer,
)

FlatOptimizerState = dict[str, np.ndarray[Any, Any]]
"""Flat arrays by torch's state name, such as `exp_avg`."""

OptimizersWithParameters = Sequence[tuple[torch.optim.Optimizer, Sequence[nn.Parameter]]]
"""Optimizers with the parameters that they update, in model order."""

_STEP_KEY = "step"  # a scalar, equal for all parameters


def flatten_optimizer_state(optimizers: OptimizersWithParameters) -> FlatOptimizerState:
    """Return the optimizers' state as flat arrays, with zeros where it does not exist yet."""
    parameter_states = [
        (parameter, optimizer.state.get(parameter, {}))
        for optimizer, parameters in optimizers
        for parameter in parameters
        if not isinstance(unwrap_optimizer(optimizer), torch.optim.LBFGS)
    ]
    state_names = {
        state_name
        for _, states in parameter_states
        for state_name, state in states.items()
        if isinstance(state, torch.Tensor)
    }
    flat_state = {}
    for state_name in sorted(state_names):
        flat_tensors = [
            states.get(state_name, torch.zeros_like(parameter)).detach().float().flatten()
            for parameter, states in parameter_states
        ]
        array = torch.cat(flat_tensors).cpu().numpy()
        # Parameters without state contributed zeros, so the maximum is the real step count.
        flat_state[state_name] = array.max() if state_name == _STEP_KEY else array
    return flat_state


@torch.no_grad()
def load_optimizer_state(
    optimizers: OptimizersWithParameters, flat_state: Mapping[str, np.ndarray[Any, Any]]
) -> None:
    """Load flat arrays into the state of `optimizers`."""
    optimizer_parameter_pairs = [
        (optimizer, parameter) for optimizer, parameters in optimizers for parameter in parameters
    ]
    for state_name, array in flat_state.items():
        flat_tensor = torch.tensor(array)
        if state_name == _STEP_KEY:
            for optimizer, parameter in optimizer_parameter_pairs:
                optimizer.state[parameter][state_name] = flat_tensor.clone()
            continue
        chunks = flat_tensor.split(
            [parameter.numel() for _, parameter in optimizer_parameter_pairs]
        )
        for (optimizer, parameter), chunk in zip(optimizer_parameter_pairs, chunks, strict=True):
            state = chunk.to(get_master_weight(optimizer, parameter)).view_as(parameter)
            optimizer.state[parameter][state_name] = state.clone()


def merge_state_shards(
    shards: Sequence[FlatOptimizerState], sharding: ServerSharding
) -> FlatOptimizerState:
    """Merge the servers' optimizer state shards, omitting state that any server lacks."""
    state_names = set.intersection(*(set(shard) for shard in shards))
    return {
        state_name: np.max([shard[state_name] for shard in shards])
        if state_name == _STEP_KEY
        else sharding.to_model_order(
            torch.cat([torch.from_numpy(shard[state_name]) for shard in shards])
        ).numpy()
        for state_name in sorted(state_names)
    }


def get_state_shard(
    flat_state: FlatOptimizerState, sharding: ServerSharding, shard_index: int
) -> FlatOptimizerState:
    """Return one server's shard of the full optimizer state."""
    return {
        name: array
        if name == _STEP_KEY
        else sharding.get_shard(torch.from_numpy(array), shard_index).numpy()
        for name, array in flat_state.items()
    }
