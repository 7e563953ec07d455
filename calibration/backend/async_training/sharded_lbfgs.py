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

_MIN_CURVATURE = 1e-10  # pairs below this are skipped, as in torch


class ShardedLbfgs(torch.optim.LBFGS):
    """The optimizer of one server's shard; all servers must step together."""

    def __init__(
        self, shard: nn.Parameter, server_group: dist.ProcessGroup, **lbfgs_kwargs: Any
    ) -> None:
        """Start with an empty history; `lbfgs_kwargs` are those of torch's L-BFGS."""
        super().__init__([shard], **lbfgs_kwargs)
        self._shard = shard
        self._server_group = server_group
        self._history: deque[tuple[Tensor, Tensor, float]] = deque(
            maxlen=self.defaults["history_size"]
        )
        self._last_step_and_grad: tuple[Tensor, Tensor] | None = None
        self._hessian_scale = 1.0

    @override
    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> Any:
        """Move along the quasi-Newton direction of the shard's gradient."""
        assert self._shard.grad is not None, "the server sets it before each step"
        gradient = self._shard.grad.float()
        lr = self.defaults["lr"]
        if self._last_step_and_grad is None:
            # Torch's first step is scaled by the gradient's L1 norm.
            lr /= max(self._all_reduce_scalar(gradient.abs().sum()), 1.0)
        else:
            last_step, last_gradient = self._last_step_and_grad
            self._update_history(last_step, gradient - last_gradient)
        direction = self._compute_direction(gradient)
        self._last_step_and_grad = lr * direction, gradient.clone()
        if self._global_dot(gradient, direction) <= -self.defaults["tolerance_change"]:
            self._shard += self._last_step_and_grad[0]

    def _update_history(self, param_delta: Tensor, grad_delta: Tensor) -> None:
        curvature = self._global_dot(param_delta, grad_delta)
        if curvature > _MIN_CURVATURE:
            self._history.append((param_delta, grad_delta, curvature))
            self._hessian_scale = curvature / self._global_dot(grad_delta, grad_delta)

    def _compute_direction(self, gradient: Tensor) -> Tensor:
        """Compute the search direction by the two-loop recursion."""
        direction = -gradient
        alphas = []
        for param_delta, grad_delta, curvature in reversed(self._history):
            alphas.append(self._global_dot(param_delta, direction) / curvature)
            direction -= alphas[-1] * grad_delta
        direction *= self._hessian_scale
        for param_delta, grad_delta, curvature in self._history:
            coefficient = alphas.pop() - self._global_dot(grad_delta, direction) / curvature
            direction += coefficient * param_delta
        return direction

    def _global_dot(self, x: Tensor, y: Tensor) -> float:
        return self._all_reduce_scalar(x.dot(y))

    def _all_reduce_scalar(self, scalar: Tensor) -> float:
        dist.all_reduce(scalar, group=self._server_group)
        return float(scalar)
