"""Gradients whose matrices come as vectors, which Project Adam's servers multiply.

Every operator is kept by one server, so that no vector is sent twice.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch

from rehearsal.models.model import Model
from rehearsal.models.operators import Linear
from rehearsal.simulator.pricing.servers import assigned, variables


class Piece(NamedTuple):
    """Parameters of an operator.

    Fields:
        begin, end: their places among all parameters.
        matrix: if they are those of one, with a bias or without.
    """

    begin: int
    end: int
    matrix: Linear | None


def pieces_of(model: Model, servers: int, *, is_whole: bool = False) -> list[list[Piece]]:
    """Pieces of a network by the server that keeps them, in order.

    Args:
        model: of the plan.
        servers: in all [1].
        is_whole: whether each piece goes to the server that has least so far; else
            those of a server lie together.
    """
    found: list[list[Piece]] = [[] for _ in range(servers)]
    owners = iter(assigned(variables(model), servers))
    begin = 0
    for operator in (each for layer in model.layers for each in layer.operators):
        end = begin + int(operator.parameters)
        if end > begin:
            middle = servers * (begin + end) // (2 * int(model.parameters))
            server = next(owners) if is_whole else middle
            matrix = operator if isinstance(operator, Linear) else None
            found[server].append(Piece(begin, end, matrix))
        begin = end
    return found


def formed(numbers: torch.Tensor, pieces: Sequence[Piece], rows: int) -> torch.Tensor:
    """Gradient of a server's parameters from what a machine has pushed.

    Args:
        numbers: inputs and errors of matrices, and gradients of the others.
        pieces: that the server keeps.
        rows: samples whose vectors these are [1].
    """
    found = [numbers[:0]]
    for begin, end, matrix in pieces:
        if matrix is None:
            own, numbers = numbers.tensor_split([end - begin])
            found.append(own)
            continue
        count = rows * int(matrix.rows)
        ends = count * int(matrix.inner), count * int(matrix.inner + matrix.columns)
        inputs, errors, numbers = numbers.tensor_split(ends)
        errors = errors.view(count, -1)
        found.append((errors.T @ inputs.view(count, -1)).flatten())
        if matrix.bias:
            found.append(errors.sum(0))
    return torch.cat(found)


def pushed_size(pieces: Sequence[Piece], rows: int) -> int:
    """Numbers that a machine pushes to a server; see `formed` [1]."""
    return sum(
        piece.end - piece.begin
        if piece.matrix is None
        else rows * int(piece.matrix.rows * (piece.matrix.inner + piece.matrix.columns))
        for piece in pieces
    )
