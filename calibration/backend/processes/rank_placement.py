"""Where ranks start: on this machine, or in the hosts of an emulated network."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple

from rehearsal.calibration.backend.emulated_network.setns import NamespacePaths

if TYPE_CHECKING:
    from rehearsal.calibration.backend.emulated_network.network import EmulatedNetwork

LOOPBACK_INTERFACE = "lo" if sys.platform == "linux" else "lo0"
_EMPTY_ENV: Mapping[str, str] = MappingProxyType({})
_COMMON_ENV = {"OMP_NUM_THREADS": "1", "MASTER_ADDR": "127.0.0.1"}


class RankSlot(NamedTuple):
    """The host, network interface and environment in which one rank process starts.

    Fields:
        host: The host's name in error messages.
        namespaces: Linux namespaces to enter. None stays in the current ones.
        interface: The network interface for torch.distributed.
        environment: Additional environment variables.
        is_launched: Whether a launcher started the job. NCCL then selects its own interfaces.
    """

    host: str = "localhost"
    namespaces: NamespacePaths | None = None
    interface: str = LOOPBACK_INTERFACE
    environment: Mapping[str, str] = _EMPTY_ENV
    is_launched: bool = False

    def build_environment(self) -> dict[str, str]:
        """Build the rank's environment variables."""
        if self.is_launched:
            return {"GLOO_SOCKET_IFNAME": self.interface, **self.environment}
        interface_variables = {f"{name}_SOCKET_IFNAME": self.interface for name in ("GLOO", "NCCL")}
        return {**_COMMON_ENV, **interface_variables, **self.environment}


def build_host_variables(host: int) -> dict[str, str]:
    """Return the variables with which NCCL takes a rank for one of this host, in a network.

    NCCL refuses two ranks on one GPU only if their hosts are equal too (`hostHash` in its
    `src/init.cc`). It joins different hosts through sockets, and never through NVLink or shared
    memory.
    """
    return {"NCCL_HOSTID": f"rehearsal-{host}", "NCCL_NET": "Socket"}


def add_variables(
    slots: Sequence[RankSlot], variables: Mapping[str, str], nccl_hosts: Sequence[int] = ()
) -> tuple[RankSlot, ...]:
    """Give each slot the variables, and its entry of `nccl_hosts` as its host if there are any."""
    return tuple(
        slot._replace(
            environment={
                **variables,
                **(build_host_variables(nccl_hosts[rank]) if nccl_hosts else {}),
            }
        )
        for rank, slot in enumerate(slots)
    )


def local_slots(world_size: int) -> tuple[RankSlot, ...]:
    """Return a `RankSlot` on localhost for each of `world_size` ranks."""
    return (RankSlot(),) * world_size


def host_slots(num_hosts: int, label: str = "host of") -> tuple[RankSlot, ...]:
    """Return a localhost `RankSlot` for the host or server process of each node."""
    return tuple(RankSlot(f"{label} node {node}") for node in range(num_hosts))


def emulated_slots(network: EmulatedNetwork, host_by_rank: Sequence[int]) -> tuple[RankSlot, ...]:
    """Return a `RankSlot` in the network namespace of each rank's emulated host."""
    return tuple(
        RankSlot(f"host {host}", network.namespace_paths(host), network.interface(host))
        for host in host_by_rank
    )
