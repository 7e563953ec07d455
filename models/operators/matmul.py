"""Matmul operators: linear layers, and batched matmuls of two activations."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from rehearsal.models.kernel_work import KernelWork, ShardSpec, gemm_kernel, memory_kernel
from rehearsal.models.operators.operator import ParameterFree, Split, num_shards


@dataclass(frozen=True, slots=True)
class Linear:
    """A linear layer, or several that read the same input.

    Fields:
        rows_per_sample: Input rows, such as tokens.
        bias: Adding the bias is fused into the GEMM; its gradient is not.
        owns_weight: False if the weight is tied to another layer's.
        needs_input_gradient: False if the input is the training sample.
        saves_input: False if another operator saves the same input.
        casts_input: Whether the layer must cast its input to FP8 itself, because attention produced
            it. The copy is saved in addition to attention's output.
        casts_gradient: False if an activation function can write this layer's output gradient in
            FP8. Both flags apply if `shard.has_fused_casts`.
        split_sizes: Output features of each concatenated projection, such as Q, K and V.
        is_unfused: Whether each of those projections runs its own GEMM.
        is_gathered: Whether every TP rank holds the whole input and output. A column-parallel layer
            then all-gathers its output, and a row-parallel one its input gradient.
        is_padded: False if nothing pads the output features to the alignment of the fast GEMMs.
    """

    name: str
    rows_per_sample: int
    in_features: int
    out_features: int
    bias: bool = True
    split: Split = Split.NONE
    owns_weight: bool = True
    needs_input_gradient: bool = True
    saves_input: bool = True
    split_sizes: tuple[int, ...] = ()
    is_unfused: bool = False
    casts_input: bool = False
    casts_gradient: bool = True
    is_frozen: bool = False
    is_gathered: bool = False
    is_padded: bool = True

    is_core_attention = False

    @property
    def parameters(self) -> int:
        """Number of trainable weights and biases."""
        if self.is_frozen:
            return 0
        weights = self.in_features * self.out_features if self.owns_weight else 0
        return weights + (self.out_features if self.bias else 0)

    def local_gemm_dims(self, shard: ShardSpec) -> tuple[float, float, float]:
        """Return `(rows, columns, inner)` of the forward matmul on one GPU."""
        columns = self.out_features / (shard.tp_size if self.split is Split.COLUMN else 1)
        inner = self.in_features / (shard.tp_size if self.split is Split.ROW else 1)
        # A replicated weight sees only its own rows under sequence parallelism.
        rows = self.rows_per_sample / (shard.sp_size if self.split is Split.NONE else 1)
        return rows * shard.samples, columns, inner

    def _gemm_shapes(self, shard: ShardSpec) -> list[tuple[float, float, float]]:
        """Return `(rows, columns, inner)` for each GEMM of the forward pass."""
        rows, columns, inner = self.local_gemm_dims(shard)
        split_sizes = self.split_sizes if self.is_unfused else ()
        widths = [columns * split_size / self.out_features for split_size in split_sizes]
        return [(rows, width, inner) for width in widths or [columns]]

    def _with_row_bytes(
        self, kernels: tuple[KernelWork, ...], shard: ShardSpec
    ) -> tuple[KernelWork, ...]:
        """Give kernels the length of the output's rows, which each reads or writes, if unpadded."""
        if self.is_padded:
            return kernels
        row_bytes = shard.dtype_bytes * round(self.local_gemm_dims(shard)[1])
        return tuple(replace(kernel, row_bytes=row_bytes) for kernel in kernels)

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernels of the forward pass, output = input @ weight."""
        gemm_shapes = self._gemm_shapes(shard)
        is_gathered = self.split is Split.COLUMN
        kernels = _build_linear_kernels(
            f"{self.name} F", "forward", shard, gemm_shapes, is_gathered=is_gathered
        )
        return self._with_row_bytes(kernels, shard)

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernels of dX = dY Aᵀ, if the input needs a gradient.

        One further kernel adds up the results of unfused projections.
        """
        if not self.needs_input_gradient:
            return ()
        gemm_shapes = [(rows, inner, columns) for rows, columns, inner in self._gemm_shapes(shard)]
        is_gathered = self.split is Split.ROW
        kernels = _build_linear_kernels(
            f"{self.name} I", "input", shard, gemm_shapes, is_gathered=is_gathered
        )
        if len(gemm_shapes) == 1:
            return self._with_row_bytes(kernels, shard)
        rows, inner, _ = gemm_shapes[0]
        bytes_accessed = shard.dtype_bytes * rows * inner * (len(gemm_shapes) + 1)
        return (*kernels, memory_kernel(f"{self.name} sum I", bytes_accessed))

    def backward_weight(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernels that compute the weight and bias gradients.

        If `shard.has_fused_casts`, the FP8 cast of the output gradient also computes the bias
        gradient, except in a row-parallel layer, which sums its shard before the all-gather.
        """
        if self.is_frozen:
            return ()
        gemm_shapes = [(inner, columns, rows) for rows, columns, inner in self._gemm_shapes(shard)]
        gemms = _build_linear_kernels(f"{self.name} W", "weight", shard, gemm_shapes)
        gemms = self._with_row_bytes(gemms, shard)
        if not self.bias or (shard.has_fused_casts and self.split is not Split.ROW):
            return gemms
        rows, columns, _ = self.local_gemm_dims(shard)
        reduced_bytes = shard.dtype_bytes * rows * columns
        if shard.has_fused_casts:
            reduced_bytes = reduced_bytes / shard.sp_size
        name = f"{self.name} bias W"
        return (*gemms, memory_kernel(name, reduced_bytes, function="bias weight"))

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the input bytes saved for backward; 0 if frozen or saved by another operator."""
        if not self.saves_input or self.is_frozen:
            return 0.0
        # Megatron-LM's column-parallel layer saves only its sequence shard of the input.
        divisor = shard.tp_size if self.split is Split.ROW else shard.sp_size
        if self.split is Split.COLUMN and shard.saves_gathered_input:
            divisor = 1
        bytes_per_element = shard.gemm_input_dtype_bytes
        if self.casts_input and bytes_per_element != shard.dtype_bytes:
            bytes_per_element = bytes_per_element + shard.dtype_bytes
        return bytes_per_element * shard.samples * self.rows_per_sample * self.in_features / divisor


def _build_linear_kernels(
    name: str,
    direction: str,
    shard: ShardSpec,
    gemm_shapes: Sequence[tuple[float, float, float]],
    *,
    is_gathered: bool = False,
) -> tuple[KernelWork, ...]:
    """Return a linear layer's GEMMs, preceded by any casts of their operands.

    Args:
        gemm_shapes: `(rows, columns, inner)` of each GEMM. They share their left operand, unless
            `direction` is `input`.
        is_gathered: Whether the left operand was all-gathered over the TP group.
    """
    gemms = tuple(
        gemm_kernel(
            name,
            rows=rows,
            columns=columns,
            inner=inner,
            batch=1,
            dtype_bytes=shard.dtype_bytes,
            operand_bytes=shard.quantized_dtype_bytes,
            function=f"product {direction}",
        )
        for rows, columns, inner in gemm_shapes
    )
    # Fused casts (no extra reads) are added by `fp8_casts` instead.
    if shard.quantization is None or not shard.quantization.num_reads:
        return gemms
    if shard.quantization.is_block_scaled:
        return *_block_scaled_cast_kernels(name, direction, shard, gemm_shapes), *gemms
    return _dynamic_cast_kernel(
        name, direction, shard, gemm_shapes, is_gathered=is_gathered
    ), *gemms


def _block_scaled_cast_kernels(
    name: str, direction: str, shard: ShardSpec, gemm_shapes: Sequence[tuple[float, float, float]]
) -> tuple[KernelWork, ...]:
    """Return the kernels that quantize GEMM operands with block scaling.

    Transformer Engine reads an input or an output gradient once and writes both of its
    layouts. torchao quantizes both operands before each of the three GEMMs.

    Source: from memory, Transformer Engine's quantizers and torchao's `mx_linear.py`.
    """
    quantization = shard.quantization
    assert quantization is not None, "only quantized GEMMs have casts"
    read_bytes = quantization.num_reads * shard.dtype_bytes
    lhs_elements = [rows * inner for rows, _, inner in gemm_shapes]
    num_elements: float = sum(lhs_elements) if direction == "input" else lhs_elements[0]
    if not quantization.is_cached:
        num_elements = num_elements + sum(inner * columns for _, columns, inner in gemm_shapes)
        bytes_accessed = (read_bytes + quantization.operand_bytes) * num_elements
        launches = 2 * quantization.num_reads
    # Both layouts were already written by the forward and dgrad casts.
    elif direction == "weight":
        return ()
    else:
        bytes_accessed = (read_bytes + 2 * quantization.operand_bytes) * num_elements
        launches = quantization.num_reads
    return (memory_kernel(f"{name} casts", bytes_accessed, launches=launches),)


def _dynamic_cast_kernel(
    name: str,
    direction: str,
    shard: ShardSpec,
    gemm_shapes: Sequence[tuple[float, float, float]],
    *,
    is_gathered: bool,
) -> KernelWork:
    """Return the casts and transposes of FP8 operands with dynamic scaling.

    A cast reads its operand once for the amax, unless that is already known, and again to quantize
    it. Inputs and weights are cast in forward, and output gradients in backward. An operand is
    transposed when a later GEMM contracts its other dimension.

    Source: pytorch/ao, `float8_linear.py`; the operand layout that FP8 GEMMs need, NVIDIA's
    cublasLtMatmul (from memory).
    """
    quantization = shard.quantization
    assert quantization is not None, "only quantized GEMMs have casts"
    rhs_elements: float = sum(inner * columns for _, columns, inner in gemm_shapes)
    lhs_elements = [rows * inner for rows, _, inner in gemm_shapes]
    cast_bytes = quantization.num_reads * shard.dtype_bytes + quantization.operand_bytes
    transpose_bytes = 2.0 * quantization.operand_bytes
    num_shards = quantization.num_shards if is_gathered else 1
    if direction == "weight":
        return memory_kernel(
            f"{name} casts", transpose_bytes * (lhs_elements[0] + rhs_elements), launches=2
        )
    if direction == "input":
        bytes_accessed = (
            cast_bytes * sum(lhs_elements) / num_shards + transpose_bytes * rhs_elements
        )
        launches = quantization.num_reads + 1
    else:
        bytes_accessed = cast_bytes * (lhs_elements[0] / num_shards + rhs_elements)
        launches = 2 * quantization.num_reads
    return memory_kernel(f"{name} casts", bytes_accessed, launches=launches)


@dataclass(frozen=True, slots=True)
class BatchedMatmul(ParameterFree):
    """A batched matmul of two activations, such as the attention scores.

    Fields:
        batch: Matmuls per sample, such as heads.
        saved_elements: Saved for backward, per sample.
        fused_kernel_elements: Elements per sample that a custom fused kernel accesses in forward
            and in backward; None for generic GEMMs.
    """

    name: str
    rows: int
    columns: int
    inner: int
    batch: int
    saved_elements: int
    split: Split = Split.INNER
    is_core_attention: bool = False
    fused_kernel_elements: tuple[int, int] | None = None

    def _gemm_kernel(
        self, pass_letter: str, shard: ShardSpec, dims: tuple[int, int, int]
    ) -> KernelWork:
        rows, columns, inner = dims
        direction = "forward" if pass_letter == "F" else "backward"
        batch = self.batch * shard.samples / num_shards(self.split, shard)
        return gemm_kernel(
            f"{self.name} {pass_letter}",
            rows=rows,
            columns=columns,
            inner=inner,
            batch=batch,
            dtype_bytes=shard.dtype_bytes,
            function=f"{self.name} {direction}",
        )

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the forward kernel, the batched matmul C = A @ B."""
        dims = (self.rows, self.columns, self.inner)
        return self._maybe_fuse("F", shard, self._gemm_kernel("F", shard, dims))

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernels of dA = dC Bᵀ and dB = Aᵀ dC."""
        return self._maybe_fuse(
            "I",
            shard,
            self._gemm_kernel("I1", shard, (self.rows, self.inner, self.columns)),
            self._gemm_kernel("I2", shard, (self.inner, self.columns, self.rows)),
        )

    def _maybe_fuse(
        self, pass_letter: str, shard: ShardSpec, *gemms: KernelWork
    ) -> tuple[KernelWork, ...]:
        """Merge `gemms` into one kernel if the operator has a custom fused kernel."""
        if self.fused_kernel_elements is None:
            return gemms
        elements = self.fused_kernel_elements[pass_letter == "I"] * shard.samples
        return (
            replace(
                gemms[0],
                name=f"{self.name} {pass_letter}",
                kind="local",
                flop=sum(gemm.flop for gemm in gemms),
                bytes_accessed=shard.dtype_bytes * elements / num_shards(self.split, shard),
            ),
        )

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of the matmul operands that are saved for backward."""
        elements = self.saved_elements * shard.samples / num_shards(self.split, shard)
        return shard.dtype_bytes * elements
