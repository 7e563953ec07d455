"""The interface of a small training problem: its loss, gradient and defaults."""

from __future__ import annotations

from typing import Protocol, runtime_checkable

from rehearsal.topologies.graphs.ragged_arrays import FloatArray, IntArray


class Problem(Protocol):
    """A loss function that is a mean over the samples of a dataset.

    Fields:
        samples: Size of the dataset.
        start: Initial parameters.
    """

    samples: int
    start: FloatArray

    @property
    def name(self) -> str:
        """The name shown in tables and plots."""

    @property
    def rate(self) -> float:
        """Default SGD learning rate, near the highest stable one for full batches."""

    @property
    def target(self) -> float:
        """Default target loss."""

    def loss(self, parameters: FloatArray) -> float:
        """Return the loss over the full dataset."""

    def gradient(self, parameters: FloatArray, samples: IntArray) -> FloatArray:
        """Return the gradient of the mean loss over the given sample indices."""


@runtime_checkable
class StackedProblem(Protocol):
    """A problem that can also compute many gradients in one call."""

    def gradients(self, parameters: FloatArray, samples: IntArray) -> FloatArray:
        """Return `Problem.gradient` for each row of `parameters` and `samples`."""
