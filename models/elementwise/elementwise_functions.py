"""The functions, such as GELU or pooling, that elementwise operators compute.

Time estimates need only bytes, but executing a layer needs the function. The class names are part
of the keys of measured kernels (`function_label`), so they must not change.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

_MAX_GATE_BLOCKS = 64


@dataclass(frozen=True, slots=True)
class Activation:
    """A pointwise activation function."""

    kind: Literal["relu", "leaky relu", "gelu", "tanh"]


@dataclass(frozen=True, slots=True)
class Gate:
    """The SwiGLU activation silu(gate) · up, for an input that holds both projections.

    Gate and up features alternate in blocks, so that every column-parallel shard holds matching
    pairs. If the operator has a second input, it scales the rows. `width` is the number of output
    features.
    """

    width: int

    @property
    def block_size(self) -> int:
        """Consecutive gate or up features per block, with at most 64 equal blocks in `width`."""
        return min(
            self.width // num_blocks
            for num_blocks in range(1, _MAX_GATE_BLOCKS + 1)
            if self.width % num_blocks == 0
        )


@dataclass(frozen=True, slots=True)
class Normalisation:
    """A normalisation with an optional weight and bias.

    Fields:
        kind: LayerNorm, RMSNorm, BatchNorm or InstanceNorm.
        width: Features or channels.
        start: First feature that it reads, if several norms share an input.
    """

    kind: Literal["layer", "rms", "batch", "instance"]
    width: int
    start: int = 0


@dataclass(frozen=True, slots=True)
class HeadNorm:
    """Per-head RMSNorm of queries and keys, without weights."""

    heads_per_group: int
    head_dim: int


@dataclass(frozen=True, slots=True)
class HeadGains:
    """The weights of the per-head QK RMSNorm: one vector for queries and one for keys."""

    heads_per_group: int
    head_dim: int


@dataclass(frozen=True, slots=True)
class Addition:
    """An elementwise sum of tensors, with optional dropout on the first tensor."""

    has_dropout: bool = False


@dataclass(frozen=True, slots=True)
class Dropout:
    """Dropout of single elements or of entire channels."""

    is_channelwise: bool = False


@dataclass(frozen=True, slots=True)
class Heads:
    """The split of a fused QKV projection into queries, keys and values.

    Columns are ordered by KV head: the queries of its group, the key, the value. A column-parallel
    shard therefore holds complete groups. Keys and values are repeated for all heads of their
    group.

    Fields:
        rotary_fraction: The fraction of the blocks that apply RoPE. All blocks are one layer, which
            does their mean work by rotating this fraction of each head.
    """

    heads_per_group: int
    head_dim: int
    is_rotary: bool
    rotary_fraction: float = 1.0


@dataclass(frozen=True, slots=True)
class LatentHeads:
    """The assembly of queries, keys and values in multi-head latent attention.

    It reads the outputs of the query, KV up and down projections. The last of these ends with the
    rotary key that all heads share.
    """

    qk_nope_head_dim: int
    qk_rope_head_dim: int
    v_head_dim: int


@dataclass(frozen=True, slots=True)
class JoinedHeads:
    """The concatenation of the attention heads of each token."""


@dataclass(frozen=True, slots=True)
class Routing:
    """The top-k selection of experts for each token, and their routing weights."""

    num_experts: int
    top_k: int


@dataclass(frozen=True, slots=True)
class Pool:
    """A 2-D pooling.

    Fields:
        kind: `scaled` is a sum with a trained weight and bias per channel.
        channels: Set only for `scaled`.
    """

    kind: Literal["max", "average", "l2", "scaled"]
    kernel_size: int
    stride: int
    padding: int = 0
    ceil_mode: bool = False
    channels: int = 0


@dataclass(frozen=True, slots=True)
class Contrast:
    """Local contrast normalisation over all channels and a square window."""

    window_size: int


@dataclass(frozen=True, slots=True)
class Concatenation:
    """Concatenation along the channel dimension."""


@dataclass(frozen=True, slots=True)
class Identity:
    """An operator that passes its input on unchanged, and only sums gradients in backward."""


@dataclass(frozen=True, slots=True)
class Doubling:
    """Nearest-neighbour upsampling by a factor of two."""


@dataclass(frozen=True, slots=True)
class Shift:
    """A shift of the feature maps by one pixel up and left, padded with zeros."""


@dataclass(frozen=True, slots=True)
class Stack:
    """DLRM's stacking of the dense vector and the embeddings into one matrix."""


@dataclass(frozen=True, slots=True)
class Pairs:
    """DLRM's concatenation of the dense vector and the pairwise dot products."""


@dataclass(frozen=True, slots=True)
class Distances:
    """Squared distances between the features and a fixed code for each class."""

    num_classes: int


@dataclass(frozen=True, slots=True)
class Loss:
    """The loss, which is not part of the model's output.

    Fields:
        num_chunks: Chunks of tokens that are processed in turn, each with its backward.
        is_in_place: Whether the gradient of the logits overwrites the saved logits.
    """

    kind: Literal["cross entropy", "binary cross entropy"]
    num_chunks: int = 1
    is_in_place: bool = False


ElementwiseFunction = (
    Activation
    | Gate
    | Normalisation
    | HeadNorm
    | HeadGains
    | Addition
    | Dropout
    | Heads
    | LatentHeads
    | JoinedHeads
    | Routing
    | Pool
    | Contrast
    | Concatenation
    | Identity
    | Doubling
    | Shift
    | Stack
    | Pairs
    | Distances
    | Loss
)


def function_label(function: ElementwiseFunction | None, direction: str) -> str:
    """Return the name under which a calibration profile stores this function's kernel time.

    >>> function_label(Activation("gelu"), "forward")
    'gelu activation forward'
    >>> function_label(Heads(1, 64, is_rotary=True), "backward")
    'rotary heads backward'
    """
    if function is None:
        return ""
    default_kind = "rotary" if getattr(function, "is_rotary", False) else ""
    kind = getattr(function, "kind", default_kind)
    if isinstance(function, Addition) and function.has_dropout:
        kind = "dropout"  # on a CPU, the random mask takes ten times as long as the add
    return f"{kind} {type(function).__name__.lower()} {direction}".strip()
