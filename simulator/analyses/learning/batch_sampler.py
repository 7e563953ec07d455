"""A deterministic sampler that assigns samples to each worker and step.

Every global batch is a fixed sequence of samples, and each worker takes a slice of it. Synchronous
workers therefore train exactly like one worker on the full batch.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from rehearsal.topologies.graphs.ragged_arrays import IntArray

# SplitMix64: Steele, Lea and Flood, Fast splittable pseudorandom number generators.
# Hashing a counter, unlike a stateful generator, lets steps be computed in any order.
_GOLDEN_GAMMA = np.uint64(0x9E3779B97F4A7C15)
_MIX_MULTIPLIER_1 = np.uint64(0xBF58476D1CE4E5B9)
_MIX_MULTIPLIER_2 = np.uint64(0x94D049BB133111EB)


class BatchSampler:
    """Draws the samples of global batches, with replacement."""

    def __init__(
        self, dataset_size: int, global_batch_size: int, num_slices: int, seed: int
    ) -> None:
        """Split each global batch into `num_slices` equal slices, rounding up."""
        self.local_batch_size = -(-global_batch_size // num_slices)
        self._dataset_size = np.uint64(dataset_size)
        self._batch_size = self.local_batch_size * num_slices
        self._offsets = np.arange(self.local_batch_size, dtype=np.uint64)
        self._seed = _splitmix64(np.array([seed], np.uint64))

    def sample(self, worker: int, step: int) -> IntArray:
        """Return the sample indices of one worker in one step; both count from 0."""
        return self._draw_indices(
            np.uint64(step * self._batch_size + worker * self.local_batch_size)
        )

    def sample_many(self, workers: Sequence[int], steps: Sequence[int]) -> IntArray:
        """Return one row of sample indices for each `(worker, step)` pair."""
        start = np.array(steps) * self._batch_size + np.array(workers) * self.local_batch_size
        return self._draw_indices(start.astype(np.uint64)[:, np.newaxis])

    def _draw_indices(self, start: np.uint64 | NDArray[np.uint64]) -> IntArray:
        indices = _splitmix64(self._seed + self._offsets + start) % self._dataset_size
        return indices.astype(np.int64)


def _splitmix64(counters: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Hash each counter to a pseudorandom number."""
    state = counters * _GOLDEN_GAMMA
    state = (state ^ (state >> np.uint64(30))) * _MIX_MULTIPLIER_1
    state = (state ^ (state >> np.uint64(27))) * _MIX_MULTIPLIER_2
    return state ^ (state >> np.uint64(31))
