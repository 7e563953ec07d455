"""Emulated networks: processes in hosts, routing, link failures and cleanup."""

import os
import signal
import subprocess
import sys
import threading
import time
import uuid
from pathlib import Path

import pytest

from rehearsal.calibration.backend.emulated_network.errors import EmulationError
from rehearsal.calibration.backend.emulated_network.network import EmulatedNetwork
from rehearsal.calibration.backend.emulated_network.traffic_shaping import TrafficShaping
from rehearsal.topologies.graphs import build_topology
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from tests.calibration.backend.emulated_network.emulation_available import needs_emulation
from tests.calibration.backend.emulated_network.tcp_flows import Flow, run_flows

pytestmark = needs_emulation

LINK = {"bandwidth": 12.5e6, "latency": 0.0}
MARKER_VARIABLE = "EMULATION_TEST"
EXIT_TIMEOUT = 20.0  # seconds; exits usually take milliseconds


def make_network(family="ring", hosts=4, **parameters):
    network = build_topology(family, hosts=hosts, **(LINK | parameters))
    return EmulatedNetwork(RoutedNetwork(network=network))


@pytest.fixture
def env_marker(monkeypatch):
    """An environment entry that every process started by this test inherits."""
    token = uuid.uuid4().hex
    monkeypatch.setenv(MARKER_VARIABLE, token)
    return f"{MARKER_VARIABLE}={token}".encode()


def find_leftover_processes(env_marker, namespaces):
    """Return the PIDs that have the marker or are in one of the namespaces."""
    pids = []
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            has_marker = env_marker in (folder / "environ").read_bytes().split(b"\0")
            is_inside = str((folder / "ns" / "net").readlink()) in namespaces
        except OSError:  # exited, or owned by another user
            continue
        if has_marker or is_inside:
            pids.append(int(folder.name))
    return [pid for pid in pids if pid != os.getpid()]


def wait_for_cleanup(env_marker, namespaces):
    """Return whether all processes exit before the timeout."""
    deadline = time.monotonic() + EXIT_TIMEOUT
    while find_leftover_processes(env_marker, namespaces) and time.monotonic() < deadline:
        time.sleep(0.02)
    return not find_leftover_processes(env_marker, namespaces)


def host_namespaces(network):
    return {str(Path(file).readlink()) for _, _, file in network._namespace_paths}


def start_sleeper(network, host):
    """Start a long-running process that has a child of its own."""
    process = network.run(
        host, ["/bin/sh", "-c", "sleep 1000 & echo begun; wait"], stdout=subprocess.PIPE
    )
    assert process.stdout.readline() == b"begun\n"
    process.stdout.close()
    return process


def test_a_process_runs_in_its_host_with_its_environment_and_exit_code():
    with make_network() as network:
        program = "import os, sys; print(os.environ['WORD']); sys.exit(7)"
        process = network.run(
            2, [sys.executable, "-c", program], {"WORD": "inside"}, stdout=subprocess.PIPE
        )
        assert process.communicate()[0] == b"inside\n"
        assert process.returncode == 7


def test_every_host_has_its_address_on_its_interface():
    with make_network("wheel", hosts=5) as network:
        for host in network.hosts:
            show = ["ip", "address", "show", "dev", network.interface(host)]
            process = network.run(host, show, stdout=subprocess.PIPE, text=True)
            assert f"inet {network.address(host)}/32" in process.communicate()[0]


# Headers add 52 of 9000 bytes, and ACKs at most 66 bytes per packet. Connection setup adds a little
# more.
@pytest.mark.parametrize(
    ("family", "parameters", "pair"),
    [
        ("ring", {"hosts": 6}, (0, 2)),
        ("wheel", {"hosts": 7}, (1, 4)),
        ("random", {"hosts": 6, "probability": 0.4, "seed": 1}, (0, 5)),
        ("star", {"hosts": 4}, (3, 1)),
    ],
)
def test_only_the_predicted_links_carry_traffic(family, parameters, pair):
    size = 400_000
    with make_network(family, **parameters) as network:
        before = network.bytes_sent()
        assert not before.any()
        run_flows(network, [Flow(*pair, size)])
        bytes_sent = network.bytes_sent()
        forward_links, reverse_links = (
            network.routed_network.routes([endpoints]).for_pair(0)[0]
            for endpoints in (pair, pair[::-1])
        )
        assert {*forward_links, *reverse_links} == set(bytes_sent.nonzero()[0].tolist())
        assert all(size <= bytes_sent[link] <= 1.02 * size + 2000 for link in forward_links)
        assert all(bytes_sent[link] <= 0.02 * size + 2000 for link in reverse_links)


