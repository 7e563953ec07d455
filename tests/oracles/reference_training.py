"""Single-process training, the reference that every parallel run must match.

It uses no meshes, process groups or schedules. It runs all micro-batches of all replicas in
sequence and accumulates their gradients.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from torch import nn

from rehearsal.calibration.backend.models import ModelModule, build_module, get_loss_function
from rehearsal.calibration.backend.parallelism.column_parallel_dense import (
    count_sample_slices,
    select_sample_slice,
)
from rehearsal.calibration.backend.processes.rank_loop import RankContext
from rehearsal.calibration.backend.training.batches import (
    cast_inputs,
    get_global_batch,
    group_by_microbatch,
    split_batch,
)
from rehearsal.calibration.backend.training.local_model import TORCH_DTYPES
from rehearsal.calibration.backend.training.optimizers import make_optimizer
from rehearsal.calibration.backend.training.training_task import TrainingTask
from rehearsal.simulator.planning.model_setup.layer_settings import (
    first_neuron_split_rule,
    neuron_split_layers,
)
from rehearsal.simulator.planning.sections.value_types import NeuronSplitInputScheme


def train_single_process(task: TrainingTask, member: RankContext) -> dict[str, Any]:
    """Train for as many steps as a parallel run and return the parameters by name."""
    del member
    plan = task.plan
    model = plan.built_model
    dtype = TORCH_DTYPES[plan.training.precision]
    module = build_module(model, dtype=dtype, device=task.device, seed=task.seed)
    rule = first_neuron_split_rule(plan.parallelism, model)
    if rule is not None and rule.updates == "each-portion":
        return train_with_chunk_updates(task, module, rule.scheme or "in-turn")
    optimizer = make_optimizer(plan, list(module.parameters()))
    num_microbatches = plan.batch.global_ // plan.batch.micro
    loss_fn = get_loss_function(model)
    for step in range(_num_steps(task)):
        batch = get_global_batch(task, model, step)
        optimizer.zero_grad(set_to_none=True)
        for inputs, targets in zip(
            *(split_batch(values, num_microbatches) for values in batch), strict=True
        ):
            model_inputs = cast_inputs(inputs, dtype)
            outputs = (
                module(*model_inputs) if isinstance(model_inputs, tuple) else module(model_inputs)
            )
            (loss_fn(outputs, targets) / num_microbatches).backward()
        optimizer.step()
    return params_to_numpy(module)


def train_with_chunk_updates(
    task: TrainingTask, network: ModelModule, scheme: NeuronSplitInputScheme
) -> dict[str, Any]:
    """Train with an update of the dense layers after every chunk of samples.

    The early layers accumulate the gradients of all chunks and are updated once per step.
    """
    plan = task.plan
    replicas, num_microbatches = plan.parallelism.data, plan.num_microbatches
    num_dense_layers = len(neuron_split_layers(plan.parallelism, network.model))
    dense_params = list(network.layers[-num_dense_layers:].parameters())
    early_params = list(network.layers[:-num_dense_layers].parameters())
    dense_optimizer, early_optimizer = (
        make_optimizer(plan, dense_params),
        make_optimizer(plan, early_params),
    )
    loss_fn, dtype = get_loss_function(network.model), next(network.parameters()).dtype
    num_chunks = count_sample_slices(scheme, replicas)
    for step in range(_num_steps(task)):
        batch = get_global_batch(task, network.model, step)
        early_optimizer.zero_grad(set_to_none=True)
        for microbatch in zip(
            *(group_by_microbatch(values, replicas, num_microbatches) for values in batch),
            strict=True,
        ):
            for chunk in range(num_chunks):
                inputs, targets = (
                    select_sample_slice(values, scheme, chunk) for values in microbatch
                )
                dense_optimizer.zero_grad(set_to_none=True)
                loss_fn(network(cast_inputs(inputs, dtype)), targets).backward()
                dense_optimizer.step()
        for parameter in early_params:
            parameter.grad = parameter.grad / (num_microbatches * num_chunks)
        early_optimizer.step()
    return params_to_numpy(network)


def _num_steps(task: TrainingTask) -> int:
    return task.warm_up + 1 + task.steps


def params_to_numpy(network: ModelModule) -> dict[str, Any]:
    """Return all parameters as arrays, by name."""
    named_params = network.named_parameters(remove_duplicate=False)  # tied weights too
    return {name: to_numpy(parameter) for name, parameter in named_params}


def to_numpy(parameter: nn.Parameter) -> np.ndarray[Any, np.dtype[np.float32]]:
    array: np.ndarray[Any, np.dtype[np.float32]] = parameter.detach().float().cpu().numpy()
    return array


def max_relative_error(trained: dict[str, Any], expected: dict[str, Any]) -> float:
    """Return the largest parameter error, relative to each tensor's largest value.

    `trained` may hold only some of the parameters.
    """
    return max(
        float(np.abs(tensor - expected[name]).max() / max(np.abs(expected[name]).max(), 1e-3))
        for name, tensor in trained.items()
    )
