"""Replay one rank's kernels and messages, with a host thread and one thread per stream.

As in the simulator, kernels end at `max(ready + device_time, launch_time + launch_bound_time)`,
where `ready` is when their dependencies finish. `host_time` is added to later launch times rather
than slept, because sleeps are too coarse for microseconds. A message starts when it is ready and
launched, and ends when it has really arrived.

Every stream has its own process group and connections, so messages of two streams share a link
without waiting for each other. An overlapped send is a plain `isend`, so the sockets decide
when it leaves and arrives. A blocking send waits for its arrival. Gloo's send ends when the socket
has buffered the bytes, so the receiver reports that: through a local socket, which has no latency,
or in a launched job through the network.
"""

from __future__ import annotations

import socket
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import NamedTuple

import torch
from torch import Tensor, distributed
from torch.distributed import ProcessGroup, Work

from rehearsal.calibration.backend.communication.clock_offset import measure_clock_offset
from rehearsal.calibration.backend.communication.p2p_collectives import (
    P2PCommunicator,
    run_predicted_collective,
)
from rehearsal.calibration.backend.processes.rank_loop import RankContext, new_group
from rehearsal.calibration.backend.timed.clock import (
    CompletionEvent,
    sleep_until,
)
from rehearsal.calibration.backend.timed.rank_programs import (
    CommCall,
    IncomingSend,
    MessageKind,
    RankOp,
    RankProgram,
)
from rehearsal.calibration.backend.timelines.activity_log import (
    log_done,
    log_join,
    log_kernels,
    log_period,
)
from rehearsal.simulator.prediction.workers.synchronous_timeline import MAX_FLAG_BYTES
from rehearsal.simulator.primitives.workload import DATA_PARALLEL_AXES, SERVER_PATTERNS, Stream
from rehearsal.units import Bytes, Count, Ratio, Seconds

_DTYPE_BYTES = 4  # float32

_START_DELAY: Seconds = 0.02  # between agreeing on a start time and that time
_START_DELAY_PER_RANK: Seconds = 0.005  # extra time for each rank to wake up


class TimedRankResult(NamedTuple):
    """One rank's op times and sent bytes in a `--compute timed` run.

    Fields:
        wire_bytes: Bytes sent in one step.
        message_sizes: Bytes of the messages that it initiated, by pattern and axis.
        data_errors: Descriptions of wrongly received data.
        cpu_time: CPU time of the timed steps.
    """

    op_times_by_step: list[dict[int, OpTimes]]
    wire_bytes: Bytes
    message_sizes: dict[MessageKind, list[Bytes]]
    data_errors: list[str]
    cpu_time: Seconds


class ReplayOptions(NamedTuple):
    """How all ranks replay their programs; `run_timed` describes the first three fields.

    Fields:
        latency: The longest one-way latency between two ranks.
        directory: Holds the sockets on which senders learn that their message has arrived. None
            if the ranks may be on several machines.
    """

    repeats: Count
    timeout: Seconds
    slowdowns: Sequence[Sequence[Ratio]]
    latency: Seconds = 0.0
    directory: Path | None = None


def run_rank_program(
    rank_context: RankContext, rank_programs: Sequence[RankProgram], options: ReplayOptions
) -> TimedRankResult:
    """Replay this rank's kernels and messages; an untimed first step checks the received data."""
    repeats, timeout, slowdowns, latency, directory = options
    factors = cycle(slowdowns[rank_context.rank] if rank_context.rank < len(slowdowns) else [1.0])
    groups = create_stream_groups(list_comm_streams(rank_programs))
    program = rank_programs[rank_context.rank]
    arrivals: Path | ProcessGroup = directory or new_group()
    clock_offset = 0.0 if directory else measure_clock_offset(rank_context)
    wait_for_start = partial(agree_on_start_time, rank_context, latency, clock_offset)
    executor = ProgramExecutor(program=program, groups=groups, timeout=timeout, arrivals=arrivals)
    executor.allocate_buffers()
    executor.run_step(executor.post_receives(), wait_for_start())
    data_errors = executor.find_data_errors()
    op_times_by_step = []
    cpu_time = 0.0
    for step_index in range(int(repeats)):
        rank_context.report_progress(f"step {step_index + 1}")
        executor.slowdown = next(factors)
        # Post before the barrier, so that no send has to wait for its receive.
        receives = executor.post_receives()
        start_time = wait_for_start()
        cpu_start = time.process_time()
        with log_period(start_time):
            op_times_by_step.append(executor.run_step(receives, start_time))
        cpu_time += time.process_time() - cpu_start
    return TimedRankResult(
        op_times_by_step, executor.wire_bytes, executor.message_sizes, data_errors, cpu_time
    )


