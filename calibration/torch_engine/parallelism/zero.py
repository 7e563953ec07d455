"""ZeRO stages 1 and 2.

Under ZeRO-1, one rank holds the optimizer state of each parameter and updates it. `Zero2Optimizer`
reduce-scatters gradient buckets, and each rank updates its shard of each. It also runs ZeRO-1 with
`overlap_gather`, reducing only after the last micro-batch.

Buckets hold whole layers. Each is reduce-scattered after the previous one has finished, and its
unsharded gradients are freed. The updated shards are all-gathered after the step or, with overlap,
bucket by bucket during the next forward pass.

Source: Rajbhandari et al., arXiv:1910.02054, section 5.2.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from rehearsal.calibration.modules import LayerModule
from rehearsal.calibration.torch_engine.local_model import TORCH_DTYPES, LocalStage, get_layers
from rehearsal.calibration.torch_engine.mixed_precision import LossScaler, set_grad_dtype
from rehearsal.calibration.torch_engine.optimizers import OptimizerClassAndKwargs, make_optimizer
from rehearsal.calibration.torch_engine.parallelism.gradient_buckets import BucketHooks
from rehearsal.calibration.torch_engine.process_groups import ProcessGroups
from rehearsal.simulator.lowering.data_parallel.sharding.config import get_sharding_config
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.topologies.units import Count


def build_zero1_optimizer(
    parameters: list[nn.Parameter], dp_group: dist.ProcessGroup, spec: OptimizerClassAndKwargs
) -> torch.optim.Optimizer:
    """Build an optimizer that shards its state across `dp_group`."""
    # Imported late, because the import emits an irrelevant torch.jit warning.
    from torch.distributed.optim import ZeroRedundancyOptimizer  # noqa: PLC0415

    optimizer_class, optimizer_kwargs = spec
    optimizer: torch.optim.Optimizer = ZeroRedundancyOptimizer(
        parameters, optimizer_class=optimizer_class, process_group=dp_group, **optimizer_kwargs
    )
    return optimizer


class ChainedOptimizer:
    """Steps several optimizers as one, such as those of dense and expert parameters."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self.optimizers = optimizers

    def zero_grad(self) -> None:
        """Reset the gradients of all optimizers."""
        for optimizer in self.optimizers:
            optimizer.zero_grad()

    def step(self) -> None:
        """Step all optimizers."""
        for optimizer in self.optimizers:
            optimizer.step()


@dataclass(slots=True)
class Zero2Bucket:
    """Parameters whose gradients are reduce-scattered together.

    Fields:
        layers: The layers that own the parameters, in forward order.
        parameters: In the order in which their gradients become ready.
        shard: This rank's part of the flattened, padded parameters.
        norm_mask: 1 for the elements of `shard` that this rank counts in the gradient norm, else 0.
        grad_shard: The gradient of `shard` accumulated so far, if any.
    """

    layers: list[LayerModule]
    parameters: list[nn.Parameter]
    shard: nn.Parameter
    norm_mask: Tensor
    grad_shard: Tensor | None = None

    @torch.no_grad()
    def load_parameters(self, flat_weights: Tensor) -> None:
        """Overwrite the parameters from a flat tensor."""
        start = 0
        for parameter in self.parameters:
            end = start + parameter.numel()
            parameter.copy_(flat_weights[start:end].view_as(parameter))
            start = end


def _flatten_and_pad(tensors: Sequence[Tensor], num_shards: int) -> Tensor:
    """Concatenate `tensors`, padded to a multiple of `num_shards`."""
    flat = torch.cat([tensor.flatten() for tensor in tensors])
    return nn.functional.pad(flat, (0, -len(flat) % num_shards))


