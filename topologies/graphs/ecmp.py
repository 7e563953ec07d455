"""The ECMP hash with which a switch picks one of several equal-cost next hops."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from rehearsal.topologies.graphs.ragged_arrays import IntArray


def ecmp_index(num_next_hops: int | IntArray, hash_inputs: tuple[int | IntArray, ...]) -> IntArray:
    """Return the index of the next hop that each flow takes.

    Args:
        num_next_hops: Choices per flow, or one count for all flows.
        hash_inputs: The seed, then each flow's sender, receiver and current node.
    """
    digest = np.zeros(np.broadcast(*hash_inputs).shape, np.uint64)
    for hash_input in hash_inputs:
        digest = _splitmix64(digest + np.asarray(hash_input).astype(np.uint64))
    return (digest % np.asarray(num_next_hops, np.uint64)).astype(np.int64)


def _splitmix64(value: NDArray[np.uint64]) -> NDArray[np.uint64]:
    # The sums and products are meant to wrap around modulo 2^64.
    value = value + np.uint64(0x9E3779B97F4A7C15)
    value = (value ^ (value >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    value = (value ^ (value >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return value ^ (value >> np.uint64(31))
