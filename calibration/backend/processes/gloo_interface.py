"""Select the network interface on which a launched rank's Gloo connections reach its peers."""

from __future__ import annotations

import socket
import struct
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

_SIOCGIFADDR = 0x8915  # see netdevice(7)


def select_interface(addresses: Sequence[str], rank: int) -> str:
    """Return a rank's interface for Gloo, given the address from which each reaches the store.

    Gloo's default is the address of the host name, which is loopback on Debian and Ubuntu. An empty
    name keeps that default.
    """
    remote = [address for address in addresses if address != addresses[0]]
    loopback, *names = (name for _, name in sorted(socket.if_nameindex()))
    if not remote:
        return loopback
    # The store's own node may reach it over loopback, so it takes its route to another node.
    address = addresses[rank] if addresses[rank] in remote else find_source_address(remote[0])
    return next((name for name in names if _has_address(name, address)), "")


def find_source_address(host: str) -> str:
    """Return the local address of the route to a host, without sending a packet."""
    with suppress(OSError):
        family, kind, _, _, destination = socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(destination)
            return str(probe.getsockname()[0])
    return ""


def _has_address(interface: str, address: str) -> bool:
    import fcntl  # noqa: PLC0415 - not on Windows

    with suppress(OSError), socket.socket() as probe:
        if ":" in address:
            digits = socket.inet_pton(socket.AF_INET6, address).hex()
            rows = map(str.split, Path("/proc/net/if_inet6").read_text("utf-8").splitlines())
            return any((row[0], row[-1]) == (digits, interface) for row in rows)
        request = struct.pack(
            "16sH2x20s", interface.encode(), socket.AF_INET, socket.inet_aton(address)
        )
        return fcntl.ioctl(probe, _SIOCGIFADDR, request) == request
    return False
