"""Memory use of a layer as measured when tracing PyTorch code, instead of by formula."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, NamedTuple

from rehearsal.models.captured.symbolic_size import SymbolicSize
from rehearsal.models.kernel_work import ShardSpec

PeakKind = Literal["forward", "backward", "accumulating", "allocating"]


class CapturedGradient(NamedTuple):
    """The unsharded size of a gradient, and whether TP and EP shard it."""

    elements: int
    is_sharded: bool
    is_expert: bool


@dataclass(frozen=True, slots=True, eq=False)
class LayerMeasurements:
    """The peak memory and gradient sizes measured for one layer of a traced PyTorch model.

    Fields:
        is_block: False for code that is never checkpointed and belongs to the root FSDP unit.
        has_backward: Whether any gradient flows through the layer.
        input_bytes: Saved under activation checkpointing.
        peaks: Byte counts whose maximum is the peak memory, on top of the activations saved by
            earlier layers (for `forward`) or by this and earlier layers (for the three backward
            cases). `backward` omits weight gradients, `accumulating` holds each until it is added
            to `.grad`, and `allocating` keeps it as `.grad`.
        gradients: In the order in which they become ready.
        tp_divisible_sizes: Counts that the TP size must divide, by name.
        reused_layer: For a module that is called again, the index of the layer that owns its
            parameters.
    """

    is_block: bool
    has_backward: bool
    input_bytes: SymbolicSize
    peaks: Mapping[PeakKind, tuple[SymbolicSize, ...]]
    gradients: tuple[CapturedGradient, ...]
    tp_divisible_sizes: Mapping[str, int]
    reused_layer: int | None = None

    @property
    def can_recompute(self) -> bool:
        """Whether activation checkpointing applies to the layer."""
        return self.is_block and self.has_backward

    def peak_bytes(self, kind: PeakKind, shard: ShardSpec) -> float:
        """Return the layer's peak memory in bytes on one GPU during the phase `kind`."""
        max_bytes = 0.0
        for size in self.peaks[kind]:
            max_bytes = max(max_bytes, size.evaluate(shard))
        return max_bytes
