"""Sandblaster for real; `prediction/runs/schemes/sandblaster.py` has the scheme.

The first server is the coordinator, too: it knows which portions of a batch are out. A
replica that comes second with a portion finds that out when it has computed it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from typing_extensions import override

from rehearsal.calibration.torch_engine.apart.exchange import read, write
from rehearsal.calibration.torch_engine.apart.served import gradients_of
from rehearsal.calibration.torch_engine.apart.worker import Apart
from rehearsal.calibration.torch_engine.batches import cut, in_format, whole_batch
from rehearsal.calibration.torch_engine.building import FORMATS
from rehearsal.calibration.torch_engine.carried import rollback


class Replica(Apart):
    """A worker that takes portions of a batch until none is left.

    What is done, recorded and timed as one is a batch.
    """

    @override
    def ready(self, number: int) -> Callable[[], None]:
        """The next batch; before it replicas keep what they know, in turn."""
        self.keep_in_turn(number)
        keys, plan = self.whole.plan.synchronization, self.whole.plan
        batch = whole_batch(self.whole, self.local.model, self.done)
        count = keys.portions or plan.world_size // self.plan.world_size
        data = self.plan.parallelism.data  # ranks that share each portion
        inputs, targets = (cut(values, count * data)[self.groups.data :: data] for values in batch)
        dtype = FORMATS[plan.training.precision]
        portions = [
            (in_format(each, dtype), wanted) for each, wanted in zip(inputs, targets, strict=True)
        ]
        return partial(self._do_batch, portions)

    def _do_batch(self, portions: list[tuple[Any, Any]]) -> None:
        """Push gradients of portions, then wait for the next parameters."""
        client, every = self.client, self.whole.plan.synchronization.n_push
        assert client is not None, "replicas have servers"
        local, parameters = list(self.parameters.values()), self.exchanged
        unchanged, begun = read(local), read(parameters)
        summed, count = torch.zeros_like(begun), 0
        batch = self.done - self.first
        while True:
            portion = client.take(batch)
            if portion is None:
                if count:
                    client.push(summed, count)
                    summed, count = torch.zeros_like(begun), 0
                portion = client.take(batch, is_last=True)
            if portion is None:
                break
            uncount = rollback()
            self.step(*portions[portion])
            write(local, unchanged)  # which its own step has changed
            if not client.is_first(batch, portion):
                uncount()  # the number of duplicate portions depends on timing
                continue
            summed, count = summed + gradients_of(parameters), count + 1
            if count == every:
                client.push(summed, count)
                summed, count = torch.zeros_like(begun), 0
        write(parameters, client.pull(begun, batch + 1))
        self.done += 1
