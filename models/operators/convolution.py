"""The convolution operator.

A kernel is described as an implicit GEMM, which is how most convolutions run. Its `ConvShape` lets
the cost model consider faster algorithms.

Limits: the stride is inferred from the input and output sizes. This assumes equal strides in both
dimensions and an unchanged aspect ratio.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from rehearsal.models.kernel_work import (
    PASS_LETTERS,
    ConvShape,
    Direction,
    KernelWork,
    ShardSpec,
    memory_kernel,
)
from rehearsal.models.operators.operator import Split


@dataclass(frozen=True, slots=True)
class Convolution:
    """A 2-D convolution.

    Fields:
        input_elements: Per sample.
        fuses_bias: Whether a compiler fuses the bias into the next kernel. Otherwise it takes its
            own kernel, because cuDNN does not add it.
        needs_input_gradient: False if the input is the training sample.
        saves_input: False if another operator already saves the same input, as in parallel
            branches.
    """

    name: str
    channels_in: int
    channels_out: int
    kernel_size: tuple[int, int]
    output_size: tuple[int, int]
    input_elements: int
    groups: int = 1
    bias: bool = False
    needs_input_gradient: bool = True
    saves_input: bool = True
    padding: tuple[int, int] = (0, 0)
    fuses_bias: bool = False

    split = Split.NONE
    is_core_attention = False

    @property
    def parameters(self) -> int:
        """Number of weights and biases."""
        height, width = self.kernel_size
        weights = self.channels_out * self.channels_in // self.groups * height * width
        return weights + (self.channels_out if self.bias else 0)

    @property
    def _output_elements(self) -> int:
        return self.output_size[0] * self.output_size[1] * self.channels_out

    def _output_bytes(self, shard: ShardSpec) -> float:
        return shard.dtype_bytes * shard.samples * self._output_elements

    def _gemm_dims(self, shard: ShardSpec) -> tuple[float, float, float]:
        pixels = self.output_size[0] * self.output_size[1] * shard.samples
        fan_in = self.channels_in // self.groups * self.kernel_size[0] * self.kernel_size[1]
        return pixels, self.channels_out / self.groups, fan_in

    @property
    def stride(self) -> int:
        """The smallest stride that gives the output height from the input, padding and kernel."""
        height, width = self.output_size
        pixels = self.input_elements / self.channels_in
        input_height = round(math.sqrt(pixels * height / width))
        last_offset = input_height + 2 * self.padding[0] - self.kernel_size[0]
        for stride in range(1, input_height + 1):
            if (height - 1) * stride <= last_offset < height * stride:
                return stride
        # No stride fits if the convolution pads or rounds differently, so use the size ratio.
        return max(1, round(input_height / height))

    def _gemm_kernel(
        self, shard: ShardSpec, direction: Direction, dims: tuple[float, float, float]
    ) -> KernelWork:
        rows, columns, inner = dims
        elements = shard.samples * (self.input_elements + self._output_elements) + self.parameters
        return KernelWork(
            f"{self.name} {PASS_LETTERS[direction]}",
            "matrix",
            2.0 * self.groups * rows * columns * inner,
            shard.dtype_bytes * elements,
            rows,
            columns,
            inner,
            self.groups,
            conv_shape=ConvShape(
                direction,
                shard.samples,
                self.groups,
                self.channels_in // self.groups,
                self.channels_out // self.groups,
                self.kernel_size,
                self.stride,
                self.output_size,
                self.input_elements,
                shard.dtype_bytes,
            ),
            function=f"convolution {direction}",
        )

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the forward GEMM, and the bias addition unless it is fused."""
        gemm = self._gemm_kernel(shard, "forward", self._gemm_dims(shard))
        if not self.bias or self.fuses_bias:
            return (gemm,)
        bytes_accessed = 2 * self._output_bytes(shard)  # read and written
        return gemm, memory_kernel(f"{self.name} bias F", bytes_accessed, kind="maps")

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the input-gradient GEMM, which has the FLOP of the forward pass."""
        if not self.needs_input_gradient:
            return ()
        rows, columns, inner = self._gemm_dims(shard)
        return (self._gemm_kernel(shard, "input", (rows, inner, columns)),)

    def backward_weight(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the weight-gradient GEMM and the reduction for the bias gradient."""
        rows, columns, inner = self._gemm_dims(shard)
        gemm = self._gemm_kernel(shard, "weight", (inner, columns, rows))
        if not self.bias:
            return (gemm,)
        name = f"{self.name} bias W"
        bytes_accessed = self._output_bytes(shard)
        return gemm, memory_kernel(name, bytes_accessed, kind="maps", function="bias weight")

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the input bytes saved for backward; 0 if another operator saves that input."""
        saved_elements = self.input_elements if self.saves_input else 0
        return shard.dtype_bytes * shard.samples * saved_elements
