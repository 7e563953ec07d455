"""The log-probabilities of tokens, without an fp32 copy of the logits.

RL trainers call a fused cross-entropy, which holds only the 16-bit logits and their gradient. This
function needs the same memory, as it upcasts a few rows at a time.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.autograd.function import once_differentiable
from typing_extensions import override

_ROWS_PER_CHUNK = 128


def compute_log_probabilities(
    tp_group: dist.ProcessGroup | None, logits: Tensor, targets: Tensor
) -> Tensor:
    """Return the log-probability of each target, from this TP rank's columns of the logits."""
    rows = _LogProbabilities.apply(logits.flatten(0, -2), targets.reshape(-1, 1), tp_group)
    return rows.view(targets.shape)


class _LogProbabilities(torch.autograd.Function):
    @staticmethod
    @override
    def forward(ctx: Any, logits: Tensor, targets: Tensor, group: Any) -> Tensor:
        def all_reduce(values: Tensor, op: Any = dist.ReduceOp.SUM) -> Tensor:
            if group is not None:
                dist.all_reduce(values, op, group)
            return values

        num_columns = logits.shape[1]
        columns = targets - num_columns * (group.rank() if group else 0)
        is_local = (columns >= 0) & (columns < num_columns)
        columns = columns.clamp(0, num_columns - 1)
        # Only the rank whose vocabulary shard holds the target contributes its logit.
        selected = all_reduce(logits.gather(1, columns).float().masked_fill(~is_local, 0.0))
        maximum = all_reduce(logits.amax(1, keepdim=True).float(), dist.ReduceOp.MAX)
        chunks = zip(logits.split(_ROWS_PER_CHUNK), maximum.split(_ROWS_PER_CHUNK), strict=True)
        sums = torch.cat([(chunk - shift).exp_().sum(1, keepdim=True) for chunk, shift in chunks])
        log_sum_exp = maximum + all_reduce(sums).log()
        ctx.save_for_backward(logits, log_sum_exp, columns, is_local)
        return selected - log_sum_exp

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor, None, None]:
        grad_logits = torch.empty_like(ctx.saved_tensors[0])
        tensors = (grad_logits, grad_output, *ctx.saved_tensors)
        for chunk in zip(*(tensor.split(_ROWS_PER_CHUNK) for tensor in tensors), strict=True):
            target, scale, logits, log_sum_exp, columns, is_local = chunk
            negative_softmax = (logits - log_sum_exp).exp_().neg_()
            target.copy_(negative_softmax.scatter_add_(1, columns, is_local.float()).mul_(scale))
        return grad_logits, None, None
