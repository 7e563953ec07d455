"""Register torch's versions of the array operations that codecs and scheme functions use."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional

from rehearsal.simulator.primitives.compression import arrays


def as_bytes(values: Tensor) -> Tensor:
    """View the memory of a tensor as uint8."""
    if not values.numel():  # its strides may not allow a view
        return values.to(torch.uint8)
    return values.contiguous().view(torch.uint8)


def from_bytes(message: Tensor, dtype: torch.dtype) -> Tensor:
    """Reinterpret a uint8 tensor as `dtype`; it is copied, as a slice may be misaligned."""
    if not message.numel():
        return message.to(dtype)
    return message.clone(memory_format=torch.contiguous_format).view(dtype)


@arrays.cast.register
def _cast(values: Tensor, dtype: str) -> Tensor:
    return values.to(getattr(torch, dtype))


@arrays.to_bytes.register
def _to_bytes(values: Tensor, dtype: str) -> Tensor:
    return as_bytes(_cast(values, dtype))


@arrays.from_bytes.register
def _from_bytes(message: Tensor, dtype: str) -> Tensor:
    return from_bytes(message, getattr(torch, dtype))


@arrays.concat.register
def _concat(first: Tensor, *others: Tensor) -> Tensor:
    return torch.cat([first, *others], -1)


@arrays.pad.register
def _pad(values: Tensor, before: int, after: int) -> Tensor:
    return functional.pad(values, (before, after))


@arrays.new_zeros.register
def _new_zeros(like: Tensor, length: int) -> Tensor:
    return like.new_zeros(length)


@arrays.new_range.register
def _new_range(like: Tensor, numbers: range, dtype: str) -> Tensor:
    bounds = numbers.start, numbers.stop, numbers.step
    return torch.arange(*bounds, dtype=getattr(torch, dtype), device=like.device)


@arrays.find_largest.register
def _find_largest(values: Tensor, count: int) -> Tensor:
    return values.topk(count, sorted=False).indices


@arrays.find_maxima.register
def _find_maxima(values: Tensor) -> Tensor:
    return values.amax(-1, keepdim=True)
