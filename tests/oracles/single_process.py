"""What one process learns from the same data: the answer that every split has to give.

It knows nothing of meshes, groups or schedules. All micro-batches of all replicas run
one after the other, and their gradients add up.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from torch import nn

from rehearsal.calibration.modules import Network, build, loss
from rehearsal.calibration.torch_engine.batches import cut, in_format, of_all, whole_batch
from rehearsal.calibration.torch_engine.building import FORMATS
from rehearsal.calibration.torch_engine.optimizers import make_optimizer
from rehearsal.calibration.torch_engine.processes.rank import Member
from rehearsal.calibration.torch_engine.splits.sample_slices import num_portions, samples_of
from rehearsal.calibration.torch_engine.task import Assignment
from rehearsal.simulator.planning.layer_settings import layers_by_neurons, portion_rule
from rehearsal.simulator.planning.tables.value_types import DenseScheme


def reference(task: Assignment, member: Member) -> dict[str, Any]:
    """Parameters after as many steps as a split run does, by name."""
    del member
    plan = task.plan
    model = plan.build_model()
    dtype = FORMATS[plan.training.precision]
    network = build(model, dtype=dtype, device=task.device, seed=task.seed)
    rule = portion_rule(plan.parallelism, model)
    if rule is not None and rule.updates == "each-portion":
        return by_portions(task, network, rule.scheme or "in-turn")
    optimizer = make_optimizer(plan, list(network.parameters()))
    count = plan.batch.global_ // plan.batch.micro
    wanted = loss(model)
    for number in range(_steps(task)):
        batch = whole_batch(task, model, number)
        optimizer.zero_grad(set_to_none=True)
        for inputs, targets in zip(*(cut(values, count) for values in batch), strict=True):
            given = in_format(inputs, dtype)
            outputs = network(*given) if isinstance(given, tuple) else network(given)
            (wanted(outputs, targets) / count).backward()
        optimizer.step()
    return named_values(network)


def by_portions(task: Assignment, network: Network, scheme: DenseScheme) -> dict[str, Any]:
    """Parameters where dense weights change after every portion.

    A portion passes through the whole network, and the dense layers learn from it at
    once; the others learn from the sum of all, as they were when the step began.

    Args:
        task: as of the ranks.
        network: to be trained.
        scheme: which samples a portion has.
    """
    plan = task.plan
    replicas, micro = plan.parallelism.data, plan.num_microbatches
    number_dense = len(layers_by_neurons(plan.parallelism, network.model))
    dense = list(network.layers[-number_dense:].parameters())
    others = list(network.layers[:-number_dense].parameters())
    fast, slow = make_optimizer(plan, dense), make_optimizer(plan, others)
    wanted, dtype = loss(network.model), next(network.parameters()).dtype
    count = num_portions(scheme, replicas)
    for number in range(_steps(task)):
        batch = whole_batch(task, network.model, number)
        slow.zero_grad(set_to_none=True)
        for pair in zip(*(of_all(values, replicas, micro) for values in batch), strict=True):
            for portion in range(count):
                inputs, targets = (samples_of(values, scheme, portion) for values in pair)
                fast.zero_grad(set_to_none=True)
                wanted(network(in_format(inputs, dtype)), targets).backward()
                fast.step()
        for parameter in others:
            parameter.grad = parameter.grad / (micro * count)
        slow.step()
    return named_values(network)


def _steps(task: Assignment) -> int:
    """Optimizer steps of a split run [1]."""
    return task.warm_up + 1 + task.steps


def named_values(network: Network) -> dict[str, Any]:
    """Numbers of all parameters by name."""
    named = network.named_parameters(remove_duplicate=False)  # a copy has its own
    return {name: values(parameter) for name, parameter in named}


def values(parameter: nn.Parameter) -> np.ndarray[Any, np.dtype[np.float32]]:
    """Numbers of a parameter."""
    numbers: np.ndarray[Any, np.dtype[np.float32]] = parameter.detach().float().cpu().numpy()
    return numbers


def deviation(trained: dict[str, Any], right: dict[str, Any]) -> float:
    """Largest error of parameters, relative to the largest number of each tensor.

    Args:
        trained: by a rank, which may hold some of them only.
        right: of the reference.
    """
    return max(
        float(np.abs(tensor - right[name]).max() / max(np.abs(right[name]).max(), 1e-3))
        for name, tensor in trained.items()
    )
