"""Record each operator of a model with its inputs, to replay it in isolation."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from rehearsal.calibration.backend.models import build_module, get_loss_function, make_random_batch
from rehearsal.calibration.backend.models.layer import LayerModule
from rehearsal.calibration.backend.private_api.torch_api import tree_leaves, tree_map_only
from rehearsal.calibration.backend.training.batches import as_tuple, cast_inputs
from rehearsal.calibration.backend.training.training_task import DROPOUT
from rehearsal.models.elementwise.elementwise_functions import Loss
from rehearsal.models.model import Model
from rehearsal.models.operators import Elementwise, Operator


class OperatorReplay(NamedTuple):
    """An operator, the module that executes it, and copies of its arguments."""

    operator: Operator
    module: Any
    arguments: tuple[Any, ...]
    batch_size: int

    def forward(self) -> Any:
        """Run the operator on its recorded arguments."""
        return self.module(*self.arguments)

    def inputs_requiring_grad(self) -> list[Tensor]:
        """Return the input tensors that require gradients."""
        return [tensor for tensor in flatten_tensors(self.arguments) if tensor.requires_grad]

    def parameters(self) -> list[Tensor]:
        """Return the module's parameters."""
        is_module = isinstance(self.module, nn.Module)
        return list(self.module.parameters()) if is_module else []


def record_operators(
    model: Model, batch_size: int, *, dtype: torch.dtype, device: str
) -> Iterator[OperatorReplay]:
    """Yield each operator and the loss with recorded inputs, skipping repeated layers."""
    root_module = build_module(model, dtype=dtype, device=device, dropout=DROPOUT)
    recorded: list[OperatorReplay] = []
    hooks = [
        module.register_forward_pre_hook(partial(_record_inputs, recorded, operator, batch_size))
        for operator, module in _iter_operator_modules(root_module)
    ]
    inputs, targets = make_random_batch(model, batch_size, device=device)
    with torch.no_grad():
        outputs = root_module(*cast_inputs(as_tuple(inputs), dtype))
    for hook in hooks:
        hook.remove()
    yield from recorded
    last_op = model.layers[-1].operators[-1]
    if isinstance(last_op, Elementwise) and isinstance(last_op.function, Loss):
        loss_fn = get_loss_function(model)
        arguments = _clone_tensors((outputs,), is_model_input=False)
        yield OperatorReplay(
            last_op, lambda logits: loss_fn(logits, targets), arguments, batch_size
        )


def _iter_operator_modules(root_module: nn.Module) -> Iterator[tuple[Operator, nn.Module]]:
    """Yield each operator with its module, skipping repeated layers."""
    seen: set[int] = set()
    for layer in root_module.modules():
        if isinstance(layer, LayerModule) and id(layer.layer) not in seen:
            seen.add(id(layer.layer))
            for step in layer.steps:
                yield step.operator, layer.get_submodule(step.module_name)


def _record_inputs(
    recorded: list[OperatorReplay],
    operator: Operator,
    batch_size: int,
    module: nn.Module,
    arguments: tuple[Any, ...],
) -> None:
    is_model_input = not getattr(operator, "needs_input_gradient", True)
    copies = _clone_tensors(arguments, is_model_input=is_model_input)
    recorded.append(OperatorReplay(operator, module, copies, batch_size))


def _clone_tensors(values: Any, *, is_model_input: bool) -> Any:
    """Clone nested tensors as leaves that require grad, except for model inputs."""

    def clone(tensor: Tensor) -> Tensor:
        copy = tensor.detach().clone(memory_format=torch.preserve_format)
        return copy.requires_grad_(tensor.is_floating_point() and not is_model_input)

    return tree_map_only(Tensor, clone, values)


def flatten_tensors(values: Any) -> list[Tensor]:
    """Return all tensors in nested tuples."""
    return [leaf for leaf in tree_leaves(values) if isinstance(leaf, Tensor)]
