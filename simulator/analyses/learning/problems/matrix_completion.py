"""Fit low-rank factors L and R to noisy observed entries of a matrix M.

    f(L, R) = mean over observed entries (i, j) of  1/2 (L_i · R_j - M_ij)²

A sample is one entry. It touches one row of L and one row of R.
"""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray, segment_sum

_NUM_ROWS = 60  # the matrix is square
_RANK = 3
_NUM_OBSERVED = 2400
_NOISE_STD = 0.1


class MatrixCompletion:
    """Squared error of a rank-3 factorization; implements `Problem`."""

    name: ClassVar[str] = "completion"
    rate: ClassVar[float] = 16.0
    target: ClassVar[float] = 0.02

    def __init__(self, seed: int) -> None:
        """Draw a random matrix and its observed entries."""
        rng = np.random.default_rng(seed)
        left, right = rng.standard_normal((2, _NUM_ROWS, _RANK))
        observed = rng.choice(_NUM_ROWS * _NUM_ROWS, _NUM_OBSERVED, replace=False)
        self.samples = _NUM_OBSERVED
        self._row, self._column = np.divmod(observed, _NUM_ROWS)
        self._value = (left @ right.T).ravel()[observed]
        self._value += _NOISE_STD * rng.standard_normal(_NUM_OBSERVED)
        self.start: FloatArray = 0.5 * rng.standard_normal(2 * _NUM_ROWS * _RANK)

    def loss(self, parameters: FloatArray) -> float:
        """Return the mean loss over all observed entries."""
        left, right = parameters.reshape(2, _NUM_ROWS, _RANK)
        errors = (left[self._row] * right[self._column]).sum(axis=1) - self._value
        return float(errors @ errors) / 2 / _NUM_OBSERVED

    def gradient(self, parameters: FloatArray, samples: IntArray) -> FloatArray:
        """Return the gradient of the mean loss over `samples`."""
        gradient: FloatArray = self.gradients(parameters[None], samples[None])[0]
        return gradient

    def gradients(self, parameters: FloatArray, samples: IntArray) -> FloatArray:
        """Return one gradient per row of `parameters` and `samples`, in one batched call."""
        row_offsets = 2 * _NUM_ROWS * np.arange(len(samples))[:, None]
        factor_rows = row_offsets + np.stack(
            [self._row[samples], _NUM_ROWS + self._column[samples]]
        )
        flat_indices = _RANK * factor_rows[..., None] + np.arange(_RANK)
        factors = parameters.take(flat_indices)  # left factors, then right factors
        errors = (factors[0] * factors[1]).sum(axis=-1) - self._value[samples]
        # The gradient for each factor is the error times the other factor, hence the reversal.
        sample_gradients = errors[..., None] / samples.shape[1] * factors[::-1]
        summed = segment_sum(flat_indices.ravel(), sample_gradients.ravel(), parameters.size)
        return summed.reshape(parameters.shape)
