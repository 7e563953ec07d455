"""A pool of local rank processes that start, run tasks and exit together.

Use it as `with LocalWorld(local_slots(4)) as world: results = world.run(task)`. No rank outlives
its world: the world stops them, or the kernel does if this process is killed.

Limits: Linux only, because exits are detected with pidfds.
"""

from __future__ import annotations

import atexit
import json
import os
import pickle
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import cache
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from threading import Lock
from typing import Any, NamedTuple, Self

import rehearsal
from rehearsal.calibration.torch_engine.errors import (
    RankError,
    RunError,
    UnrunnableError,
    require_torch,
)
from rehearsal.calibration.torch_engine.processes.failures import (
    RankFailure,
    WorkerExit,
    build_hang_error,
    build_root_cause_error,
    describe_exit,
)
from rehearsal.calibration.torch_engine.processes.rank_loop import ProcessGroupConfig, RankFn
from rehearsal.calibration.torch_engine.processes.rank_placement import RankSlot
from rehearsal.topologies.units import Seconds

_FAILURE_GRACE_TIME: Seconds = 1.0  # for other ranks to report their errors
_EXIT_TIMEOUT: Seconds = 5.0  # for ranks to exit on their own

_PACKAGE_ROOT = Path(rehearsal.__file__).parents[1]
_SERVER_MODULE = "rehearsal.calibration.torch_engine.processes.fork_server"
_EXITED_MESSAGE = "the fork server has exited"
_FORK_SERVER_TIMEOUT: Seconds = 60.0  # for importing torch, and for each later reply


