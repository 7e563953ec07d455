"""Gloo's interface in launched jobs, on nodes in namespaces whose names resolve to loopback."""

import subprocess
import sys

import pytest

pytest.importorskip("torch")

from rehearsal.calibration.backend.emulated_network.capabilities import (
    UNSHARE_FLAGS,
    probe_support,
    search_path,
)
from rehearsal.calibration.backend.processes.gloo_interface import select_interface
from tests.calibration.backend.small_plans import MLP, make_plan
from tests.calibration.backend.worlds import build_child_environment

# Each node resolves its own name to 127.0.1.1, as on Debian and Ubuntu. Its first interface leads
# nowhere. The arguments are the two nodes' addresses, and then the command of a rank.
TWO_NODES = r"""
set -e
addresses=("$1" "$2"); shift 2
ip link add idle0 type veth peer name idle1; ip address add 172.17.0.1/16 dev idle0
ip link set idle0 up
mount -t proc proc /proc; mkfifo ready
unshare --net bash -c 'echo > ready; exec sleep 300' & peer=$!; read < ready
ip link add eth0 type veth peer name eth0 netns $peer
printf '127.0.1.1 node0\n' > hosts0
printf '127.0.1.1 node1\n%s node0\n' "${addresses[0]%/*}" > hosts1
for rank in 0 1; do
  enter=(); [ $rank = 0 ] || enter=(nsenter --target $peer --net)
  RANK=$rank ADDRESS=${addresses[rank]} "${enter[@]}" unshare --mount --uts bash -ec '
    mount --bind hosts$RANK /etc/hosts; hostname node$RANK
    ip link set lo up; ip address add $ADDRESS dev eth0 nodad 2> /dev/null; ip link set eth0 up
    exec "$@"' - "$@" &
  ranks[rank]=$!
done
wait ${ranks[0]}; wait ${ranks[1]}
"""
IPV4, IPV6 = ("10.9.0.1/24", "10.9.0.2/24"), ("fd00::1/64", "fd00::2/64")


def run_on_two_nodes(folder, addresses, **variables):
    """Run one step of a plan with a rank on each node."""
    if reason := probe_support().unavailable_reason:
        pytest.skip(reason)
    environment = build_child_environment() | {"PATH": search_path()}
    del environment["GLOO_SOCKET_IFNAME"]
    unshare = ["unshare", *UNSHARE_FLAGS, "--mount", "--uts", "bash", "-ec"]
    trial = "mount -t proc proc /proc; mount --bind /dev/null /etc/hosts; hostname node0"
    trial += f"; ip address add {addresses[0]} dev lo"
    probe = subprocess.run([*unshare, trial], env=environment, capture_output=True, check=False)
    if probe.returncode:
        pytest.skip(f"this machine cannot set up such a node: {probe.stderr.decode()}")
    (folder / "plan.toml").write_text(make_plan(MLP).dump())
    command = [sys.executable, "-m", "rehearsal", "run", "plan.toml", "--steps", "1"]
    return subprocess.run(
        [*unshare, TWO_NODES, "-", *addresses, *command],
        env=environment | {"WORLD_SIZE": "2", "MASTER_PORT": "29500"} | variables,
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )


@pytest.mark.parametrize(
    ("addresses", "master"),
    [(IPV4, "10.9.0.1"), (IPV4, "node0"), (IPV6, "fd00::1"), (IPV6, "node0")],
    ids=["address", "host name", "IPv6 address", "IPv6 host name"],
)
def test_two_nodes_start_although_their_host_names_resolve_to_loopback(tmp_path, addresses, master):
    result = run_on_two_nodes(tmp_path, addresses, MASTER_ADDR=master)
    assert result.returncode == 0, result.stderr
    assert "all-reduce" in result.stdout


def test_users_interface_is_used_and_its_variable_is_named_if_gloo_cannot_connect(tmp_path):
    result = run_on_two_nodes(tmp_path, IPV4, MASTER_ADDR="node0", GLOO_SOCKET_IFNAME="eth9")
    assert result.returncode
    assert "eth9; set GLOO_SOCKET_IFNAME" in result.stderr


def test_ranks_of_one_node_stay_on_loopback_whatever_their_address():
    assert [select_interface(["192.0.2.7"] * 2, rank) for rank in range(2)] == ["lo", "lo"]
