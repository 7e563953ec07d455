"""Build the plan's torch optimizer, with the fixed learning rates of real runs."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn
from typing_extensions import override

from rehearsal.calibration.backend.training.mixed_precision import (
    LossScaler,
    MixedPrecisionOptimizer,
)
from rehearsal.calibration.backend.training.muon import MuonWithAdam
from rehearsal.simulator.planning.precision.dtype_sizes import is_mixed_precision
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan

_LEARNING_RATE = 0.05  # small enough to keep a few steps of any small model stable

OptimizerClassAndKwargs = tuple[Callable[..., torch.optim.Optimizer], dict[str, Any]]


def make_optimizer(
    plan: ResolvedPlan,
    parameters: list[nn.Parameter],
    loss_scaler: LossScaler | None = None,
) -> torch.optim.Optimizer:
    """Build the plan's optimizer for `parameters`."""
    optimizer_class, optimizer_kwargs = get_optimizer_class_and_kwargs(plan, loss_scaler)
    return optimizer_class(_group_by_tensor_type(parameters), **optimizer_kwargs)


def _group_by_tensor_type(parameters: list[nn.Parameter]) -> list[dict[str, Any]]:
    """Make one parameter group per tensor type; CUDA's foreach kernels need that."""
    groups: dict[type, list[nn.Parameter]] = {}
    for parameter in parameters:
        groups.setdefault(type(parameter), []).append(parameter)
    return [{"params": group} for group in groups.values()]


def get_optimizer_class_and_kwargs(
    plan: ResolvedPlan, loss_scaler: LossScaler | None = None
) -> OptimizerClassAndKwargs:
    """Return the optimizer's class and kwargs, wrapped for mixed precision if needed."""
    optimizer_class, optimizer_kwargs = _base_optimizer_class_and_kwargs(plan)
    if loss_scaler is None and not is_mixed_precision(plan.param_precision):
        return optimizer_class, optimizer_kwargs
    has_masters = plan.training.master_weights
    return partial(
        MixedPrecisionOptimizer, optimizer_class, loss_scaler, has_masters=has_masters
    ), optimizer_kwargs


def _base_optimizer_class_and_kwargs(plan: ResolvedPlan) -> OptimizerClassAndKwargs:
    match plan.training.optimizer:
        case "adam" | "muon":
            # Fused Adam makes one pass over memory and has no temporaries, as predicted.
            implementation = "foreach" if plan.training.foreach else "fused"
            optimizer_class = (
                MuonWithAdam if plan.training.optimizer == "muon" else torch.optim.Adam
            )
            return optimizer_class, {"lr": _LEARNING_RATE / 10, implementation: True}
        case "adagrad":
            return torch.optim.Adagrad, {"lr": _LEARNING_RATE / 10}
        case "momentum":
            return torch.optim.SGD, {"lr": _LEARNING_RATE, "momentum": 0.9}
        case "sgd":
            return torch.optim.SGD, {"lr": _LEARNING_RATE}
        case "lbfgs":
            history = plan.training.history
            optimizer_kwargs = {"lr": _LEARNING_RATE, "max_iter": 1, "history_size": history}
            return ClosureFreeLbfgs, optimizer_kwargs
        case unsupported:
            raise AssertionError(f"{unsupported} is rejected by `check_runnable`")


class ClosureFreeLbfgs(torch.optim.LBFGS):
    """L-BFGS that steps on the existing gradients and ignores the loss."""

    @override
    def step(self, closure: Callable[[], float] | None = None) -> Any:
        """Take one L-BFGS step; without a `closure`, use the gradients already computed."""
        return super().step(closure or (lambda: 0.0))
