"""The outer step of DiLoCo: Nesterov's, along the mean change of workers' parameters.

    v = μ v + Δ;  x = x - rate · (Δ + μ v)

Source: Douillard et al., arXiv:2311.08105, as torch's SGD with `nesterov=True` does it.
"""

from __future__ import annotations

from rehearsal.simulator.analyses.learning.task import Hyperparameters
from rehearsal.topologies.graphs.arrays import Floats


class OuterStep:
    """Outer steps of some parameters, with their velocity."""

    def __init__(self, others: Hyperparameters) -> None:
        """Begin at rest."""
        self._rate, self._momentum = others.outer_rate, others.outer_momentum
        self._velocity: Floats | float = 0.0

    def __call__(self, change: Floats) -> Floats:
        """What the mean change takes off the outer parameters."""
        self._velocity = self._momentum * self._velocity + change
        return self._rate * (change + self._momentum * self._velocity)
