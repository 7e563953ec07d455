"""Select the reduction of a gradient bucket for `synchronization.compression`."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
import torch.distributed as dist
from torch import nn

from rehearsal.calibration.torch_engine.compression import reductions
from rehearsal.calibration.torch_engine.compression.codecs import build_gradient_encoder
from rehearsal.calibration.torch_engine.compression.reductions import Reduction
from rehearsal.calibration.torch_engine.compression.torch_hooks import (
    PowerSgdReduction,
    sum_by_cast_hook,
)
from rehearsal.calibration.torch_engine.process_groups import ProcessGroups
from rehearsal.simulator.lowering.data_parallel.compressed_all_reduce import uncompressed_group_size
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.index import SynchronizationSection


def build_compressed_reduction(
    plan: Plan, groups: ProcessGroups, dtype: torch.dtype, bucket: Sequence[nn.Parameter]
) -> Reduction:
    """Build one bucket's reduction, which keeps its error feedback between steps."""
    sync = plan.synchronization
    if sync.compression == "power-sgd":
        shapes = [parameter.shape for parameter in bucket]
        return PowerSgdReduction(sync.compression_rank, shapes, groups.group("data"))
    if uncompressed_group_size(plan) == 1:
        return _build_group_reduction(groups.group("data"), sync, dtype)
    inter_node = _build_group_reduction(groups.group("replicate"), sync, dtype)
    return partial(reductions.sum_hierarchically, inter_node, groups.group("shard"))


def _build_group_reduction(
    group: dist.ProcessGroup, sync: SynchronizationSection, dtype: torch.dtype
) -> Reduction:
    make_encoder = partial(build_gradient_encoder, sync, dtype)
    match sync.compression:
        case "fp16" | "bf16":
            return partial(sum_by_cast_hook, sync.compression, group)
        case "random-k":
            return partial(reductions.sum_by_all_reduce, make_encoder(), dtype, group)
        case "one-bit":
            # Each chunk, and the sum, needs its own error feedback.
            chunk_encoders = [make_encoder() for _ in range(group.size())]
            return partial(reductions.sum_by_all_to_all, chunk_encoders, make_encoder(), group)
    return partial(reductions.sum_by_all_gather, make_encoder(), group)
