"""The orthogonalization GEMMs and all-to-alls of the Muon optimizer."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from rehearsal.models.kernel_work import gemm_kernel
from rehearsal.models.model import Layer
from rehearsal.models.operators import Split
from rehearsal.models.parameter_shapes import operator_parameter_shapes
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.workload import Message, SequenceItem

_NEWTON_SCHULZ_STEPS = 5
_BF16_BYTES = 2  # the iterations run in bf16


def iter_muon_items(plan: Plan, stages: Iterable[LoweredStage]) -> Iterator[SequenceItem]:
    """Yield the GEMMs of one GPU's matrices, between the two all-to-alls.

    Five Newton-Schulz iterations of three GEMMs each orthogonalize the momentum of an m x n matrix
    with m ≤ n:

        5 · 2 (2 m² n + m³) FLOP

    With sharded optimizer state, each rank handles a subset of the matrices. One all-to-all
    collects their momentum, and another returns the updates.

    Assumes: TP ranks orthogonalize their local shards. Adam updates the embedding and the head, and
    its second moment is not counted.

    Source: Jordan et al., Muon (kellerjordan.github.io/posts/muon); microsoft/dion for the
    all-to-alls; both from memory.
    """
    parallelism = plan.parallelism
    num_shards = parallelism.shard if parallelism.zero else 1
    layers = [layer for lowered in stages for layer in lowered.stage.layers]
    block_counts = Counter(layer for layer in layers if layer.role == "block")
    count_by_shape = Counter[tuple[float, float]]()
    for layer, count in block_counts.items():
        shapes = _iter_matrix_shapes(layer, parallelism.tensor, parallelism.ep_replicas)
        for shape, num_matrices in shapes:
            count_by_shape[shape] += int(count * num_matrices)
    num_elements = sum(m * n * count for (m, n), count in count_by_shape.items())
    shard_bytes = _BF16_BYTES * num_elements / num_shards
    all_to_all = Message("Muon all-to-all", "all-to-all", "shard", shard_bytes)
    all_to_alls = (all_to_all,) * (num_shards > 1)
    yield from all_to_alls
    for (m, n), count in count_by_shape.items():
        for rows, columns, inner in ((m, m, n), (m, m, m), (m, n, m)):
            yield gemm_kernel(
                "orthogonalisation",
                rows=rows,
                columns=columns,
                inner=inner,
                batch=_NEWTON_SCHULZ_STEPS * count / num_shards,
                dtype_bytes=_BF16_BYTES,
            )
    yield from all_to_alls


def _iter_matrix_shapes(
    layer: Layer, tp_size: int, ep_size: int
) -> Iterator[tuple[tuple[float, float], float]]:
    """Yield each matrix shape on a TP rank, shorter side first, with its count.

    Each expert has its own matrix.
    """
    for operator in layer.operators:
        for param in operator_parameter_shapes(operator):
            if len(param.shape) < 2:
                continue
            *expert_dims, rows, columns = map(float, param.shape)
            if operator.split is Split.COLUMN and not expert_dims:
                rows /= tp_size
            elif operator.split is not Split.NONE:
                columns /= tp_size
            num_matrices = expert_dims[0] / ep_size if expert_dims else 1.0
            yield (min(rows, columns), max(rows, columns)), num_matrices
