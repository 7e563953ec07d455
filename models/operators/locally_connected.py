"""Locally connected layers, which have separate filters at each output position.

Weights are not shared, so a sample costs one multiply-add per weight. Each position is a small
matmul over the batch.
"""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.models.kernel_work import KernelWork, ShardSpec
from rehearsal.models.operators.operator import Split
from rehearsal.models.operators.spatial_sharding import SlidingWindow, Window


@dataclass(frozen=True, slots=True)
class LocallyConnected:
    """A convolution-like layer without weight sharing.

    Each position computes samples x (channels_in · window) @ channels_out. A custom kernel avoids
    tile padding and reads the input once, because overlapping windows hit the cache.

    Tensor parallelism shards the output spatially, and with it the weights and FLOP. The kernels
    are those of the rank with the largest patch.

    Fields:
        input_elements: Per sample.
        needs_input_gradient: False if the input is the training sample.
    """

    name: str
    channels_in: int
    channels_out: int
    window: Window
    output_size: tuple[int, int]
    input_elements: int
    needs_input_gradient: bool = True

    split = Split.SPATIAL
    is_core_attention = False

    @property
    def num_positions(self) -> int:
        """Number of output positions, each with its own weights."""
        return self.output_size[0] * self.output_size[1]

    @property
    def parameters(self) -> int:
        """Number of weights. There is no bias."""
        return self.num_positions * self.channels_out * self._fan_in

    @property
    def _fan_in(self) -> int:
        return self.channels_in * self.window.size**2

    @property
    def sliding_window(self) -> SlidingWindow:
        """The window size, stride, and input and output sizes of this layer."""
        height, width = (int(self.window.input_extent(side)) for side in self.output_size)
        return SlidingWindow(self.window, self.channels_in, (height, width), self.output_size)

    def local_parameters(self, tp_size: float) -> float:
        """Return the number of weights on the TP rank with the largest part of the output."""
        return self.parameters * self.sliding_window.max_patch_fraction(tp_size)

    def _local_input_elements(self, shard: ShardSpec) -> float:
        """Return the input elements per sample that the TP rank with the largest output reads."""
        if shard.tp_size == 1:
            return self.input_elements
        return self.sliding_window.patch_input_elements(shard.tp_size)

    def _kernel(self, name: str, shard: ShardSpec, dims: tuple[float, float, float]) -> KernelWork:
        rows, columns, inner = dims
        num_positions = self.num_positions * self.sliding_window.max_patch_fraction(shard.tp_size)
        output_elements = num_positions * self.channels_out
        elements = shard.samples * (self._local_input_elements(shard) + output_elements)
        bytes_accessed = shard.dtype_bytes * (elements + self.local_parameters(shard.tp_size))
        flop = 2.0 * num_positions * rows * columns * inner
        return KernelWork(name, "local", flop, bytes_accessed, rows, columns, inner, num_positions)

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the forward kernel, which runs one matmul per position."""
        dims = (shard.samples, self.channels_out, self._fan_in)
        return (self._kernel(f"{self.name} F", shard, dims),)

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the input-gradient kernel, which has the FLOP of the forward pass."""
        if not self.needs_input_gradient:
            return ()
        dims = (shard.samples, self._fan_in, self.channels_out)
        return (self._kernel(f"{self.name} I", shard, dims),)

    def backward_weight(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the weight-gradient kernel, which has the FLOP of the forward pass."""
        dims = (self._fan_in, self.channels_out, shard.samples)
        return (self._kernel(f"{self.name} W", shard, dims),)

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the input bytes that this TP rank saves for backward."""
        return shard.dtype_bytes * shard.samples * self._local_input_elements(shard)