def list_comm_streams(rank_programs: Sequence[RankProgram]) -> tuple[Stream, ...]:
    """Return the streams that carry messages, in the same order on all ranks."""
    streams = {
        rank_op.stream
        for program in rank_programs
        for rank_op in program.ops
        if rank_op.call is not None
    }
    return tuple(sorted(streams))


def agree_on_start_time(
    rank_context: RankContext, latency: Seconds = 0.0, clock_offset: Seconds = 0.0
) -> Seconds:
    """Wait for all ranks, and return a common start time in the near future, on this rank's clock.

    The start leaves `latency` for the messages that are still on the network.
    """
    world = distributed.group.WORLD
    num_ranks = rank_context.world_size
    assert world is not None, "the default process group is initialized"
    store = world.get_group_store()
    meeting, num_earlier = divmod(store.add("arrivals", 1) - 1, num_ranks)
    if num_earlier == num_ranks - 1:
        lead = latency + _START_DELAY + _START_DELAY_PER_RANK * num_ranks
        store.set(f"start {meeting}", repr(time.monotonic() + clock_offset + lead))
    return float(store.get(f"start {meeting}")) - clock_offset


class OpTimes(NamedTuple):
    """When an op became ready and when it ended, from the start of the step [s]."""

    ready: Seconds
    end: Seconds


