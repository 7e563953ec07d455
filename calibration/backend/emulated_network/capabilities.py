"""Detect whether this machine has the commands and kernel features for emulation.

A short-lived process creates a namespace and shapes a link in it. Version numbers are not
consulted.
"""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
from functools import cache
from typing import NamedTuple

from rehearsal.calibration.backend.emulated_network.errors import EmulationUnavailable
from rehearsal.calibration.backend.emulated_network.traffic_shaping import Queueing

PACKAGE_BY_COMMAND = {
    "unshare": "util-linux",
    "nsenter": "util-linux",
    "setpriv": "util-linux",
    "ip": "iproute2",
    "tc": "iproute2",
}
_SBIN_DIRS = ("/usr/local/sbin", "/usr/sbin", "/sbin")
UNSHARE_FLAGS = ("--user", "--map-root-user", "--net", "--pid", "--fork", "--kill-child")

# Each step prints its name on success, so the first missing name is the failure.
_PROBE_SCRIPT = """
echo namespaces
ip link add trial0 type veth peer name trial1 || exit; echo veth
tc qdisc add dev trial0 root handle 1: tbf rate 100mbit burst 4kb limit 100kb || exit
echo tbf
echo 1 > /proc/sys/net/ipv4/ip_forward || exit; echo forwarding
tc qdisc add dev trial1 root handle 1: htb && tc filter add dev trial1 parent 1: \
  protocol ip prio 1 u32 match ip dst 10.0.0.1/32 flowid 1:1 && echo fair
ip tuntap add trial2 mode tap && echo tap
"""
_PROBE_ERRORS = {
    "namespaces": (
        "the kernel does not allow this user to create user and network namespaces"
        " (on Ubuntu, set sysctl kernel.apparmor_restrict_unprivileged_userns=0; elsewhere, check"
        " user.max_user_namespaces, or the container's seccomp profile)"
    ),
    "veth": "the kernel has no virtual Ethernet support (module veth)",
    "tbf": "the kernel has no token bucket filter (module sch_tbf)",
    "forwarding": ("/proc/sys is read-only in a namespace, so IP forwarding cannot be enabled"),
}


class EmulationSupport(NamedTuple):
    """The emulation features that this machine supports.

    Fields:
        unavailable_reason: Empty if emulation is available.
        has_fair_queueing: Whether htb and u32 can serve host pairs round-robin.
        has_delay: Whether tap devices can add latency.
    """

    unavailable_reason: str
    has_fair_queueing: bool = False
    has_delay: bool = False


def search_path() -> str:
    """Return `PATH` plus the sbin directories, which ordinary users may lack."""
    return os.pathsep.join([os.environ.get("PATH", os.defpath), *_SBIN_DIRS])


def find_command(name: str) -> str:
    """Return the full path of a required command.

    Raises:
        EmulationUnavailable: The command is not installed.
    """
    path = shutil.which(name, path=search_path())
    if path is None:
        package = PACKAGE_BY_COMMAND[name]
        raise EmulationUnavailable(f"command {name!r} not found; install {package}")
    return path


@cache
def probe_support() -> EmulationSupport:
    """Probe this machine's emulation support, once per process."""
    if platform.system() != "Linux":
        return EmulationSupport("network namespaces need Linux")
    try:
        unshare, *_ = [find_command(name) for name in PACKAGE_BY_COMMAND]
    except EmulationUnavailable as error:
        return EmulationSupport(error.reason)
    probe = subprocess.run(  # noqa: S603 - fixed arguments, absolute path
        [unshare, *UNSHARE_FLAGS, "/bin/sh", "-c", _PROBE_SCRIPT],
        env={**os.environ, "PATH": search_path()},
        capture_output=True,
        text=True,
        check=False,
        timeout=30,
    )
    passed_steps = probe.stdout.split()
    stderr = " ".join(probe.stderr.split())
    for step, message in _PROBE_ERRORS.items():
        if step not in passed_steps:
            return EmulationSupport(f"{message}: {stderr}")
    return EmulationSupport(
        "", has_fair_queueing="fair" in passed_steps, has_delay="tap" in passed_steps
    )


def require_support(queueing: Queueing, *, with_delay: bool = False) -> EmulationSupport:
    """Return this machine's emulation support.

    Raises:
        EmulationUnavailable: Emulation, this kind of queueing or latency is unsupported.
    """
    support = probe_support()
    if support.unavailable_reason:
        raise EmulationUnavailable(support.unavailable_reason)
    if queueing == "fair" and not support.has_fair_queueing:
        raise EmulationUnavailable(
            "the kernel has no fair queueing support (modules sch_htb and cls_u32);"
            " use first-come queueing instead"
        )
    if with_delay and not support.has_delay:
        raise EmulationUnavailable(
            "links with latency need tap devices, but this user cannot open /dev/net/tun"
            " (load module tun; in a container, pass that device in)"
        )
    return support
