"""The reduction of a gradient bucket under `synchronization.compression`.

`simulator/lowering/replicas/compression.py` lists the collectives of each method.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import torch
import torch.distributed as dist
from torch import nn

from rehearsal.calibration.torch_engine.compression import reductions
from rehearsal.calibration.torch_engine.compression.codecs import gradient_encoder
from rehearsal.calibration.torch_engine.compression.reductions import Reduction
from rehearsal.calibration.torch_engine.compression.torch_hooks import PowerSgd, cast_sum
from rehearsal.calibration.torch_engine.groups import Groups
from rehearsal.simulator.lowering.replicas.compressed_sums import summing_first
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.index import SynchronizationSection


def compressed_sum(
    plan: Plan, groups: Groups, dtype: torch.dtype, bucket: Sequence[nn.Parameter]
) -> Reduction:
    """The reduction of one bucket, which keeps that bucket's error between steps."""
    keys = plan.synchronization
    if keys.compression == "power-sgd":
        shapes = [parameter.shape for parameter in bucket]
        return PowerSgd(keys.compression_rank, shapes, groups.group("data"))
    if summing_first(plan) == 1:
        return _over(groups.group("data"), keys, dtype)
    across = _over(groups.group("replicate"), keys, dtype)
    return partial(reductions.between_nodes, across, groups.group("shard"))


def _over(group: dist.ProcessGroup, keys: SynchronizationSection, dtype: torch.dtype) -> Reduction:
    encoder = partial(gradient_encoder, keys, dtype)
    match keys.compression:
        case "fp16" | "bf16":
            return partial(cast_sum, keys.compression, group)
        case "random-k":
            return partial(reductions.by_all_reduce, encoder(), dtype, group)
        case "one-bit":
            first = [encoder() for _ in range(group.size())]
            return partial(reductions.by_owners, first, encoder(), group)
    return partial(reductions.by_all_gather, encoder(), group)
