"""The parent's handle on the fork server, which starts ranks and reports their exits.

Limits: Linux only, because exits are detected with pidfds.
"""

from __future__ import annotations

import atexit
import json
import os
import socket
import subprocess
import sys
from functools import cache
from pathlib import Path
from threading import Lock
from typing import Any

import rehearsal
from rehearsal.calibration.torch_engine.errors import RunError, require_torch
from rehearsal.calibration.torch_engine.processes.slots import RankSlot
from rehearsal.topologies.units import Seconds

_PACKAGE_ROOT = Path(rehearsal.__file__).parents[1]
_SERVER_MODULE = "rehearsal.calibration.torch_engine.processes.fork_server"
_EXITED_MESSAGE = "the fork server has exited"
_TIMEOUT: Seconds = 60.0  # for importing torch, and for each later reply


class ForkClient:
    """Starts a fork server, and starts ranks through it."""

    def __init__(self) -> None:
        self._request_lock = Lock()  # one request and its reply at a time
        self._exit_codes: dict[int, int] = {}  # by pid
        # SEQPACKET preserves message boundaries, so each `recv` is one JSON document.
        self._socket, server_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.settimeout(_TIMEOUT)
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
            reason = f"no response in {_TIMEOUT:.0f} s; is the machine overloaded?"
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
