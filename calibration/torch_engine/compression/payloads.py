"""Sums of workers' parameter deltas in the format of `synchronization.payload`.

Integers cannot be reduced as they are: they overflow, and each rank has its own scales.
They are therefore sent quantized and added in fp32.

Source: Jaghouar et al., INTELLECT-1 technical report, arXiv:2412.01152, which uses a
ring and a codebook where this uses two collectives and a scale per block.
"""

from __future__ import annotations

from fractions import Fraction

import torch
import torch.distributed as dist
from torch import Tensor

from rehearsal.calibration.torch_engine.carried import count
from rehearsal.calibration.torch_engine.compression.codecs import HALF_DTYPES, Integers
from rehearsal.calibration.torch_engine.compression.reductions import Pending, Steps, by_owners

_FLOATS = {"fp32": torch.float32, **HALF_DTYPES}
_BITS = {"int8": 8, "int4": 4}


def begin_sum(
    payload: str | None, group: dist.ProcessGroup, devices: int, values: Tensor
) -> tuple[Tensor, Pending]:
    """The tensor that will hold the sum, and what to wait for.

    The ledger gets one all-reduce of the payload, without scales and padding.

    Args:
        payload: the format; None for that of the values.
        group: that sums.
        devices: of a worker, each of which sums its shard in a group of its own [1].
        values: of this rank; they may be overwritten.
    """
    if payload in _BITS:
        codec, bits = Integers(_BITS[payload]), _BITS[payload]
        steps = by_owners([codec] * group.size(), codec, group, values)
    else:
        values = values.to(_FLOATS[payload]) if payload else values
        steps, bits = _all_reduce(group, values), 8 * values.element_size()
    size = Fraction(bits * len(values), 8)
    count("all-reduce", "data", devices * group.size(), devices * size)
    return values, Pending(steps, carrier=group)


def _all_reduce(group: dist.ProcessGroup, values: Tensor) -> Steps:
    yield dist.all_reduce(values, group=group, async_op=True)
