"""A noisy quadratic: its optimum is known, and so is what every step does.

    f(x) = mean over samples n of  1/2 Σ h (x - a_n)²,  with curvatures h from 0.01 to 1

The loss is what f has above its optimum, the mean of all a_n.
"""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from rehearsal.topologies.graphs.arrays import Floats, Integers

_PARAMETERS = 32
_SAMPLES = 4096


class Quadratic:
    """Squared distance to many points at once; see `Problem`."""

    name: ClassVar[str] = "quadratic"
    rate: ClassVar[float] = 1.0
    target: ClassVar[float] = 0.02

    def __init__(self, seed: int) -> None:
        """Draw the points that samples pull to."""
        rng = np.random.default_rng(seed)
        self.samples = _SAMPLES
        self.start: Floats = np.ones(_PARAMETERS)
        self._points = rng.standard_normal((_SAMPLES, _PARAMETERS))
        self.optimum: Floats = self._points.mean(axis=0)
        self._curvature = np.geomspace(0.01, 1.0, _PARAMETERS)

    def loss(self, parameters: Floats) -> float:
        """Loss above that of the optimum [1]."""
        away = parameters - self.optimum
        return float(self._curvature @ (away * away)) / 2

    def gradient(self, parameters: Floats, samples: Integers) -> Floats:
        """Gradient of the mean loss over some samples."""
        pulled: Floats = parameters - self._points[samples].mean(axis=-2)
        return self._curvature * pulled

    gradients = gradient  # of a `StackedProblem`
