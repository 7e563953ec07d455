"""Stand-ins for the kernels that torchtitan can run only on a GPU.

Each takes about as many calls as the original. The results are not the same, and are not used.
"""

from __future__ import annotations

from functools import cache, partial
from importlib import import_module
from typing import Any

import torch
from torch.distributed.tensor import Shard
from torch.distributed.tensor.experimental import register_sharding

_CPU_ATTENTION = "_scaled_dot_product_flash_attention_for_cpu"


@cache
def substitute_gpu_kernels() -> None:
    """Install the stand-ins for the rest of the process."""
    # A CPU splits RMSNorm into several operators, but not LayerNorm.
    vars(torch.nn)["RMSNorm"] = _FusedNorm
    vars(torch)["histc"] = lambda values, bins, **_: torch.bincount(values.long(), minlength=bins)
    vars(import_module("torchtitan.models.moe.kernels"))["fill_indices_wrapper"] = _fill_indices
    for name, num_outputs in ((_CPU_ATTENTION, 2), (f"{_CPU_ATTENTION}_backward", 3)):
        operator = getattr(torch.ops.aten, name).default
        register_sharding(operator)(partial(_shard_heads, num_outputs))


class _FusedNorm(torch.nn.LayerNorm):  # type: ignore[misc]  # torch is not type-checked
    def __init__(self, width: int, **options: Any) -> None:
        super().__init__(width, bias=False, **options)


def _fill_indices(*arguments: Any) -> torch.Tensor:
    """Return as many token indices as the last argument says."""
    return torch.zeros(arguments[-1], dtype=torch.int32)


def _shard_heads(num_outputs: int, *arguments: Any, **_: Any) -> list[tuple[list[Any], list[Any]]]:
    """Return DTensor's placements of the outputs and inputs of attention under TP."""
    inputs = [Shard(1) if hasattr(argument, "placements") else None for argument in arguments]
    return [([Shard(1)] * num_outputs, inputs)]
