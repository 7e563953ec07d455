"""Stand-ins for kernels that are fused on CUDA and decomposed on a CPU.

Each has the outputs and the saved tensors of the CUDA kernel, and no implementation.

Source: torch 2.13, `aten/src/ATen/native/transformers/attention.cpp`, `Dropout.cpp`,
`layer_norm.cpp` (`_fused_rms_norm`) and `cudnn/RNN.cpp`.

Limits: the size of cuDNN's RNN reserve space is not documented. It is taken to be the
gates and the cell state of every time step.
"""

# ruff: noqa: SLF001, PLR0913, PLR0917 - PyTorch's names and signatures

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from rehearsal.calibration.capture.errors import DataDependentError

aten = torch.ops.aten
_FLASH_WIDTH = 256
"""The largest head dimension of PyTorch's FlashAttention."""

_LIBRARY = torch.library.Library("rehearsal", "DEF")


def _define(schema: str, shapes: Callable[..., Any]) -> Any:
    name = _LIBRARY.define(schema)
    _LIBRARY.impl(name, shapes, "Meta")
    return getattr(torch.ops.rehearsal, name)


def _like(*tensors: Tensor) -> tuple[Tensor, ...]:
    return tuple(tensor.new_empty(tensor.shape) for tensor in tensors)


def _is_flash(query: Tensor, value: Tensor, mask: Tensor | None) -> bool:
    is_narrow = query.dtype != torch.float32
    widths = query.shape[-1], value.shape[-1]
    return bool(mask is None and is_narrow and widths[0] == widths[1] <= _FLASH_WIDTH)


def _attention_shapes(query: Tensor, _: Tensor, value: Tensor, *others: Any) -> Any:
    """FlashAttention lays its output out like the query; the other kernel by token."""
    batch, heads, tokens, _width = query.shape
    statistics = query.new_empty(batch, heads, tokens, dtype=torch.float32)
    if _is_flash(query, value, others[0]):
        return torch.empty_like(query), statistics
    output = query.new_empty(batch, tokens, heads, value.shape[-1]).transpose(1, 2)
    return output, statistics


_attention = _define(
    "attention(Tensor query, Tensor key, Tensor value, Tensor? mask, bool is_causal)"
    " -> (Tensor, Tensor)",
    _attention_shapes,
)
_attention_backward = _define(
    "attention_backward(Tensor gradient, Tensor[] inputs, bool is_causal) -> Tensor[]",
    lambda _, inputs, __: [torch.empty_like(each) for each in inputs],
)
_rms_norm = _define(
    "rms_norm(Tensor input, Tensor? weight, int dims) -> (Tensor, Tensor)",
    lambda x, _, dims: (*_like(x), x.new_empty(x.shape[:-dims], dtype=torch.float32)),
)
_rms_norm_backward = _define(
    "rms_norm_backward(Tensor gradient, Tensor[] inputs) -> Tensor[]",
    lambda _, inputs: [*_like(*inputs)],
)
_recurrence = _define(
    "recurrence(Tensor gates, Tensor weight, Tensor bias, Tensor state) -> (Tensor, Tensor)",
    lambda gates, weight, *_: (
        gates.new_empty(*gates.shape[:2], weight.shape[1]),
        gates.new_empty(*gates.shape[:2], sum(weight.shape)),
    ),
)
_recurrence_backward = _define(
    "recurrence_backward(Tensor gradient, Tensor weight, Tensor bias, Tensor state)"
    " -> (Tensor, Tensor, Tensor, Tensor)",
    lambda gradient, weight, *others: (
        gradient.new_empty(*gradient.shape[:2], weight.shape[0]),
        *_like(weight, *others),
    ),
)


class _Attention(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, *arguments: Any) -> Tensor:
        output, statistics = _attention(*arguments)
        ctx.save_for_backward(*arguments[:4], output, statistics)
        ctx.is_causal = arguments[4]
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        count = 4 if ctx.needs_input_grad[3] else 3
        gradients = _attention_backward(gradient, ctx.saved_tensors[:count], ctx.is_causal)
        return *gradients, *(None,) * (5 - count)


class _RmsNorm(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor | None, dims: int) -> Tensor:
        output, statistics = _rms_norm(x, weight, dims)
        ctx.save_for_backward(x, weight, statistics)
        return output

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        count = 2 if ctx.needs_input_grad[1] else 1
        gradients = _rms_norm_backward(gradient, ctx.saved_tensors[:count])
        return *gradients, *(None,) * (3 - count)


class _Recurrence(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, gates: Tensor, *others: Tensor) -> Tensor:
        output, reserve = _recurrence(gates, *others)
        ctx.save_for_backward(*others, output, reserve)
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
    """`scaled_dot_product_attention` by the flash or the memory-efficient kernel.

    Like CUDA, it falls back to the math kernel for inputs that are not 4-D, and for
    grouped-query attention that FlashAttention does not cover.
    """
    is_flash = _is_flash(query, value, attn_mask)
    is_fused = query.dim() == 4 and (is_flash or query.shape[1] == key.shape[1])
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        blocked = query.new_full((), -torch.inf)
        attn_mask = torch.where(attn_mask, query.new_zeros(()), blocked)
    if not is_fused:
        return aten._scaled_dot_product_attention_math(
            query, key, value, attn_mask, dropout_p, is_causal, **options
        )[0]
    return _Attention.apply(query, key, value, attn_mask, is_causal)


def dropout(x: Tensor, p: float = 0.5, training: bool = True, inplace: bool = False) -> Tensor:
    """`dropout` by one kernel that saves a boolean mask."""
    if inplace or not training or not 0 < p < 1:
        return functional.dropout(x, p, training, inplace)
    return torch.native_dropout(x, p, training)[0]


def rms_norm(
    x: Tensor, normalized_shape: Any, weight: Tensor | None = None, eps: Any = None
) -> Tensor:
    """`rms_norm` by one kernel."""
    del eps
    return _RmsNorm.apply(x, weight, len(normalized_shape))


def recurrent(x: Tensor, states: Any, weights: Any, *options: Any) -> Any:
    """`torch.lstm`, `gru` and `rnn_*`: one input GEMM and one recurrence per layer."""
    if isinstance(states, Tensor) and not states.is_floating_point():
        raise DataDependentError("a PackedSequence")
    has_bias, layers, p, training, is_bidirectional, is_batch_first = options
    is_lstm = not isinstance(states, Tensor)
    first = states[0] if is_lstm else states
    directions = 1 + is_bidirectional
    per_cell = len(weights) // (layers * directions)
    x = x.transpose(0, 1) if is_batch_first else x
    finals = []
    for layer in range(layers):
        x = dropout(x, p, training) if layer else x
        outputs = []
        for cell in range(layer * directions, (layer + 1) * directions):
            own = weights[cell * per_cell : (cell + 1) * per_cell]
            biases = own[2:4] if has_bias else (None, x.new_zeros(()))
            gates = functional.linear(x, own[0], biases[0])
            output = _Recurrence.apply(gates, own[1], biases[1], first[cell])
            if per_cell % 2:  # proj_size
                output = output + (0 * own[-1]).sum()
            outputs.append(output)
            finals.append(output[-1])
        x = torch.cat(outputs, -1) if is_bidirectional else outputs[0]
    last = torch.stack(finals)
    x = x.transpose(0, 1) if is_batch_first else x
    return (x, last, states[1] + last[..., :1]) if is_lstm else (x, last)
