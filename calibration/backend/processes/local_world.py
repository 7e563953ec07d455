"""A pool of local rank processes that start, run tasks and exit together.

Use it as `with LocalWorld(local_slots(4)) as world: results = world.run(task)`. No rank outlives
its world: the world stops them, or the fork server does if this process is killed.
"""

from __future__ import annotations

import atexit
import os
import pickle
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import cache
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from typing import IO, Any, NamedTuple, Self

import rehearsal
from rehearsal.calibration.backend.errors import (
    ExecutionError,
    RankError,
    UnrunnableError,
    require_torch,
)
from rehearsal.calibration.backend.processes.failures import (
    RankFailure,
    WorkerExit,
    build_hang_error,
    build_root_cause_error,
    describe_exit,
)
from rehearsal.calibration.backend.processes.rank_loop import ProcessGroupConfig, RankFn
from rehearsal.calibration.backend.processes.rank_placement import RankSlot
from rehearsal.units import Seconds

FAILURE_GRACE_TIME: Seconds = 1.0  # for other ranks to report their errors
_EXIT_TIMEOUT: Seconds = 5.0  # for ranks to exit on their own

_PACKAGE_ROOT = Path(rehearsal.__file__).parents[1]
_SERVER_MODULE = "rehearsal.calibration.backend.processes.fork_server"
_EXITED_MESSAGE = "the fork server has exited"
_FORK_SERVER_TIMEOUT: Seconds = 300.0  # importing torch from a shared file system is slow


@dataclass
class RankProcess:
    """The handles through which the parent controls one rank process.

    Fields:
        control: The connection to the fork server, which becomes readable when the rank exits.
        connection: The connection to the rank, for tasks and results.
        output: The file that receives its stdout and stderr.
    """

    pid: int
    control: Connection[Any, Any]
    connection: Connection[Any, Any]
    output: IO[bytes]
    exit_code: int | None = None


