"""Layer-wise parameter averaging that overlaps with the forward and backward passes.

When a layer's last gradient is ready, the optimizer steps that layer and its all-reduce starts. The
next forward pass waits for it on reaching the layer.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import nn

from rehearsal.calibration.backend.async_training.local_sgd import PeriodicAverager
from rehearsal.calibration.backend.async_training.optimizer_state import (
    OptimizersWithParameters,
)
from rehearsal.calibration.backend.parallelism.ddp import ReplicaGroup
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection


class LayerwiseAverager:
    """Averages each layer's parameters across workers as soon as that layer is updated."""

    def __init__(
        self,
        sync: SynchronizationSection,
        layers: Sequence[nn.Module],
        group: ReplicaGroup,
        optimizer: torch.optim.Optimizer,
        num_microbatches: int,
    ) -> None:
        self._period = sync.period
        self._num_microbatches = num_microbatches
        self._optimizer = optimizer
        (hyperparameters,) = optimizer.param_groups
        every_step_sync = sync.model_copy(update={"period": 1, "fragments": 1})
        self._param_groups: list[dict[str, Any]] = []
        self._averagers: list[PeriodicAverager] = []
        self._sync_steps: list[int] = []
        # A tied parameter belongs to the first layer that uses it.
        assigned_parameters: set[nn.Parameter] = set()
        for layer in layers:
            slowdown_parameters = [
                parameter
                for parameter in layer.parameters()
                if parameter not in assigned_parameters
            ]
            if not slowdown_parameters:
                continue
            assigned_parameters.update(slowdown_parameters)
            layer_index = len(self._averagers)
            fragment = layer_index % sync.fragments
            self._sync_steps.append(max(sync.period * (fragment + 1) // sync.fragments, 1))
            self._param_groups.append({**hyperparameters, "params": slowdown_parameters})
            self._averagers.append(PeriodicAverager(every_step_sync, slowdown_parameters, group))
            layer.register_forward_pre_hook(partial(self._forward_pre_hook, layer_index))
            on_grad_ready = partial(self._on_grad_ready, layer_index)
            for parameter in slowdown_parameters:
                parameter.register_post_accumulate_grad_hook(on_grad_ready)
        optimizer.param_groups = list(self._param_groups)
        self._missing_grads = self._expected_grad_counts()
        self._step_in_period = 1  # 1-based

    def __call__(self, steps: int) -> None:
        """Start averaging the layers that got no gradients, and reset for the next step."""
        for layer_index, num_missing in enumerate(self._missing_grads):
            if num_missing and self._sync_steps[layer_index] == self._step_in_period:
                self._averagers[layer_index].start_all()
        self._optimizer.param_groups = list(self._param_groups)
        self._missing_grads = self._expected_grad_counts()
        self._step_in_period = steps % self._period + 1

    @property
    def outer_optimizers(self) -> OptimizersWithParameters:
        """Each layer's outer (DiLoCo-style) optimizer, with the global weights it updates."""
        return [entry for averager in self._averagers for entry in averager.outer_optimizers]

    def wait_pending(self) -> None:
        """Wait for the all-reduces in flight."""
        for averager in self._averagers:
            averager.wait_pending()

    def close(self) -> None:
        """Apply the averaged weights still in flight, as the next forward pass would."""
        for averager in self._averagers:
            averager.apply_pending()

    def _expected_grad_counts(self) -> list[int]:
        return [self._num_microbatches * len(group["params"]) for group in self._param_groups]

    def _forward_pre_hook(self, layer_index: int, *_: Any) -> None:
        self._averagers[layer_index].apply_pending()

    def _on_grad_ready(self, layer_index: int, _: torch.Tensor) -> None:
        """After a layer's last gradient, update the layer and start averaging it, if it is due."""
        self._missing_grads[layer_index] -= 1
        is_due = self._sync_steps[layer_index] == self._step_in_period
        if self._missing_grads[layer_index] or not is_due:
            return
        remaining_groups = self._optimizer.param_groups
        # Step only this layer, and exclude it from the step at the end of the pass.
        self._optimizer.param_groups = [self._param_groups[layer_index]]
        self._optimizer.step()
        self._optimizer.param_groups = [
            group for group in remaining_groups if group is not self._param_groups[layer_index]
        ]
        self._averagers[layer_index].start_all()
