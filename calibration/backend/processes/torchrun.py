"""Run tasks in a job that torchrun, srun or mpirun has started.

Each launched process supervises the ranks of a task, which are new processes as in a local run. A
task may therefore use only some of the job, and has its own NCCL variables and an empty GPU. If one
of its ranks fails, the others are stopped at once, and the job can run the next task.

All processes must make the same calls in the same order.
"""

from __future__ import annotations

import os
import pickle
import re
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from math import inf
from typing import Any, NamedTuple, TypeVar

from rehearsal.calibration.backend.errors import ExecutionError, RankError, UnrunnableError
from rehearsal.calibration.backend.processes.failures import RankFailure, build_root_cause_error
from rehearsal.calibration.backend.processes.gloo_interface import (
    find_source_address,
    select_interface,
)
from rehearsal.calibration.backend.processes.job_store import (
    POLL_INTERVAL,
    RENDEZVOUS_TIMEOUT,
    JobStore,
)
from rehearsal.calibration.backend.processes.launch import (
    LaunchInfo,
    detect_launch,
    node_and_local_ranks,
)
from rehearsal.calibration.backend.processes.local_world import (
    FAILURE_GRACE_TIME,
    RankProcess,
    TaskMonitor,
    get_fork_client,
    stop_ranks,
)
from rehearsal.calibration.backend.processes.rank_loop import (
    ProcessGroupConfig,
    RankContext,
    RankFn,
    call_on_rank,
)
from rehearsal.calibration.backend.processes.rank_placement import LOOPBACK_INTERFACE, RankSlot
from rehearsal.calibration.host_resources import free_memory, list_usable_cores
from rehearsal.units import Bytes, Seconds

_Value = TypeVar("_Value")
_GLOO_VARIABLE = "GLOO_SOCKET_IFNAME"
_NCCL_VARIABLE = "NCCL_SOCKET_IFNAME"
_INTERFACE_ERRORS = ("connectFullMesh", "Unable to find address")
# Every rank of every run would print these: the profiler's start and stop, and a missing DNS name.
_NOTICES = re.compile(r"^(USDT:|STAGE:|.*hostname of the client socket).*\n", re.MULTILINE)


class LaunchedProcess(NamedTuple):
    """What one launched process has found on its node.

    Fields:
        address: That from which it reaches the job's store.
        cores: The CPU cores that it may use.
        free_bytes: The node's free memory.
    """

    node: str
    address: str
    cores: Sequence[int]
    free_bytes: Bytes


class _Outcome(NamedTuple):
    """How the ranks of one launched process have ended.

    Fields:
        order: How many processes had failed before this one.
        progress_by_rank: The last message of each rank that had to be stopped.
        refusal: Why a rank rejected its input, or empty.
    """

    order: int
    failures: Mapping[int, RankFailure]
    progress_by_rank: Mapping[int, str]
    refusal: str


def join_launched_job() -> LaunchedWorld | None:
    """Return this process's connection to its launched job; None if there is no launcher."""
    launch = detect_launch()
    return _join(launch) if launch else None


@cache
def _join(launch: LaunchInfo) -> LaunchedWorld:
    return LaunchedWorld(launch)