class ForkClient:
    """Starts a fork server, and starts ranks through it."""

    def __init__(self) -> None:
        self._socket, server_socket = socket.socketpair()
        self._output = tempfile.TemporaryFile()  # noqa: SIM115 - `close` closes it
        paths = [str(_PACKAGE_ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
        extra_env = {"PYTHONPATH": os.pathsep.join(paths), "OMP_NUM_THREADS": "1"}
        with server_socket:
            self._process = subprocess.Popen(  # noqa: S603 - a fixed command
                [sys.executable, "-m", _SERVER_MODULE, str(server_socket.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=self._output,
                stderr=self._output,
                pass_fds=[server_socket.fileno()],
                env={**os.environ, **extra_env},
                start_new_session=True,  # Ctrl-C reaches only us; the server exits with us
            )

    def start(self, rank: int, world_size: int, slot: RankSlot) -> RankProcess:
        """Start a rank and return its handles."""
        request = {
            "rank": rank,
            "world_size": world_size,
            "namespaces": slot.namespaces,
            "environment": slot.build_environment(),
            "path": sys.path,
        }
        control, server_end = Pipe()
        connection, rank_end = Pipe()
        # Close our copies of the other ends, or an exit would not show as EOF.
        with server_end, rank_end, ExitStack() as close_on_error:
            close_on_error.enter_context(control)
            close_on_error.enter_context(connection)
            output = close_on_error.enter_context(tempfile.TemporaryFile())
            fds = [server_end.fileno(), rank_end.fileno(), output.fileno()]
            try:
                socket.send_fds(self._socket, [b"\0"], fds)
            except ConnectionError:
                raise self._build_start_error(_EXITED_MESSAGE) from None
            control.send(request)
            pid = self._receive_reply(control)
            close_on_error.pop_all()
        return RankProcess(pid, control, connection, output)

    def wait_exit_code(self, rank: RankProcess) -> int:
        """Wait for a rank's exit code, which is negative for a signal."""
        if rank.exit_code is None:
            rank.exit_code = self._receive_reply(rank.control)
        return rank.exit_code

    def close(self) -> None:
        """Kill the fork server and all its ranks."""
        # The server does not read the socket while it imports torch. macOS refuses to signal a
        # group whose processes have all exited.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._socket.close()
        self._output.close()

    def _receive_reply(self, control: Connection[Any, Any]) -> int:
        # The server never writes to the socket, so that is ready only if the server has exited.
        ready = wait([control, self._socket], _FORK_SERVER_TIMEOUT)
        if not ready:
            reason = f"no response in {_FORK_SERVER_TIMEOUT:.0f} s; is the machine overloaded?"
            raise self._build_start_error(reason)
        if control in ready:
            with suppress(EOFError, ConnectionError):
                return int(control.recv())
        raise self._build_start_error(_EXITED_MESSAGE)

    def _build_start_error(self, reason: str) -> ExecutionError:
        """Build an error from the server's last output, or else from `reason`."""
        last_line = read_last_line(self._output)
        return ExecutionError(f"cannot start the ranks: {last_line or reason}")


@cache
def get_fork_client() -> ForkClient:
    """Return this process's fork client, starting the server on the first call."""
    require_torch()
    client = ForkClient()
    atexit.register(client.close)
    return client


def read_last_line(file: IO[bytes]) -> str:
    """Return the last non-empty line that a process wrote to a file."""
    fd = file.fileno()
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

    @classmethod
    def from_collective(cls, collective: Seconds) -> WorldTimeouts:
        """Return timeouts whose heartbeat is in the default proportion to `collective`."""
        default = cls()
        return cls(collective, collective * default.heartbeat / default.collective)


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
        self._timeouts = timeouts
        self._failure_hint = failure_hint
        self._ranks: list[RankProcess] = []

    def __enter__(self) -> Self:
        """Start the ranks."""
        try:
            for rank, slot in enumerate(self.slots):
                self._ranks.append(get_fork_client().start(rank, len(self.slots), slot))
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
        self,
        task: RankFn,
        *,
        backend: str = "gloo",
        expendable: Collection[int] = (),
        on_publish: Callable[[Any], None] = lambda _: None,
        on_progress: Callable[[str], None] = lambda _: None,
    ) -> list[Any]:
        """Run a task on all ranks in one process group, and return their results.

        Args:
            task: A module-level function, or a `partial` of one.
            expendable: Ranks that may die while the others continue, as long as one of them
                survives. The result of a dead rank is a `WorkerExit`.
            on_publish: Receives what a rank passes to `RankContext.publish`.
            on_progress: Receives the progress messages of rank 0.

        Raises:
            RankError: A rank failed, other than as `expendable` allows. All ranks are stopped.
            UnrunnableError: A rank rejected its input. All ranks are stopped.
        """
        if not self._ranks:
            raise ExecutionError("no ranks are running; use the World inside its `with` block")
        fd, store_path = tempfile.mkstemp(prefix="rehearsal-")
        os.close(fd)
        try:
            group_config = ProcessGroupConfig(store_path, backend, self._timeouts.collective)
            message = pickle.dumps((task, group_config))
            monitor = TaskMonitor(dict(enumerate(self._ranks)), expendable, on_publish, on_progress)
            monitor.send_task(message)
            return self._collect_results(monitor)
        except BaseException:
            self.close(force=True)
            raise
        finally:
            Path(store_path).unlink(missing_ok=True)

    def close(self, *, force: bool = False) -> None:
        """Stop the ranks, without waiting if `force` is set; safe to call twice."""
        ranks = self._ranks
        self._ranks = []
        stop_ranks(ranks, force=force)

    def _collect_results(self, monitor: TaskMonitor) -> list[Any]:
        """Wait for the results of all ranks; raise `RankError` if one fails."""
        host_names = [slot.host for slot in self.slots]
        while monitor.progress_by_rank:
            timeout = self._timeouts.heartbeat
            if monitor.failures:
                # Ranks that started waiting later time out later. A rank that never times out is
                # the one that hangs.
                has_timeout = any(failure.is_timeout for failure in monitor.failures.values())
                timeout = FAILURE_GRACE_TIME + (self._timeouts.collective if has_timeout else 0)
            if monitor.poll(timeout):
                continue
            if not monitor.failures:
                reason = f"no rank responded for {timeout:g} s"
                raise self._add_hint(build_hang_error(monitor.progress_by_rank, host_names, reason))
            break
        failures = monitor.failures
        progress = monitor.progress_by_rank
        if not failures and not monitor.results.keys() & monitor.expendable:
            failures = monitor.tolerated_exits  # fatal, because no expendable rank survived
        if failures:
            timeout = self._timeouts.collective
            raise self._add_hint(build_root_cause_error(failures, progress, host_names, timeout))
        return [monitor.get_result(rank) for rank in range(len(self.slots))]

    def _add_hint(self, error: RankError) -> RankError:
        hint = self._failure_hint()
        return RankError(f"{error}; {hint}", error.rank, error.trace) if hint else error


class TaskMonitor:
    """Collects the progress, results and failures of all ranks while they run one function.

    Fields:
        progress_by_rank: Last progress message of each rank that has not answered.
        results: Pickled results, by rank.
        failures: By rank, in order of arrival.
        tolerated_exits: Failures of expendable ranks.
    """

    def __init__(
        self,
        ranks: Mapping[int, RankProcess],
        expendable: Collection[int],
        on_publish: Callable[[Any], None],
        on_progress: Callable[[str], None],
    ) -> None:
        """Store the processes by rank; the other arguments are those of `LocalWorld.run`."""
        self._on_publish = on_publish
        self._on_progress = on_progress
        self._ranks = ranks
        self.expendable = frozenset(expendable)
        self.tolerated_exits: dict[int, RankFailure] = {}
        self.progress_by_rank: dict[int, str] = {}
        self.results: dict[int, bytes] = {}
        self.failures: dict[int, RankFailure] = {}
        self._last_event_time = time.monotonic()

    def send_task(self, message: bytes) -> None:
        """Send a pickled task and its `ProcessGroupConfig` to every rank."""
        for rank_index, rank in self._ranks.items():
            with suppress(OSError):  # its exit status is more informative than a broken pipe
                rank.connection.send_bytes(message)
            self.progress_by_rank[rank_index] = ""

    def poll(self, timeout: Seconds) -> bool:
        """Handle the ranks' messages; return False if they were silent for `timeout` seconds."""
        return self.receive(self._last_event_time + timeout - time.monotonic())

    def receive(self, max_wait: Seconds) -> bool:
        """Handle the messages that arrive first within `max_wait`; return whether any did."""
        rank_by_handle: dict[Any, int] = {}
        for rank_index in self.progress_by_rank:
            rank_by_handle[self._ranks[rank_index].connection] = rank_index
        ready = wait(list(rank_by_handle), max(0.0, max_wait))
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
            exit_code = get_fork_client().wait_exit_code(rank)
            kind = "exit"
            content = RankFailure(read_last_line(rank.output), exit_code=exit_code)
        if kind == "partial":
            self._on_publish(content)
            return
        if kind == "progress":
            self.progress_by_rank[rank_index] = content
            if rank_index == 0:
                self._on_progress(content)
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


def stop_ranks(ranks: Sequence[RankProcess], *, force: bool) -> None:
    """Stop ranks and close their handles. With `force`, do not wait for them to exit first."""
    for rank in ranks:
        rank.connection.close()
    if not force:
        _wait_for_exit(ranks, _EXIT_TIMEOUT)
    for rank in ranks:
        with suppress(OSError):  # the rank has already exited
            rank.control.send("kill")
    _wait_for_exit(ranks, _FORK_SERVER_TIMEOUT)
    for rank in ranks:
        rank.control.close()
        rank.output.close()


def _wait_for_exit(ranks: Sequence[RankProcess], timeout: Seconds) -> None:
    """Wait until the ranks have exited, for at most `timeout`."""
    deadline = time.monotonic() + timeout
    for rank in ranks:
        rank.control.poll(max(0.0, deadline - time.monotonic()))
