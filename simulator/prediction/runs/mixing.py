"""The second eigenvalue of a gossip graph's mixing matrix, also for large graphs."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

_Graph = Sequence[Sequence[int]]
_Weight = Callable[[int, int], float]
_MOST_DENSE = 256  # workers whose matrix is decomposed in full


def second_eigenvalue(graph: _Graph, weight: _Weight) -> float:
    """Second largest |eigenvalue| of a mixing matrix whose rows sum to 1.

    Args:
        graph: neighbours of each worker; circulant or symmetric.
        weight: of a neighbour in a worker's mean [1].
    """
    count = len(graph)
    if count > _MOST_DENSE:
        if _is_circulant(graph):
            return _of_circulant(graph, weight, 0)
        rim = [[other - 1 for other in others if other] for others in graph[1:]]
        if len(graph[0]) == len(rim) and _is_circulant(rim):
            # Modes that sum to 0 over a wheel's rim leave its hub alone. The other two
            # have the eigenvalues 1 and 0.
            return _of_circulant(graph, weight, 1)
    links = [(one, other) for one, others in enumerate(graph) for other in others]
    rows, columns = np.array(links).T
    weights, each = np.array([weight(*link) for link in links]), np.arange(count)
    values = np.append(weights, 1 - np.bincount(rows, weights, count))
    places = np.append(rows, each), np.append(columns, each)
    if count <= _MOST_DENSE:
        dense = np.zeros((count, count))
        dense[places] = values
        return float(np.sort(abs(np.linalg.eigvals(dense)))[-2])
    from scipy.sparse import csr_array  # noqa: PLC0415 - SciPy is heavy
    from scipy.sparse.linalg import eigsh  # noqa: PLC0415 - same

    matrix, start = csr_array((values, places)), np.random.default_rng(0).random(count)
    largest = eigsh(matrix, 2, v0=start, tol=1e-5, return_eigenvectors=False)
    return float(abs(largest).min())


def _is_circulant(graph: _Graph) -> bool:
    """Whether every worker has its neighbours at the same offsets."""
    count, offsets = len(graph), set(graph[0])
    return all(
        {(other - worker) % count for other in others} == offsets
        for worker, others in enumerate(graph)
    )


def _of_circulant(graph: _Graph, weight: _Weight, first: int) -> float:
    """Largest |eigenvalue| of the non-constant modes of the workers from `first` on.

    The eigenvalues of a circulant matrix are the DFT of its first row.
    """
    row = np.zeros(len(graph))
    row[list(graph[first])] = [weight(first, other) for other in graph[first]]
    row[first] = 1 - row.sum()
    return float(abs(np.fft.fft(row[first:])[1:]).max())
