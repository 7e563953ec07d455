"""The device and dtype in which a module's parameters are created."""

from __future__ import annotations

from typing import NamedTuple

import torch


class TensorOptions(NamedTuple):
    """The `device` and `dtype` keyword arguments of torch's modules."""

    device: torch.device
    dtype: torch.dtype
