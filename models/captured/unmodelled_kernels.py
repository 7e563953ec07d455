"""Kernels of a captured model that have no cost model."""

from __future__ import annotations

from collections import defaultdict

from rehearsal.models.captured.operators import UNMODELLED_PREFIX, CapturedCalls
from rehearsal.models.kernel_work import KernelWork, ShardSpec
from rehearsal.models.model import Model


def find_unmodelled_kernels(
    model: Model, shard: ShardSpec
) -> dict[str, list[tuple[KernelWork, int]]]:
    """Map each PyTorch operator without a cost model to `(kernel, number of layers)` pairs."""
    kernels_by_op = defaultdict(list)
    for layer, count in model.layer_counts.items():
        for calls in (op for op in layer.operators if isinstance(op, CapturedCalls)):
            for kernel in (*calls.forward(shard), *calls.backward_input(shard)):
                if kernel.function.startswith(UNMODELLED_PREFIX):
                    op_name = kernel.function.removeprefix(UNMODELLED_PREFIX)
                    kernels_by_op[op_name].append((kernel, count))
    return dict(kernels_by_op)
