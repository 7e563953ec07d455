"""Unpack flat buffers, in which many tensors travel as one message."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor


@torch.no_grad()
def copy_from_flat(tensors: Sequence[Tensor], flat: Tensor) -> None:
    """Overwrite `tensors` with consecutive parts of `flat`, which has their total size."""
    chunks = flat.split([tensor.numel() for tensor in tensors]) if tensors else ()
    for tensor, chunk in zip(tensors, chunks, strict=True):
        tensor.copy_(chunk.view_as(tensor))
