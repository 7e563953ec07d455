"""A worker that executes a user's scheme function.

Each device of a worker runs the function on the parameter shards that it owns, and exchanges them
with the same device of the other workers. It also splits and compresses only those shards.
"""

from __future__ import annotations

import gc
import time
from collections import deque
from collections.abc import Callable
from fractions import Fraction
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from typing_extensions import override

from rehearsal.calibration.backend.async_training import flat_parameters
from rehearsal.calibration.backend.async_training.shard_ownership import WorkerGroups
from rehearsal.calibration.backend.async_training.worker import AsyncWorker
from rehearsal.calibration.backend.async_training.worker_exchanges import flatten_gradients
from rehearsal.calibration.backend.compression.vector_all_reduce import start_mean
from rehearsal.calibration.backend.measuring.comm_accounting import (
    as_transport_group,
    record_message,
)
from rehearsal.calibration.backend.parallelism.p2p_all_reduce import GradientTransport
from rehearsal.calibration.backend.timed.clock import sleep_until
from rehearsal.calibration.backend.timelines.activity_log import (
    is_on_gpu,
    log_join,
    watch,
    watch_on_gpu,
)
from rehearsal.simulator.primitives.scheme_functions.requests import Group, Request
from rehearsal.simulator.primitives.scheme_functions.vector import Vector
from rehearsal.simulator.primitives.workload import Pattern
from rehearsal.units import Bytes


class _StartedGroup(NamedTuple):
    """Messages under way. `decode` returns the mean of a compressed all-reduce."""

    group: Group
    future: torch.futures.Future[Any]
    decode: Callable[[], torch.Tensor] | None = None


class FunctionWorker(AsyncWorker):
    """Executes the batches of a scheme function, and is the `Replica` that it reads and writes."""

    def __init__(self, *args: Any, worker_groups: WorkerGroups | None, **kwargs: Any) -> None:
        """Build the worker, and run the rounds that precede the function's cycle."""
        super().__init__(*args, worker_groups=worker_groups, **kwargs)
        recording = self.task.recording
        assert recording is not None
        assert worker_groups is not None
        self._workers = worker_groups.inter_worker
        self._num_rounds = recording.period_rounds
        self._period = recording.period_steps[self._worker_index]
        self.lr: float = self.local_optimizers()[0].param_groups[0]["lr"]
        self.read = partial(flat_parameters.flatten_parameters, self.exchanged_parameters)
        self.write = partial(flat_parameters.load_flat_parameters, self.exchanged_parameters)
        self._template = torch.empty_like(self.read(), device="meta")
        self._unfinished: deque[_StartedGroup] = deque()
        script = self.task.scripts[self._worker_index]
        self._incoming = iter(script.received)
        self._kernel_times = iter(script.kernel_times)
        self._compute: Request | None = None
        self._batcher, self._batches = recording.program.start(self._worker_index, self)
        self._run_period({}, len(recording.lead_in))

    @override
    def _run_period(self, batch_by_step: dict[int, Any], num_rounds: int | None = None) -> None:
        num_rounds = self._num_rounds if num_rounds is None else num_rounds
        work_start = time.monotonic()
        while num_rounds:
            batch = next(self._batches)
            sleep_until(work_start + next(self._kernel_times, 0.0))
            self._unfinished += map(self._start, batch.groups)
            self._compute = batch.compute
            for _ in range(batch.compute.steps if batch.compute else 0):
                self.step(*batch_by_step.get(self.steps_done) or self._load_batch(self.steps_done))
                self.steps_done += 1
            arrived = self._wait_for_groups(batch.num_unawaited)
            work_start = time.monotonic()  # decoding counts towards the next batch's kernels
            _hand_over(arrived)
            del arrived  # frees the buffers before the function goes on
            if batch.ends_round:
                num_rounds -= 1

    @override
    def _finalize_gradients(self) -> None:
        """Hand over a requested gradient. The optimizer then finds none, and changes nothing."""
        super()._finalize_gradients()
        if self._compute and self._compute.kind == "gradient":
            gradient = flatten_gradients(self.exchanged_parameters)
            self._compute.data = gradient.to(self._template.dtype)
            for parameter in self.parameters.values():
                parameter.grad = None

    def _start(self, group: Group) -> _StartedGroup:
        """Queue a group of messages."""
        transport = self._averaging_transport
        assert transport is not None
        ranks = dist.get_process_group_ranks(self._workers)
        transfers = []
        for request in group:
            self._allocate(request)
            if request.peer is None:
                with as_transport_group(self._workers):
                    return self._start_all_reduce(request, transport)
            if request.kind == "send":
                self._record("send", request, request.data.nbytes)
            transfers.append((ranks[request.peer], request.data))
        num_receives = sum(request.kind == "recv" for request in group)
        future = transport.start_exchange(transfers[:num_receives], transfers[num_receives:])
        return _StartedGroup(group, future)

    def _allocate(self, request: Request) -> None:
        """Give a number its tensor, and a receive its buffer."""
        device = self.task.device
        vector = request.value
        if not isinstance(vector, Vector):
            request.data = torch.tensor([request.data], dtype=torch.float64, device=device)
        elif request.kind == "recv":
            request.expect(next(self._incoming))
            size = vector.storage.form.count_bytes(len(self._template), self._template.itemsize)
            dtype = torch.uint8 if vector.encoding else self._template.dtype
            request.data = torch.empty(int(size) // dtype.itemsize, dtype=dtype, device=device)

    def _start_all_reduce(self, request: Request, transport: GradientTransport) -> _StartedGroup:
        if isinstance(request.value, Vector) and request.value.encoding:
            future, sizes, decode = start_mean(request.value, transport, self._workers)
        else:
            future = transport.start_all_reduce(request.data, self._workers)
            sizes = {"all-reduce": request.data.nbytes}
            decode = None
        recorded: dict[Pattern, Bytes] = {
            pattern: self._record(pattern, request, size) for pattern, size in sizes.items()
        }
        join = log_join(recorded, dist.get_process_group_ranks(self._workers))
        watch_work = watch_on_gpu if is_on_gpu(request.data, self._workers) else watch
        return _StartedGroup((request,), watch_work(join, future), decode)

    def _record(self, pattern: Pattern, request: Request, size: int | Fraction) -> Bytes:
        """Add a message to the ledger, once for all devices of a worker; return its bytes there."""
        num_ranks = self._num_devices
        if pattern != "send":
            num_ranks *= self._workers.size()
        if request.is_vector:
            size *= self._num_devices
        record_message(pattern, "data", num_ranks, size)
        return float(size)

    def _wait_for_groups(self, num_unawaited: int) -> list[_StartedGroup]:
        """Wait for all but the latest groups, and return those that have arrived."""
        arrived = []
        while len(self._unfinished) > num_unawaited:
            arrived.append(self._unfinished.popleft())
            arrived[-1].future.wait()
        return arrived

    @override
    def _wait_pending(self) -> None:
        _hand_over(self._wait_for_groups(0))

    @override
    def model_state_tensors(self) -> list[Any]:
        """Add the vectors that the function holds, which only the garbage collector knows."""
        owners = gc.get_referrers(self._batcher.usage)
        return [*super().model_state_tensors(), *(x.data for x in owners if isinstance(x, Vector))]


def _hand_over(arrived: list[_StartedGroup]) -> None:
    """Turn received tensors into the numbers and the means that the function expects."""
    for group, _, decode in arrived:
        for request in group:
            if decode:
                request.data = decode()
            elif request.kind != "send" and not request.is_vector:
                request.data = request.data.item()
