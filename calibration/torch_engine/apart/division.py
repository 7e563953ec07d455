"""Which of all parameters, in a row, each server has.

Equal parts of the row; or each operator's on the server that has least so far, as they
are priced where variables stay whole; or, under Project Adam, pieces that lie together.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

import torch

from rehearsal.calibration.torch_engine.apart.pieces import pieces_of
from rehearsal.simulator.planning.plan import Plan

Run = tuple[int, int]
"""Where numbers that follow each other begin and end in the row."""


class Division(NamedTuple):
    """Parameters by their servers.

    Fields:
        held: runs of each server, in order.
    """

    held: tuple[tuple[Run, ...], ...]

    @property
    def sizes(self) -> tuple[int, ...]:
        """Parameters of each server [1]."""
        return tuple(sum(end - begin for begin, end in own) for own in self.held)

    def parts(self, row: torch.Tensor) -> list[torch.Tensor]:
        """What each server has of a row."""
        return [_joined(row, own) for own in self.held]

    def in_a_row(self, parts: torch.Tensor) -> torch.Tensor:
        """All numbers in their own order.

        Args:
            parts: of one server after the other.
        """
        runs = [run for own in self.held for run in own]
        if runs == sorted(runs):
            return parts
        row = torch.empty_like(parts)
        sizes = [end - begin for begin, end in runs]
        for (begin, end), part in zip(runs, parts.split(sizes), strict=True):
            row[begin:end] = part
        return row


def division_of(whole: Plan, servers: int) -> Division:
    """Division of a plan's parameters.

    Args:
        whole: plan of all workers.
        servers: in all [1].
    """
    keys, model = whole.synchronization, whole.build_model()
    if keys.whole_variables or keys.spec.servers_multiply:
        pieces = pieces_of(model, servers, is_whole=keys.whole_variables)
        return Division(tuple(_runs(piece[:2] for piece in own) for own in pieces))
    count = int(model.parameters)
    ends = [-(-count * server // servers) for server in range(servers + 1)]
    return Division(tuple((run,) for run in pairwise(ends)))


def _runs(pieces: Iterable[Run]) -> tuple[Run, ...]:
    """Pieces, those that follow each other as one."""
    found: list[Run] = []
    for begin, end in pieces:
        is_next = bool(found) and found[-1][1] == begin
        found.append((found.pop()[0] if is_next else begin, end))
    return tuple(found)


def _joined(row: torch.Tensor, runs: tuple[Run, ...]) -> torch.Tensor:
    """Some runs of a row; without a copy if they are one."""
    if len(runs) == 1:
        ((begin, end),) = runs
        return row[begin:end]
    return torch.cat([row[:0], *(row[begin:end] for begin, end in runs)])
