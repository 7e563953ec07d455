"""Which device of a model-parallel worker exchanges which parameters.

Each shard has one owner in the worker, so the owners together hold the model exactly
once. Only owners talk to servers or to other workers. They then forward new values to
the devices with a copy: of a norm's gain under TP, or of a shard under DP.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from rehearsal.calibration.modules import build
from rehearsal.calibration.modules.initial import flat_indices, shard_of
from rehearsal.calibration.torch_engine.splits.step_end import local_of
from rehearsal.models.model import Model


class WorkerGroups(NamedTuple):
    """Process groups of one device of a model-parallel worker.

    Fields:
        control: the worker's devices, on Gloo.
        copies: the worker's devices, for parameters.
        across: the devices with the same shards in all workers.
    """

    control: dist.ProcessGroup
    copies: dist.ProcessGroup
    across: dist.ProcessGroup


def elements(parameter: Tensor, values: Tensor | None = None) -> Tensor:
    """This rank's shard of a parameter, or of its gradient, without padding."""
    local = local_of((parameter if values is None else values).detach())
    rows = shard_of(parameter)[1].rows
    return local if rows is None else local[: len(rows)]


class Owned(list[nn.Parameter]):
    """The parameters that this device owns.

    Fields:
        devices: of the worker [1].
        across: the owners of the same shards in all workers.
    """

    def __init__(
        self, parameters: Mapping[str, nn.Parameter], model: Model, groups: WorkerGroups
    ) -> None:
        """Agree on owners with the worker's other devices.

        Args:
            parameters: of this device, by their names in the whole model.
            model: the layer table.
            groups: of this device.
        """
        self._group, self.devices = groups.copies, groups.copies.size()
        self.across = groups.across
        starts, own = _starts(model), groups.copies.rank()
        local = {
            (starts[name], shard_of(each)[1], tuple(elements(each).shape)): each
            for name, each in parameters.items()
        }
        self._sent: list[list[nn.Parameter]] = [[] for _ in range(self.devices)]
        self._received: list[list[nn.Parameter]] = [[] for _ in range(self.devices)]
        holders = _holders(local, groups.control)
        self._has_copies = any(len(each) > 1 for each in holders.values())
        # A device may own nothing, but still takes part in every exchange.
        self._empty = elements(next(iter(local.values()))).new_empty(0)
        super().__init__([nn.Parameter(self._empty)])
        self._starts = [0]
        for number, (key, devices) in enumerate(holders.items()):
            owner = devices[number % len(devices)]
            if own == owner:
                self.append(local[key])
                self._starts.append(key[0])
                for device in set(devices) - {own}:
                    self._sent[device].append(local[key])
            elif own in devices:
                self._received[owner].append(local[key])

    def indices(self) -> Tensor:
        """Positions of the owned elements in the flattened whole model."""
        pairs = zip(self._starts, self, strict=True)
        return torch.cat([start + flat_indices(each) for start, each in pairs])

    @torch.no_grad()
    def forward_to_copies(self) -> None:
        """Overwrite all copies with their owners' values; all devices call this."""
        if not self._has_copies:
            return
        sent = [[elements(each).flatten() for each in own] for own in self._sent]
        targets = [[elements(each) for each in own] for own in self._received]
        sizes, lengths = (
            [sum(each.numel() for each in own) for own in side] for side in (targets, sent)
        )
        leaving = torch.cat([self._empty, *(each for own in sent for each in own)])
        arriving = self._empty.new_empty(sum(sizes))
        dist.all_to_all_single(arriving, leaving, sizes, lengths, self._group)
        flat = [each for own in targets for each in own]
        parts = arriving.split([each.numel() for each in flat]) if flat else ()
        for target, part in zip(flat, parts, strict=True):
            target.copy_(part.view_as(target))


def _starts(model: Model) -> dict[str, int]:
    """Where each tensor begins in the flattened model; tied ones share a start."""
    named = build(model, device="meta").named_parameters(remove_duplicate=False)
    starts: dict[str, int] = {}
    seen: dict[int, int] = {}
    end = 0
    for name, parameter in named:
        if id(parameter) not in seen:
            seen[id(parameter)], end = end, end + parameter.numel()
        starts[name] = seen[id(parameter)]
    return starts


def _holders(keys: Iterable[Hashable], control: dist.ProcessGroup) -> dict[Any, list[int]]:
    """The devices that hold each shard, in the same order on all of them."""
    gathered: list[Any] = [None] * control.size()
    dist.all_gather_object(gathered, list(keys), group=control)
    holders = defaultdict(list)
    for device, own in enumerate(gathered):
        for key in own:
            holders[key].append(device)
    return holders
