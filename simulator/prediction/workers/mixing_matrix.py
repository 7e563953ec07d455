"""The second eigenvalue of a gossip graph's mixing matrix, also for large graphs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

_AdjacencyList = Sequence[Sequence[int]]
_WeightFunction = Callable[[int, int], float]
_MAX_DENSE_WORKERS = 256  # for a full eigendecomposition
_MAX_RESTARTS = 1000  # of the Lanczos iteration


def second_eigenvalue(graph: _AdjacencyList, weight: _WeightFunction) -> float:
    """Return the second largest |eigenvalue| of a row-stochastic mixing matrix.

    Args:
        graph: Neighbours of each worker.
        weight: Returns the weight of a neighbour in a worker's average.
    """
    num_workers = len(graph)
    if num_workers > _MAX_DENSE_WORKERS:
        if _is_circulant(graph):
            return _circulant_second_eigenvalue(graph, weight, 0)
        rim = [[neighbor - 1 for neighbor in neighbors if neighbor] for neighbors in graph[1:]]
        if len(graph[0]) == sum(0 in peers for peers in graph) == len(rim) and _is_circulant(rim):
            # Modes that sum to 0 over a wheel's rim leave its hub alone. The other two
            # have the eigenvalues 1 and 0.
            return _circulant_second_eigenvalue(graph, weight, 1)
    edges = [(worker, neighbor) for worker, neighbors in enumerate(graph) for neighbor in neighbors]
    worker_indices, neighbor_indices = np.array(edges).T
    weights = np.array([weight(*edge) for edge in edges])
    diagonal = np.arange(num_workers)
    values = np.append(weights, 1 - np.bincount(worker_indices, weights, num_workers))
    indices = np.append(worker_indices, diagonal), np.append(neighbor_indices, diagonal)
    if num_workers <= _MAX_DENSE_WORKERS:
        dense = np.zeros((num_workers, num_workers))
        dense[indices] = values
        return float(np.sort(abs(np.linalg.eigvals(dense)))[-2])
    from scipy.sparse import csr_array  # noqa: PLC0415 - SciPy is heavy
    from scipy.sparse.linalg import ArpackNoConvergence, eigs, eigsh  # noqa: PLC0415

    # A fixed start vector makes the iterative solver deterministic.
    matrix = csr_array((values, indices))
    start = np.random.default_rng(0).random(num_workers)
    solver = eigs if (matrix != matrix.T).nnz else eigsh
    solve = partial(solver, matrix, 2, v0=start, tol=1e-7, return_eigenvectors=False)
    try:
        largest = solve(maxiter=_MAX_RESTARTS)
    except ArpackNoConvergence:
        # Long, thin graphs have many eigenvalues near 1, but sparse factors for shift-invert.
        largest = solve(sigma=1 + 1e-9)
    return float(abs(largest).min())


def _is_circulant(graph: _AdjacencyList) -> bool:
    """Return whether every worker has its neighbours at the same offsets."""
    num_workers = len(graph)
    offsets = set(graph[0])
    return all(
        {(neighbor - worker) % num_workers for neighbor in neighbors} == offsets
        for worker, neighbors in enumerate(graph)
    )


def _circulant_second_eigenvalue(
    graph: _AdjacencyList, weight: _WeightFunction, first_worker: int
) -> float:
    """Return the second largest |eigenvalue| of the circulant block from `first_worker` on.

    The eigenvalues of a circulant matrix are the DFT of its first row.
    """
    first_matrix_row = np.zeros(len(graph))
    neighbors = list(graph[first_worker])
    first_matrix_row[neighbors] = [weight(first_worker, neighbor) for neighbor in neighbors]
    first_matrix_row[first_worker] = 1 - first_matrix_row.sum()
    return float(abs(np.fft.fft(first_matrix_row[first_worker:])[1:]).max())
