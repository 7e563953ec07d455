"""Sparse logistic regression with weights w, features x and noisy labels y = ±1.

    f(w) = mean of log(1 + exp(-y x·w)) + 1/2 weight_decay |w|²

Like words in a text, feature k occurs with a frequency proportional to 1 / k.
"""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray, segment_sum

_NUM_FEATURES = 1000
_NUM_SAMPLES = 4096
_FEATURES_PER_SAMPLE = 20
_WEIGHT_DECAY = 1e-4  # λ


class LogisticRegression:
    """Logistic loss of a linear classifier; implements `Problem`."""

    name: ClassVar[str] = "logistic"
    rate: ClassVar[float] = 1.0
    target: ClassVar[float] = 0.4

    def __init__(self, seed: int) -> None:
        """Draw the samples, and label them with random true weights."""
        rng = np.random.default_rng(seed)
        frequency = 1 / np.arange(1.0, _NUM_FEATURES + 1)
        self.samples = _NUM_SAMPLES
        self.start: FloatArray = np.zeros(_NUM_FEATURES)
        self._features = rng.choice(
            _NUM_FEATURES, (_NUM_SAMPLES, _FEATURES_PER_SAMPLE), p=frequency / frequency.sum()
        )
        true_weights = rng.standard_normal(_NUM_FEATURES)
        positive_prob = 1 / (1 + np.exp(-true_weights[self._features].sum(axis=1)))
        self._labels = np.where(rng.random(_NUM_SAMPLES) < positive_prob, 1.0, -1.0)

    def loss(self, parameters: FloatArray) -> float:
        """Return the mean loss over all samples."""
        margins = self._labels * parameters[self._features].sum(axis=1)
        decay = _WEIGHT_DECAY / 2 * float(parameters @ parameters)
        return float(np.logaddexp(0, -margins).mean()) + decay

    def gradient(self, parameters: FloatArray, samples: IntArray) -> FloatArray:
        """Return the gradient of the mean loss over `samples`."""
        gradient: FloatArray = self.gradients(parameters[None], samples[None])[0]
        return gradient

    def gradients(self, parameters: FloatArray, samples: IntArray) -> FloatArray:
        """Return one gradient per row of `parameters` and `samples`, in one batched call."""
        row_offsets = _NUM_FEATURES * np.arange(len(samples))[:, None, None]
        features = row_offsets + self._features[samples]
        labels = self._labels[samples]
        margins = labels * parameters.take(features).sum(axis=-1)
        errors = -labels / (1 + np.exp(margins)) / samples.shape[1]
        summed = segment_sum(
            features.ravel(), np.repeat(errors, _FEATURES_PER_SAMPLE), parameters.size
        )
        return summed.reshape(parameters.shape) + _WEIGHT_DECAY * parameters
