"""Build a torch module for a `Model`, or for a pipeline stage of it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import torch
from torch import Tensor, nn
from typing_extensions import override

from rehearsal.calibration.backend.models.attention import MlaLayout, QkvLayout
from rehearsal.calibration.backend.models.initialization import (
    allocate_parameters,
    fill_parameters,
    iter_init_specs,
)
from rehearsal.calibration.backend.models.layer import LayerModule
from rehearsal.calibration.backend.models.matmul import EmbeddingModule, LinearModule
from rehearsal.calibration.backend.models.pointwise import BalancedRouter
from rehearsal.calibration.backend.models.registry import ModuleOptions, UnsupportedOperatorError
from rehearsal.calibration.backend.models.tensor_options import TensorOptions
from rehearsal.models.model import Model


class ModelModule(nn.Module):
    """A `Model` as a torch module.

    Parameters are named `layers.<index>.<operator>.<tensor>`. Identical layers each get their own
    parameters.
    """

    def __init__(self, model: Model, options: ModuleOptions) -> None:
        super().__init__()
        self.model = model
        self.layers = nn.ModuleList(LayerModule(layer, options, model) for layer in model.layers)
        tie_weights(list(self.layers))

    @override
    def forward(self, *inputs: Tensor) -> Tensor | tuple[Tensor, ...]:
        """Return the output of the last layer, such as logits."""
        return run_layers(list(self.layers), inputs)


class StageModule(nn.Module):
    """Consecutive layers of a model, under their names in the full model.

    Outputs and input gradients are contiguous, as point-to-point sends require.
    """

    def __init__(self, model_module: ModelModule, layer_indices: range) -> None:
        super().__init__()
        # A ModuleDict keeps the global layer indices in the parameter names and seeds.
        self.layers = nn.ModuleDict({str(i): model_module.layers[i] for i in layer_indices})

    @override
    def forward(self, *inputs: Tensor) -> Tensor | tuple[Tensor, ...]:
        """Return the output of the stage's last layer."""
        inputs = tuple(map(_ContiguousGradient.apply, inputs))
        values = run_layers(list(self.layers.values()), inputs)
        if isinstance(values, tuple):
            return tuple(value.contiguous() for value in values)
        return values.contiguous()


class _ContiguousGradient(torch.autograd.Function):
    """An autograd function that passes its input on and makes the gradient contiguous."""

    @staticmethod
    @override
    def forward(ctx: Any, tensor: Tensor) -> Tensor:
        del ctx
        return tensor.view_as(tensor)

    @staticmethod
    @override
    def backward(ctx: Any, *gradients: Tensor) -> Tensor:
        del ctx
        return gradients[0].contiguous()


def run_layers(
    layers: Sequence[nn.Module], inputs: tuple[Tensor, ...]
) -> Tensor | tuple[Tensor, ...]:
    """Run `layers` in sequence and return the last output."""
    values: Tensor | tuple[Tensor, ...] = inputs
    for layer in layers:
        values = layer(*values) if isinstance(values, tuple) else layer(values)
    return values[0] if isinstance(values, tuple) and len(values) == 1 else values


def build_module(
    model: Model,
    *,
    dtype: torch.dtype = torch.float32,
    device: torch.device | str = "cpu",
    seed: int = 0,
    dropout: float = 0.0,
) -> ModelModule:
    """Build a model as a torch module. On `meta`, its parameters have no data.

    Initial values depend only on `seed`. `dropout` is the probability for all dropout operators.

    Raises:
        UnsupportedOperatorError: An operator has no torch implementation.
    """
    meta = torch.device("meta")
    try:
        model_module = ModelModule(model, ModuleOptions(TensorOptions(meta, dtype), dropout))
    except UnsupportedOperatorError as error:
        raise UnsupportedOperatorError(f"model {model.name} ({model.family}): {error}") from None
    if torch.device(device).type != "meta":
        materialize_module(model_module, device, seed)
    return model_module


def materialize_module(
    model_module: ModelModule | StageModule, device: torch.device | str, seed: int = 0
) -> None:
    """Allocate and initialize the parameters of a model or stage on `meta`.

    A stage gets the values that the full model has for the same seed.
    """
    init_specs = list(iter_init_specs(model_module))
    allocate_parameters(init_specs, device)
    fill_parameters(init_specs, seed)


def set_token_positions(model_module: nn.Module, positions: Tensor | None) -> None:
    """Set the sequence positions of this rank's tokens, for context parallelism.

    None stands for the full sequence in order.
    """
    for module in model_module.modules():
        if isinstance(module, EmbeddingModule | QkvLayout | MlaLayout | BalancedRouter):
            module.positions = positions


def tie_weights(layers: Sequence[nn.Module]) -> None:
    """Tie each linear layer that owns no weight to its embedding table.

    A stage without that table keeps a copy, whose gradient the caller must reduce.
    """
    embedding_weights: dict[str, nn.Parameter] = {}
    for layer in layers:
        assert isinstance(layer, LayerModule)
        owner_name = layer.layer.tied_to or layer.layer.frozen_tied_to or ""
        for module in layer.children():
            if isinstance(module, EmbeddingModule):
                embedding_weights.setdefault(layer.layer.name, cast("nn.Parameter", module.weight))
            tied_weight = embedding_weights.get(owner_name)
            is_tied = isinstance(module, LinearModule) and not module.operator.owns_weight
            if is_tied and tied_weight is not None:
                module.weight = tied_weight