@dataclass(slots=True, kw_only=True, eq=False)
class ProgramExecutor:
    """Replays one rank's ops in each step: it sends the messages and sleeps for the kernels.

    Fields:
        timeout: Per message [s].
        arrivals: Where receivers report an arrival: a directory of sockets, or a process group.
        slowdown: The factor on the times of this rank's kernels.
        tensors: Message buffers, by op index.
        wire_bytes: Bytes sent in the last step.
        message_sizes: Bytes of the messages that this rank initiated in the last step, by pattern
            and axis. A collective counts on its first participant.
    """

    program: RankProgram
    groups: Mapping[Stream, ProcessGroup]
    timeout: Seconds
    arrivals: Path | ProcessGroup
    slowdown: Ratio = 1.0
    tensors: dict[int, Tensor] = field(default_factory=dict)
    wire_bytes: Bytes = 0.0
    message_sizes: dict[MessageKind, list[Bytes]] = field(default_factory=dict)

    def allocate_buffers(self) -> None:
        """Allocate all message buffers; send buffers are filled with `rank + 1`."""
        for rank_op in self.program.ops:
            if rank_op.call is not None:
                self.tensors[rank_op.op_index] = self._make_send_buffer(rank_op.call)
        for receive in self.program.receives:
            self.tensors[receive.op_index] = torch.zeros(_num_elements(receive.size))

    def post_receives(self) -> dict[int, CompletionEvent]:
        """Post the receives for other ranks' sends, before the step starts."""
        return {receive.op_index: self._start_receive(receive) for receive in self.program.receives}

    def run_step(
        self, receives: Mapping[int, CompletionEvent], start_time: Seconds
    ) -> dict[int, OpTimes]:
        """Replay the rank's ops once, and return when each became ready and when it ended.

        Args:
            receives: The result of `post_receives`.
            start_time: When the step starts, on the monotonic clock.

        Raises:
            RuntimeError: A peer died or timed out.
        """
        step = _StepExecution(self, receives, start_time)
        step.run()
        self.wire_bytes = step.wire_bytes
        self.message_sizes = dict(step.message_sizes)
        return step.op_times

    def find_data_errors(self) -> list[str]:
        """Describe the buffers that hold wrong data after the first step."""
        return [
            f"{rank_op.name}: the reduction returned a wrong result"
            for rank_op in self.program.ops
            if rank_op.call is not None
            and rank_op.call.spec.pattern == "all-reduce"
            and not bool((self.tensors[rank_op.op_index] == _expected_sum(rank_op.call)).all())
        ] + [
            f"op {receive.op_index}: received unexpected data"
            for receive in self.program.receives
            if not bool((self.tensors[receive.op_index] == receive.sender + 1).all())
        ]

    def _make_send_buffer(self, call: CommCall) -> Tensor:
        size = call.spec.size
        pattern = call.spec.pattern
        num_ranks = len(call.group_ranks)
        if pattern in {"all-gather", "all-to-all"}:  # which need equal blocks
            size /= num_ranks
        num_elements = _num_elements(size) * (num_ranks if pattern == "all-to-all" else 1)
        return torch.full((num_elements,), float(self.program.rank + 1))

    def _start_receive(self, receive: IncomingSend) -> CompletionEvent:
        communicator = self.make_communicator(
            receive.stream, receive.op_index, (receive.sender, self.program.rank), 1
        )
        work = communicator.irecv(0, self.tensors[receive.op_index])
        arrival = CompletionEvent()

        def report_arrival() -> None:
            try:
                communicator.wait([work])
                arrival.set()
                if receive.is_async:
                    return
                if not isinstance(self.arrivals, Path):
                    distributed.send(
                        torch.zeros(1), receive.sender, self.arrivals, receive.op_index
                    )
                    return
                with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as report:
                    report.sendto(b"", str(self.arrivals / str(receive.op_index)))
            except (RuntimeError, OSError) as error:
                arrival.set(error)

        Thread(target=report_arrival, daemon=True).start()
        return arrival

    def send(self, op_index: int, tensor: Tensor, communicator: P2PCommunicator) -> None:
        """Send a tensor, and wait until the receiver reports that it has arrived."""
        if not isinstance(self.arrivals, Path):
            receiver = communicator.group_ranks[1]
            report = distributed.irecv(torch.zeros(1), receiver, self.arrivals, op_index)
            assert report is not None, "this rank is in the group"
            communicator.wait([communicator.isend(1, tensor), report])
            return
        path = self.arrivals / str(op_index)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as arrival:
            arrival.bind(str(path))
            arrival.settimeout(self.timeout)
            communicator.wait([communicator.isend(1, tensor)])
            arrival.recv(1)
        path.unlink()

    def make_communicator(
        self, stream: Stream, tag: int, group_ranks: Sequence[int], group_rank: int
    ) -> P2PCommunicator:
        """Create the communicator for one message on a stream."""
        return P2PCommunicator(
            group_ranks=group_ranks,
            rank=group_rank,
            group=self.groups[stream],
            tag=tag,
            timeout=self.timeout,
        )