@pytest.mark.parametrize("latency", [0.0, 0.005])
def test_disconnected_link_is_reported_and_can_be_reconnected(latency):
    with make_network("ring", hosts=4, latency=latency) as network:
        link = int(network.routed_network.routes([(0, 1)]).for_pair(0)[0][0])
        network.set_link(link, up=False)
        assert sorted((link, link ^ 1)) == list(network.links_down())
        with pytest.raises(EmulationError, match=r"host \d.*disconnected links: host 0 → host 1"):
            run_flows(network, [Flow(0, 1, 1000)], timeout=2)
        network.set_link(link ^ 1, up=True)
        assert network.links_down() == ()
        assert len(run_flows(network, [Flow(0, 1, 1000), Flow(1, 0, 1000)])) == 2


def test_link_failure_during_a_flow_is_reported():
    routed_network = RoutedNetwork(network=build_topology("ring", hosts=6, **LINK), spread="one")
    _, last_link = sorted(
        routed_network.routes([(0, 2)]).for_pair(0)[0].tolist(),
        key=lambda link: routed_network.network.target[link] == 2,
    )
    # Two retries end after 1 + 2 s; the flow would take 8 s.
    with EmulatedNetwork(routed_network, TrafficShaping(num_retries=2)) as network:
        unplug = threading.Timer(0.5, network.set_link, (last_link,), {"up": False})
        unplug.start()
        with pytest.raises(EmulationError, match=r"host 0 .*: host 1 → host 2"):
            run_flows(network, [Flow(0, 2, 100_000_000)])
        unplug.join()


def test_disconnecting_a_link_does_not_affect_other_links():
    with make_network("ring", hosts=4) as network:
        link = int(network.routed_network.routes([(0, 1)]).for_pair(0)[0][0])
        network.set_link(link, up=False)
        assert len(run_flows(network, [Flow(1, 2, 1000), Flow(3, 2, 1000)])) == 2


ENTER_HOST_SCRIPT = """
import subprocess, sys
from rehearsal.calibration.backend.emulated_network.setns import NamespacePaths, enter_namespaces

enter_namespaces(NamespacePaths(*sys.argv[1:4]))
show = ["ip", "-brief", "address", "show", "dev", sys.argv[4]]
print(subprocess.run(show, capture_output=True, text=True).stdout, flush=True)
if sys.argv[5] == "wait":
    sys.stdin.read()
sys.exit(5)
"""


def start_entering_process(network, host, action):
    """Start a process outside the network that then enters a host with setns."""
    arguments = [*network.namespace_paths(host), network.interface(host), action]
    return subprocess.Popen(
        [sys.executable, "-c", ENTER_HOST_SCRIPT, *arguments], stdin=-1, stdout=-1, text=True
    )


def test_an_external_process_can_enter_a_host():
    with make_network() as network:
        process = start_entering_process(network, 3, "end")
        assert f"{network.address(3)}/32" in process.communicate()[0]
        assert process.returncode == 5


def test_process_that_joined_a_host_with_setns_is_killed_when_the_network_closes(env_marker):
    with make_network() as network:
        namespaces = host_namespaces(network)
        process = start_entering_process(network, 3, "wait")
        assert network.address(3) in process.stdout.readline()
    with process.stdin, process.stdout:
        assert process.wait(EXIT_TIMEOUT) == -signal.SIGKILL
    assert wait_for_cleanup(env_marker, namespaces)


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGTERM])
def test_signals_reach_the_inner_process_and_set_the_return_code(signum):
    with make_network() as network:
        process = network.run(
            1, ["/bin/sh", "-c", "echo $$; exec sleep 999"], stdout=subprocess.PIPE
        )
        with process.stdout:
            assert process.stdout.readline()
            process.send_signal(signum)
            # EOF means that no process inside still holds the pipe.
            assert process.stdout.read() == b""
        assert process.wait(EXIT_TIMEOUT) == -signum


def test_process_in_an_emulated_host_resumes_after_sigstop_and_sigcont():
    with make_network() as network:
        process = network.run(
            1, ["/bin/sh", "-c", "echo 1; read word; echo 2"], stdin=-1, stdout=-1
        )
        assert process.stdout.readline() == b"1\n"
        process.send_signal(signal.SIGSTOP)
        process.stdin.write(b"word\n")
        process.stdin.flush()
        process.send_signal(signal.SIGCONT)
        assert process.communicate()[0] == b"2\n"
        assert process.returncode == 0


