"""A server that imports torch once and forks ranks, so that they start quickly.

It reads one request per rank from a socket, and replies with each rank's pid and later its exit
code. It exits with its parent, and the kernel kills its ranks when it exits.
"""

from __future__ import annotations

import gc
import json
import os
import select
import socket
import sys
from importlib import import_module
from multiprocessing.connection import Connection
from typing import Any

from rehearsal.calibration.emulation.setns import NamespacePaths, die_with_parent, enter_namespaces
from rehearsal.calibration.torch_engine.processes.rank_loop import serve_tasks
from rehearsal.simulator.process.garbage_collection import gc_disabled

PRELOADED_MODULES = (
    "rehearsal.calibration.torch_engine.runner",
    "rehearsal.calibration.torch_engine.trainer",
    "rehearsal.calibration.torch_engine.async_training.rank_main",
    "rehearsal.calibration.torch_engine.rl.rank_main",
    "rehearsal.calibration.torch_engine.timed.task",
    "torch._dynamo",
    "torch.distributed.optim",
)
MAX_REQUEST_BYTES = 65_536


class ForkServer:
    """Forks ranks on request and reports their exit codes."""

    def __init__(self, request_socket: socket.socket) -> None:
        self._socket = request_socket
        self._pid = os.getpid()
        self._parent_pidfd = os.pidfd_open(os.getppid())
        self._pid_by_pidfd: dict[int, int] = {}

    def run(self) -> None:
        """Serve requests until the parent exits."""
        while True:
            socket_fd = self._socket.fileno()
            watched_fds = [socket_fd, self._parent_pidfd, *self._pid_by_pidfd]
            ready, _, _ = select.select(watched_fds, [], [])
            if self._parent_pidfd in ready:
                return
            for fd in set(ready) & set(self._pid_by_pidfd):
                self._report_exit(fd)
            if socket_fd in ready and not self._handle_request():
                return

    def _handle_request(self) -> bool:
        """Fork the rank of one request; return False if the socket has closed."""
        data, fds, _, _ = socket.recv_fds(self._socket, MAX_REQUEST_BYTES, 2)
        if not data:
            return False
        request = json.loads(data)
        pid = os.fork()
        if not pid:
            self._run_as_rank(request, *fds)
        for fd in fds:
            os.close(fd)
        self._pid_by_pidfd[os.pidfd_open(pid)] = pid
        self._send_reply({"started": pid})
        return True

    def _run_as_rank(self, request: dict[str, Any], connection_fd: int, output_fd: int) -> None:
        """Run a rank in the forked child; this never returns."""
        try:
            die_with_parent(self._pid)
            self._socket.close()
            for fd in (self._parent_pidfd, *self._pid_by_pidfd):
                os.close(fd)
            os.dup2(output_fd, 1)
            os.dup2(output_fd, 2)
            if request["namespaces"]:
                enter_namespaces(NamespacePaths(*request["namespaces"]))
            os.environ.update(request["environment"])
            sys.path[:] = request["path"]
            serve_tasks(Connection(connection_fd), request["rank"], request["world_size"])
        except BaseException as error:  # noqa: BLE001 - the parent reads this output
            os.write(output_fd, f"{type(error).__name__}: {error}\n".encode())
            os._exit(1)
        # Never return or unwind: the child would continue in the server's loop.
        os._exit(0)

    def _report_exit(self, pidfd: int) -> None:
        pid = self._pid_by_pidfd.pop(pidfd)
        os.close(pidfd)
        _, status = os.waitpid(pid, 0)
        self._send_reply({"ended": pid, "code": os.waitstatus_to_exitcode(status)})

    def _send_reply(self, reply: dict[str, int]) -> None:
        self._socket.send(json.dumps(reply).encode())


def main() -> None:
    """Import the modules that ranks need, then serve requests."""
    request_socket = socket.socket(fileno=int(sys.argv[1]))
    with gc_disabled():  # collections would take a fifth of the import time
        for name in PRELOADED_MODULES:
            import_module(name)
        gc.freeze()  # or every rank's collector would walk, and so copy, all of torch
    ForkServer(request_socket).run()


if __name__ == "__main__":
    main()
