"""Sparse logistic regression: a sample has few of many features, as a text has words.

    f(w) = mean of log(1 + exp(-y x·w)) + 1/2 λ |w|²

Feature k is about k times as rare as the first one, and labels are noisy.
"""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from rehearsal.topologies.graphs.arrays import Floats, Integers, sums

_FEATURES, _SAMPLES, _PRESENT = 1000, 4096, 20
_DECAY = 1e-4  # λ


class Logistic:
    """Logistic loss of a linear classifier; see `Problem`."""

    name: ClassVar[str] = "logistic"
    rate: ClassVar[float] = 1.0
    target: ClassVar[float] = 0.4

    def __init__(self, seed: int) -> None:
        """Draw samples, and labels from true weights."""
        rng = np.random.default_rng(seed)
        frequency = 1 / np.arange(1.0, _FEATURES + 1)
        self.samples = _SAMPLES
        self.start: Floats = np.zeros(_FEATURES)
        self._features = rng.choice(_FEATURES, (_SAMPLES, _PRESENT), p=frequency / frequency.sum())
        true = rng.standard_normal(_FEATURES)
        right = 1 / (1 + np.exp(-true[self._features].sum(axis=1)))
        self._labels = np.where(rng.random(_SAMPLES) < right, 1.0, -1.0)

    def loss(self, parameters: Floats) -> float:
        """Mean loss over all samples [1]."""
        margins = self._labels * parameters[self._features].sum(axis=1)
        decay = _DECAY / 2 * float(parameters @ parameters)
        return float(np.logaddexp(0, -margins).mean()) + decay

    def gradient(self, parameters: Floats, samples: Integers) -> Floats:
        """Gradient of the mean loss over some samples."""
        gradient: Floats = self.gradients(parameters[None], samples[None])[0]
        return gradient

    def gradients(self, parameters: Floats, samples: Integers) -> Floats:
        """`gradient` of each row; see `StackedProblem`."""
        first = _FEATURES * np.arange(len(samples))[:, None, None]
        features, labels = first + self._features[samples], self._labels[samples]
        margins = labels * parameters.take(features).sum(axis=-1)
        errors = -labels / (1 + np.exp(margins)) / samples.shape[1]
        found = sums(features.ravel(), np.repeat(errors, _PRESENT), parameters.size)
        return found.reshape(parameters.shape) + _DECAY * parameters
