"""Mixed-precision training: fp32 master weights and dynamic loss scaling.

Source: Micikevicius et al., arXiv:1710.03740, sections 3.1 and 3.2. The scale is
adjusted as by `torch.amp.GradScaler`, which cannot be used here: it refuses fp16
gradients, and each rank would decide by itself whether to skip a step.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

_GROWTH_INTERVAL = 2000  # steps without overflow, as in GradScaler


@dataclass(slots=True)
class LossScaler:
    """Dynamic loss scaling, which keeps small fp16 gradients from underflowing.

    Fields:
        scale: Multiplier of the loss. It starts below GradScaler's 2^16, whose initial overflows
            would skip most steps of a short run.
        has_overflow: Whether this step's gradients are not finite on some rank.
    """

    scale: float = 2.0**12
    has_overflow: bool = False
    steps_since_change: int = 0

    def check_and_unscale(self, scaled_norm: float) -> float:
        """Flag an overflow if the global gradient norm is not finite; return the unscaled norm."""
        self.has_overflow = not math.isfinite(scaled_norm)
        return scaled_norm / self.scale

    def update(self) -> None:
        """Halve the loss scale after an overflow; double it after 2000 steps without one."""
        self.steps_since_change += 1
        if self.has_overflow or self.steps_since_change == _GROWTH_INTERVAL:
            self.scale *= 0.5 if self.has_overflow else 2.0
            self.steps_since_change = 0


class MixedPrecisionOptimizer(torch.optim.Optimizer):
    """An optimizer wrapper that unscales the gradients and updates the master weights.

    `param_groups` and `state` are keyed by the model's parameters, so the wrapper
    works wherever a plain optimizer does, including `ZeroRedundancyOptimizer`.

    Fields:
        master_weights: The tensor that `inner_optimizer` updates for each parameter.
        reload_changed_weights: Whether master weights take over parameter values that were
            overwritten between steps, as asynchronous schemes do.
    """

    def __init__(
        self,
        optimizer_class: Callable[..., torch.optim.Optimizer],
        loss_scaler: LossScaler | None,
        params: Iterable[Any],
        *,
        has_masters: bool,
        **optimizer_kwargs: Any,
    ) -> None:
        """Create the master weights and their optimizer.

        Args:
            has_masters: Whether 16-bit parameters get an fp32 copy.
        """
        super().__init__(params, optimizer_kwargs)
        self._loss_scaler = loss_scaler
        self.reload_changed_weights = False
        self.master_weights = {
            parameter: _make_master_weight(parameter, is_copied=has_masters)
            for group in self.param_groups
            for parameter in group["params"]
        }
        self.inner_optimizer = optimizer_class(self._master_param_groups(), **optimizer_kwargs)
        self.defaults = self.inner_optimizer.defaults
        for group, inner_group in zip(
            self.param_groups, self.inner_optimizer.param_groups, strict=True
        ):
            group.update(inner_group, params=group["params"])
        for parameter, master in self.master_weights.items():
            # Share the state dicts, so that lookups by parameter see the inner state.
            self.state[parameter] = self.inner_optimizer.state[master]

    @override
    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> Any:
        """Update the parameters, unless the gradients overflowed."""
        if self._loss_scaler is not None and self._loss_scaler.has_overflow:
            return None
        parameter_master_pairs = [
            (parameter, self.master_weights[parameter])
            for group in self.param_groups
            for parameter in group["params"]
            if parameter.grad is not None
        ]
        for parameter, master in parameter_master_pairs:
            master.grad = parameter.grad.to(master.dtype)
            if self._loss_scaler is not None:
                master.grad.div_(self._loss_scaler.scale)
            if self.reload_changed_weights:
                # Keep the extra precision of the elements that nobody has overwritten.
                is_unchanged = master.to(parameter.dtype) == parameter
                master.copy_(torch.where(is_unchanged, master, parameter))
        # Callers such as ZeRO edit `param_groups` between steps.
        self.inner_optimizer.param_groups = self._master_param_groups()
        loss = self.inner_optimizer.step(closure)
        for parameter, master in parameter_master_pairs:
            if master is not parameter:
                parameter.copy_(master)
                master.grad = None
        return loss

    def _master_param_groups(self) -> list[dict[str, Any]]:
        """Return `param_groups` with master weights in place of the parameters."""
        return [
            {**group, "params": [self.master_weights[parameter] for parameter in group["params"]]}
            for group in self.param_groups
        ]


def _make_master_weight(parameter: Tensor, *, is_copied: bool) -> Tensor:
    """Return a parameter's master weight: an fp32 copy if `is_copied`, else the same data."""
    needs_copy = is_copied and parameter.dtype != torch.float32
    if not needs_copy and parameter.grad_dtype == parameter.dtype:
        return parameter
    master = parameter.detach().float() if needs_copy else parameter.detach()
    vars(master).update(vars(parameter))  # Muon finds its matrices by their attributes
    return master


def set_grad_dtype(dtype: torch.dtype, parameters: Iterable[Tensor]) -> None:
    """Let gradients accumulate in `dtype` where it is wider than the parameter's."""
    for parameter in parameters:
        if dtype.itemsize > parameter.dtype.itemsize:
            parameter.grad_dtype = dtype


def get_master_weight(optimizer: torch.optim.Optimizer, parameter: Tensor) -> Tensor:
    """Return the tensor that `optimizer` updates for `parameter`."""
    is_mixed = isinstance(optimizer, MixedPrecisionOptimizer)
    return optimizer.master_weights[parameter] if is_mixed else parameter


def unwrap_optimizer(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Return the optimizer of the master weights, or `optimizer` if there is none."""
    return (
        optimizer.inner_optimizer if isinstance(optimizer, MixedPrecisionOptimizer) else optimizer
    )


def optimizer_tensors(optimizer: torch.optim.Optimizer) -> list[Any]:
    """Return an optimizer's local state and the tensors that it updates."""
    inner = unwrap_optimizer(optimizer)
    groups = (*optimizer.param_groups, *inner.param_groups)
    return [*inner.state.values(), *(group["params"] for group in groups)]
