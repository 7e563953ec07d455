"""The worker of synchronous parameter servers, which replaces a rank's optimizer.

Gradients are pushed as their buckets fill. Parameters are pulled right after the push, or before
the forward pass needs them. A rank that also sums other ranks' gradients does so in `step`, so that
work does not overlap with the backward pass.

Limits: messages to a CPU process pass through host memory, and the backward pass waits for that
copy.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch.profiler import record_function

from rehearsal.calibration.backend.communication.flat_tensors import copy_from_flat
from rehearsal.calibration.backend.measuring.dispatch_recorder import Recorder
from rehearsal.calibration.backend.models import StageModule
from rehearsal.calibration.backend.parallelism.gradient_buckets import BucketHooks
from rehearsal.calibration.backend.parameter_servers.bucket_layout import (
    build_push_pull_layout,
    make_route_builder,
)
from rehearsal.calibration.backend.parameter_servers.hierarchical_push_pull import (
    PendingTransfer,
    ServerGroups,
    get_owned_slices,
    is_send_only,
    pull,
    push,
    sum_on_devices,
)
from rehearsal.calibration.backend.parameter_servers.server import ParameterServer
from rehearsal.calibration.backend.parameter_servers.tensor_slices import (
    TensorSlices,
    pack_slices,
    total_length,
)
from rehearsal.calibration.backend.timelines.activity_log import log_blocked
from rehearsal.calibration.backend.training.training_task import TrainingTask


class ParameterServerWorker:
    """Pushes gradients and pulls parameters, behind the interface of an optimizer.

    Fields:
        recorder: Counts the messages of one measured step; None at other times.
    """

    def __init__(
        self,
        task: TrainingTask,
        rank: int,
        chunk: StageModule,
        groups: ServerGroups,
        device_group: dist.ProcessGroup | None = None,
    ) -> None:
        """Register the gradient and forward hooks; `chunk` must hold all layers.

        Args:
            device_group: All workers, if they sum gradients in device memory.
        """
        self.recorder: Recorder | None = None
        self._layout = build_push_pull_layout(task.plan, chunk)
        tp_rank = rank % task.plan.parallelism.tensor
        route_builder = make_route_builder(task, rank, self._layout, chunk, groups, tp_rank=tp_rank)
        self._route = route_builder.worker_route()
        if device_group is not None:
            self._route = sum_on_devices(self._route, device_group, task.device)
        self._pushes = self._layout.pushes
        self._pulls = self._layout.pulls
        owned_slices = [get_owned_slices(self._route, slices) for slices in self._pushes]
        self._server = ParameterServer(task.plan, self._layout.parameters, owned_slices)
        self._num_replicas = task.plan.parallelism.num_replicas
        self._pending_pushes: list[PendingTransfer] = []
        self._pending_pulls: list[tuple[TensorSlices, PendingTransfer]] = []
        buckets = self._layout.buckets
        dp_rank = task.plan.parallelism.parallel_dims.simulated_rank(0, rank, 1).data
        BucketHooks(buckets, task.plan.microbatches_per_replica[dp_rank], self._start_push)
        for layers in self._layout.segments:
            layers[0].register_forward_pre_hook(self._wait_for_pull)

    @property
    def state(self) -> dict[Any, Any]:
        """The optimizer state that this device holds when devices also act as servers."""
        state: dict[Any, Any] = {}
        for optimizer in self._server.optimizers:
            state |= optimizer.state if optimizer is not None else {}
        return state

    def zero_grad(self) -> None:
        """Drop the gradients, and start pulling the parameters for the next forward pass."""
        for parameter in self._layout.parameters:
            parameter.grad = None
        for slices in self._pulls:
            self._start_pull(slices)

    def step(self) -> None:
        """Finish pushing gradients, update the parameters that this device owns, and pull."""
        for bucket_index, transfer in enumerate(self._pending_pushes):
            grad_sum = _finish_profiled("push", transfer)
            if grad_sum is not None:
                self._server.update(bucket_index, grad_sum)
            if not self._pulls and not is_send_only(self._route):
                # A bucket's parameters travel while the next bucket's gradients arrive.
                self._wait_for_pull()
                self._start_pull(self._pushes[bucket_index])
        self._pending_pushes = []
        while self._pending_pulls:
            self._finish_pull()

    def sync_parameters(self) -> None:
        """Pull the updated parameters now, rather than during the next forward pass."""
        for slices in self._pulls:
            self._start_pull(slices)
            self._finish_pull()

    def _start_push(self, bucket: int) -> None:
        slices = self._pushes[bucket]
        # Gradients of later buckets do not exist yet; `pack_slices` does not read them.
        gradients = [
            torch.empty(0) if parameter.grad is None else parameter.grad
            for parameter in self._layout.parameters
        ]
        values = pack_slices(gradients, slices, self._layout.push_dtype)
        self._record_message("push", values.nbytes)
        transfer = PendingTransfer(
            "push", push(self._route, values, slices, self._layout.push_dtype)
        )
        self._pending_pushes.append(transfer)
        if not self._pulls and is_send_only(self._route):
            self._start_pull(slices)

    def _start_pull(self, slices: TensorSlices) -> None:
        dtype = self._layout.pull_dtype
        self._record_message("pull", total_length(slices) * dtype.itemsize)
        owned_values = self._server.read_slices(get_owned_slices(self._route, slices), dtype)
        transfer = PendingTransfer("pull", pull(self._route, owned_values, slices, dtype))
        self._pending_pulls.append((slices, transfer))

    def _finish_pull(self) -> None:
        slices, transfer = self._pending_pulls.pop(0)
        values = _finish_profiled("pull", transfer)
        assert values is not None, "a pull returns parameters on a worker"
        # Each slice of a pull is a whole tensor.
        copy_from_flat([self._layout.parameters[index] for index, _, _ in slices], values)

    def _wait_for_pull(self, *_: Any) -> None:
        """Wait for a group of layers' parameters to be pulled before its first layer runs."""
        if self._pending_pulls:
            self._finish_pull()

    def _record_message(self, pattern: str, num_bytes: int) -> None:
        if self.recorder is not None:
            self.recorder.record_message(pattern, "data", self._num_replicas, num_bytes)


def _finish_profiled(pattern: str, transfer: PendingTransfer) -> torch.Tensor | None:
    """Finish a transfer inside a named profiler range, and return its result."""
    # `step_profiler` counts ranges with this prefix as communication.
    with record_function(f"served:{pattern}"), log_blocked():
        return transfer.finish()
