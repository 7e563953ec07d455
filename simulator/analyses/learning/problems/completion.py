"""Matrix completion: a matrix of low rank, of which some noisy entries are known.

    f(L, R) = mean over known entries (i, j) of  1/2 (L_i · R_j - M_ij)²

A sample is an entry, and touches one row of L and one of R.
"""

from __future__ import annotations

from typing import ClassVar

import numpy as np

from rehearsal.topologies.graphs.arrays import Floats, Integers, sums

_ROWS, _RANK, _KNOWN = 60, 3, 2400  # rows, and as many columns
_NOISE = 0.1


class Completion:
    """Squared errors of a product of two factors; see `Problem`."""

    name: ClassVar[str] = "completion"
    rate: ClassVar[float] = 16.0
    target: ClassVar[float] = 0.02

    def __init__(self, seed: int) -> None:
        """Draw a matrix, and which entries are known."""
        rng = np.random.default_rng(seed)
        left, right = rng.standard_normal((2, _ROWS, _RANK))
        known = rng.choice(_ROWS * _ROWS, _KNOWN, replace=False)
        self.samples = _KNOWN
        self._row, self._column = np.divmod(known, _ROWS)
        self._value = (left @ right.T).ravel()[known]
        self._value += _NOISE * rng.standard_normal(_KNOWN)
        self.start: Floats = 0.5 * rng.standard_normal(2 * _ROWS * _RANK)

    def loss(self, parameters: Floats) -> float:
        """Mean loss over all known entries [1]."""
        left, right = parameters.reshape(2, _ROWS, _RANK)
        errors = (left[self._row] * right[self._column]).sum(axis=1) - self._value
        return float(errors @ errors) / 2 / _KNOWN

    def gradient(self, parameters: Floats, samples: Integers) -> Floats:
        """Gradient of the mean loss over some entries."""
        gradient: Floats = self.gradients(parameters[None], samples[None])[0]
        return gradient

    def gradients(self, parameters: Floats, samples: Integers) -> Floats:
        """`gradient` of each row; see `StackedProblem`."""
        first = 2 * _ROWS * np.arange(len(samples))[:, None]
        rows = first + np.stack([self._row[samples], _ROWS + self._column[samples]])
        places = _RANK * rows[..., None] + np.arange(_RANK)
        factors = parameters.take(places)  # the left ones, then the right ones
        errors = (factors[0] * factors[1]).sum(axis=-1) - self._value[samples]
        each = errors[..., None] / samples.shape[1] * factors[::-1]
        found = sums(places.ravel(), each.ravel(), parameters.size)
        return found.reshape(parameters.shape)
