"""The process that owns an emulated network, PID 1 of its own PID namespace.

It starts in new user, network and PID namespaces and creates one network namespace per node. It
serves one-line JSON requests until an empty line, EOF or the exit of its parent. When it exits, the
kernel kills every process in its PID namespace and the networks disappear, so no cleanup is needed.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import os
import select
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import Any

from rehearsal.calibration.backend.emulated_network.delay_lines import DelayLines, open_tap
from rehearsal.calibration.backend.emulated_network.setns import CLONE_NEWNET

_LIBC = ctypes.CDLL(None, use_errno=True)


def enter_network(fd: int) -> None:
    """Move this thread into the network namespace of a file descriptor."""
    if _LIBC.setns(fd, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")


class Supervisor:
    """The namespaces of one emulated network, held open as file descriptors.

    Requests refer to the public methods and their arguments by name.
    """

    def __init__(self, ip_path: str, tc_path: str) -> None:
        """Store the paths of the `ip` and `tc` programs; `build` creates the namespaces."""
        # The PID as seen from outside. Inside the namespace it is 1.
        self.outer_pid = int(Path("/proc/self").readlink().name)
        self._ip_path = ip_path
        self._tc_path = tc_path
        self._namespace_fds: list[int] = []
        self._labels: list[str] = []

    def build(self, configs: list[list[Any]]) -> dict[str, Any]:
        """Create a namespace per `NamespaceConfig`; return this PID and the namespace fds."""
        for label, sysctls, *_ in configs:
            self._labels.append(label)
            self._namespace_fds.append(_create_network_namespace())
            for name, value in sysctls.items():
                _set_sysctl(name, value)
        # Separate passes: a cable needs both namespaces, and routes need the interfaces.
        delay_lines = DelayLines()
        for node, config in enumerate(configs):
            veths = [self._veth_command(name, peer) for name, peer, delay in config[2] if not delay]
            self._run_batch(self._ip_path, node, veths)
            for name, peer, delay in config[2]:
                if delay:
                    delay_lines.connect(self._add_tap(name, node), self._add_tap(name, peer), delay)
        Thread(target=delay_lines.forward, daemon=True).start()
        for node, config in enumerate(configs):
            self._run_batch(self._ip_path, node, config[3])
        for node, config in enumerate(configs):
            self._run_batch(self._tc_path, node, config[4])
        return {"process": self.outer_pid, "files": self._namespace_fds}

    def configure(self, node: int, lines: list[str]) -> None:
        """Run `ip -batch` commands in a node's namespace."""
        self._run_batch(self._ip_path, node, lines)

    def counters(self) -> list[dict[str, int]]:
        """Return the bytes sent per interface for every node."""
        return [self._read_bytes_sent(fd) for fd in self._namespace_fds]

    def flags(self) -> list[dict[str, list[str]]]:
        """Return the flags of each interface for every node."""
        flags_by_node = []
        for fd in self._namespace_fds:
            enter_network(fd)
            text = _run_command([self._ip_path, "-json", "link", "show"], "")
            flags_by_node.append(
                {interface["ifname"]: interface["flags"] for interface in json.loads(text)}
            )
        return flags_by_node

    def _read_bytes_sent(self, fd: int) -> dict[str, int]:
        enter_network(fd)
        text = Path("/proc/thread-self/net/dev").read_text(encoding="ascii")
        interface_counters = [line.split(":") for line in text.splitlines()[2:]]
        # The first eight counters are for received traffic.
        return {name.strip(): int(counters.split()[8]) for name, counters in interface_counters}

    def _add_tap(self, name: str, node: int) -> int:
        enter_network(self._namespace_fds[node])
        return open_tap(name)

    def _veth_command(self, name: str, peer: int) -> str:
        peer_namespace = f"/proc/{self.outer_pid}/fd/{self._namespace_fds[peer]}"
        return f"link add {name} type veth peer name {name} netns {peer_namespace}"

    def _run_batch(self, executable: str, node: int, commands: list[str]) -> None:
        if commands:
            enter_network(self._namespace_fds[node])
            try:
                _run_command([executable, "-batch", "-"], "\n".join(commands) + "\n")
            except RuntimeError as error:
                message = f"{self._labels[node]}: {error}"
                raise RuntimeError(message) from None


def _create_network_namespace() -> int:
    """Move into a new network namespace and return an fd that keeps it alive."""
    if _LIBC.unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "unshare")
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


def _set_sysctl(name: str, value: str) -> None:
    """Set a sysctl of this namespace. Missing IPv6 settings are ignored."""
    path = Path("/proc/sys", name)
    if "ipv6" in name and not path.exists():
        return
    try:
        path.write_text(value, encoding="ascii")
    except OSError as error:
        raise RuntimeError(f"{name} = {value}: {error.strerror}") from None


def _run_command(argv: list[str], stdin_text: str) -> str:
    """Run a command and return its stdout. Raise `RuntimeError` on failure."""
    completed = subprocess.run(  # noqa: S603 - fixed arguments, absolute path
        argv, input=stdin_text, capture_output=True, text=True, check=False
    )
    if completed.returncode:
        raise RuntimeError(f"{Path(argv[0]).name}: {' '.join(completed.stderr.split())}")
    return completed.stdout


def serve(supervisor: Supervisor, parent_pidfd: int) -> None:
    """Serve requests until an empty line, EOF or the exit of the parent."""
    stdin_fd = sys.stdin.fileno()
    buffer = b""
    while True:
        ready, _, _ = select.select([stdin_fd, parent_pidfd], [], [], 1.0)
        _reap_orphans()
        if parent_pidfd in ready:
            return
        if stdin_fd in ready:
            chunk = os.read(stdin_fd, 65_536)
            if not chunk:
                return
            *lines, buffer = (buffer + chunk).split(b"\n")
            for line in lines:
                if not line:
                    return
                _handle_request(supervisor, line)


def _handle_request(supervisor: Supervisor, line: bytes) -> None:
    """Execute one request and write its result or error as a line of JSON."""
    request = json.loads(line)
    method: Callable[..., Any] = getattr(supervisor, request.pop("do"))
    try:
        response = {"result": method(**request)}
    except (RuntimeError, OSError) as error:
        response = {"error": str(error)}
    sys.stdout.write(json.dumps(response) + "\n")
    sys.stdout.flush()


def _reap_orphans() -> None:
    """Reap orphaned processes, which PID 1 inherits."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ip", help="the path of the program `ip`")
    parser.add_argument("tc", help="the path of the program `tc`")
    parser.add_argument("parent_pidfd", type=int, help="an inherited pidfd of the parent")
    options = parser.parse_args()
    serve(Supervisor(options.ip, options.tc), options.parent_pidfd)
