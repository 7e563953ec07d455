"""Stand-ins for the optional GPU kernels of linear attention, which save what those kernels save.

Without flash-linear-attention and causal-conv1d, Transformers runs PyTorch code that saves far
more. Predictions assume the kernels. The stand-ins have the right shapes and compute nothing.

Source: `save_for_backward` in fla-core 0.6.2, `ops/gated_delta_rule/chunk.py` and
`ops/kda/chunk.py`. That causal-conv1d saves only its input is from memory.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor

_CHUNK_SIZE = 64


class _DeltaRule(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, *inputs: Tensor) -> Tensor:
        query, key, value, decay, step = inputs
        has_feature_decay = decay.dim() == value.dim()
        num_matrices = 2 if has_feature_decay else 1
        chunk_matrices = value.new_empty(num_matrices, *value.shape[:-1], _CHUNK_SIZE)
        # The kernel normalises queries and keys, sums the decays, and makes the values contiguous.
        copies = [tensor.new_empty(tensor.shape) for tensor in (query, key, value, decay)]
        ctx.save_for_backward(*copies, step, chunk_matrices)
        return value.new_empty(value.shape)

    @staticmethod
    def backward(ctx: Any, _: Tensor) -> Any:
        return tuple(torch.empty_like(tensor) for tensor in ctx.saved_tensors[:-1])


class _CausalConvolution(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        ctx.save_for_backward(x, weight)
        return torch.empty_like(x)

    @staticmethod
    def backward(ctx: Any, _: Tensor) -> Any:
        return tuple(torch.empty_like(tensor) for tensor in ctx.saved_tensors)


def _delta_rule(*query_key_value: Tensor, g: Tensor, beta: Tensor, **_: Any) -> Any:
    return _DeltaRule.apply(*query_key_value, g, beta), None


def _convolution(module: Any, x: Tensor, *_: Any, **__: Any) -> Any:
    return _CausalConvolution.apply(x, module.weight)


_STAND_INS = {
    "torch_chunk_gated_delta_rule": _delta_rule,
    "chunk_kimi_delta_attention": _delta_rule,
    "causal_conv1d_forward": _convolution,
}


@contextmanager
def use_linear_attention_kernels(model: torch.nn.Module) -> Iterator[None]:
    """Replace the fallback functions in the modeling file of a Transformers model."""
    modeling_file = sys.modules[type(model).__module__]
    with ExitStack() as stack:
        for name, stand_in in _STAND_INS.items():
            if hasattr(modeling_file, name):
                stack.enter_context(patch.object(modeling_file, name, stand_in))
        yield
