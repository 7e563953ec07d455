"""Krizhevsky's hybrid: final dense layers are column-parallel across the DP ranks.

Each rank holds some rows of every weight. Before every GEMM but the first, the ranks all-gather its
input, and in the backward pass reduce-scatter its gradient. They all-gather the logits, and each
rank slices its part from their gradient.

The batch passes through these layers in slices. A slice's activations arrive from their replicas
while the previous slice is computed, and their gradients are sent back. To the earlier layers, all
of this looks like a loss function. Every replica has all labels, so they are not sent.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.nn import functional
from typing_extensions import override

from rehearsal.calibration.backend.models import LayerModule
from rehearsal.calibration.backend.models.initialization import keep_chunk
from rehearsal.calibration.backend.models.matmul import LinearModule
from rehearsal.calibration.backend.parallelism.first_dim_collectives import (
    GatherSecondDim,
    start_all_gather,
    start_reduce_scatter,
)
from rehearsal.simulator.planning.sections.value_types import NeuronSplitInputScheme
from rehearsal.units import Count

LossFn = Callable[[Any, Any], Tensor]


def apply_feature_sharding(layers: list[LayerModule], group: dist.ProcessGroup) -> None:
    """Shard the final dense `layers` by output feature across `group`, in place."""
    linears = [
        module
        for layer in layers
        for module in layer.children()
        if isinstance(module, LinearModule)
    ]
    for linear in linears:
        for parameter in linear.parameters():
            keep_chunk(parameter, 0, group.size(), group.rank())
        linear.forward = partial(  # type: ignore[method-assign]
            _sharded_linear_forward,
            linear,
            group,
            is_first=linear is linears[0],
            is_last=linear is linears[-1],
        )


def _sharded_linear_forward(
    linear: LinearModule, group: dist.ProcessGroup, inputs: Tensor, *, is_first: bool, is_last: bool
) -> Tensor:
    """Compute this rank's output features; the last layer gathers all of them."""
    full_inputs: Tensor = inputs if is_first else GatherSecondDim.apply(inputs, group)
    outputs = functional.linear(full_inputs, linear.weight, linear.bias)
    if not is_last:
        return outputs
    logits: Tensor = _GatherLogits.apply(outputs, group)
    return logits


class _GatherLogits(GatherSecondDim):
    """All-gathers the logits.

    Every rank computes the same loss, so the backward pass needs no reduction.
    """

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor, None]:
        group = ctx.group
        return grad_output.chunk(group.size(), dim=1)[group.rank()], None


class _PendingTensor(NamedTuple):
    """A tensor in flight and its work handle."""

    tensor: Tensor
    work: dist.Work


