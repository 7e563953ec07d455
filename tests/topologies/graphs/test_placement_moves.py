"""The route lengths after all moves of a placement, against a sum for each move."""

import numpy as np
import pytest

from rehearsal.topologies.graphs.placement_moves import list_moves


@pytest.mark.parametrize("num_nodes", [2, 3, 4, 9, 16])
def test_lengths_equal_those_of_the_moved_placements(num_nodes):
    random = np.random.default_rng(num_nodes)
    distance = random.random((num_nodes, num_nodes))
    sender, receiver = np.nonzero(~np.eye(num_nodes, dtype=bool))
    amounts = random.random(len(sender))
    moves = list_moves(num_nodes)
    placements = moves.to_permutations(np.arange(len(moves.first)))

    assert placements.tolist() == np.unique(placements, axis=0).tolist()
    assert placements[-1].tolist() == [*reversed(range(num_nodes))]
    expected = distance[placements[:, sender], placements[:, receiver]] @ amounts
    assert moves.sum_lengths(distance, sender, receiver, amounts) == pytest.approx(expected)
