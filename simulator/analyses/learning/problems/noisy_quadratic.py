"""A quadratic loss between the parameters x and one random point a_n per sample.

    f(x) = mean over samples n of  1/2 Σ h (x - a_n)²,  with curvatures h from 0.01 to 1

The optimum is the mean of all a_n. The reported loss is f(x) minus its minimum.
"""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray

_NUM_PARAMETERS = 32
_NUM_SAMPLES = 4096


class Quadratic:
    """Mean squared distance to random points; implements `Problem`."""

    name: ClassVar[str] = "quadratic"
    rate: ClassVar[float] = 1.0
    target: ClassVar[float] = 0.02

    def __init__(self, seed: int) -> None:
        """Draw one random point per sample."""
        rng = np.random.default_rng(seed)
        self.samples = _NUM_SAMPLES
        self.start: FloatArray = np.ones(_NUM_PARAMETERS)
        self._points = rng.standard_normal((_NUM_SAMPLES, _NUM_PARAMETERS))
        self.optimum: FloatArray = self._points.mean(axis=0)
        self._curvature = np.geomspace(0.01, 1.0, _NUM_PARAMETERS)

    def loss(self, parameters: FloatArray) -> float:
        """Return the excess loss over the optimum."""
        offset = parameters - self.optimum
        return float(self._curvature @ (offset * offset)) / 2

    def gradient(self, parameters: FloatArray, samples: IntArray) -> FloatArray:
        """Return the gradient of the mean loss over `samples`."""
        offset: FloatArray = parameters - self._points[samples].mean(axis=-2)
        return self._curvature * offset

    gradients = gradient  # implements `StackedProblem`
