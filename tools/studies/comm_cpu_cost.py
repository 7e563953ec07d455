"""Measure the CPU time that communication between two hosts takes from kernels.

    python -m tools.studies links

GEMMs saturate all cores while both hosts sleep, communicate and sleep again. The GEMM throughput
lost during communication is its CPU cost: copies, system calls, kernel packet processing and cache
pollution. A robust least-squares fit splits it into a cost per byte and a cost per message. Only
two hosts are used.

Limits: the machine must be idle. Forwarded bytes are assumed to cost the same, although no process
copies them.
"""

from __future__ import annotations

import os
import time
import tomllib
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import pairwise, product
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import numpy as np
import torch
from scipy.optimize import least_squares
from torch import multiprocessing

from rehearsal.calibration.backend.communication.p2p_collectives import (
    P2PCommunicator,
)
from rehearsal.calibration.backend.emulated_network.setns import die_with_parent
from rehearsal.calibration.backend.processes.local_world import LocalWorld
from rehearsal.calibration.backend.processes.rank_loop import RankContext
from rehearsal.calibration.backend.processes.rank_placement import local_slots
from rehearsal.calibration.backend.timed.clock import sleep_until
from rehearsal.calibration.backend.timed.task import agree_on_start_time
from rehearsal.calibration.environment import reduce_timing_noise
from rehearsal.calibration.host_resources import count_usable_cores
from rehearsal.units import Bytes, Count, Ratio, Seconds, format_quantity, parse_quantity
from tools.data_folders import RESULTS_DIR
from tools.studies import results_file
from tools.studies.two_host_link import (
    COLLECTIVES,
    CollectiveCase,
    start_two_hosts,
)

NAME = "gloo-two-hosts-cores"
_LINK_RATES = ("100 Mbit/s", "200 Mbit/s", "500 Mbit/s")
_MESSAGE_SIZES = ("64 kB", "500 kB", "2 MB")
_CASE_DURATION: Seconds = 2.0  # approximate
_SIGNIFICANT_DIGITS = 4
_LOSS_SCALE: Count = 0.05  # in cores; larger residuals count linearly

_STARTUP_TIMEOUT: Seconds = 60.0  # for importing torch
_GEMM_SIZE = 192  # about 0.3 ms, from a core's private cache


class LoadWorkers:
    """Background processes that keep each core busy with GEMMs and count their progress."""

    def __init__(self, pipes: list[Connection[Any, Any]]) -> None:
        """Store the pipes to the processes."""
        self._pipes = pipes
        self.num_cores = len(pipes)

    def count_completed(self, timestamps: Sequence[Seconds]) -> list[Count]:
        """Return the number of GEMMs completed between consecutive timestamps.

        Timestamps are from `time.monotonic`. Each call clears the workers' history.
        """
        for pipe in self._pipes:
            pipe.send(tuple(timestamps))
        counts_by_worker = [pipe.recv() for pipe in self._pipes]
        return [float(sum(counts)) for counts in zip(*counts_by_worker, strict=True)]


@contextmanager
def saturate_cores() -> Iterator[LoadWorkers]:
    """Keep every core of this machine busy while in the context."""
    context = multiprocessing.get_context("spawn")
    pipe_pairs = [context.Pipe() for _ in range(count_usable_cores())]
    processes = [
        context.Process(target=_run_gemm_loop, args=(os.getpid(), child_end), daemon=True)
        for _, child_end in pipe_pairs
    ]
    try:
        for process, (_, child_end) in zip(processes, pipe_pairs, strict=True):
            process.start()
            child_end.close()  # so that the child's exit gives EOF
        for parent_end, _ in pipe_pairs:
            if not parent_end.poll(_STARTUP_TIMEOUT):
                raise TimeoutError("the background CPU load processes did not start")
            parent_end.recv()
        yield LoadWorkers([parent_end for parent_end, _ in pipe_pairs])
    finally:
        for process in processes:
            if process.pid is not None:
                process.kill()
                process.join()


def _run_gemm_loop(parent_pid: int, pipe: Connection[Any, Any]) -> None:
    """Run GEMMs until killed, answering queries about their completion times."""
    die_with_parent(parent_pid)
    reduce_timing_noise()
    left, right = torch.rand(_GEMM_SIZE, _GEMM_SIZE), torch.rand(_GEMM_SIZE, _GEMM_SIZE)
    completion_times: list[Seconds] = []
    pipe.send("ready")
    while True:
        torch.mm(left, right)
        completion_times.append(time.monotonic())
        if pipe.poll():
            indices = [bisect_left(completion_times, timestamp) for timestamp in pipe.recv()]
            pipe.send([after - before for before, after in pairwise(indices)])
            completion_times.clear()


class CommCpuCost(NamedTuple):
    """The CPU time used by one repeated collective, summed over both hosts.

    Fields:
        rate: The link rate, with its unit.
        size: The message size in NCCL's convention, with its unit.
        cpu_time: The core time that background GEMMs lost to the collective [s].
        drift: The relative change in GEMM throughput from before to after it.
    """

    rate: str
    pattern: str
    size: str
    num_messages: Count
    bytes_sent: Bytes
    duration: Seconds
    cpu_time: Seconds
    drift: Ratio


