"""ZeRO-1: one rank holds the optimizer state of each parameter and updates it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn


def build_zero1_optimizer(
    parameters: list[nn.Parameter],
    dp_group: dist.ProcessGroup,
    optimizer_class: Callable[..., torch.optim.Optimizer],
    **optimizer_kwargs: Any,
) -> torch.optim.Optimizer:
    """Build an optimizer that shards its state across `dp_group`."""
    # Imported late, because the import emits an irrelevant torch.jit warning.
    from torch.distributed.optim import ZeroRedundancyOptimizer  # noqa: PLC0415

    optimizer: torch.optim.Optimizer = ZeroRedundancyOptimizer(
        parameters, optimizer_class=optimizer_class, process_group=dp_group, **optimizer_kwargs
    )
    return optimizer


class ChainedOptimizer:
    """Steps several optimizers as one, such as those of dense and expert parameters."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        self.optimizers = optimizers

    def zero_grad(self) -> None:
        """Reset the gradients of all optimizers."""
        for optimizer in self.optimizers:
            optimizer.zero_grad()

    def step(self) -> None:
        """Step all optimizers."""
        for optimizer in self.optimizers:
            optimizer.step()
