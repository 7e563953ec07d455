"""The kernels, messages and state that Muon adds to the optimizer step.

Five Newton-Schulz iterations of three GEMMs each orthogonalize the momentum of an m x n matrix with
m ≤ n:

    5 · 2 (2 m² n + m³) FLOP

With sharded optimizer state, each rank orthogonalizes an equal share of the matrices of each shape.
If the matrices themselves are sharded, one all-to-all per shape collects their momentum, and
another returns the updates. They are whole under the ZeRO-1 of PyTorch and Megatron-LM, and where
FSDP shards a stack of experts by expert.

Assumes: TP ranks orthogonalize their local shards. Adam updates the layers other than blocks; its
second moment counts as memory, but not as memory traffic.

Source: torch 2.13, optim/_muon.py; microsoft/dion 0a059a4, dion/megabatch_base.py, for the
all-to-alls; NVIDIA/Megatron-LM d98e8a64, core/optimizer/layer_wise_optimizer.py, for its ZeRO-1.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from math import ceil, prod
from typing import NamedTuple

from rehearsal.models.elementwise.memory_passes import MemoryPass, scale_passes
from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.kernel_work import KernelWork, gemm_kernel, memory_kernel
from rehearsal.models.model import Layer
from rehearsal.models.operators import Operator, Split
from rehearsal.models.parameter_shapes import operator_parameter_shapes
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.workload import Axis, Message, SequenceItem

_NEWTON_SCHULZ_STEPS = 5
_BF16_BYTES = 2  # the iterations run in bf16


class _MatrixBatch(NamedTuple):
    """Matrices of one shape that `num_owners` ranks share out among themselves.

    Fields:
        axis: The group across which each matrix is sharded; None if its owner has all of it.
    """

    num_rows: float
    num_columns: float
    num_owners: int = 1
    axis: Axis | None = None


def iter_muon_items(plan: ResolvedPlan, stages: Iterable[LoweredStage]) -> Iterator[SequenceItem]:
    """Yield the Muon optimizer's orthogonalization GEMMs and all-to-alls for one GPU."""
    layers = [layer for lowered in stages for layer in lowered.stage.layers]
    count_by_batch = Counter[_MatrixBatch]()
    for layer, count in Counter(layer for layer in layers if layer.is_block).items():
        for batch, num_matrices in _iter_matrices(plan, layer):
            count_by_batch[batch] += count * num_matrices
    for (num_rows, num_columns, num_owners, axis), count in count_by_batch.items():
        share = ceil(count / num_owners)
        all_to_alls = []
        if axis is not None:
            # Shards are padded to the largest. FSDP's consist of whole rows.
            granule = num_columns if plan.parallelism.zero == 3 else 1
            shard_length = granule * ceil(num_rows * num_columns / (granule * num_owners))
            num_bytes = _BF16_BYTES * num_owners * share * shard_length
            all_to_alls.append(Message("Muon all-to-all", "all-to-all", axis, num_bytes))
        short_side, long_side = sorted((num_rows, num_columns))
        yield from all_to_alls
        yield from _iter_orthogonalization_kernels(short_side, long_side, share)
        yield from all_to_alls


def _iter_matrices(plan: ResolvedPlan, layer: Layer) -> Iterator[tuple[_MatrixBatch, int]]:
    """Yield the batch and number of matrices of each of a layer's weights on one TP and EP rank."""
    sharding = plan.sharding
    settings = plan.layer_settings(layer)
    is_layer_wise = plan.parallelism.zero == 1 and not plan.traits.uses_torch_sharding
    has_whole_tensors = is_layer_wise or plan.data_parallel.uses_zero_redundancy
    for operator in layer.operators:
        ep_size = settings.ep_size if isinstance(operator, ExpertLinear) else 1
        for stack_size, num_rows, num_columns in _iter_shapes(operator, plan.parallelism.tensor):
            count = ceil((stack_size or 1) / ep_size)
            if sharding is None or not settings.zero_stage:
                yield _MatrixBatch(num_rows, num_columns), count
                continue
            num_owners = sharding.num_expert_shards if ep_size > 1 else sharding.num_shards
            axis: Axis | None = sharding.expert_axis if ep_size > 1 else "shard"
            if settings.zero_stage == 3 and stack_size:
                # Under EP, FSDP shards the first dimension that its group divides.
                dims = (count, num_rows, num_columns) if ep_size > 1 else ()
                dim = next((dim for dim, size in enumerate(dims) if size % num_owners == 0), 0)
                if dim == 0:
                    yield _MatrixBatch(num_rows, num_columns), ceil(count / num_owners)
                    continue
                if dim == 2:
                    yield _MatrixBatch(num_columns, num_rows, num_owners, axis), count
                    continue
            is_whole = has_whole_tensors or num_owners == 1
            yield _MatrixBatch(num_rows, num_columns, num_owners, None if is_whole else axis), count


def _iter_shapes(operator: Operator, tp_size: int) -> Iterator[tuple[int | None, float, float]]:
    """Yield `(stack size, rows, columns)` of an operator's weights on a TP rank.

    A 3D weight, such as that of experts, is a stack of (input, output) matrices. Other weights have
    no stack size, and one row per output.
    """
    for name, shape in operator_parameter_shapes(operator):
        if len(shape) < 2 or name == "bias":
            continue
        stack_size = shape[0] if len(shape) == 3 else None
        num_rows, *other_dims = map(float, shape[1:] if stack_size else shape)
        num_columns = prod(other_dims)
        if operator.split is Split.SPATIAL and stack_size:
            stack_size = ceil(stack_size / tp_size)
        elif operator.split is (Split.ROW if stack_size else Split.COLUMN):
            num_rows /= tp_size
        elif operator.split is not Split.NONE:
            num_columns /= tp_size
        yield stack_size, num_rows, num_columns


def _iter_orthogonalization_kernels(m: float, n: float, batch: int) -> Iterator[KernelWork]:
    """Yield the kernels that orthogonalize a batch of m x n matrices, one iteration after another.

    Per element, the Nesterov update (12 bytes) is cast to bf16 (6), and its norm is taken (2) and
    divided out (4).
    """
    elements = batch * m * n
    passes = scale_passes((MemoryPass("reduction", 2.0), MemoryPass("strided", 4.0)), elements)
    yield memory_kernel("Muon normalization", 24.0 * elements, launches=4, passes=passes)
    gemms = [
        gemm_kernel(
            "orthogonalisation",
            rows=m,
            columns=columns,
            inner=inner,
            batch=batch,
            dtype_bytes=_BF16_BYTES,
        )
        for columns, inner in ((m, n), (m, m), (n, m))
    ]
    yield from gemms * _NEWTON_SCHULZ_STEPS
