"""Compute weight gradients on servers from layer inputs and output gradients.

As in Project Adam, workers push these two factors instead of their product. Each operator is stored
on a single server, so that no factor is sent twice.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch

from rehearsal.models.model import Model
from rehearsal.models.operators import Linear
from rehearsal.simulator.timing.parameter_servers import assign_variables, variable_sizes


class OperatorSlice(NamedTuple):
    """The range of one operator's parameters in the flattened model.

    Fields:
        linear: The operator, if it is a linear layer.
    """

    start: int
    end: int
    linear: Linear | None


def assign_operators_to_servers(
    model: Model, num_servers: int, *, is_greedy: bool = False
) -> list[list[OperatorSlice]]:
    """Return the parameter ranges of the operators that each server stores, in model order.

    Args:
        is_greedy: Give each operator to the least loaded server. Otherwise each server gets
            consecutive operators.
    """
    slices_by_server: list[list[OperatorSlice]] = [[] for _ in range(num_servers)]
    owners = iter(assign_variables(variable_sizes(model), num_servers))
    start = 0
    for operator in (op for layer in model.layers for op in layer.operators):
        end = start + int(operator.parameters)
        if end > start:
            midpoint_server = num_servers * (start + end) // (2 * int(model.parameters))
            server = next(owners) if is_greedy else midpoint_server
            linear = operator if isinstance(operator, Linear) else None
            slices_by_server[server].append(OperatorSlice(start, end, linear))
        start = end
    return slices_by_server


def gradient_from_factors(
    payload: torch.Tensor, slices: Sequence[OperatorSlice], num_samples: int
) -> torch.Tensor:
    """Compute a server's weight gradients from the pushed inputs and output gradients.

    Args:
        payload: Inputs and output gradients of linear layers, and the plain gradients of other
            operators.
    """
    # The empty first tensor lets `torch.cat` work on a server that stores no operator.
    gradients = [payload[:0]]
    for start, end, linear in slices:
        if linear is None:
            gradient, payload = payload.tensor_split([end - start])
            gradients.append(gradient)
            continue
        num_rows = num_samples * int(linear.rows_per_sample)
        split_points = (
            num_rows * int(linear.in_features),
            num_rows * int(linear.in_features + linear.out_features),
        )
        inputs, output_grads, payload = payload.tensor_split(split_points)
        output_grads = output_grads.view(num_rows, -1)
        gradients.append((output_grads.T @ inputs.view(num_rows, -1)).flatten())
        if linear.bias:
            gradients.append(output_grads.sum(0))
    return torch.cat(gradients)


def factor_payload_size(slices: Sequence[OperatorSlice], num_samples: int) -> int:
    """Return the number of elements that a worker pushes to one server."""
    return sum(
        end - start
        if linear is None
        else num_samples * int(linear.rows_per_sample * (linear.in_features + linear.out_features))
        for start, end, linear in slices
    )
