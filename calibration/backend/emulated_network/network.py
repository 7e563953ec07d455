"""An emulated network of namespaces, shaped links and routes.

    with EmulatedNetwork(routed_network) as network:
        process = network.run(2, ["python", "train.py"])

Limits: a link of less than 0.1 ms has the machine's own latency, tens of microseconds.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from threading import Lock
from typing import IO, Any, Self

import numpy as np
from typing_extensions import override

import rehearsal
from rehearsal.calibration.backend.emulated_network.capabilities import (
    UNSHARE_FLAGS,
    find_command,
    require_support,
)
from rehearsal.calibration.backend.emulated_network.errors import EmulationError
from rehearsal.calibration.backend.emulated_network.namespace_config import (
    HOST_INTERFACE,
    build_namespace_configs,
    cable_name,
    find_longest_routes,
    node_address,
)
from rehearsal.calibration.backend.emulated_network.setns import NamespacePaths, open_own_pidfd
from rehearsal.calibration.backend.emulated_network.traffic_shaping import TrafficShaping
from rehearsal.topologies.graphs.ragged_arrays import IntArray
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.units import Seconds

_PACKAGE_PARENT_DIR = Path(rehearsal.__file__).parents[1]
_CLOSED_MESSAGE = "the emulated network is closed; use it inside its `with` block"
_EXIT_TIMEOUT: Seconds = 10.0  # before a process is killed


class NamespaceProcess(subprocess.Popen[Any]):
    """A `Popen` of `nsenter` that signals the process inside the host.

    Signals bypass `nsenter` so that it survives to reap its child. A PID namespace cannot be
    destroyed before that.
    """

    @override
    def send_signal(self, sig: int) -> None:
        """Signal the process inside the host, unless it has exited."""
        if self.poll() is not None:
            return
        child_pids = self._child_pids()
        # `nsenter` stops when its child does, so it needs SIGCONT too.
        wrapper_pids = [self.pid] if sig == signal.SIGCONT or not child_pids else []
        for pid in (*wrapper_pids, *child_pids):
            with suppress(ProcessLookupError):
                os.kill(pid, sig)

    def _child_pids(self) -> list[int]:
        """Return the PID of the process inside the host, or [] before it starts."""
        path = Path(f"/proc/{self.pid}/task/{self.pid}/children")
        with suppress(OSError):
            return [int(pid) for pid in path.read_text(encoding="ascii").split()]
        return []


class EmulatedNetwork:
    """A context manager that builds a network of namespaces and destroys it on exit.

    All processes inside end on exit, and also if this process is killed.

    Fields:
        routed_network: The given network, restricted to one path per pair of hosts.
        max_latency: The longest one-way latency that is added between two hosts.
    """

    def __init__(
        self, routed_network: RoutedNetwork, shaping: TrafficShaping | None = None
    ) -> None:
        """Check that the network can be built. Nothing is started yet.

        Raises:
            EmulationUnavailable: This machine does not support it.
            EmulationError: The routes do not fit one routing table per node.
        """
        self.routed_network = replace(routed_network, spread="one")
        self.shaping = shaping or TrafficShaping()
        self._namespace_configs = build_namespace_configs(self.routed_network, self.shaping)
        self.max_latency, _ = find_longest_routes(self.routed_network)
        require_support(self.shaping.queueing, with_delay=self.max_latency > 0)
        self._supervisor: subprocess.Popen[str] | None = None
        self._request_lock = Lock()  # one request at a time
        self._processes: list[NamespaceProcess] = []
        self._namespace_paths: list[NamespacePaths] = []  # by node

    def __enter__(self) -> Self:
        """Build the network, or raise `EmulationError`."""
        try:
            self._start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        """Terminate all processes in the network and destroy it."""
        self.close()

    @property
    def hosts(self) -> range:
        """The host indices."""
        return range(self.routed_network.network.num_hosts)

    def address(self, host: int) -> str:
        """Return the IPv4 address of a host."""
        return node_address(self._check_host(host))

    def interface(self, host: int) -> str:
        """Return the name of the interface that has a host's address."""
        self._check_host(host)
        return HOST_INTERFACE

    def run(
        self,
        host: int,
        argv: Sequence[str],
        env: Mapping[str, str] | None = None,
        **popen_kwargs: Any,
    ) -> NamespaceProcess:
        """Start `argv` inside a host, which shares this machine's file system.

        `env` defaults to the environment of this process.
        """
        user_ns, pid_ns, net_ns = self.namespace_paths(host)
        namespace_flags = [f"--user={user_ns}", f"--pid={pid_ns}", f"--net={net_ns}"]
        full_argv = [find_command("nsenter"), "--preserve-credentials", *namespace_flags, "--"]
        full_argv += [find_command("setpriv"), "--pdeathsig", "KILL", "--", *argv]
        process = NamespaceProcess(full_argv, env=env, **popen_kwargs)
        self._processes.append(process)
        return process

    def namespace_paths(self, host: int) -> NamespacePaths:
        """Return the paths that `enter_namespaces` needs to join a host."""
        self._check_host(host)
        if not self._namespace_paths:
            raise EmulationError(_CLOSED_MESSAGE)
        return self._namespace_paths[host]

    def set_link(self, link: int, *, up: bool) -> None:
        """Connect or disconnect both directions of a link.

        Routes do not change. TCP waits for a disconnected link to come back, and gives up after
        `shaping.num_retries` retries.
        """
        even_link = link - link % 2  # the same end, whichever direction is named
        node = int(self.routed_network.network.source[even_link])
        name = cable_name(even_link)
        down_commands = [f"link set {name} down"]
        commands = self._namespace_configs[node].link_up_commands[name] if up else down_commands
        self._request(do="configure", node=node, lines=commands)

    def links_down(self) -> tuple[int, ...]:
        """Return the disconnected links, in both directions."""
        interface_flags = self._request(do="flags")
        is_up = [
            "LOWER_UP" in interface_flags[node][cable_name(link)]
            for link, node in enumerate(self.routed_network.network.source.tolist())
        ]
        # A tap device does not notice that its far end is down.
        return tuple(link for link in range(len(is_up)) if not (is_up[link] and is_up[link ^ 1]))

    def describe_down_links(self) -> str:
        """Name the disconnected links, for an error message; empty if all are up."""
        names = [self.routed_network.link_name(link) for link in self.links_down()]
        return f"disconnected links: {', '.join(names)}" if names else ""

    def bytes_sent(self) -> IntArray:
        """Return the bytes sent over each link, headers included."""
        bytes_by_node = self._request(do="counters")
        link_source_nodes = self.routed_network.network.source.tolist()
        return np.array(
            [bytes_by_node[node][cable_name(link)] for link, node in enumerate(link_source_nodes)],
            np.int64,
        )

    def close(self) -> None:
        """Terminate all processes in the network and destroy it. Idempotent."""
        self._namespace_paths = []
        supervisor = self._supervisor
        self._supervisor = None
        if supervisor is not None:
            # An empty line stops it even if a forked child keeps the pipe open.
            with suppress(BrokenPipeError), require_pipe(supervisor.stdin) as requests:
                requests.write("\n")
            require_pipe(supervisor.stdout).close()
            _wait_or_kill(supervisor)
        for process in self._processes:
            _wait_or_kill(process)
        self._processes.clear()

    def _start(self) -> None:
        """Start the supervisor process and have it create the namespaces."""
        # The supervisor watches this pidfd, so it exits even if this process is killed.
        parent_pidfd = open_own_pidfd()
        try:
            self._supervisor = subprocess.Popen(  # noqa: S603 - fixed arguments
                [*_supervisor_argv(), str(parent_pidfd)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                pass_fds=[parent_pidfd],
                env={**os.environ, "PYTHONPATH": str(_PACKAGE_PARENT_DIR)},
                start_new_session=True,  # shield it from Ctrl-C; it exits with us
            )
        finally:
            os.close(parent_pidfd)
        response = self._request(do="build", configs=self._namespace_configs)
        proc_dir = f"/proc/{response['process']}"
        self._namespace_paths = [
            NamespacePaths(f"{proc_dir}/ns/user", f"{proc_dir}/ns/pid", f"{proc_dir}/fd/{fd}")
            for fd in response["files"]
        ]

    def _request(self, **request: Any) -> Any:
        """Send a request to the supervisor and return the result.

        Raises:
            EmulationError: The request failed, or the supervisor has exited.
        """
        if self._supervisor is None:
            raise EmulationError(_CLOSED_MESSAGE)
        line = ""
        with self._request_lock, suppress(BrokenPipeError):
            file = require_pipe(self._supervisor.stdin)
            file.write(json.dumps(request) + "\n")
            file.flush()
            line = require_pipe(self._supervisor.stdout).readline()
        if not line:
            raise EmulationError("the emulated network's supervisor process has exited")
        response = json.loads(line)
        if "error" in response:
            raise EmulationError(f"network emulation failed: {response['error']}")
        return response["result"]

    def _check_host(self, host: int) -> int:
        if host not in self.hosts:
            last_host = self.hosts[-1]
            raise EmulationError(f"host {host} does not exist; valid hosts are 0 … {last_host}")
        return host


def _supervisor_argv() -> list[str]:
    """Return the supervisor's command line, without the final pidfd argument."""
    python_argv = [
        sys.executable,
        "-m",
        "rehearsal.calibration.backend.emulated_network.supervisor",
    ]
    unshare = find_command("unshare")
    ip = find_command("ip")
    tc = find_command("tc")
    return [unshare, *UNSHARE_FLAGS, *python_argv, ip, tc]


def require_pipe(file: IO[str] | None) -> IO[str]:
    """Return a subprocess's stdin or stdout, asserting that it is not None."""
    assert file is not None, "the process was started with a pipe"
    return file


def _wait_or_kill(process: subprocess.Popen[Any]) -> None:
    try:
        process.wait(_EXIT_TIMEOUT)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