class Zero2Optimizer:
    """Shards gradients and optimizer state, behind the interface of an optimizer."""

    def __init__(
        self,
        plan: ResolvedPlan,
        stage: LocalStage,
        groups: ProcessGroups,
        grad_norm_ids: set[int],
        loss_scaler: LossScaler | None,
    ) -> None:
        """Build the buckets, and register the gradient and forward hooks.

        Args:
            stage: The only stage on this rank.
            grad_norm_ids: The `id` of each parameter that only this rank adds to the norm.
        """
        sharding = get_sharding_config(plan)
        assert sharding is not None, "ZeRO is enabled"
        self._sharding, self._groups = sharding, groups
        self._shard_group = groups.group("shard")
        self._num_replicas = plan.parallelism.num_replicas
        self._grad_dtype = TORCH_DTYPES[plan.training.gradient_precision]
        self._gather_dtype = TORCH_DTYPES[plan.training.precision]
        bucket_bytes = plan.synchronization.bucket if sharding.overlaps_reduction else float("inf")
        layers = get_layers(stage.chunk)
        self.buckets = list(
            self._build_buckets(layers, bucket_bytes / sharding.grad_dtype_bytes, grad_norm_ids)
        )
        shards = [bucket.shard for bucket in self.buckets]
        set_grad_dtype(self._grad_dtype, shards)
        self.optimizer = make_optimizer(plan, shards, loss_scaler)
        self._pending_reductions: list[tuple[Zero2Bucket, Tensor, Any]] = []
        self._pending_gathers: list[tuple[Zero2Bucket, Tensor, Any]] = []
        num_passes = 1 if sharding.reduces_every_microbatch else plan.num_microbatches
        BucketHooks(
            [bucket.parameters for bucket in self.buckets], num_passes, self._start_reduce_scatter
        )
        for gathered_bucket in self.buckets if sharding.gathers_in_forward else ():
            gathered_bucket.layers[0].register_forward_pre_hook(self._wait_for_parameters)

    @property
    def gradients_for_norm(self) -> Iterator[Tensor]:
        """The local gradient shards, zeroed where another rank counts them in the global norm."""
        for bucket in self.buckets:
            if bucket.shard.grad is not None:
                yield bucket.shard.grad * bucket.norm_mask

    def zero_grad(self) -> None:
        """Drop the gradients, and start the all-gathers for the next forward pass."""
        self.optimizer.zero_grad()
        if self._sharding.gathers_in_forward:
            # Buckets are in backward order, and the forward pass needs the last one first.
            for bucket in reversed(self.buckets):
                self._pending_gathers.append((bucket, *self._start_all_gather(bucket.shard)))

    def finish_reductions(self) -> None:
        """Wait for the reduce-scatters, and set them as the shards' gradients."""
        self._wait_for_reduction()
        for bucket in self.buckets:
            assert bucket.grad_shard is not None, "every bucket was reduced in this step"
            bucket.shard.grad = bucket.grad_shard.to(bucket.shard.grad_dtype)
            bucket.grad_shard = None

    def step(self) -> None:
        """Update the local shards, and all-gather them unless the forward pass does."""
        self.optimizer.step()
        if self._sharding.gathers_in_forward:
            return
        local_shards = torch.cat([bucket.shard.detach() for bucket in self.buckets])
        gathered, work = self._start_all_gather(local_shards)
        work.wait()
        shards_by_rank = gathered.view(self._sharding.num_shards, -1)
        shard_sizes = [bucket.shard.numel() for bucket in self.buckets]
        for bucket, shards in zip(self.buckets, shards_by_rank.split(shard_sizes, 1), strict=True):
            bucket.load_parameters(shards.flatten())

    def sync_parameters(self) -> None:
        """All-gather the updated parameters now, rather than during the next forward pass."""
        self.zero_grad()
        while self._pending_gathers:
            self._finish_all_gather()

    def _build_buckets(
        self, layers: list[LayerModule], bucket_numel: Count, grad_norm_ids: set[int]
    ) -> Iterator[Zero2Bucket]:
        """Group the layers' trainable parameters into gradient buckets, in backward order."""
        seen_ids: set[int] = set()
        parameters_by_layer: list[list[nn.Parameter]] = []
        for layer in layers:
            new_parameters = [
                parameter for parameter in layer.parameters() if id(parameter) not in seen_ids
            ]
            parameters_by_layer.append(
                [tensor for tensor in new_parameters if tensor.requires_grad]
            )
            seen_ids |= set(map(id, new_parameters))
        bucket_layers: list[LayerModule] = []
        bucket_parameters: list[nn.Parameter] = []
        for layer, parameters in zip(reversed(layers), reversed(parameters_by_layer), strict=True):
            bucket_layers.insert(0, layer)
            bucket_parameters += reversed(parameters)
            is_full = sum(parameter.numel() for parameter in bucket_parameters) >= bucket_numel
            if bucket_parameters and (is_full or layer is layers[0]):
                yield self._build_bucket(bucket_layers, bucket_parameters, grad_norm_ids)
                bucket_layers, bucket_parameters = [], []

    def _build_bucket(
        self, layers: list[LayerModule], parameters: list[nn.Parameter], grad_norm_ids: set[int]
    ) -> Zero2Bucket:
        values = [parameter.detach() for parameter in parameters]
        masks = [
            torch.full_like(parameter, float(id(parameter) in grad_norm_ids))
            for parameter in parameters
        ]
        num_shards, rank = self._sharding.num_shards, self._shard_group.rank()
        shard = _flatten_and_pad(values, num_shards).chunk(num_shards)[rank].clone()
        norm_mask = _flatten_and_pad(masks, num_shards).chunk(num_shards)[rank].clone()
        return Zero2Bucket(layers, parameters, nn.Parameter(shard), norm_mask)

    def _start_reduce_scatter(self, bucket_index: int) -> None:
        """Reduce-scatter a full bucket, once the previous one has finished."""
        self._wait_for_reduction()
        bucket, num_shards = self.buckets[bucket_index], self._sharding.num_shards
        gradients = [
            parameter.grad for parameter in bucket.parameters if parameter.grad is not None
        ]
        flat_grads = _flatten_and_pad(
            [gradient.to(self._grad_dtype) for gradient in gradients], num_shards
        )
        flat_grads = flat_grads.div_(self._num_replicas)
        for parameter in bucket.parameters:
            parameter.grad = None
        shard = flat_grads.new_empty(len(flat_grads) // num_shards)
        work = dist.reduce_scatter_tensor(shard, flat_grads, group=self._shard_group, async_op=True)
        self._pending_reductions.append((bucket, shard, work))

    def _wait_for_reduction(self) -> None:
        """Wait for the bucket in flight, and accumulate its gradient shard."""
        for bucket, shard, work in self._pending_reductions:
            work.wait()
            if self._sharding.num_shard_replicas > 1:
                dist.all_reduce(shard, group=self._groups.group("replicate"))
            bucket.grad_shard = shard if bucket.grad_shard is None else bucket.grad_shard + shard
        self._pending_reductions.clear()

    def _start_all_gather(self, local_shard: Tensor) -> tuple[Tensor, Any]:
        """Start an all-gather; return the output buffer and the work handle."""
        shard = local_shard.detach().to(self._gather_dtype)
        gathered = shard.new_empty(self._sharding.num_shards * len(shard))
        work = dist.all_gather_into_tensor(gathered, shard, group=self._shard_group, async_op=True)
        return gathered, work

    def _wait_for_parameters(self, *_: Any) -> None:
        """Wait for a bucket's parameters before its first layer runs."""
        if self._pending_gathers:
            self._finish_all_gather()

    def _finish_all_gather(self) -> None:
        bucket, gathered, work = self._pending_gathers.pop(0)
        work.wait()
        bucket.load_parameters(gathered)