def measure_cpu_costs(
    rates: Sequence[str] = _LINK_RATES, duration: Seconds = _CASE_DURATION
) -> Iterator[CommCpuCost]:
    """Yield the CPU cost of each collective, size and link rate, each run for `duration`."""
    with LocalWorld(local_slots(1)):
        pass  # preload torch for later worlds before the cores are busy
    with saturate_cores() as load_workers:
        for rate in rates:
            bandwidth = parse_quantity(rate, "B/s")
            with start_two_hosts(bandwidth) as world:
                for collective, size in product(COLLECTIVES, _MESSAGE_SIZES):
                    case = CollectiveCase(*collective, size)
                    repeats = max(1, round(duration * bandwidth / case.num_bytes))
                    rank0_trace, rank1_trace = world.run(
                        partial(_run_case, case, repeats, duration)
                    )
                    yield _compute_cost(rate, case, rank0_trace, rank1_trace, load_workers)


class _HostTrace(NamedTuple):
    """One host's traffic, and the boundaries of its sleep, send and sleep phases."""

    num_messages: Count
    bytes_sent: Bytes
    timestamps: tuple[Seconds, Seconds, Seconds, Seconds]


def _run_case(
    case: CollectiveCase, repeats: int, duration: Seconds, context: RankContext
) -> _HostTrace:
    """Sleep for half of `duration`, communicate and sleep again; return this host's trace."""
    torch.set_num_threads(1)
    tensor = torch.zeros(case.num_bytes // torch.float32.itemsize)
    peers = P2PCommunicator(group_ranks=(0, 1), rank=context.rank)
    case.run(tensor, peers)  # opens the connection
    peers = P2PCommunicator(group_ranks=(0, 1), rank=context.rank)
    # The new `peers` excludes the warm-up from the traffic counters.
    sleep_until(sleep_start := agree_on_start_time(context))
    sleep_until(send_start := sleep_start + duration / 2)
    for _ in range(repeats):
        case.run(tensor, peers)
    torch.distributed.barrier()
    send_end = time.monotonic()
    sleep_until(sleep_end := send_end + duration / 2)
    return _HostTrace(
        len(peers.sent_sizes), peers.wire_bytes, (sleep_start, send_start, send_end, sleep_end)
    )


def _compute_cost(
    rate: str,
    case: CollectiveCase,
    rank0_trace: _HostTrace,
    rank1_trace: _HostTrace,
    load_workers: LoadWorkers,
) -> CommCpuCost:
    """Compute a collective's CPU cost from the GEMM rates before, during and after it."""
    durations = [end - start for start, end in pairwise(rank0_trace.timestamps)]
    counts = load_workers.count_completed(rank0_trace.timestamps)
    gemm_rates = [count / duration for count, duration in zip(counts, durations, strict=True)]
    elapsed = durations[1]
    # Averaging the sleeps before and after cancels a linear drift in machine speed.
    idle_rate = (gemm_rates[0] + gemm_rates[2]) / 2
    return CommCpuCost(
        rate,
        case.pattern,
        case.size,
        rank0_trace.num_messages + rank1_trace.num_messages,
        rank0_trace.bytes_sent + rank1_trace.bytes_sent,
        elapsed,
        load_workers.num_cores * elapsed * (1 - gemm_rates[1] / idle_rate),
        gemm_rates[2] / gemm_rates[0] - 1,
    )


def fit_cpu_cost(rows: Sequence[CommCpuCost]) -> dict[str, str]:
    """Fit the CPU cost per byte (`core_rate`) and per message (`core_message`), with units."""
    elapsed = np.array([measurement.duration for measurement in rows])
    busy_cores = np.array([measurement.cpu_time for measurement in rows]) / elapsed
    rates = (
        np.array([(measurement.bytes_sent, measurement.num_messages) for measurement in rows])
        / elapsed[:, None]
    )
    column_scale = rates.max(axis=0)  # so that both columns are about 1
    scaled_rates = rates / column_scale
    solution = least_squares(
        lambda coefficients: scaled_rates @ coefficients - busy_cores,
        np.full(2, busy_cores.mean()),
        bounds=(0, np.inf),
        loss="soft_l1",
        f_scale=_LOSS_SCALE,
    )
    time_per_byte, time_per_message = (float(cost) for cost in solution.x / column_scale)
    return {
        "core_rate": format_quantity(1 / time_per_byte, "B/s", _SIGNIFICANT_DIGITS),
        "core_message": format_quantity(time_per_message, "s", _SIGNIFICANT_DIGITS),
    }


def load_cpu_cost() -> dict[str, str]:
    """Load the saved CPU cost of communication: `core_rate` and `core_message`."""
    text = (RESULTS_DIR / f"{NAME}.toml").read_text("utf-8")
    return dict(tomllib.loads(text)["link"])


def format_report(rows: Iterable[CommCpuCost]) -> list[str]:
    """Format the measured and fitted CPU costs of communication as lines of TOML."""
    rows = list(rows)
    title = "CPU time that Gloo spends on communication between two hosts on one link."
    load = results_file.format_keys({"load": round(os.getloadavg()[0], 2)})
    lines = [*results_file.format_header(title, "links"), *load, "", "[link]"]
    return [
        *lines,
        *results_file.format_keys(fit_cpu_cost(rows)),
        *results_file.format_rows(map(_serialize_cost, rows)),
    ]


def _serialize_cost(cost: CommCpuCost) -> dict[str, object]:
    return {
        "bandwidth": cost.rate,
        "pattern": cost.pattern,
        "size": cost.size,
        "messages": int(cost.num_messages),
        "bytes": int(cost.bytes_sent),
        "lasted_s": round(cost.duration, 3),
        "cores_s": round(cost.cpu_time, 3),
        "drift": round(cost.drift, 3),
    }
