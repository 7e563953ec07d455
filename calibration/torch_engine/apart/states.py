"""States of optimizers as numbers in a row, in the order of what they move.

So they are the same whether one optimizer moves whole parameters, or several servers
have a part of them each. L-BFGS keeps another kind of state, which is left out.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn

from rehearsal.calibration.torch_engine.apart.division import Division
from rehearsal.calibration.torch_engine.mixed_precision import innermost, master_of

Rows = dict[str, np.ndarray[Any, Any]]
"""States by their names in torch."""

Moved = Sequence[tuple[torch.optim.Optimizer, Sequence[nn.Parameter]]]
"""Optimizers, with what each moves, in order."""

_COUNT = "step"  # steps done, the same for all parameters


def read_states(moved: Moved) -> Rows:
    """States of all that is moved; those that torch has not made yet are zeros."""
    found = [
        (parameter, optimizer.state.get(parameter, {}))
        for optimizer, parameters in moved
        for parameter in parameters
        if not isinstance(innermost(optimizer), torch.optim.LBFGS)
    ]
    names = {
        name
        for _, states in found
        for name, state in states.items()
        if isinstance(state, torch.Tensor)
    }
    rows = {}
    for name in sorted(names):
        parts = [
            states.get(name, torch.zeros_like(parameter)).detach().float().flatten()
            for parameter, states in found
        ]
        row = torch.cat(parts).cpu().numpy()
        rows[name] = row.max() if name == _COUNT else row
    return rows


@torch.no_grad()
def write_states(moved: Moved, rows: Mapping[str, np.ndarray[Any, Any]]) -> None:
    """Let optimizers go on from states of all that they move."""
    places = [(optimizer, each) for optimizer, own in moved for each in own]
    for name, row in rows.items():
        numbers = torch.tensor(row)
        if name == _COUNT:
            for optimizer, parameter in places:
                optimizer.state[parameter][name] = numbers.clone()
            continue
        parts = numbers.split([parameter.numel() for _, parameter in places])
        for (optimizer, parameter), part in zip(places, parts, strict=True):
            own = part.to(master_of(optimizer, parameter)).view_as(parameter)
            optimizer.state[parameter][name] = own.clone()


def joined(parts: Sequence[Rows], division: Division) -> Rows:
    """States of all parameters; none where a part has none yet.

    Args:
        parts: states of each server's part.
        division: of the parameters among servers.
    """
    names = set.intersection(*(set(part) for part in parts))
    return {
        name: np.max([part[name] for part in parts])
        if name == _COUNT
        else division.in_a_row(torch.cat([torch.from_numpy(part[name]) for part in parts])).numpy()
        for name in sorted(names)
    }


def part_of(rows: Rows, division: Division, number: int) -> Rows:
    """States of one part of the parameters.

    Args:
        rows: of all.
        division: of the parameters among servers.
        number: of the part.
    """
    return {
        name: row if name == _COUNT else division.parts(torch.from_numpy(row))[number].numpy()
        for name, row in rows.items()
    }