def test_closing_the_emulated_network_kills_all_its_processes(env_marker):
    with make_network() as network:
        namespaces = host_namespaces(network)
        processes = [start_sleeper(network, host) for host in network.hosts]
        assert find_leftover_processes(env_marker, namespaces)
    assert find_leftover_processes(env_marker, namespaces) == []
    assert all(process.returncode is not None for process in processes)


@pytest.mark.parametrize("exception_type", [ValueError, KeyboardInterrupt])
def test_exception_inside_the_emulated_network_kills_all_its_processes(env_marker, exception_type):
    namespaces = set()
    with pytest.raises(exception_type):
        raise_inside_network(exception_type, namespaces)
    assert namespaces
    assert find_leftover_processes(env_marker, namespaces) == []


def raise_inside_network(exception_type, namespaces):
    """Raise inside the context while processes are running."""
    with make_network() as network:
        namespaces |= host_namespaces(network)
        start_sleeper(network, 0)
        raise exception_type


def test_failed_network_setup_leaves_no_process_running(env_marker, monkeypatch):
    network = make_network()
    network._namespace_configs[2].tc_commands.append("qdisc add dev nowhere root pfifo")
    with pytest.raises(EmulationError, match=r"host 2: tc: .*nowhere"), network:
        pass
    assert find_leftover_processes(env_marker, ()) == []


def test_supervisor_death_kills_all_processes_and_is_reported(env_marker):
    with make_network() as network:
        namespaces = host_namespaces(network)
        process = start_sleeper(network, 3)
        network._supervisor.kill()
        assert wait_for_cleanup_except(
            env_marker, namespaces, {process.pid, network._supervisor.pid}
        )
        with pytest.raises(EmulationError, match="has exited"):
            network.bytes_sent()
    assert find_leftover_processes(env_marker, namespaces) == []


def wait_for_cleanup_except(env_marker, namespaces, ignored_pids):
    """Like `wait_for_cleanup`, ignoring children that remain until reaped."""
    deadline = time.monotonic() + EXIT_TIMEOUT
    while (
        set(find_leftover_processes(env_marker, namespaces)) - ignored_pids
        and time.monotonic() < deadline
    ):
        time.sleep(0.02)
    return not set(find_leftover_processes(env_marker, namespaces)) - ignored_pids


PARENT_SCRIPT = """
import os, signal, subprocess, sys, time
from rehearsal.calibration.backend.emulated_network.network import EmulatedNetwork
from rehearsal.topologies.graphs import build_topology
from rehearsal.topologies.graphs.routed_network import RoutedNetwork

signal.signal(signal.SIGINT, signal.default_int_handler)  # ignored in background jobs
graph = build_topology("ring", hosts=4, bandwidth=12.5e6, latency=0.0)
with EmulatedNetwork(RoutedNetwork(network=graph)) as network:
    for host in network.hosts:
        inside = network.run(
            host,
            ["/bin/sh", "-c", "sleep 1000 & echo begun; wait"],
            stdout=subprocess.PIPE,
        )
        inside.stdout.readline()
    # A child that holds copies of all pipes to the network, and outlives us.
    holder = os.fork()
    if not holder:
        time.sleep(100)
        os._exit(0)
    namespaces = " ".join(os.readlink(paths.net) for paths in network._namespace_paths)
    print(holder, namespaces, flush=True)
    time.sleep(1000)
"""


@pytest.mark.parametrize("signum", [signal.SIGKILL, signal.SIGTERM, signal.SIGINT])
def test_no_process_survives_the_death_of_the_parent(env_marker, signum):
    parent = subprocess.Popen(
        [sys.executable, "-c", PARENT_SCRIPT],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )
    with parent.stdout:
        pipe_holder_pid, namespaces = parent.stdout.readline().split(maxsplit=1)
    namespaces = set(namespaces.split())
    try:
        assert len(namespaces) == 4
        assert len(find_leftover_processes(env_marker, namespaces)) > 8
        parent.send_signal(signum)
        parent.wait(EXIT_TIMEOUT)
        # The pipe holder has the marker too, but is not part of the network.
        assert wait_for_cleanup_except(env_marker, namespaces, {int(pipe_holder_pid)})
    finally:
        os.kill(int(pipe_holder_pid), signal.SIGKILL)
        parent.kill()
        parent.wait()
    assert wait_for_cleanup(env_marker, namespaces)


def test_unknown_host_is_rejected():
    with make_network() as network, pytest.raises(EmulationError, match=r"0 … 3"):
        network.run(4, ["true"])


def test_using_a_closed_network_raises():
    network = make_network()
    with pytest.raises(EmulationError, match="closed"):
        network.bytes_sent()
