"""Stand-ins for kernels that are fused on CUDA and decomposed on a CPU.

Each has the outputs and the saved tensors of the CUDA kernel, and no implementation.

Source: torch 2.13, `aten/src/ATen/native/transformers/attention.cpp`, `Dropout.cpp`,
`layer_norm.cpp` (`_fused_rms_norm`) and `cudnn/RNN.cpp`.

Limits: the size of cuDNN's RNN reserve space is not documented. It is taken to be the
gates and the cell state of every time step.
"""

# ruff: noqa: PLR0913, PLR0917 - PyTorch's signatures

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from rehearsal.calibration.backend.private_api.torch_api import math_attention
from rehearsal.calibration.capture.errors import DataDependentError

_MAX_FLASH_HEAD_DIM = 256
"""The largest head dimension of PyTorch's FlashAttention."""

_LIBRARY = torch.library.Library("rehearsal", "DEF")


def _define_op(schema: str, meta_kernel: Callable[..., Any]) -> Any:
    name = _LIBRARY.define(schema)
    _LIBRARY.impl(name, meta_kernel, "Meta")
    return getattr(torch.ops.rehearsal, name)


def _empty_like_each(*tensors: Tensor) -> tuple[Tensor, ...]:
    return tuple(tensor.new_empty(tensor.shape) for tensor in tensors)


def _uses_flash_kernel(query: Tensor, value: Tensor, mask: Tensor | None) -> bool:
    is_half_precision = query.dtype != torch.float32
    head_dims = query.shape[-1], value.shape[-1]
    return bool(
        mask is None and is_half_precision and head_dims[0] == head_dims[1] <= _MAX_FLASH_HEAD_DIM
    )


def _attention_meta(query: Tensor, _: Tensor, value: Tensor, *mask_and_flags: Any) -> Any:
    """Return empty outputs in the layout of the flash or memory-efficient kernel."""
    batch, heads, tokens, _head_dim = query.shape
    logsumexp = query.new_empty(batch, heads, tokens, dtype=torch.float32)
    if _uses_flash_kernel(query, value, mask_and_flags[0]):
        return torch.empty_like(query), logsumexp
    output = query.new_empty(batch, tokens, heads, value.shape[-1]).transpose(1, 2)
    return output, logsumexp


_attention = _define_op(
    "attention(Tensor query, Tensor key, Tensor value, Tensor? mask, bool is_causal)"
    " -> (Tensor, Tensor)",
    _attention_meta,
)
_attention_backward = _define_op(
    "attention_backward(Tensor gradient, Tensor[] inputs, bool is_causal) -> Tensor[]",
    lambda _, inputs, __: [torch.empty_like(each) for each in inputs],
)
_rms_norm = _define_op(
    "rms_norm(Tensor input, Tensor? weight, int dims) -> (Tensor, Tensor)",
    lambda x, _, dims: (*_empty_like_each(x), x.new_empty(x.shape[:-dims], dtype=torch.float32)),
)
_rms_norm_backward = _define_op(
    "rms_norm_backward(Tensor gradient, Tensor[] inputs) -> Tensor[]",
    lambda _, inputs: [*_empty_like_each(*inputs)],
)
_recurrence = _define_op(
    "recurrence(Tensor gates, Tensor weight, Tensor bias, Tensor state) -> (Tensor, Tensor)",
    lambda gates, weight, *_: (
        gates.new_empty(*gates.shape[:2], weight.shape[1]),
        gates.new_empty(*gates.shape[:2], sum(weight.shape)),
    ),
)
_recurrence_backward = _define_op(
    "recurrence_backward(Tensor gradient, Tensor weight, Tensor bias, Tensor state)"
    " -> (Tensor, Tensor, Tensor, Tensor)",
    lambda gradient, weight, *others: (
        gradient.new_empty(*gradient.shape[:2], weight.shape[0]),
        *_empty_like_each(weight, *others),
    ),
)


