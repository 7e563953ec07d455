"""Means that cross the network layer by layer, while passes go on.

When the last gradient of a layer is there, the optimizer steps this layer, whose mean
then begins. It is waited for where the next forward pass comes to the layer.
`simulator/prediction/runs/pieces.py` has the order in which layers are due.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from rehearsal.calibration.torch_engine.apart.means import Means
from rehearsal.calibration.torch_engine.apart.states import Moved
from rehearsal.simulator.planning.tables.index import SynchronizationSection


class LayerMeans:
    """One worker's exchanges; see `Exchange`."""

    def __init__(
        self,
        keys: SynchronizationSection,
        layers: Sequence[nn.Module],
        group: dist.ProcessGroup,
        optimizer: torch.optim.Optimizer,
        passes: int,
    ) -> None:
        """Note what all workers begin with, and watch every layer.

        Args:
            keys: of the plan.
            layers: of this worker, the same as those of the others.
            group: of all workers.
            optimizer: that steps all layers.
            passes: backward passes of a step [1].
        """
        self._period, self._passes, self._optimizer = keys.period, passes, optimizer
        (settings,) = optimizer.param_groups
        always = keys.model_copy(update={"period": 1, "fragments": 1})
        self._groups: list[dict[str, Any]] = []
        self._means: list[Means] = []
        self._due: list[int] = []
        seen: set[nn.Parameter] = set()
        for layer in layers:
            own = [each for each in layer.parameters() if each not in seen]
            if not own:
                continue
            seen.update(own)
            number = len(self._means)
            fragment = number % keys.fragments
            self._due.append(max(keys.period * (fragment + 1) // keys.fragments, 1))
            self._groups.append({**settings, "params": own})
            self._means.append(Means(always, own, group))
            layer.register_forward_pre_hook(partial(self._await, number))
            for parameter in own:
                parameter.register_post_accumulate_grad_hook(partial(self._note, number))
        optimizer.param_groups = list(self._groups)
        self._left = self._gradients()
        self._place = 1  # of the step under way in its period

    def __call__(self, steps: int) -> None:
        """Begin the means of layers that had no gradient, and let all be stepped."""
        for number, left in enumerate(self._left):
            if left and self._due[number] == self._place:
                self._means[number].begin()
        self._optimizer.param_groups = list(self._groups)
        self._left = self._gradients()
        self._place = steps % self._period + 1

    @property
    def outer(self) -> Moved:
        """Optimizers of the outer steps, with what they move."""
        return [moved for mean in self._means for moved in mean.outer]

    def settle(self) -> None:
        """Wait for the means under way."""
        for mean in self._means:
            mean.settle()

    def close(self) -> None:
        """Take the means under way, as the next forward pass would."""
        for mean in self._means:
            mean.take()

    def _gradients(self) -> list[int]:
        """Gradients of a step that each layer waits for [1]."""
        return [self._passes * len(group["params"]) for group in self._groups]

    def _await(self, number: int, *_: Any) -> None:
        self._means[number].take()

    def _note(self, number: int, _: torch.Tensor) -> None:
        """Note a gradient; step a layer that is due with its last one."""
        self._left[number] -= 1
        if self._left[number] or self._due[number] != self._place:
            return
        others = self._optimizer.param_groups
        self._optimizer.param_groups = [self._groups[number]]
        self._optimizer.step()
        self._optimizer.param_groups = [
            group for group in others if group is not self._groups[number]
        ]
        self._means[number].begin()
