"""The memory-bound operators of convolutional models.

Byte counts are per sample, for a 16-bit dtype and PyTorch with cuDNN. A saved tensor is counted
once, by the operator that reads it, so an in-place ReLU saves nothing itself. If several operators
read a tensor, only one has `saves_input`.

Limits: running statistics are free.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from rehearsal.models.elementwise.elementwise_functions import (
    Activation,
    Addition,
    Concatenation,
    Dropout,
    Normalisation,
    Pool,
)
from rehearsal.models.elementwise.memory_passes import MemoryPass
from rehearsal.models.operators import Elementwise

_INDEX_BYTES = 8  # PyTorch saves the indices of a max pooling as int64.


def to_pair(size: int | tuple[int, int]) -> tuple[int, int]:
    """Return `(height, width)` for a size that may be a single number."""
    return (size, size) if isinstance(size, int) else size


def scale_channels(channels: int, divisor: int) -> int:
    """Return the channel count of a narrowed model: `channels // divisor`, at least 1."""
    return max(1, channels // divisor)


@dataclass(frozen=True, slots=True)
class FeatureMapShape:
    """The shape of one sample's feature maps."""

    channels: int
    height: int
    width: int

    @property
    def elements(self) -> int:
        """Number of elements per sample."""
        return self.channels * self.height * self.width

    def after_window(
        self,
        kernel_size: int | tuple[int, int],
        stride: int | tuple[int, int],
        padding: int | tuple[int, int],
        channels: int | None = None,
        *,
        ceil_mode: bool = False,
    ) -> FeatureMapShape:
        """Return the output shape of a convolution or pooling.

        output = (input + 2 padding - kernel_size) // stride + 1, rounded up in `ceil_mode`.
        """
        height, width = (
            (size + 2 * pad - window + (step - 1 if ceil_mode else 0)) // step + 1
            for size, pad, window, step in zip(
                (self.height, self.width),
                to_pair(padding),
                to_pair(kernel_size),
                to_pair(stride),
                strict=True,
            )
        )
        if min(height, width) < 1:
            raise ValueError(
                f"image: a kernel of size {kernel_size} does not fit feature maps of"
                f" {self.height} x {self.width}; use a larger image size"
            )
        return replace(self, channels=channels or self.channels, height=height, width=width)


def build_batch_norm(name: str, feature_map: FeatureMapShape) -> Elementwise:
    """Build a training-mode batch norm, which cuDNN runs as one kernel per pass.

    Forward reads the input twice, for the statistics and to normalise, writes once, and saves the
    input. Backward reads the input and gradient twice and writes once.
    """
    elements = feature_map.elements
    pixels = elements / feature_map.channels
    return Elementwise(
        name,
        forward_bytes=6.0 * elements,
        backward_bytes=10.0 * elements,
        activation_bytes=2.0 * elements,
        parameters=2 * feature_map.channels,
        kind="maps",
        function=Normalisation("batch", feature_map.channels),
        passes=(
            (MemoryPass("batch-norm", 6.0 * elements, elements, pixels),),
            (MemoryPass("batch-norm", 10.0 * elements, elements, 2 * pixels),),
        ),
    )


def build_relu(name: str, feature_map: FeatureMapShape) -> Elementwise:
    """Build an in-place ReLU, whose backward reads two tensors and writes one."""
    elements = feature_map.elements
    return Elementwise(
        name,
        forward_bytes=4.0 * elements,
        backward_bytes=6.0 * elements,
        kind="maps",
        function=Activation("relu"),
    )


def build_max_pool(
    name: str,
    input_shape: FeatureMapShape,
    output_shape: FeatureMapShape,
    function: Pool,
    *,
    saves_input: bool,
) -> Elementwise:
    """Build a max pooling, which reads the input and writes the output and indices.

    Backward reads the gradient and indices, and writes the input gradient. Overlapping windows hit
    the cache.
    """
    bytes_accessed = 2.0 * (input_shape.elements + output_shape.elements)
    return Elementwise(
        name,
        forward_bytes=bytes_accessed,
        backward_bytes=bytes_accessed,
        activation_bytes=2.0 * input_shape.elements if saves_input else 0.0,
        mask_bytes=float(_INDEX_BYTES * output_shape.elements),
        kind="maps",
        function=function,
        passes=(
            (MemoryPass("pool", bytes_accessed, input_shape.elements),),
            (MemoryPass("pool-backward", bytes_accessed, input_shape.elements),),
        ),
    )


def build_average_pool(
    name: str,
    input_shape: FeatureMapShape,
    output_shape: FeatureMapShape,
    function: Pool,
    *,
    saves_input: bool,
) -> Elementwise:
    """Build an average pooling, which reads the input and writes the output.

    Set `saves_input` if a preceding ReLU needs that tensor for its backward.
    """
    bytes_accessed = 2.0 * (input_shape.elements + output_shape.elements)
    window_elements = output_shape.elements * function.kernel_size**2
    passes = (MemoryPass("average-pool", bytes_accessed, window_elements),)
    return Elementwise(
        name,
        forward_bytes=bytes_accessed,
        backward_bytes=bytes_accessed,
        activation_bytes=2.0 * input_shape.elements if saves_input else 0.0,
        kind="maps",
        function=function,
        passes=(passes, passes),
    )


def build_auxiliary_gradient_sum(feature_map: FeatureMapShape) -> Elementwise:
    """Build the backward-only addition of an auxiliary classifier's gradient."""
    return Elementwise(
        "auxiliary join",
        forward_bytes=0.0,
        backward_bytes=6.0 * feature_map.elements,
        launches=(0, 1),
        kind="maps",
    )


def build_dropout(name: str, feature_map: FeatureMapShape, *, saves_input: bool) -> Elementwise:
    """Build a dropout, which reads and writes once and saves a one-byte mask.

    Set `saves_input` if a preceding ReLU needs that tensor for its backward.
    """
    elements = feature_map.elements
    return Elementwise(
        name,
        forward_bytes=4.0 * elements,
        backward_bytes=4.0 * elements,
        activation_bytes=2.0 * elements if saves_input else 0.0,
        mask_bytes=1.0 * elements,
        kind="maps",
        function=Dropout(),
    )


def build_residual(name: str, feature_map: FeatureMapShape) -> Elementwise:
    """Build an in-place shortcut addition.

    Backward passes the gradient to both branches for free, and adds their input gradients. Each
    pass reads two tensors and writes one.
    """
    bytes_accessed = 6.0 * feature_map.elements
    return Elementwise(
        name,
        forward_bytes=bytes_accessed,
        backward_bytes=bytes_accessed,
        kind="maps",
        function=Addition(),
    )


def build_concatenation(
    name: str,
    output_shape: FeatureMapShape,
    *,
    saved_elements: int,
    branch_input: FeatureMapShape,
    num_readers: int,
) -> Elementwise:
    """Build the concatenation of branches that all read `branch_input`.

    Forward copies all branches. Backward takes views, but needs `num_readers` - 1 additions for the
    gradient of `branch_input`. `saved_elements` are the outputs of the branches that end in a ReLU.
    """
    num_additions = num_readers - 1
    return Elementwise(
        name,
        forward_bytes=4.0 * output_shape.elements,
        backward_bytes=6.0 * num_additions * branch_input.elements,
        activation_bytes=2.0 * saved_elements,
        launches=(1, num_additions),
        kind="maps",
        function=Concatenation(),
    )
