"""Memory-bound operators, whose time depends only on their memory traffic."""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.models.elementwise.elementwise_functions import ElementwiseFunction, function_label
from rehearsal.models.elementwise.memory_passes import MemoryPasses, scale_passes
from rehearsal.models.kernel_work import KernelKind, KernelWork, ShardSpec, memory_kernel
from rehearsal.models.operators.operator import Split, num_shards
from rehearsal.models.operators.spatial_sharding import SlidingWindow


@dataclass(frozen=True, slots=True)
class Elementwise:
    """A memory-bound operator: activation, dropout, add, softmax, pooling or norm.

    Byte counts are per sample, for a 16-bit dtype.

    Fields:
        forward_bytes, backward_bytes: Memory traffic of each pass.
        activation_bytes: Saved for backward.
        mask_bytes: A mask or indices that forward writes and backward reads, whatever the dtype.
        launches: Number of kernels in forward and in backward. With 0, that pass takes no time.
        scales_with_dtype: False for tensors that are always fp32, such as logits.
        cast_elements: Output elements that only GEMMs read. They are written already quantized if
            `shard.has_fused_casts`.
        sliding_window: The input window of each output position; None for pointwise operators.
        function: What the operator computes; None if it has no torch implementation.
        temporary_bytes: Allocated only during backward.
        forward_temporary_bytes: Allocated only during forward, beside the last frozen GEMM's input
            and output.
        passes: The parts of the forward and of the backward traffic that do not stream.
        wgrad_activation_bytes: The part of `activation_bytes` that frozen weights do not need.
        twice_saved_bytes: The part of `activation_bytes` that two of its kernels save.
    """

    name: str
    forward_bytes: float
    backward_bytes: float
    activation_bytes: float = 0.0
    parameters: int = 0
    split: Split = Split.NONE
    launches: tuple[int, int] = (1, 1)
    is_core_attention: bool = False
    scales_with_dtype: bool = True
    mask_bytes: float = 0.0
    kind: KernelKind = "memory"
    cast_elements: float = 0.0
    sliding_window: SlidingWindow | None = None
    function: ElementwiseFunction | None = None
    temporary_bytes: float = 0.0
    passes: tuple[MemoryPasses, MemoryPasses] = ((), ())
    wgrad_activation_bytes: float = 0.0
    twice_saved_bytes: float = 0.0
    forward_temporary_bytes: float = 0.0

    def _dtype_scale(self, shard: ShardSpec) -> float:
        return shard.dtype_bytes / 2.0 if self.scales_with_dtype else 1.0

    def _local_bytes(self, num_bytes: float, shard: ShardSpec) -> float:
        return self._local_share(num_bytes * self._dtype_scale(shard) + self.mask_bytes, shard)

    def _local_share(self, per_sample: float, shard: ShardSpec) -> float:
        """Return one GPU's part of a quantity, over all its samples."""
        # Patches are uneven, and the rank with the largest one sets the time.
        if self.sliding_window is not None and self.split is Split.SPATIAL:
            return (
                per_sample * shard.samples * self.sliding_window.max_patch_fraction(shard.tp_size)
            )
        return per_sample * shard.samples / num_shards(self.split, shard)

    def _kernel(self, shard: ShardSpec, num_bytes: float, *, is_backward: bool) -> KernelWork:
        pass_letter, direction = ("I", "backward") if is_backward else ("F", "forward")
        passes = self.passes[is_backward]
        return memory_kernel(
            f"{self.name} {pass_letter}",
            num_bytes,
            launches=self.launches[is_backward],
            kind=self.kind,
            function=function_label(self.function, direction),
            passes=scale_passes(passes, self._local_share(1.0, shard), self._dtype_scale(shard)),
        )

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the forward kernels, combined into one `KernelWork`."""
        num_bytes = self._local_bytes(self.forward_bytes, shard)
        if self.cast_elements and shard.has_fused_casts:
            saved_by_cast = (shard.dtype_bytes - shard.gemm_input_dtype_bytes) * self.cast_elements
            num_bytes = num_bytes - saved_by_cast * shard.samples / num_shards(self.split, shard)
        if self.launches[0] == 0:
            return ()
        return (self._kernel(shard, num_bytes, is_backward=False),)

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the backward kernels, which also compute the parameter gradients."""
        num_bytes = self._local_bytes(self.backward_bytes, shard)
        if self.launches[1] == 0:
            return ()
        return (self._kernel(shard, num_bytes, is_backward=True),)

    def backward_weight(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return no kernels, because `backward_input` also computes the parameter gradients."""
        del shard
        return ()

    def transient_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes that are allocated only during backward."""
        # The second term cancels the mask bytes, which `_local_bytes` always adds.
        return self._local_bytes(self.temporary_bytes, shard) - self._local_bytes(0.0, shard)

    def forward_transient_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes that are allocated only during forward."""
        return self._local_share(self.forward_temporary_bytes * self._dtype_scale(shard), shard)

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the activation bytes saved for backward."""
        return self._local_bytes(self.activation_bytes, shard)
