"""Chunked cross-entropy: logits, loss and gradients for a few tokens at a time.

The full logits never exist. Gradients are computed in the forward pass, so that no GEMM
runs twice, as in torchtitan's chunked loss and Liger's fused linear cross-entropy.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import functional
from typing_extensions import override

from rehearsal.calibration.modules import LayerModule


def chunked_loss(head: LayerModule, chunks: int) -> Callable[[Tensor, Tensor], Tensor]:
    """Move a head's last GEMM into the loss; the head then returns hidden states."""
    logits = head.get_submodule(head.steps.pop().module)

    def loss(hidden: Tensor, targets: Tensor) -> Tensor:
        # Read at each call: FSDP swaps the parameters, and keeps the head's gathered.
        weights = (each.to(hidden.dtype) for each in logits.parameters())
        rows = hidden.flatten(0, -2)
        value: Tensor = _Chunked.apply(chunks, targets.flatten(), rows, *weights)
        return value

    return loss


class _Chunked(torch.autograd.Function):
    """Mean cross-entropy of `linear(hidden, *weights)`."""

    @staticmethod
    @override
    def forward(ctx: Any, chunks: int, targets: Tensor, hidden: Tensor, *weights: Tensor) -> Tensor:
        """The loss; its gradients are saved for the backward pass."""
        is_trained = ctx.needs_input_grad[3]
        own = [weight.detach().requires_grad_(is_trained) for weight in weights]
        total = hidden.new_zeros((), dtype=torch.float32)
        of_hidden = []
        for chunk, wanted in zip(hidden.chunk(chunks), targets.chunk(chunks), strict=True):
            rows = chunk.detach().requires_grad_()
            with torch.enable_grad():
                loss = functional.cross_entropy(
                    functional.linear(rows, *own).float(), wanted, reduction="sum"
                ) / len(targets)
            loss.backward()
            total += loss
            of_hidden.append(rows.grad)
        ctx.gradients = [torch.cat(of_hidden), *(weight.grad for weight in own)]
        return total

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        """The saved gradients, scaled."""
        saved, ctx.gradients = ctx.gradients, None
        scaled = (None if each is None else each.mul_(gradient) for each in saved)
        return None, None, *scaled
