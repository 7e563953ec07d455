"""DiLoCo's outer optimizer: Nesterov momentum on the workers' mean parameter change.

    velocity = momentum · velocity + pseudo_gradient
    update = lr · (pseudo_gradient + momentum · velocity)

Source: Douillard et al., arXiv:2311.08105; equals torch's SGD with `nesterov=True`.
"""

from __future__ import annotations

from rehearsal.simulator.analyses.learning.training_task import Hyperparameters
from rehearsal.topologies.graphs.ragged_arrays import FloatArray


class OuterOptimizer:
    """SGD with Nesterov momentum for DiLoCo's outer steps."""

    def __init__(self, hyperparameters: Hyperparameters) -> None:
        """Start with an empty momentum buffer."""
        self._lr = hyperparameters.outer_rate
        self._momentum = hyperparameters.outer_momentum
        self._velocity: FloatArray | float = 0.0

    def __call__(self, pseudo_gradient: FloatArray) -> FloatArray:
        """Return the update to subtract from the outer parameters."""
        self._velocity = self._momentum * self._velocity + pseudo_gradient
        return self._lr * (pseudo_gradient + self._momentum * self._velocity)
