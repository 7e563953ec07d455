"""Torch modules for activations, norms, additions, dropout and MoE routing."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn import functional
from typing_extensions import override

from rehearsal.calibration.backend.models.matmul import TokenRoutes, get_position_ids
from rehearsal.calibration.backend.models.tensor_options import TensorOptions
from rehearsal.models.elementwise.elementwise_functions import Activation, Normalisation, Routing
from rehearsal.models.experts.moe import TokenExchange

_LEAKY_RELU_SLOPE = 0.01  # torch's default


class ActivationModule(nn.Module):
    """A pointwise activation function."""

    def __init__(self, function: Activation) -> None:
        super().__init__()
        self.kind = function.kind

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        match self.kind:
            case "relu":
                return inputs.relu()
            case "leaky relu":
                return functional.leaky_relu(inputs, _LEAKY_RELU_SLOPE)
            case "gelu":
                return functional.gelu(inputs)
            case "tanh":
                return inputs.tanh()


class SwiGluModule(nn.Module):
    """silu(gate) · up, for an input that holds both in alternating blocks."""

    def __init__(self, block_size: int) -> None:
        super().__init__()
        self.block_size = block_size

    @override
    def forward(self, gate_up: Tensor, routes: TokenRoutes | None = None) -> Tensor:
        """Apply the gate and, inside experts, the routing weights."""
        gate, up = torch.unflatten(gate_up, -1, (-1, 2, self.block_size)).unbind(-2)
        gated = (functional.silu(gate) * up).flatten(-2)
        return gated if routes is None else gated * routes.weights[:, None]


class LayerNormModule(nn.LayerNorm):
    """LayerNorm over the last dimension."""

    def __init__(self, function: Normalisation, tensor_options: TensorOptions) -> None:
        super().__init__(function.width, **tensor_options._asdict())


class RmsNormModule(nn.RMSNorm):
    """RMSNorm over a slice of the last dimension, with one kernel per operator.

    Runs are predicted with such eager kernels, whereas `nn.RMSNorm` is fused on a GPU.
    """

    def __init__(self, function: Normalisation, tensor_options: TensorOptions) -> None:
        super().__init__(function.width, eps=1e-6, **tensor_options._asdict())
        self.function = function

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        """Select the norm's slice of the features and normalise it."""
        if inputs.shape[-1] != self.function.width:
            inputs = inputs.narrow(-1, self.function.start, self.function.width)
        upcast = inputs.to(torch.promote_types(self.weight.dtype, torch.float32))
        normalised = upcast * upcast.pow(2).mean(-1, keepdim=True).add_(self.eps).rsqrt()
        return (normalised * self.weight).to(self.weight.dtype)  # fp32 under autocast


class AdditionModule(nn.Module):
    """The sum of the inputs, with optional dropout on the first."""

    def __init__(self, dropout: float) -> None:
        super().__init__()
        self.dropout = dropout

    @override
    def forward(self, total: Tensor, *addends: Tensor) -> Tensor:
        if self.dropout:
            total = torch.native_dropout(total, self.dropout, self.training)[0]
        for addend in addends:
            total = total + addend
        return total


class DropoutModule(nn.Module):
    """Dropout of single elements or of entire channels."""

    def __init__(self, probability: float, *, is_channelwise: bool) -> None:
        super().__init__()
        self.probability = probability
        self.is_channelwise = is_channelwise

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        if not self.probability:
            return inputs
        if self.is_channelwise:
            return functional.dropout2d(inputs, self.probability, self.training)
        # The kernel that CUDA uses; on a CPU, `dropout` would save a float mask.
        return torch.native_dropout(inputs, self.probability, self.training)[0]


class BalancedRouter(nn.Module):
    """Top-k routing that is perfectly balanced, as the prediction assumes.

    Copy j of the token at position i goes to expert (i · top_k + j) mod num_experts, whatever the
    scores or the parallel layout. A softmax over those experts' scores gives the weights, so the
    router still gets gradients.
    """

    def __init__(self, function: Routing) -> None:
        super().__init__()
        self.function = function
        self.positions: Tensor | None = None

    @override
    def forward(self, scores: Tensor) -> TokenRoutes:
        """Return the permutation that sorts token copies by expert, and the weights."""
        num_experts = self.function.num_experts
        top_k = self.function.top_k
        position_ids = get_position_ids(scores, self.positions)
        slots = torch.arange(top_k, device=scores.device)
        expert_indices = (position_ids[:, None] * top_k + slots) % num_experts
        expert_indices = expert_indices.expand(scores.shape[0], -1, -1)
        weights = scores.gather(-1, expert_indices).softmax(-1).flatten()
        order = expert_indices.flatten().argsort(stable=True)
        return TokenRoutes(order, weights[order], scores.shape[0])


class DispatchModule(nn.Module):
    """Copies each token to its experts."""

    def __init__(self, operator: TokenExchange) -> None:
        super().__init__()
        self.operator = operator

    @override
    def forward(self, tokens: Tensor, routes: TokenRoutes) -> Tensor:
        """Return `top_k` copies of each token, sorted by the expert that they are routed to."""
        return tokens.flatten(0, 1)[routes.order // self.operator.top_k]


class CombineModule(nn.Module):
    """Sums the expert outputs of each token."""

    def __init__(self, operator: TokenExchange) -> None:
        super().__init__()
        self.operator = operator

    @override
    def forward(self, rows: Tensor, routes: TokenRoutes) -> Tensor:
        """Sum each token's expert outputs into a tensor of shape (batch, tokens, features)."""
        outputs_in_token_order = torch.empty_like(rows).index_copy(0, routes.order, rows)
        summed = torch.unflatten(outputs_in_token_order, 0, (-1, self.operator.top_k)).sum(1)
        return torch.unflatten(summed, 0, (routes.batch_size, -1))
