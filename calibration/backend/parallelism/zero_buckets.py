"""The flat buckets of ZeRO-2, and which of their elements each rank updates.

A rank's shard is normally one contiguous part of the bucket. In an interleaved bucket, the ranks
take the elements in turn, so that each holds an equal part of every tensor. Muon needs that for
all-to-alls of equal size. So does a tied embedding, which the first and the last stage must shard
alike although their buckets differ.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import accumulate, pairwise
from math import prod

import torch
import torch.distributed as dist
from torch import Tensor, nn

from rehearsal.calibration.backend.models import LayerModule
from rehearsal.calibration.backend.models.initialization import is_block_matrix
from rehearsal.calibration.backend.training.muon import MatrixSharding, matrix_shape
from rehearsal.units import Count


def group_layers_into_buckets(
    layers: list[LayerModule], bucket_numel: Count, excluded_ids: Collection[int]
) -> Iterator[tuple[list[LayerModule], list[nn.Parameter]]]:
    """Yield the layers and trainable parameters of each bucket, in backward order."""
    seen_ids = set(excluded_ids)
    parameters_by_layer: list[list[nn.Parameter]] = []
    for layer in layers:
        new_parameters = [tensor for tensor in layer.parameters() if id(tensor) not in seen_ids]
        parameters_by_layer.append([tensor for tensor in new_parameters if tensor.requires_grad])
        seen_ids |= set(map(id, new_parameters))
    bucket_layers: list[LayerModule] = []
    bucket_parameters: list[nn.Parameter] = []
    for layer, parameters in zip(reversed(layers), reversed(parameters_by_layer), strict=True):
        bucket_layers.insert(0, layer)
        bucket_parameters += reversed(parameters)
        is_full = sum(parameter.numel() for parameter in bucket_parameters) >= bucket_numel
        if bucket_parameters and (is_full or layer is layers[0]):
            yield bucket_layers, bucket_parameters
            bucket_layers = []
            bucket_parameters = []


class Zero2Bucket:
    """Parameters whose gradients are reduce-scattered together.

    Fields:
        layers: The layers that own the parameters, in forward order.
        shard: This rank's part of the flattened, padded parameters.
        optimizer_parts: The views of `shard` that the optimizer updates, with their positions.
        grad_shard: The gradient of `shard` accumulated so far, if any.
    """

    def __init__(  # noqa: PLR0913 - three are keyword-only
        self,
        layers: list[LayerModule],
        parameters: list[nn.Parameter],
        group: dist.ProcessGroup,
        grad_norm_ids: Collection[int],
        *,
        tied_embedding: nn.Parameter | None,
        keeps_matrices: bool,
        gather_dtype: torch.dtype,
    ) -> None:
        """Flatten `parameters`, and take this rank's shard.

        Args:
            grad_norm_ids: The `id` of each parameter that only this rank adds to the norm.
            tied_embedding: The weight of which another pipeline rank has a copy, if any.
            keeps_matrices: Whether the optimizer needs the shard of each matrix separately.
            gather_dtype: The type in which updated shards are all-gathered.
        """
        self.layers = layers
        self._group = group
        self.parameters = sorted(parameters, key=lambda tensor: tensor is not tied_embedding)
        self._has_tied_embedding = self.parameters[0] is tied_embedding
        keeps_matrices = keeps_matrices and any(map(is_block_matrix, parameters))
        self._is_interleaved = keeps_matrices or self._has_tied_embedding
        values = [parameter.detach() for parameter in self.parameters]
        shards = self.split_by_rank(values)
        self.shard = shards[group.rank()]
        bounds = list(pairwise(accumulate(map(Tensor.numel, values), initial=0)))
        # The shard needs its own memory if it is not contiguous, or if a gather would round it.
        if self._is_interleaved or shards.dtype != gather_dtype:
            self.shard = self.shard.clone()
        else:
            for parameter, (start, end) in zip(self.parameters, bounds, strict=True):
                parameter.data = shards.view(-1)[start:end].view_as(parameter)
        self._norm_ranges = [
            (self._count_local(start), self._count_local(end))
            for parameter, (start, end) in zip(self.parameters, bounds, strict=True)
            if id(parameter) in grad_norm_ids
        ]
        self.optimizer_parts = (
            list(self._iter_tensor_parts())
            if keeps_matrices
            else [(nn.Parameter(self.shard), slice(None))]
        )
        self.grad_shard: Tensor | None = None

    @property
    def unpadded_grad_shard(self) -> Tensor:
        """A view of `grad_shard` without the padding."""
        assert self.grad_shard is not None, "every bucket was reduced in this step"
        return self.grad_shard[: self._count_local(sum(map(Tensor.numel, self.parameters)))]

    @property
    def tied_grad_shard(self) -> Tensor | None:
        """A view of the tied embedding's part of `grad_shard`, if it is in this bucket."""
        if not self._has_tied_embedding:
            return None
        return self.unpadded_grad_shard[: self._count_local(self.parameters[0].numel())]

    def iter_norm_gradients(self) -> Iterator[Tensor]:
        """Yield views of the assigned gradients that this rank counts in the global norm."""
        for part, elements in self.optimizer_parts:
            if part.grad is None:
                continue
            offset, stop, _ = elements.indices(len(self.shard))
            for start, end in self._norm_ranges:
                if max(start, offset) < min(end, stop):
                    yield part.grad[max(start - offset, 0) : end - offset]

    def split_by_rank(self, tensors: Sequence[Tensor]) -> Tensor:
        """Concatenate and pad one tensor per parameter; return one row per rank."""
        flat = torch.cat([tensor.flatten() for tensor in tensors])
        num_shards = self._group.size()
        flat = nn.functional.pad(flat, (0, -len(flat) % num_shards))
        if self._is_interleaved:
            return flat.view(-1, num_shards).T.contiguous()
        return flat.view(num_shards, -1)

    @torch.no_grad()
    def load_parameters(self, shards: Tensor) -> None:
        """Overwrite the parameters from the shards of all ranks, in rank order."""
        shards = shards.reshape(self._group.size(), -1)
        flat_weights = (shards.T if self._is_interleaved else shards).flatten()
        start = 0
        for parameter in self.parameters:
            end = start + parameter.numel()
            parameter.copy_(flat_weights[start:end].view_as(parameter))
            start = end

    def assign_gradients(self) -> None:
        """Move `grad_shard` to the optimizer's parameters."""
        assert self.grad_shard is not None, "every bucket was reduced in this step"
        for part, elements in self.optimizer_parts:
            part.grad = self.grad_shard[elements].to(part.grad_dtype)
        self.grad_shard = None

    def _count_local(self, end: int) -> int:
        """Return how many of the bucket's first `end` elements are in this rank's shard."""
        rank = int(self._group.rank())
        shard_length = len(self.shard)
        if self._is_interleaved:
            return len(range(rank, end, self._group.size()))
        return min(max(end - rank * shard_length, 0), shard_length)

    def _iter_tensor_parts(self) -> Iterator[tuple[nn.Parameter, slice]]:
        """Yield this rank's part of each matrix and of each other parameter."""
        offset = 0
        for parameter in self.parameters:
            shape = matrix_shape(parameter) if is_block_matrix(parameter) else None
            length = prod(shape or parameter.shape)
            for start in range(offset, offset + parameter.numel(), length):
                elements = slice(self._count_local(start), self._count_local(start + length))
                part = nn.Parameter(self.shard[elements])
                if shape is not None:
                    first_rank = start % self._group.size()
                    part.is_block_matrix = True
                    part.matrix_sharding = MatrixSharding(self._group, shape, first_rank)
                yield part, elements
            offset += parameter.numel()
