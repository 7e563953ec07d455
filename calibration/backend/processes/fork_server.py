"""A server that imports torch once and forks ranks, so that they start quickly.

Each rank has a control connection between the client and this server. The client sends the rank's
settings on it, and the server replies with the pid and later with the exit code. Any further
message, or closing the connection, kills the rank. The server and its ranks exit with the client.

It uses only POSIX calls, because macOS has neither pidfds nor sockets of type `SOCK_SEQPACKET`.
"""

from __future__ import annotations

import argparse
import gc
import os
import signal
import socket
import sys
from contextlib import suppress
from importlib import import_module
from multiprocessing.connection import Connection, wait
from typing import Any

from rehearsal.calibration.backend.emulated_network.setns import die_with_parent, enter_namespaces
from rehearsal.calibration.backend.processes.rank_loop import serve_tasks
from rehearsal.simulator.process.garbage_collection import gc_disabled
from rehearsal.units import Seconds

PRELOADED_MODULES = (
    "rehearsal.calibration.backend.runner",
    "rehearsal.calibration.backend.training.trainer",
    "rehearsal.calibration.backend.async_training.rank_main",
    "rehearsal.calibration.backend.rl.rank_main",
    "rehearsal.calibration.backend.timed.task",
    "torch._dynamo",
    "torch.distributed.optim",
)
_PARENT_CHECK_INTERVAL: Seconds = 1.0


class ForkServer:
    """Forks ranks on request and reports their exit codes."""

    def __init__(self, request_socket: socket.socket) -> None:
        self._socket = request_socket
        self._pid = os.getpid()
        self._control_by_pid: dict[int, Connection[Any, Any]] = {}
        self._killed_pids: set[int] = set()
        self._signal_reader, self._signal_writer = socket.socketpair()

    def run(self) -> None:
        """Serve requests until the parent exits, and then kill the remaining ranks."""
        # Python writes to the wake-up socket only for signals that have a handler.
        self._signal_writer.setblocking(False)
        signal.set_wakeup_fd(self._signal_writer.fileno())
        signal.signal(signal.SIGCHLD, lambda *_: None)
        try:
            self._serve_requests()
        finally:
            for pid in self._control_by_pid:
                self._kill_rank(pid)

    def _serve_requests(self) -> None:
        # The socket closes with the parent, unless a fork of the parent still holds it.
        parent_pid = os.getppid()
        while os.getppid() == parent_pid:
            live_pids = self._control_by_pid.keys() - self._killed_pids
            controls = [self._control_by_pid[pid] for pid in live_pids]
            ready = wait([self._socket, self._signal_reader, *controls], _PARENT_CHECK_INTERVAL)
            for pid in live_pids:
                if self._control_by_pid[pid] in ready:
                    self._kill_rank(pid)
            if self._signal_reader in ready:
                self._signal_reader.recv(1)
                self._report_exits()
            if self._socket in ready:
                data, fds, _, _ = socket.recv_fds(self._socket, 1, 3)
                if not data:
                    return
                self._fork_rank(*fds)

    def _fork_rank(self, control_fd: int, connection_fd: int, output_fd: int) -> None:
        control: Connection[Any, Any] = Connection(control_fd)
        with suppress(EOFError, ConnectionError):  # Ctrl-C has interrupted the client's request
            request = control.recv()
            pid = os.fork()
            self._control_by_pid[pid] = control
            if not pid:
                self._run_as_rank(request, connection_fd, output_fd)
            control.send(pid)
        os.close(connection_fd)
        os.close(output_fd)

    def _run_as_rank(self, request: dict[str, Any], connection_fd: int, output_fd: int) -> None:
        """Run a rank in the forked child; this never returns."""
        try:
            die_with_parent(self._pid)
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            for server_socket in (self._socket, self._signal_reader, self._signal_writer):
                server_socket.close()
            for control in self._control_by_pid.values():
                control.close()
            os.dup2(output_fd, 1)
            os.dup2(output_fd, 2)
            if request["namespaces"]:
                enter_namespaces(request["namespaces"])
            os.environ.update(request["environment"])
            sys.path[:] = request["path"]
            serve_tasks(Connection(connection_fd), request["rank"], request["world_size"])
        except BaseException as error:  # noqa: BLE001 - the parent reads this output
            os.write(output_fd, f"{type(error).__name__}: {error}\n".encode())
            os._exit(1)
        # Never return or unwind: the child would continue in the server's loop.
        os._exit(0)

    def _kill_rank(self, pid: int) -> None:
        # No other process can get this pid until the server has reaped the rank.
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        self._killed_pids.add(pid)

    def _report_exits(self) -> None:
        """Reap all ranks that have exited, since one SIGCHLD can stand for several."""
        for pid in list(self._control_by_pid):
            exited_pid, status = os.waitpid(pid, os.WNOHANG)
            if not exited_pid:
                continue
            self._killed_pids.discard(pid)
            with self._control_by_pid.pop(pid) as control, suppress(ConnectionError):
                control.send(os.waitstatus_to_exitcode(status))


def main() -> None:
    """Import the modules that ranks need, then serve requests."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("descriptor", type=int, help="the inherited socket for requests")
    request_socket = socket.socket(fileno=parser.parse_args().descriptor)
    with gc_disabled():  # collections would take a fifth of the import time
        for name in PRELOADED_MODULES:
            import_module(name)
        gc.freeze()  # or every rank's collector would walk, and so copy, all of torch
    ForkServer(request_socket).run()


if __name__ == "__main__":
    main()
