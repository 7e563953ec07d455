"""L-BFGS whose vectors are sharded across parameter servers, as in Sandblaster.

Each server keeps its shard of the parameters and of the history. Only the scalars of
dot products cross the network. The steps are those of `torch.optim.LBFGS` with one
iteration per gradient and no line search.

Source: Dean et al., Large Scale Distributed Deep Networks, NIPS 2012, section 4.2;
Nocedal and Wright, Numerical Optimization, algorithm 7.4.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from typing_extensions import override

_LEAST_CURVATURE = 1e-10  # of a pair that is kept, as in torch


class ShardedLbfgs(torch.optim.LBFGS):
    """The optimizer of one server's shard; all servers must step together."""

    def __init__(self, shard: nn.Parameter, servers: dist.ProcessGroup, **settings: Any) -> None:
        """Start with an empty history; `settings` are those of torch's L-BFGS."""
        super().__init__([shard], **settings)
        self._shard, self._servers = shard, servers
        self._pairs: deque[tuple[Tensor, Tensor, float]] = deque(
            maxlen=self.defaults["history_size"]
        )
        self._last: tuple[Tensor, Tensor] | None = None
        self._scale = 1.0

    @override
    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> Any:
        """Move along the quasi-Newton direction of the shard's gradient."""
        assert self._shard.grad is not None, "the server has set it"
        gradient, rate = self._shard.grad.float(), self.defaults["lr"]
        if self._last is None:
            rate /= max(self._sum(gradient.abs().sum()), 1.0)
        else:
            self._remember(self._last[0], gradient - self._last[1])
        direction = self._direction(gradient)
        self._last = rate * direction, gradient.clone()
        if self._dot(gradient, direction) <= -self.defaults["tolerance_change"]:
            self._shard += self._last[0]

    def _remember(self, move: Tensor, change: Tensor) -> None:
        curvature = self._dot(move, change)
        if curvature > _LEAST_CURVATURE:
            self._pairs.append((move, change, curvature))
            self._scale = curvature / self._dot(change, change)

    def _direction(self, gradient: Tensor) -> Tensor:
        """The two-loop recursion."""
        direction, weights = -gradient, []
        for move, change, curvature in reversed(self._pairs):
            weights.append(self._dot(move, direction) / curvature)
            direction -= weights[-1] * change
        direction *= self._scale
        for move, change, curvature in self._pairs:
            weight = weights.pop() - self._dot(change, direction) / curvature
            direction += weight * move
        return direction

    def _dot(self, one: Tensor, other: Tensor) -> float:
        return self._sum(one.dot(other))

    def _sum(self, scalar: Tensor) -> float:
        dist.all_reduce(scalar, group=self._servers)
        return float(scalar)