class LaunchedWorld:
    """This process's connection to the others that a launcher has started.

    Fields:
        processes, nodes: Every process and its node, in the launcher's rank order.
    """

    def __init__(self, launch: LaunchInfo) -> None:
        """Rendezvous with the other processes."""
        self.launch = launch
        get_fork_client()  # its server imports torch meanwhile
        self._store = JobStore(launch)
        address = find_source_address(launch.address)
        own = LaunchedProcess(launch.node, address, list_usable_cores(), free_memory())
        self.processes = self.all_gather(own)
        self.nodes = [process.node for process in self.processes]
        self._positions = node_and_local_ranks(self.nodes)
        _, derived_local_rank = self._positions[launch.rank]
        self.local_rank = derived_local_rank if launch.local_rank is None else launch.local_rank
        addresses = [process.address for process in self.processes]
        self._interface = os.environ.get(_GLOO_VARIABLE) or select_interface(addresses, launch.rank)
        # NCCL would listen on a network interface even if it has no other node to reach.
        is_local = len(set(addresses)) == 1 and _NCCL_VARIABLE not in os.environ
        self._environment = {_NCCL_VARIABLE: LOOPBACK_INTERFACE} if is_local else {}

    def all_gather(self, value: _Value, timeout: Seconds = RENDEZVOUS_TIMEOUT) -> list[_Value]:
        """Gather a small value from every process.

        Raises:
            LostRankError: A process did not answer in time.
        """
        try:
            return self._store.all_gather(value, timeout)
        except KeyboardInterrupt:
            self._report_interrupt()
            raise

    def run(  # noqa: PLR0913 - all but the task and its backend are options
        self,
        task: RankFn,
        backend: str,
        rank_order: Sequence[int] | None = None,
        *,
        timeout: Seconds,
        environment: Mapping[str, str] | None = None,
        on_publish: Callable[[Any], None] = lambda _: None,
        on_progress: Callable[[str], None] = lambda _: None,
    ) -> list[Any] | None:
        """Run a task; return the results of its ranks where rank 0 ran, and None elsewhere.

        Args:
            rank_order: The launched process of each rank. One may have several ranks, or none.
                Default: each has one.
            timeout: How long one rank waits for another [s].
            environment: Further variables of the ranks.
            on_publish: Receives what this process's ranks pass to `RankContext.publish`.
            on_progress: Receives the progress messages of rank 0, if that runs here.

        Raises:
            RankError: A rank failed. Like the next error, it is raised in every process.
            UnrunnableError: A rank rejected its input.
            LostRankError: A launched process has exited.
        """
        rank_order = rank_order or range(self.launch.world_size)
        config = ProcessGroupConfig(self._store.new_address(), backend, timeout, self.local_rank)
        variables = {**self._environment, **(environment or {})}
        slot = RankSlot(interface=self._interface, environment=variables, is_launched=True)
        ranks: dict[int, RankProcess] = {}
        monitor = TaskMonitor(ranks, (), on_publish, on_progress)
        try:
            for rank, owner in enumerate(rank_order):
                if owner == self.launch.rank:
                    ranks[rank] = get_fork_client().start(rank, len(rank_order), slot)
            self._store.all_gather(None)  # a slow start must not count against `timeout`
            monitor.send_task(pickle.dumps((partial(_run_and_gather, task), config)))
            outcome = self._supervise(monitor, _OutputCopier(ranks))
            stop_ranks([ranks.pop(rank) for rank in list(ranks)], force=outcome is not None)
            outcomes = self._store.all_gather(outcome, inf)
        except KeyboardInterrupt:
            self._report_interrupt()
            raise
        except ExecutionError as error:  # the others would wait for this process
            self._store.report_loss(f"rank {self.launch.rank}: {error}")
            raise
        finally:
            stop_ranks(list(ranks.values()), force=True)
        if failed := sorted(filter(None, outcomes), key=lambda outcome: outcome.order):
            raise self._build_error(failed, rank_order, timeout)
        return monitor.get_result(0) if 0 in monitor.results else None

    def _report_interrupt(self) -> None:
        self._store.report_loss(f"rank {self.launch.rank} was interrupted")

    def _supervise(self, monitor: TaskMonitor, output: _OutputCopier) -> _Outcome | None:
        """Wait for this process's ranks, or for a failure anywhere; return None if they finish."""
        failures_key = self._store.new_key()
        refusal = ""
        next_poll = 0.0
        while monitor.progress_by_rank and not (monitor.failures or refusal):
            try:
                monitor.receive(POLL_INTERVAL)
            except UnrunnableError as error:
                refusal = str(error)
            if time.monotonic() < next_poll:
                continue
            next_poll = time.monotonic() + POLL_INTERVAL
            output.copy()
            if self._store.add(failures_key, 0):
                break
        if not (monitor.progress_by_rank or monitor.failures or refusal):
            output.copy()
            return None
        order = self._store.add(failures_key, 1)
        # The root cause may be here, and not yet have been reported.
        deadline = time.monotonic() + FAILURE_GRACE_TIME
        try:
            while monitor.progress_by_rank and time.monotonic() < deadline:
                monitor.receive(POLL_INTERVAL)
        except UnrunnableError as error:
            refusal = str(error)
        output.copy()
        return _Outcome(order, monitor.failures, monitor.progress_by_rank, refusal)

    def _build_error(
        self, outcomes: Sequence[_Outcome], rank_order: Sequence[int], timeout: Seconds
    ) -> Exception:
        failures: dict[int, RankFailure] = {}
        progress_by_rank: dict[int, str] = {}
        for outcome in outcomes:
            if outcome.refusal:
                return UnrunnableError(outcome.refusal)
            failures |= outcome.failures
            progress_by_rank |= outcome.progress_by_rank
        hosts = [f"node {self._positions[owner][0]}" for owner in rank_order]
        error = build_root_cause_error(failures, progress_by_rank, hosts, timeout)
        if not any(text in str(error) for text in _INTERFACE_ERRORS):
            return error
        hint = f"set {_GLOO_VARIABLE} to an interface that reaches the other nodes"
        return RankError(f"{error}; {hint}", error.rank, error.trace)


class _OutputCopier:
    """Copies what ranks print to stderr, such as the log that `NCCL_DEBUG` asks for."""

    def __init__(self, ranks: Mapping[int, RankProcess]) -> None:
        self._offsets = {rank.output.fileno(): 0 for rank in ranks.values()}

    def copy(self) -> None:
        for descriptor, offset in self._offsets.items():
            content = os.pread(descriptor, os.fstat(descriptor).st_size - offset, offset)
            self._offsets[descriptor] += len(content)
            sys.stderr.write(_NOTICES.sub("", content.decode(errors="replace")))


def _run_and_gather(task: RankFn, rank_context: RankContext) -> list[Any] | None:
    result = task(rank_context)
    results: list[Any] | None = call_on_rank("communication.plain_messages", "gather_value", result)
    return results