class ForkClient:
    """Starts a fork server, and starts ranks through it."""

    def __init__(self) -> None:
        self._request_lock = Lock()  # one request and its reply at a time
        self._exit_codes: dict[int, int] = {}  # by pid
        # SEQPACKET preserves message boundaries, so each `recv` is one JSON document.
        self._socket, server_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.settimeout(_FORK_SERVER_TIMEOUT)
        self._output_fd = os.memfd_create("fork-server")
        paths = [str(_PACKAGE_ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
        extra_env = {"PYTHONPATH": os.pathsep.join(paths), "OMP_NUM_THREADS": "1"}
        with server_socket:
            self._process = subprocess.Popen(  # noqa: S603 - a fixed command
                [sys.executable, "-m", _SERVER_MODULE, str(server_socket.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=self._output_fd,
                stderr=self._output_fd,
                pass_fds=[server_socket.fileno()],
                env={**os.environ, **extra_env},
                start_new_session=True,  # Ctrl-C reaches only us; the server exits with us
            )

    def start(
        self, rank: int, world_size: int, slot: RankSlot, connection_fd: int, output_fd: int
    ) -> int:
        """Start a rank and return its pid.

        Args:
            connection_fd: The rank's end of the pipe for tasks and results.
            output_fd: The file that receives its stdout and stderr.
        """
        request = {
            "rank": rank,
            "world_size": world_size,
            "namespaces": slot.namespaces,
            "environment": slot.build_environment(),
            "path": sys.path,
        }
        with self._request_lock:
            message = json.dumps(request).encode()
            try:
                socket.send_fds(self._socket, [message], [connection_fd, output_fd])
            except BrokenPipeError:
                raise self._build_start_error(_EXITED_MESSAGE) from None
            # Exit reports of other ranks may arrive before the reply.
            while "started" not in (reply := self._receive_reply()):
                self._exit_codes[reply["ended"]] = reply["code"]
            pid = reply["started"]
            self._exit_codes.pop(pid, None)  # pids can be reused
            return pid

    def wait_exit_code(self, pid: int) -> int:
        """Wait for a process's exit code, which is negative for a signal."""
        with self._request_lock:
            while pid not in self._exit_codes:
                reply = self._receive_reply()
                self._exit_codes[reply["ended"]] = reply["code"]
            return self._exit_codes[pid]

    def close(self) -> None:
        """Kill the fork server, and with it all its ranks."""
        self._socket.close()
        self._process.kill()  # it does not read the socket while importing torch
        self._process.wait()
        os.close(self._output_fd)

    def _receive_reply(self) -> dict[str, int]:
        reason = _EXITED_MESSAGE
        try:
            data = self._socket.recv(4096)
        except TimeoutError:
            data = b""
            reason = f"no response in {_FORK_SERVER_TIMEOUT:.0f} s; is the machine overloaded?"
        except ConnectionError:
            data = b""
        if not data:
            raise self._build_start_error(reason)
        reply: dict[str, int] = json.loads(data)
        return reply

    def _build_start_error(self, reason: str) -> RunError:
        """Build an error from the server's last output, or else from `reason`."""
        last_line = read_last_line(self._output_fd)
        return RunError(f"cannot start the ranks: {last_line or reason}")


@cache
def get_fork_client() -> ForkClient:
    """Return this process's fork client, starting the server on the first call."""
    require_torch()
    client = ForkClient()
    atexit.register(client.close)
    return client


def read_last_line(fd: int) -> str:
    """Return the last non-empty line that a process wrote to a file."""
    file_size = os.lseek(fd, 0, os.SEEK_END)
    max_bytes = 2000
    text = os.pread(fd, max_bytes, max(0, file_size - max_bytes)).decode(errors="replace")
    lines: list[Any] = [line for line in text.splitlines() if line.strip()]
    return lines[-1].strip() if lines else ""


class WorldTimeouts(NamedTuple):
    """The collective and heartbeat timeouts of a group of local rank processes [s].

    Fields:
        collective: How long one rank waits for another in a message.
        heartbeat: How long all ranks together may stay silent.
    """

    collective: Seconds = 60.0
    heartbeat: Seconds = 300.0


class _RankProcess(NamedTuple):
    """The pid, output file and pipe through which the parent controls one rank process."""

    pid: int
    pidfd: int
    output_fd: int
    connection: Connection[Any, Any]


class LocalWorld:
    """A context manager that starts local rank processes and runs functions on all of them."""

    def __init__(
        self,
        slots: Sequence[RankSlot],
        *,
        timeouts: WorldTimeouts = WorldTimeouts(),  # noqa: B008 - immutable
        failure_hint: Callable[[], str] = str,
    ) -> None:
        """Store the ranks' locations and timeouts; the processes start in `__enter__`.

        Args:
            failure_hint: Called after a failure; its text is appended to the error.
        """
        self.slots = tuple(slots)
        self._timeouts, self._failure_hint = timeouts, failure_hint
        self._ranks: list[_RankProcess] = []

    def __enter__(self) -> Self:
        """Start the ranks."""
        try:
            for rank, slot in enumerate(self.slots):
                self._ranks.append(_start_rank(rank, len(self.slots), slot))
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, exc_type: type[BaseException] | None, *_: object) -> None:
        """Stop the ranks, killing them if an exception was raised."""
        self.close(force=exc_type is not None)

    @property
    def pids(self) -> tuple[int, ...]:
        """The process ids of the ranks."""
        return tuple(rank.pid for rank in self._ranks)

    def run(
        self, task: RankFn, *, backend: str = "gloo", expendable: Collection[int] = ()
    ) -> list[Any]:
        """Run a task on all ranks in one process group, and return their results.

        Args:
            task: A module-level function, or a `partial` of one.
            expendable: Ranks that may die while the others continue, as long as one of them
                survives. The result of a dead rank is a `WorkerExit`.

        Raises:
            RankError: A rank failed, other than as `expendable` allows. All ranks are stopped.
            UnrunnableError: A rank rejected its input. All ranks are stopped.
        """
        if not self._ranks:
            raise RunError("no ranks are running; use the World inside its `with` block")
        fd, store_path = tempfile.mkstemp(prefix="rehearsal-")
        os.close(fd)
        try:
            group_config = ProcessGroupConfig(store_path, backend, self._timeouts.collective)
            message = pickle.dumps((task, group_config))
            monitor = _TaskMonitor(self._ranks, expendable)
            for rank_index, rank in enumerate(self._ranks):
                with suppress(OSError):  # its exit status is more informative than a broken pipe
                    rank.connection.send_bytes(message)
                monitor.progress_by_rank[rank_index] = ""
            return self._collect_results(monitor)
        except BaseException:
            self.close(force=True)
            raise
        finally:
            Path(store_path).unlink(missing_ok=True)

    def close(self, *, force: bool = False) -> None:
        """Stop the ranks, without waiting if `force` is set; safe to call twice."""
        ranks, self._ranks = self._ranks, []
        for rank in ranks:
            rank.connection.close()
        if not force:
            _wait_for_exit(ranks, _EXIT_TIMEOUT)
        for rank in ranks:
            with suppress(ProcessLookupError):
                # Unlike a pid, a pidfd cannot refer to a later, unrelated process.
                signal.pidfd_send_signal(rank.pidfd, signal.SIGKILL)
        _wait_for_exit(ranks, _EXIT_TIMEOUT)
        for rank in ranks:
            with suppress(RunError):
                get_fork_client().wait_exit_code(rank.pid)
            os.close(rank.pidfd)
            os.close(rank.output_fd)

    def _collect_results(self, monitor: _TaskMonitor) -> list[Any]:
        """Wait for the results of all ranks; raise `RankError` if one fails."""
        host_names = [slot.host for slot in self.slots]
        while monitor.progress_by_rank:
            timeout = self._timeouts.heartbeat
            if monitor.failures:
                # Ranks that started waiting later time out later. A rank that never times out is
                # the one that hangs.
                has_timeout = any(failure.is_timeout for failure in monitor.failures.values())
                timeout = _FAILURE_GRACE_TIME + (self._timeouts.collective if has_timeout else 0)
            if monitor.poll(timeout):
                continue
            if not monitor.failures:
                reason = f"no rank responded for {timeout:g} s"
                raise self._add_hint(build_hang_error(monitor.progress_by_rank, host_names, reason))
            break
        failures, progress = monitor.failures, monitor.progress_by_rank
        if not failures and not monitor.results.keys() & monitor.expendable:
            failures = monitor.tolerated_exits  # fatal, because no expendable rank survived
        if failures:
            timeout = self._timeouts.collective
            raise self._add_hint(build_root_cause_error(failures, progress, host_names, timeout))
        return [monitor.get_result(rank) for rank in range(len(self.slots))]

    def _add_hint(self, error: RankError) -> RankError:
        hint = self._failure_hint()
        return RankError(f"{error}; {hint}", error.rank, error.trace) if hint else error


class _TaskMonitor:
    """Collects the progress, results and failures of all ranks while they run one function.

    Fields:
        progress_by_rank: Last progress message of each rank that has not answered.
        results: Pickled results, by rank.
        failures: By rank, in order of arrival.
        tolerated_exits: Failures of expendable ranks.
    """

    def __init__(self, ranks: Sequence[_RankProcess], expendable: Collection[int]) -> None:
        self._ranks, self.expendable = ranks, frozenset(expendable)
        self.tolerated_exits: dict[int, RankFailure] = {}
        self.progress_by_rank: dict[int, str] = {}
        self.results: dict[int, bytes] = {}
        self.failures: dict[int, RankFailure] = {}
        self._last_event_time = time.monotonic()

    def poll(self, timeout: Seconds) -> bool:
        """Handle the ranks' messages; return False if they were silent for `timeout` seconds."""
        remaining = self._last_event_time + timeout - time.monotonic()
        rank_by_handle: dict[Any, int] = {}
        for rank_index in self.progress_by_rank:
            rank = self._ranks[rank_index]
            rank_by_handle |= {rank.connection: rank_index, rank.pidfd: rank_index}
        ready = wait(list(rank_by_handle), max(0.0, remaining))
        ready_ranks = {rank_by_handle[handle] for handle in ready}
        for rank_index in ready_ranks:
            self._handle_message(rank_index)
        # After a failure, messages from other ranks must not extend the grace period.
        if ready_ranks and not self.failures:
            self._last_event_time = time.monotonic()
        return bool(ready_ranks)

    def get_result(self, rank_index: int) -> Any:
        """Return a rank's result, or a `WorkerExit` if it died without ending the run."""
        if rank_index in self.tolerated_exits:
            exit_code = self.tolerated_exits[rank_index].exit_code or 0
            return WorkerExit(rank_index, describe_exit(exit_code))
        return pickle.loads(self.results[rank_index])  # noqa: S301 - from our own ranks

    def _handle_message(self, rank_index: int) -> None:
        """Handle one message from a rank, or its exit."""
        rank = self._ranks[rank_index]
        try:
            kind, content = pickle.loads(rank.connection.recv_bytes())  # noqa: S301 - from our own ranks
        except (EOFError, OSError):
            exit_code = get_fork_client().wait_exit_code(rank.pid)
            kind, content = "exit", RankFailure(read_last_line(rank.output_fd), exit_code=exit_code)
        if kind == "progress":
            self.progress_by_rank[rank_index] = content
            return
        self.progress_by_rank.pop(rank_index)
        if kind == "result":
            self.results[rank_index] = content
            return
        if kind == "unrunnable":
            raise UnrunnableError(content)
        if kind == "exit" and rank_index in self.expendable:
            self.tolerated_exits[rank_index] = content
            return
        failure = content if kind == "exit" else RankFailure(*content)
        if not self.failures:
            self._last_event_time = time.monotonic()
        self.failures[rank_index] = failure


def _start_rank(rank: int, world_size: int, slot: RankSlot) -> _RankProcess:
    parent_end, child_end = Pipe()
    output_fd = os.memfd_create(f"rank{rank}")
    # Close our copy of the child's end, or its exit would not show as EOF.
    with child_end:
        pid = get_fork_client().start(rank, world_size, slot, child_end.fileno(), output_fd)
    try:
        pidfd = os.pidfd_open(pid)
    except ProcessLookupError:
        name = f"rank {rank} ({slot.host})"
        raise RunError(f"{name}: exited during startup: {read_last_line(output_fd)}") from None
    return _RankProcess(pid, pidfd, output_fd, parent_end)


def _wait_for_exit(ranks: Sequence[_RankProcess], timeout: Seconds) -> None:
    """Wait until the ranks have exited, for at most `timeout`."""
    deadline = time.monotonic() + timeout
    running_pidfds = [rank.pidfd for rank in ranks]
    while running_pidfds and (time.monotonic() < deadline):
        for pidfd in wait(running_pidfds, max(0.0, deadline - time.monotonic())):
            running_pidfds.remove(pidfd)  # type: ignore[arg-type]  # only fds were passed
