"""A rank's task in a timed run: execute its program from synchronized starts."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import distributed

from rehearsal.calibration.torch_engine.processes.rank import RankContext
from rehearsal.calibration.torch_engine.timed.executor import (
    OpTimes,
    ProgramExecutor,
    create_stream_groups,
)
from rehearsal.calibration.torch_engine.timed.program import MessageKind, RankProgram
from rehearsal.simulator.primitives.workload import Stream
from rehearsal.topologies.units import Bytes, Count, Seconds

_START_DELAY: Seconds = 0.02  # between agreeing on a start time and that time
_START_DELAY_PER_RANK: Seconds = 0.005  # extra time for each rank to wake up


class TimedRankResult(NamedTuple):
    """One rank's measurements in a timed run.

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


def run_rank_program(
    rank_context: RankContext,
    rank_programs: Sequence[RankProgram],
    repeats: Count,
    timeout: Seconds,
) -> TimedRankResult:
    """Execute this rank's program for `repeats` timed steps.

    An untimed first step checks the received data.
    """
    groups = create_stream_groups(list_comm_streams(rank_programs))
    executor = ProgramExecutor(
        program=rank_programs[rank_context.rank], groups=groups, timeout=timeout
    )
    executor.allocate_buffers()
    executor.run_step(executor.post_receives(), agree_on_start_time(rank_context))
    data_errors = executor.find_data_errors()
    op_times_by_step = []
    cpu_time = 0.0
    for step_index in range(int(repeats)):
        rank_context.report_progress(f"step {step_index + 1}")
        # Post before the barrier, so that no send has to wait for its receive.
        receives = executor.post_receives()
        start_time = agree_on_start_time(rank_context)
        cpu_start = time.process_time()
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


def agree_on_start_time(rank_context: RankContext) -> Seconds:
    """Wait for all ranks, and return a common start time in the near future.

    All ranks run on one machine, so they share the monotonic clock.
    """
    distributed.barrier()
    # float32 would lose the milliseconds of the monotonic clock.
    now = torch.tensor([time.monotonic()], dtype=torch.float64)
    distributed.broadcast(now, 0)
    return float(now) + _START_DELAY + _START_DELAY_PER_RANK * rank_context.world_size
