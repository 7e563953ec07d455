"""Workers of Sandblaster L-BFGS (DistBelief), which split each batch into work items.

The first parameter server assigns the items. It may give one to several workers, and uses only the
first result.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from typing_extensions import override

from rehearsal.calibration.backend.async_training.flat_parameters import (
    flatten_parameters,
    load_flat_parameters,
)
from rehearsal.calibration.backend.async_training.worker import AsyncWorker
from rehearsal.calibration.backend.async_training.worker_exchanges import flatten_gradients
from rehearsal.calibration.backend.measuring.comm_accounting import make_rollback
from rehearsal.calibration.backend.training.batches import (
    cast_inputs,
    get_global_batch,
    select_share,
    split_batch,
)
from rehearsal.calibration.backend.training.local_model import TORCH_DTYPES


class SandblasterReplica(AsyncWorker):
    """A worker that computes pieces of a batch, assigned by a server, until none is left.

    A whole batch is run, recorded and timed as one step.
    """

    @override
    def barrier(self) -> None:
        """Start the first timed batch after a pull, as every later one starts.

        Otherwise even a replica that is always too late for a portion would get one, and the batch
        would wait for its push.
        """
        is_first = not self._has_started
        super().barrier()
        if is_first:
            assert self.client is not None, "replicas have servers"
            self.client.pull(flatten_parameters(self.exchanged_parameters))

    @override
    def prepare_step(self, step_index: int) -> Callable[[], None]:
        """Save a checkpoint if it is this replica's turn, and load the next batch."""
        self.maybe_save_checkpoint(step_index)
        sync = self.global_task.plan.synchronization
        plan = self.global_task.plan
        batch = get_global_batch(self.global_task, self.local_model.model, self.steps_done)
        num_items = sync.portions or plan.world_size // self.plan.world_size
        shares = self.plan.microbatches_per_replica  # of the ranks that share each work item
        dtype = TORCH_DTYPES[plan.training.precision]
        work_items = []
        for item in split_batch(batch, num_items):
            inputs, targets = select_share(item, shares, self.groups.dp_rank)
            work_items.append((cast_inputs(inputs, dtype), targets))
        return partial(self._run_batch, work_items)

    def _run_batch(self, work_items: list[tuple[Any, Any]]) -> None:
        """Compute and push this worker's pieces of a batch, then pull the updated parameters."""
        client = self.client
        push_interval = self.global_task.plan.synchronization.n_push
        assert client is not None, "replicas have servers"
        local_parameters = list(self.parameters.values())
        parameters = self.exchanged_parameters
        saved_weights = flatten_parameters(local_parameters)
        initial_weights = flatten_parameters(parameters)
        grad_sum = torch.zeros_like(initial_weights)
        num_accumulated = 0
        batch_index = self.steps_done - self.start_step
        while True:
            work_item = client.take_work_item(batch_index)
            if work_item is None:
                # Push before waiting: the batch cannot complete without these gradients.
                if num_accumulated:
                    client.push(grad_sum, num_accumulated)
                    grad_sum = torch.zeros_like(initial_weights)
                    num_accumulated = 0
                work_item = client.take_work_item(batch_index, is_last=True)
            if work_item is None:
                break
            roll_back = make_rollback()
            self.step(*work_items[work_item])
            load_flat_parameters(local_parameters, saved_weights)  # undo the local optimizer step
            if not client.claim_result(batch_index, work_item):
                roll_back()  # the number of duplicates depends on timing
                continue
            grad_sum = grad_sum + flatten_gradients(parameters)
            num_accumulated = num_accumulated + 1
            if num_accumulated == push_interval:
                client.push(grad_sum, num_accumulated)
                grad_sum = torch.zeros_like(initial_weights)
                num_accumulated = 0
        load_flat_parameters(parameters, client.pull(initial_weights, batch_index + 1))
        self.steps_done += 1
