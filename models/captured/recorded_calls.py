"""The work of a traced PyTorch operator, from its name and its operands' shapes.

GEMMs, convolutions and attention have FLOP. All other operators cost their memory traffic. Those
not known to be memory-bound (unlike pointwise operators, reductions, norms, pooling, copies and
lookups) are also reported as unmodelled.

Limits: a GEMM runs at the rate of the plan's precision, whatever its own dtype.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import compress
from math import prod
from typing import Any, NamedTuple

from rehearsal.models.attention_layers.attention_softmax import scores_kernel_kind
from rehearsal.models.attention_layers.context_parallel import ScoreBlock
from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.captured.file_format import MAX_STEPS
from rehearsal.models.captured.symbolic_size import ONE, SymbolicSize, size_product
from rehearsal.models.elementwise.memory_passes import AccessPattern, MemoryPass
from rehearsal.models.kernel_work import (
    ConvShape,
    Direction,
    KernelKind,
    KernelWork,
    ShardSpec,
    gemm_kernel,
    memory_kernel,
)

GEMM_OPS = frozenset({"mm", "addmm", "bmm", "baddbmm", "addbmm", "mv", "addmv", "dot"})
GROUPED_GEMM = "_grouped_mm"
ATTENTION_OPS = frozenset({"attention", "_scaled_dot_product_flash_attention_for_cpu"})
ATTENTION_BACKWARD_OPS = frozenset(f"{name}_backward" for name in ATTENTION_OPS)
_CONV_AND_RNN_OPS = re.compile(r"(convolution|recurrence)(_backward)?")
_OPS_WITHOUT_KERNEL = re.compile(
    r"(new_)?empty.*|_local_scalar_dense|promote_types|_?is_\w+|_assert.*"
)
_FILL_OPS = re.compile(r"(new_)?(zeros?|ones|full|fill|rand[a-z]*|arange)(_like|_)?")
_LOOKUP_OPS = re.compile(r"embedding|index|index_select|gather|nll_loss(2d)?_forward")
_FEATURE_MAP_OPS = re.compile(r".*(batch_norm|pool|upsample).*")
_ACTIVATION_OPS = frozenset({"gelu", "silu", "sigmoid", "tanh"})
COPY_OPS = frozenset({"_to_copy", "copy_"})
_PATTERN_BY_OPS: tuple[tuple[re.Pattern[str], AccessPattern], ...] = (
    (re.compile(r".*batch_norm.*"), "batch-norm"),
    (re.compile(r"max_pool.*backward"), "pool-backward"),
    (re.compile(r"max_pool.*"), "pool"),
    (re.compile(r"native_group_norm.*"), "group-norm"),
    (re.compile(r".*(layer|rms)_norm_backward"), "norm-backward"),
    (re.compile(r"native_layer_norm"), "layer-norm"),
    (re.compile(r".*rms_norm|mean|amax|amin|var.*|linalg_vector_norm"), "reduction"),
    (re.compile(r"cat|stack|(slice|select)_backward|roll|(native_)?dropout"), "strided"),
)
_ONE_SAMPLE = ShardSpec(samples=1)
_LAYER_NORM_BLOCK = 512  # elements of one load by the block that PyTorch gives to each row
_SOFTMAX_OPS = re.compile(r"_(safe_|log_)?softmax")
_STREAMING_OPS = re.compile(
    r".*(_norm|softmax|pool|upsample|embedding|dropout|_loss|entropy|_pad|index|scatter"
    r"|gather|masked|copy|cat|stack|repeat|roll|flip|tri[lu]|cum|glu|hard|sigmoid|relu"
    r"|elu|softplus|mish|where|divide|slice|select|unfold|im2col|col2im|shuffle|diagonal"
    r"|bernoulli|normal|uniform|scalar_tensor|linspace|eye|topk|sort|histc|bincount"
    r"|nonzero|one_hot|max|min|as_strided|complex|polar|equal|isin).*"
)


class Operand(NamedTuple):
    """A tensor that a kernel reads or writes."""

    dtype_bytes: float
    shape: tuple[SymbolicSize, ...]
    broadcast_dims: tuple[int, ...] = ()

    @property
    def num_bytes(self) -> SymbolicSize:
        """Bytes of the tensor, without its broadcast dimensions."""
        dims = (dim for axis, dim in enumerate(self.shape) if axis not in self.broadcast_dims)
        return size_product(dims) * self.dtype_bytes


@dataclass(frozen=True, slots=True, eq=False)
class RecordedCall:
    """One recorded call of a PyTorch operator.

    Fields:
        count: How often it runs.
        tag: `pointwise` or `reduction` as PyTorch tags it, `strided` for a pointwise call whose
            operands differ in layout, `fused` for a kernel of `torch.compile`, or empty.
        options: Such as `is_causal`, `stride` and `groups`.
    """

    op: str
    inputs: tuple[Operand, ...]
    outputs: tuple[Operand, ...]
    count: SymbolicSize
    tag: str
    options: Mapping[str, Any]

    @property
    def has_flop(self) -> bool:
        """Whether the operator is a GEMM, a convolution, attention or an RNN."""
        op_sets = (GEMM_OPS, ATTENTION_OPS, ATTENTION_BACKWARD_OPS, {GROUPED_GEMM})
        is_conv_or_rnn = bool(_CONV_AND_RNN_OPS.fullmatch(self.op))
        return is_conv_or_rnn or any(self.op in op_set for op_set in op_sets)

    @property
    def is_launched(self) -> bool:
        """Whether the call launches a kernel."""
        return not _OPS_WITHOUT_KERNEL.fullmatch(self.op)

    @property
    def has_cost_model(self) -> bool:
        """Whether the operator has a cost model."""
        is_known = _FILL_OPS.fullmatch(self.op) or _STREAMING_OPS.fullmatch(self.op)
        is_aten_op = "::" not in self.op
        return self.has_flop or bool(self.tag) or (is_aten_op and bool(is_known))

    @property
    def kind(self) -> KernelKind:
        """The call's memory-bandwidth class: `maps` over feature maps, otherwise `memory`."""
        return "maps" if _FEATURE_MAP_OPS.fullmatch(self.op) else "memory"

    @property
    def pattern(self) -> AccessPattern | None:
        """The access pattern of the call's kernel, or None if it streams."""
        if not self.inputs or not self.outputs:
            return None
        if self.tag == "fused":
            return "fused"
        for ops, pattern in _PATTERN_BY_OPS:
            if ops.fullmatch(self.op):
                return pattern
        if _SOFTMAX_OPS.fullmatch(self.op):
            row_length = size_product(self.inputs[0].shape[-1:]).evaluate(_ONE_SAMPLE)
            return "softmax" if scores_kernel_kind(round(row_length)) == "scores" else None
        if self.tag == "reduction":  # most sums are bias gradients, over columns, which stream
            return None if self.op == "sum" else "reduction"
        if self.tag == "strided" or self._casts_or_broadcasts:
            return "strided"
        return "activation" if self.op.rstrip("_") in _ACTIVATION_OPS else None

    @property
    def _casts_or_broadcasts(self) -> bool:
        """Whether a copy or a pointwise call cannot use PyTorch's vectorized kernel."""
        output = self.outputs[0]
        if self.op in COPY_OPS:  # only the cast from fp32 to 16 bits is vectorized
            return self.inputs[-1].dtype_bytes < output.dtype_bytes
        # Scalars are passed by value, and the operators that take a mask expect its dtype.
        tensors = [operand for operand in self.inputs if operand.shape]
        dtype_sizes = {operand.dtype_bytes for operand in tensors} - {1}
        is_broadcast = any(
            operand.broadcast_dims or operand.shape != output.shape for operand in tensors
        )
        return self.tag == "pointwise" and (is_broadcast or len(dtype_sizes) > 1)

    @property
    def elements(self) -> SymbolicSize:
        """Elements of the full-sized operand, summed over the call's repetitions."""
        is_output = self.pattern in {"strided", "pool-backward"}
        shape = (self.outputs if is_output else self.inputs)[0].shape
        if self.pattern == "layer-norm":  # a shorter row leaves threads idle
            row_length = size_product(self.inputs[-1].shape) if len(self.inputs) > 1 else shape[-1]
            padding = max(_LAYER_NORM_BLOCK / row_length.evaluate(_ONE_SAMPLE), 1.0)
            return size_product(shape) * self.count * padding
        return size_product(shape) * self.count

    @property
    def serial_elements(self) -> SymbolicSize:
        """What one thread block reads of a batch or group norm, summed over the repetitions."""
        if self.pattern not in {"batch-norm", "group-norm"}:
            return SymbolicSize()
        samples, channels, *image = self.inputs[0].shape
        pixels = size_product(image) * self.count
        is_backward = self.op.endswith("backward")
        if self.pattern == "batch-norm":  # in backward, that block also writes the gradient
            return pixels * samples * (2 if is_backward else 1)
        if is_backward:  # a block for each channel of each sample
            return pixels
        num_groups = self.outputs[1].shape[1].evaluate(_ONE_SAMPLE)  # the shape of the means
        return pixels * channels * (1 / num_groups)

    @property
    def bytes_accessed(self) -> SymbolicSize:
        """Bytes of memory that the operator reads and writes, summed over its repetitions."""
        written_bytes = sum((operand.num_bytes for operand in self.outputs), SymbolicSize())
        read_bytes = [operand.num_bytes for operand in self.inputs]
        if _FILL_OPS.fullmatch(self.op):
            read_bytes = []
        elif _LOOKUP_OPS.fullmatch(self.op):  # only the selected rows are read
            read_bytes[0] = written_bytes
        elif self.op.startswith("_embedding_bag") and "backward" not in self.op:
            embedding_table, indices = self.inputs[:2]
            read_bytes[0] = (
                size_product((*indices.shape, embedding_table.shape[1]))
                * embedding_table.dtype_bytes
            )
        elif self.op == "_softmax_backward_data":  # a separate kernel multiplies the operands first
            read_bytes += [*read_bytes, written_bytes]
        elif self.op == "_log_softmax" and self.pattern == "softmax":
            read_bytes *= 3  # for the maximum, the sum and the result
        elif self.pattern in {"batch-norm", "group-norm"}:
            read_bytes *= 2  # once for the statistics and once for the result
        elif self.pattern == "norm-backward":  # again for the weight gradient
            read_bytes += read_bytes[:2]
        elif self.op in {"copy_", "nll_loss_backward"}:
            del read_bytes[self.op != "copy_"]  # only this input's shape is used
        return sum(read_bytes, written_bytes) * self.count

    def compute_kernels(
        self, name: str, shard: ShardSpec, num_shards: float
    ) -> tuple[KernelWork, ...]:
        """Return one GPU's kernels for a recorded GEMM, convolution, attention or RNN call."""
        shapes = [[_evaluate_dim(dim, shard) for dim in operand.shape] for operand in self.inputs]
        num_repeats = self.count.evaluate(_ONE_SAMPLE)
        # A loop with a fixed trip count runs small kernels in sequence, not one large kernel.
        if self.count.is_constant and 1 < num_repeats <= MAX_STEPS and num_repeats.is_integer():
            kernels = replace(self, count=ONE).compute_kernels(name, shard, num_shards)
            return kernels * int(num_repeats)
        scale = self.count.evaluate(shard) / num_shards
        if self.op.startswith("convolution"):
            return self._convolution_kernels(name, shard, shapes, scale)
        if self.op.startswith("recurrence"):
            return self._rnn_kernels(name, shard, shapes)
        if "attention" in self.op:
            return (self._attention_kernel(name, shard, shapes, scale),)
        if self.op == GROUPED_GEMM:
            return (_grouped_gemm_kernel(name, shard, shapes, scale),)
        # `addmm` and its relatives take the bias first, so the matrices are the last two inputs.
        left, right = shapes[-2:]
        rows = left[-2] if len(left) > 1 else 1
        batch = prod(left[:-2])
        is_batched = len(left) > 2
        return (
            gemm_kernel(
                name,
                rows=rows if is_batched else rows * scale,
                columns=right[-1] if len(right) > 1 else 1,
                inner=left[-1],
                batch=batch * scale if is_batched else 1,
                dtype_bytes=shard.dtype_bytes,
            ),
        )

    def _attention_kernel(
        self, name: str, shard: ShardSpec, shapes: list[list[float]], scale: float
    ) -> KernelWork:
        is_backward = self.op in ATTENTION_BACKWARD_OPS
        # The backward operator has the output gradient as an extra first input.
        (batch, heads, num_queries, head_dim), key_shape, value_shape = shapes[is_backward:][:3]
        is_causal = bool(self.options.get("is_causal"))
        dims: Any = batch * heads * scale, num_queries, head_dim, is_causal, value_shape[3]
        attention = FlashAttention(name, *dims)
        block = ScoreBlock(
            num_queries, key_shape[2], 0.5 if is_causal else 1.0, key_shape[2] / num_queries
        )
        block_kernel = attention.backward_block if is_backward else attention.forward_block
        return block_kernel(block, ShardSpec(1, dtype_bytes=shard.dtype_bytes))

    def _convolution_kernels(
        self, name: str, shard: ShardSpec, shapes: list[list[float]], scale: float
    ) -> tuple[KernelWork, ...]:
        """Return the kernels of a recorded convolution; a 3-D one has depth merged into height."""
        output_mask = self.options.get("output_mask")
        directions: list[Direction] = ["forward"]
        if output_mask is None:
            output_shape = [_evaluate_dim(dim, shard) for dim in self.outputs[0].shape]
            input_shape, weight_shape = shapes[:2]
        else:
            output_shape, input_shape, weight_shape = shapes[:3]
            gradients: tuple[Direction, ...] = ("input", "weight")
            directions = list(compress(gradients, output_mask))
        if self.options.get("transposed"):  # the input gradient of a convolution
            input_shape, output_shape = output_shape, input_shape
        groups = self.options["groups"]
        samples = input_shape[0] * scale
        kernel_size: Any = prod(weight_shape[2:-1]), weight_shape[-1]
        output_size: Any = prod(output_shape[2:-1]), output_shape[-1]
        rows = samples * prod(output_size)
        columns = weight_shape[0] / groups
        inner = prod(weight_shape[1:])
        dims = {
            "forward": (rows, columns, inner),
            "input": (rows, inner, columns),
            "weight": (inner, columns, rows),
        }
        elements = samples * (prod(input_shape[1:]) + prod(output_shape[1:])) + prod(weight_shape)
        conv_shape = ConvShape(
            "forward",
            samples,
            groups,
            weight_shape[1],
            columns,
            kernel_size=(round(kernel_size[0]), round(kernel_size[1])),
            stride=max(self.options["stride"]),
            output_size=output_size,
            input_elements=prod(input_shape[1:]),
            dtype_bytes=shard.dtype_bytes,
        )
        kernels = tuple(
            KernelWork(
                f"{name} {direction}",
                "matrix",
                2.0 * groups * rows * columns * inner,
                shard.dtype_bytes * elements,
                *dims[direction],
                groups,
                conv_shape=replace(conv_shape, direction=direction),
                function=f"convolution {direction}",
            )
            for direction in directions
        )
        has_bias = len(shapes) > 2 if output_mask is None else output_mask[2]
        if not has_bias:
            return kernels

        # PyTorch adds the bias, and sums its gradient, in a kernel of its own.
        biased_shape = input_shape if self.options.get("transposed") else output_shape
        num_outputs = samples * prod(biased_shape[1:])
        output_bytes = shard.dtype_bytes * num_outputs
        if output_mask is not None:
            return (*kernels, memory_kernel(f"{name} bias", output_bytes))
        addition = MemoryPass("strided", 2 * output_bytes, num_outputs)
        return (*kernels, memory_kernel(f"{name} bias", 2 * output_bytes, passes=(addition,)))

    def _rnn_kernels(
        self, name: str, shard: ShardSpec, shapes: list[list[float]]
    ) -> tuple[KernelWork, ...]:
        """Return a GEMM and a fused cell per time step, and one wgrad GEMM for all."""
        (steps, batch, _), (gate_features, hidden) = shapes[:2]

        def gemm(rows: float, columns: float, inner: float) -> KernelWork:
            dims = {"rows": rows, "columns": columns, "inner": inner, "batch": 1}
            return gemm_kernel(name, dtype_bytes=shard.dtype_bytes, function="", **dims)

        cell_bytes = 3 * shard.dtype_bytes * steps * batch * (gate_features + hidden)
        cell_kernel = memory_kernel(f"{name} cells", cell_bytes, launches=steps)
        if self.op == "recurrence":
            step_gemms = (gemm(batch, gate_features, hidden),) * round(steps)
            return (*step_gemms, cell_kernel)
        dgrad_gemms = (gemm(batch, hidden, gate_features),) * round(steps)
        return (*dgrad_gemms, cell_kernel, gemm(gate_features, hidden, steps * batch))


def _evaluate_dim(dimension: SymbolicSize, shard: ShardSpec) -> float:
    """Return a symbolic tensor dimension's value on one GPU, or 1 if it is not positive."""
    value = dimension.evaluate(shard)
    return value if value > 0 else 1.0


def _grouped_gemm_kernel(
    name: str, shard: ShardSpec, shapes: list[list[float]], scale: float
) -> KernelWork:
    """Return a grouped GEMM with equal groups; a 2-D operand holds all of them."""
    left, right = shapes[:2]
    groups = next((shape[0] for shape in (left, right) if len(shape) > 2), shapes[-1][0])
    rows = left[-2]
    inner = left[-1]
    columns = right[-1]
    if len(left) == len(right) == 2:
        inner = inner / groups
    elif len(left) == 2:
        rows = rows / groups
    elif len(right) == 2:
        columns = columns / groups
    dims = {"rows": rows * scale, "columns": columns, "inner": inner, "batch": groups}
    gemm = gemm_kernel(name, dtype_bytes=shard.dtype_bytes, function="", **dims)
    return replace(gemm, kind="grouped")
