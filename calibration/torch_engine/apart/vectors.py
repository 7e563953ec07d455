"""Project Adam's machines for real; `prediction/runs/schemes/project_adam.py` has them.

Of a matrix they push its inputs and the errors behind it; see `pieces`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import nn

from rehearsal.calibration.modules.products import Matrix
from rehearsal.calibration.torch_engine.apart.client import Client
from rehearsal.calibration.torch_engine.apart.exchange import write
from rehearsal.calibration.torch_engine.apart.pieces import Piece, pieces_of
from rehearsal.calibration.torch_engine.apart.served import gradients_of
from rehearsal.calibration.torch_engine.parameter_servers.processes import places_of
from rehearsal.simulator.planning.plan import Plan


class Vectors:
    """A machine's pushes of some steps, beside the next ones; see `Exchange`."""

    def __init__(self, whole: Plan, network: nn.Module, client: Client) -> None:
        """Begin to note inputs and errors.

        Args:
            whole: plan of all machines.
            network: of this one.
            client: of the servers.
        """
        self._every, self._client = whole.synchronization.n_push, client
        self._parameters = list(network.parameters())
        model, servers = whole.build_model(), places_of(whole).hosts
        is_whole = whole.synchronization.whole_variables
        self._pieces = pieces_of(model, servers, is_whole=is_whole)
        self._sum = torch.zeros(int(model.parameters))
        self._seen: dict[int, list[torch.Tensor]] = {
            piece.begin: []
            for piece in sorted(chain(*self._pieces), key=lambda piece: piece.begin)
            if piece.matrix is not None
        }
        matrices = [each for each in network.modules() if isinstance(each, Matrix)]
        for seen, module in zip(self._seen.values(), matrices, strict=True):
            module.register_forward_hook(partial(_note, seen))
        self._is_pulling = False

    def __call__(self, steps: int) -> None:
        """Take the parameters asked for last, and push what has been seen since."""
        self._sum += gradients_of(self._parameters).cpu()
        if steps % self._every:
            return
        if self._is_pulling:
            write(self._parameters, self._client.pulled().to(self._sum))
        parts = [torch.cat([*self._numbers(own)]) for own in self._pieces]
        self._client.push_parts(parts)
        self._client.begin_to_pull(self._sum)
        self._is_pulling = True
        self._sum.zero_()
        for seen in self._seen.values():
            seen.clear()

    def _numbers(self, pieces: Sequence[Piece]) -> Iterator[torch.Tensor]:
        """What a server gets: inputs and errors of matrices, sums of the others."""
        yield self._sum[:0]
        for begin, end, matrix in pieces:
            if matrix is None:
                yield self._client.gathered(self._sum[begin:end]).mean(0)
                continue
            inputs, errors = (
                self._client.gathered(torch.cat([each.flatten().cpu() for each in own]))
                for own in (self._seen[begin][::2], self._seen[begin][1::2])
            )
            yield from (inputs.flatten(), errors.flatten() / len(errors))


def _note(seen: list[torch.Tensor], _: Any, inputs: Any, output: torch.Tensor) -> None:
    """Note the input of a matrix now, and its error when that is known."""
    if output.requires_grad:
        output.register_hook(lambda error: seen.extend((inputs[0].detach(), error)))