class _StepExecution:
    """The stream queues, completion events and measurements of one step."""

    def __init__(
        self,
        executor: ProgramExecutor,
        receives: Mapping[int, CompletionEvent],
        start_time: Seconds,
    ) -> None:
        self.executor = executor
        self.start_time = start_time
        rank_ops = executor.program.ops
        self.completions: dict[int, CompletionEvent] = {
            **receives,
            **{rank_op.op_index: CompletionEvent() for rank_op in rank_ops},
        }
        self.op_times: dict[int, OpTimes] = {}
        self.wire_bytes = 0.0
        self.message_sizes: dict[MessageKind, list[Bytes]] = defaultdict(list)
        self.queues: dict[Stream, SimpleQueue[tuple[RankOp, Seconds] | None]] = {
            stream: SimpleQueue() for stream in executor.program.streams
        }
        self.errors: list[BaseException] = []
        self.open_sends: list[tuple[P2PCommunicator, Work]] = []

    def run(self) -> None:
        """Launch all ops and wait until they have finished."""
        threads = [
            Thread(target=self._stream_loop, args=(queue,), daemon=True)
            for queue in self.queues.values()
        ]
        sleep_until(self.start_time)
        for thread in threads:
            thread.start()
        try:
            self._launch_ops()
        finally:
            for queue in self.queues.values():
                queue.put(None)
            for thread in threads:
                thread.join()
        if self.errors:
            raise self.errors[0]
        for communicator, work in self.open_sends:
            communicator.wait([work])

    def _launch_ops(self) -> None:
        """Enqueue every op on its stream, with its launch time on the host."""
        last_op_by_stream: dict[Stream, int] = {}
        host_free_time = self.start_time
        for rank_op in self.executor.program.ops:
            launch_time = host_free_time
            if rank_op.host_waits:
                for dependency in rank_op.dependencies:
                    self.completions[dependency].wait()
                if rank_op.stream in last_op_by_stream:
                    self.completions[last_op_by_stream[rank_op.stream]].wait()
                launch_time = max(host_free_time, time.monotonic())
            last_op_by_stream[rank_op.stream] = rank_op.op_index
            host_free_time = launch_time + rank_op.host_time
            self.queues[rank_op.stream].put((rank_op, launch_time))

    def _stream_loop(self, queue: SimpleQueue[tuple[RankOp, Seconds] | None]) -> None:
        """Execute the ops of one stream in order."""
        free_time = self.start_time
        while (queued_op := queue.get()) is not None:
            rank_op, launch_time = queued_op
            completion = self.completions[rank_op.op_index]
            try:
                self._execute_op(rank_op, launch_time)
                completion.set()
            except BaseException as error:  # noqa: BLE001 - re-raised in the waiting thread
                self.errors.append(error)
                # Complete the op anyway, or the ops that depend on it would wait forever.
                completion.set(error)
            if rank_op.call is None:
                # From when they could start, or this thread's wake-up would look like a pause.
                ready_times = (self.completions[each].time for each in rank_op.dependencies)
                log_kernels(max([free_time, *ready_times]), completion.time)
            free_time = completion.time

    def _execute_op(self, rank_op: RankOp, launch_time: Seconds) -> None:
        for dependency in rank_op.dependencies:
            self.completions[dependency].wait()
        ready = time.monotonic()
        device_time = self.executor.slowdown * rank_op.device_time
        sleep_until(max(ready + device_time, launch_time + rank_op.launch_bound_time))
        if rank_op.call is not None:
            self._communicate(rank_op, rank_op.call)
        step_start = self.start_time
        self.op_times[rank_op.op_index] = OpTimes(ready - step_start, time.monotonic() - step_start)

    def _communicate(self, rank_op: RankOp, call: CommCall) -> None:
        executor = self.executor
        communicator = executor.make_communicator(
            rank_op.stream, rank_op.op_index, call.group_ranks, call.group_rank
        )
        tensor = executor.tensors[rank_op.op_index]
        message_layout = call.spec
        pattern, axis = call.kind
        join = None
        if axis in DATA_PARALLEL_AXES and message_layout.size > MAX_FLAG_BYTES:
            join = log_join({pattern: message_layout.size})
        if pattern in SERVER_PATTERNS:
            communicator.logged_as = pattern
        if call.is_async_send:
            self.open_sends.append((communicator, communicator.isend(1, tensor)))
        elif message_layout.pattern == "send":
            executor.send(rank_op.op_index, tensor, communicator)
        else:
            run_predicted_collective(message_layout, tensor, communicator)
        log_done(join)
        self.wire_bytes += communicator.wire_bytes
        if call.group_rank == 0:
            num_bytes = float(tensor.numel() * tensor.element_size())
            num_blocks = len(call.group_ranks) if message_layout.pattern == "all-gather" else 1
            self.message_sizes[call.kind].append(num_blocks * num_bytes)


def create_stream_groups(streams: Sequence[Stream]) -> dict[Stream, ProcessGroup]:
    """Create a process group of all ranks for each stream; all ranks call this."""
    return {stream: new_group() for stream in streams}


def _num_elements(num_bytes: Bytes) -> int:
    """Return the number of elements in a message, which is at least one."""
    return max(1, round(num_bytes / _DTYPE_BYTES))


def _expected_sum(call: CommCall) -> float:
    return float(sum(rank + 1 for rank in call.group_ranks))