class _Attention(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, *arguments: Any) -> Tensor:
        output, logsumexp = _attention(*arguments)
        ctx.save_for_backward(*arguments[:4], output, logsumexp)
        ctx.is_causal = arguments[4]
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        num_gradients = 4 if ctx.needs_input_grad[3] else 3
        gradients = _attention_backward(gradient, ctx.saved_tensors[:num_gradients], ctx.is_causal)
        no_gradients = (None,) * (5 - num_gradients)  # autograd expects one value per input
        return *gradients, *no_gradients


class _RmsNorm(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor | None, dims: int) -> Tensor:
        output, inverse_rms = _rms_norm(x, weight, dims)
        ctx.save_for_backward(x, weight, inverse_rms)
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        num_gradients = 2 if ctx.needs_input_grad[1] else 1
        gradients = _rms_norm_backward(gradient, ctx.saved_tensors[:num_gradients])
        no_gradients = (None,) * (3 - num_gradients)
        return *gradients, *no_gradients


class _Recurrence(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, gates: Tensor, *weights_and_state: Tensor) -> Tensor:
        output, reserve = _recurrence(gates, *weights_and_state)
        ctx.save_for_backward(*weights_and_state, output, reserve)
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        return _recurrence_backward(gradient, *ctx.saved_tensors[:3])


def attention(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    **options: Any,
) -> Tensor:
    """Run `scaled_dot_product_attention` as the flash or memory-efficient kernel.

    Like CUDA, it falls back to the math kernel for inputs that are not 4-D, and for
    grouped-query attention that FlashAttention does not cover.
    """
    is_flash = _uses_flash_kernel(query, value, attn_mask)
    is_fused = query.dim() == 4 and (is_flash or query.shape[1] == key.shape[1])
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        masked_value = query.new_full((), -torch.inf)
        attn_mask = torch.where(attn_mask, query.new_zeros(()), masked_value)
    if not is_fused:
        return math_attention(query, key, value, attn_mask, dropout_p, is_causal, **options)[0]
    return _Attention.apply(query, key, value, attn_mask, is_causal)


def dropout(x: Tensor, p: float = 0.5, training: bool = True, inplace: bool = False) -> Tensor:
    """Run `dropout` as one kernel that saves a boolean mask."""
    if inplace or not training or not 0 < p < 1:
        return functional.dropout(x, p, training, inplace)
    return torch.native_dropout(x, p, training)[0]


def rms_norm(
    x: Tensor, normalized_shape: Any, weight: Tensor | None = None, eps: Any = None
) -> Tensor:
    """Run `rms_norm` as one kernel."""
    del eps
    return _RmsNorm.apply(x, weight, len(normalized_shape))


def rnn(x: Tensor, states: Any, weights: Any, *options: Any) -> Any:
    """Trace `torch.lstm`, `gru` or `rnn_*` like cuDNN: an input GEMM and a recurrence each."""
    if isinstance(states, Tensor) and not states.is_floating_point():
        raise DataDependentError("a PackedSequence")
    has_bias, num_layers, p, training, is_bidirectional, is_batch_first = options
    is_lstm = not isinstance(states, Tensor)
    initial_hidden = states[0] if is_lstm else states
    num_directions = 2 if is_bidirectional else 1
    weights_per_cell = len(weights) // (num_layers * num_directions)
    x = x.transpose(0, 1) if is_batch_first else x
    final_states = []
    for layer in range(num_layers):
        x = dropout(x, p, training) if layer else x
        outputs = []
        for cell in range(layer * num_directions, (layer + 1) * num_directions):
            cell_weights = weights[cell * weights_per_cell : (cell + 1) * weights_per_cell]
            biases = cell_weights[2:4] if has_bias else (None, x.new_zeros(()))
            gates = functional.linear(x, cell_weights[0], biases[0])
            output = _Recurrence.apply(gates, cell_weights[1], biases[1], initial_hidden[cell])
            if weights_per_cell % 2:  # proj_size
                # Give the projection weight a gradient without modelling its GEMM.
                output = output + (0 * cell_weights[-1]).sum()
            outputs.append(output)
            final_states.append(output[-1])
        x = torch.cat(outputs, -1) if is_bidirectional else outputs[0]
    final_hidden = torch.stack(final_states)
    x = x.transpose(0, 1) if is_batch_first else x
    return (x, final_hidden, states[1] + final_hidden[..., :1]) if is_lstm else (x, final_hidden)
