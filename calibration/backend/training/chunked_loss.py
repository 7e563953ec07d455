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

from rehearsal.calibration.backend.models import LayerModule
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape


def build_chunked_loss(head: LayerModule, shape: TransformerShape) -> Callable[..., Tensor]:
    """Remove the LM head's output projection; return a loss function that applies it."""
    output_projection = head.get_submodule(head.steps.pop().module_name)

    def loss_fn(hidden: Tensor, targets: Tensor) -> Tensor:
        # Read at each call: FSDP swaps the parameters, and keeps the head's gathered.
        weights = (parameter.to(hidden.dtype) for parameter in output_projection.parameters())
        flat_hidden = hidden.flatten(0, -2)
        loss: Tensor = _ChunkedCrossEntropy.apply(shape, targets.flatten(), flat_hidden, *weights)
        return loss

    return loss_fn


class _ChunkedCrossEntropy(torch.autograd.Function):
    """Mean cross-entropy of `linear(hidden, *weights)`."""

    @staticmethod
    @override
    def forward(
        ctx: Any, shape: TransformerShape, targets: Tensor, hidden: Tensor, *weights: Tensor
    ) -> Tensor:
        """Return the loss, and save its gradients for the backward pass."""
        # Input 3 is the weight of the projection.
        is_trainable = ctx.needs_input_grad[3]
        leaf_weights = [weight.detach().requires_grad_(is_trainable) for weight in weights]
        total_loss = hidden.new_zeros((), dtype=torch.float32)
        hidden_grads = []
        num_chunks = shape.loss_chunks
        dtype = torch.float32 if shape.upcasts_logits else hidden.dtype
        for chunk, chunk_targets in zip(
            hidden.chunk(num_chunks), targets.chunk(num_chunks), strict=True
        ):
            leaf_chunk = chunk.detach().requires_grad_()
            with torch.enable_grad():
                loss = functional.cross_entropy(
                    functional.linear(leaf_chunk, *leaf_weights).to(dtype),
                    chunk_targets,
                    reduction="sum",
                ) / len(targets)
            loss.backward()
            total_loss += loss
            hidden_grads.append(leaf_chunk.grad)
        ctx.gradients = [torch.cat(hidden_grads), *(weight.grad for weight in leaf_weights)]
        return total_loss

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        """Return the saved gradients, scaled by `grad_output`."""
        # Release the reference, so that the gradients are freed after this pass.
        saved_grads = ctx.gradients
        ctx.gradients = None
        scaled_grads = (None if grad is None else grad.mul_(grad_output) for grad in saved_grads)
        return None, None, *scaled_grads
