"""The interface of all operators, and the ways tensor parallelism shards one.

The tensor-parallel collectives are derived from each operator's `Split`.

Source of the splits: Megatron-LM, arXiv:1909.08053, section 3.
"""

from __future__ import annotations

from enum import Enum
from typing import Protocol

from rehearsal.models.kernel_work import KernelWork, ShardSpec


class Split(Enum):
    """How tensor parallelism shards an operator.

    `NONE` is replicated, and sharded only by sequence parallelism. `COLUMN` shards the output
    features. `ROW` shards the input features, so its output is a partial sum. `INNER` runs on the
    sharded activations between those two. `VOCABULARY` shards the rows of an embedding table.
    `SPATIAL` shards the positions of a feature map.
    """

    NONE = "none"
    COLUMN = "column"
    ROW = "row"
    INNER = "inner"
    VOCABULARY = "vocabulary"
    SPATIAL = "places"


def num_shards(split: Split, shard: ShardSpec) -> float:
    """Return the number of GPUs that share an operator's elements: the TP or SP size."""
    return shard.sp_size if split is Split.NONE else shard.tp_size


class Operator(Protocol):
    """One differentiable operation of a layer."""

    @property
    def name(self) -> str:
        """The operator's name within its layer."""

    @property
    def split(self) -> Split:
        """How tensor parallelism shards the operator."""

    @property
    def parameters(self) -> int:
        """Number of trainable parameters before sharding."""

    @property
    def is_core_attention(self) -> bool:
        """Whether selective activation checkpointing recomputes the operator."""

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernels of the forward pass."""

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernels that compute the input gradients."""

    def backward_weight(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernels that compute the weight gradients."""

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the activation bytes saved for backward."""


class ParameterFree:
    """Base class of operators without trainable parameters."""

    __slots__ = ()
    parameters = 0

    def backward_weight(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return no kernels, because there is no weight gradient."""
        del shard
        return ()
