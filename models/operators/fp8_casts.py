"""Cast and transpose kernels of FP8 training with delayed scaling.

Scales come from the amax of earlier steps, so any kernel can write FP8 directly. The FP8 wgrad GEMM
needs transposed operands, which takes further kernels:

* Norms and activation functions write their output in FP8. Activation functions also write their
  gradient in FP8, in both layouts.
* In forward, a linear layer casts and transposes its input only if attention produced it. Other
  inputs are transposed in backward.
* In backward, a linear layer casts and transposes its output gradient, unless an activation
  function produced it.

With sequence parallelism, a row-parallel layer casts its shard of the gradient, all-gathers it in
FP8 and transposes the result. Inputs are also gathered in FP8.

Limits: the weight casts, once per step, and the small kernels that update scales take no time. FP8
copies of the weights take no memory.

Source: TransformerEngine v0.8, pytorch/module.py: LayerNormLinear, Linear and
LayerNormMLP, and their `grad_output_preprocess`.
"""

from __future__ import annotations

from rehearsal.models.elementwise.memory_passes import build_passes
from rehearsal.models.kernel_work import KernelWork, ShardSpec, memory_kernel
from rehearsal.models.operators.matmul import Linear
from rehearsal.models.operators.operator import Split


def _fused_kernel(name: str, bytes_accessed: float, launches: float = 1) -> KernelWork:
    passes = build_passes("fused", bytes_accessed)
    return memory_kernel(name, bytes_accessed, launches=launches, passes=passes)


def forward_cast_kernels(linear: Linear, shard: ShardSpec) -> tuple[KernelWork, ...]:
    """Return the kernel that casts a linear layer's input to FP8, plain and transposed."""
    if not shard.has_fused_casts or not linear.casts_input:
        return ()
    rows, _, inner = linear.local_gemm_dims(shard)
    bytes_per_element = shard.dtype_bytes + 2 * shard.gemm_input_dtype_bytes
    bytes_accessed = bytes_per_element * (rows * inner)
    return (_fused_kernel(f"{linear.name} cast F", bytes_accessed),)


def backward_cast_kernels(linear: Linear, shard: ShardSpec) -> tuple[KernelWork, ...]:
    """Return the kernel that casts a linear layer's output gradient to FP8."""
    if not shard.has_fused_casts or not linear.casts_gradient:
        return ()
    rows, columns, _ = linear.local_gemm_dims(shard)
    # A gathered gradient gets its transposed copy later, in `transpose_kernels`.
    num_copies = 1.0 if _is_gathered(linear, shard) else 2.0
    bytes_per_element = shard.dtype_bytes + num_copies * shard.gemm_input_dtype_bytes
    num_shards = shard.sp_size if linear.split is Split.ROW else 1
    bytes_accessed = bytes_per_element * (rows * columns) / num_shards
    return (_fused_kernel(f"{linear.name} cast I", bytes_accessed),)


def transpose_kernels(linear: Linear, shard: ShardSpec) -> tuple[KernelWork, ...]:
    """Return the transposes that precede the wgrad GEMM.

    Inputs that were not saved transposed, and gathered gradients, are each read and written once.
    """
    if not shard.has_fused_casts:
        return ()
    rows, columns, inner = linear.local_gemm_dims(shard)
    num_elements = 0.0
    launches = 0.0
    if not linear.casts_input:
        num_elements = rows * inner
        launches = 1.0
    if _is_gathered(linear, shard):
        num_elements += rows * columns
        launches += 1.0
    bytes_accessed = 2 * shard.gemm_input_dtype_bytes * num_elements
    name = f"{linear.name} transpose W"
    return (_fused_kernel(name, bytes_accessed, launches=launches),)


def _is_gathered(linear: Linear, shard: ShardSpec) -> bool:
    """Return whether the output gradient is all-gathered."""
    return linear.split is Split.ROW and shard.sp_size > 1