@dataclass(frozen=True, slots=True, kw_only=True)
class SampleSliceRunner:
    """Runs the column-parallel dense layers on slices of the batch, as a loss function.

    Fields:
        scheme: A slice is one replica's samples (`in-turn`), all samples (`all-at-once`), or
            otherwise an equal part of every replica's.
        loss_fn: The mean loss of the layers' output.
        optimizer: Steps the layers after each slice. None if they update once per step.
    """

    layers: nn.Module
    group: dist.ProcessGroup
    scheme: NeuronSplitInputScheme
    loss_fn: LossFn
    num_microbatches: Count
    optimizer: torch.optim.Optimizer | None

    @property
    def num_slices(self) -> int:
        """Number of sample slices in which a micro-batch passes through the dense layers."""
        return count_sample_slices(self.scheme, self.group.size())

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean loss of one micro-batch of all replicas.

        Its gradient is that of the mean over this replica's samples, as without sharding.

        Args:
            outputs: Activations of the earlier layers for this replica's samples.
            targets: Shape (replicas, samples, ...).
        """
        activations = outputs.detach().flatten(1)
        losses = []
        pending_grads = []
        pending_activations = [self._start_gather(activations, 0)]
        for slice_index in range(self.num_slices):
            # Prefetch the next slice while this one is computed.
            if slice_index + 1 < self.num_slices:
                pending_activations.append(self._start_gather(activations, slice_index + 1))
            transfer = pending_activations.pop(0)
            transfer.work.wait()
            slice_targets = select_sample_slice(targets, self.scheme, slice_index)
            loss, gradient = self._forward_backward(transfer.tensor, slice_targets)
            losses.append(loss)
            pending_grads.append(self._start_grad_reduction(gradient, slice_index))
        gradient = self._collect_gradient(pending_grads).view_as(outputs)
        mean_loss: Tensor = _LossWithGradient.apply(outputs, torch.stack(losses).mean(), gradient)
        return mean_loss

    def _forward_backward(self, inputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Run one slice of samples; return its loss and this rank's partial input gradient."""
        inputs.requires_grad_()
        loss = self.loss_fn(self.layers(inputs), targets)
        if self.optimizer is None:
            (loss / (self.num_slices * self.num_microbatches)).backward()
        else:
            loss.backward()
            self.optimizer.step()
            self.optimizer.zero_grad(set_to_none=True)
        assert inputs.grad is not None, "the inputs require a gradient"
        return loss.detach(), inputs.grad

    def _start_gather(self, activations: Tensor, slice_index: int) -> _PendingTensor:
        """Start the all-gather or broadcast that brings a slice's activations to every rank."""
        if self.scheme != "in-turn":
            local_slice = activations.chunk(self.num_slices)[slice_index]
            return _PendingTensor(*start_all_gather(local_slice, self.group))
        is_source = slice_index == self.group.rank()
        buffer = activations.clone() if is_source else torch.empty_like(activations)
        src_rank = dist.get_global_rank(self.group, slice_index)
        work = dist.broadcast(buffer, src_rank, group=self.group, async_op=True)
        assert work is not None, "async_op=True returns a handle"
        return _PendingTensor(buffer, work)

    def _start_grad_reduction(self, gradient: Tensor, slice_index: int) -> _PendingTensor:
        """Start reducing a slice's gradients to the replicas that own its samples."""
        if self.scheme != "in-turn":
            return _PendingTensor(*start_reduce_scatter(gradient, self.group))
        dst_rank = dist.get_global_rank(self.group, slice_index)
        work = dist.reduce(gradient, dst_rank, group=self.group, async_op=True)
        assert work is not None, "async_op=True returns a handle"
        return _PendingTensor(gradient, work)

    def _collect_gradient(self, pending_grads: list[_PendingTensor]) -> Tensor:
        """Return the gradient of the mean loss over this replica's samples."""
        for transfer in pending_grads:
            transfer.work.wait()
        if self.scheme == "in-turn":
            local_grad = pending_grads[self.group.rank()].tensor
        else:
            local_grad = torch.cat([transfer.tensor for transfer in pending_grads])
        # Rescale from the mean over a slice to the mean over this replica's samples.
        scale = self.group.size() / self.num_slices
        if self.optimizer is None:
            scale *= self.num_slices * self.num_microbatches
        return local_grad * scale


def count_sample_slices(scheme: NeuronSplitInputScheme, num_replicas: int) -> int:
    """Return how many slices of samples the column-parallel dense layers run per micro-batch."""
    return 1 if scheme == "all-at-once" else num_replicas


def select_sample_slice(values: Tensor, scheme: NeuronSplitInputScheme, index: int) -> Tensor:
    """Select one slice's samples from `values` of shape (replicas, samples, ...)."""
    if scheme == "in-turn":
        return values[index]
    if scheme == "all-at-once":
        return values.flatten(0, 1)
    return values.chunk(len(values), dim=1)[index].flatten(0, 1)


class _LossWithGradient(torch.autograd.Function):
    """A loss whose gradient has already been computed."""

    @staticmethod
    @override
    def forward(ctx: Any, outputs: Tensor, loss: Tensor, gradient: Tensor) -> Tensor:
        del outputs
        ctx.save_for_backward(gradient)
        return loss.clone()

    @staticmethod
    @override
    @once_differentiable
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        (gradient,) = ctx.saved_tensors
        return gradient * grad_output, None, None
