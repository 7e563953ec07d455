"""Embedding tables with sparse gradients, as in recommendation models.

Tables are sharded table-wise across replicas. The owner of a table looks up the samples of all
replicas. One all-to-all distributes the vectors and another returns their gradients, so tables are
neither replicated nor all-reduced. Tables are assigned round-robin in descending size, so the first
GPU holds the most.

Each lookup produces one gradient row. The update reads those rows, and reads and writes the
accessed table rows and their optimizer state.

Limits: no single table is split. Lookups hit distinct rows until they outnumber the table's rows.

Source: Naumov et al., arXiv:1906.00091, section 4 (from memory);
    NVIDIA/DeepLearningExamples @729963d, PyTorch/Recommendation/DLRM,
    `get_device_mapping` and `BottomToTop`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import lru_cache

from rehearsal.models.kernel_work import KernelWork, memory_kernel
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import EmbeddingAllToAll, EmbeddingBag
from rehearsal.simulator.lowering.stage_partition import PipelineStage
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import Bytes

_FP32_BYTES = 4
_INDEX_BYTES = 8


@lru_cache(maxsize=16)
def has_embedding_tables(model: Model) -> bool:
    """Return whether a model has sparse embedding tables, as a recommender does."""
    return any(map(_get_embedding_tables, set(model.layers)))


def shard_embedding_tables(model: Model, num_replicas: int) -> Model:
    """Return the model with only the embedding tables of its most loaded replica."""
    if num_replicas == 1 or not has_embedding_tables(model):
        return model
    layers = tuple(_shard_layer_tables(layer, num_replicas) for layer in model.layers)
    return replace(model, layers=layers)


def _shard_layer_tables(layer: Layer, num_replicas: int) -> Layer:
    sorted_tables = sorted(_get_embedding_tables(layer), key=lambda table: -table.parameters)
    if not sorted_tables:
        return layer
    # With round-robin assignment, the first replica gets every `num_replicas`-th table.
    local_tables = [
        replace(table, num_replicas=num_replicas) for table in sorted_tables[::num_replicas]
    ]
    other_operators = [op for op in layer.operators if not isinstance(op, EmbeddingBag)]
    elements = num_replicas * sum(table.embedding_dim for table in local_tables)
    exchange = EmbeddingAllToAll("vectors", elements)
    return replace(layer, operators=(*local_tables, exchange, *other_operators))


def _get_embedding_tables(layer: Layer) -> tuple[EmbeddingBag, ...]:
    return tuple(operator for operator in layer.operators if isinstance(operator, EmbeddingBag))


def embedding_table_state_bytes(
    plan: ResolvedPlan, stages: Iterable[PipelineStage]
) -> tuple[Bytes, Bytes, Bytes]:
    """Return the bytes of a GPU's embedding tables, their gradients and optimizer state."""
    tables = list(_iter_local_tables(stages))
    num_params = sum(table.parameters for table in tables)
    grad_bytes = sum(
        _num_lookups(plan, table) * (_FP32_BYTES * table.embedding_dim + _INDEX_BYTES)
        for table in tables
    )
    optimizer_bytes = sum(table.num_embeddings * _row_state_bytes(plan, table) for table in tables)
    return _FP32_BYTES * num_params, grad_bytes, optimizer_bytes


def iter_embedding_update_kernels(
    plan: ResolvedPlan, stages: Iterable[PipelineStage]
) -> Iterator[KernelWork]:
    """Yield one sparse optimizer update kernel per embedding table.

    Bytes = lookups · row_bytes + 2 min(lookups, num_embeddings) · (row_bytes + optimizer bytes per
    row)
    """
    for table in _iter_local_tables(stages):
        num_lookups = _num_lookups(plan, table)
        row_bytes = _FP32_BYTES * table.embedding_dim
        num_updated_rows = min(num_lookups, table.num_embeddings)
        updated_bytes = num_updated_rows * (row_bytes + _row_state_bytes(plan, table))
        yield memory_kernel(f"{table.name} update", num_lookups * row_bytes + 2.0 * updated_bytes)


def _iter_local_tables(stages: Iterable[PipelineStage]) -> Iterator[EmbeddingBag]:
    """Yield the embedding tables that one GPU holds in `stages`."""
    for stage in stages:
        if any(map(_get_embedding_tables, set(stage.layers))):
            for layer, count in stage.layer_runs():
                yield from _get_embedding_tables(layer) * count


def _num_lookups(plan: ResolvedPlan, table: EmbeddingBag) -> int:
    """Return the number of lookups in an embedding table for one global batch."""
    return plan.batch.global_ * table.rows_per_sample


def _row_state_bytes(plan: ResolvedPlan, table: EmbeddingBag) -> Bytes:
    """Return the optimizer bytes per embedding row; row-wise Adagrad stores one value."""
    if plan.training.optimizer == "adagrad":
        return _FP32_BYTES
    return table.embedding_dim * plan.optimizer.rule.state_bytes("fp32")
