"""Run tasks as one rank of a job that torchrun or srun has started.

All processes must make the same calls in the same order. They share one store for their
lifetime, so they can run any number of tasks, each in a new process group.
"""

from __future__ import annotations

import os
import pickle
import socket
import struct
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import cache, partial
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Any, TypeVar

from rehearsal.calibration.backend.errors import RankError, RunError, UnrunnableError
from rehearsal.calibration.backend.processes.launch import LaunchInfo, node_and_local_ranks
from rehearsal.calibration.backend.processes.rank_loop import (
    ProcessGroupConfig,
    RankContext,
    RankFn,
    format_root_cause,
    run_in_process_group,
    set_variable,
)
from rehearsal.topologies.units import Seconds

_Value = TypeVar("_Value")
_STORE_COUNTER = count()
_RENDEZVOUS_TIMEOUT = timedelta(minutes=5)  # nodes load torch at very different speeds
_GLOO_VARIABLE = "GLOO_SOCKET_IFNAME"
_SIOCGIFADDR = 0x8915  # see netdevice(7)


class LaunchedWorld:
    """This process's connection to the other ranks that torchrun or srun has started.

    Fields:
        nodes: The node of every process, in the launcher's rank order.
    """

    def __init__(self, launch: LaunchInfo, timeout: Seconds) -> None:
        """Rendezvous with the other processes; `timeout` is per message [s]."""
        self.launch = launch
        self._timeout = timeout
        self.nodes = self.all_gather(launch.node)
        _, derived_local_rank = node_and_local_ranks(self.nodes)[launch.rank]
        self.local_rank = derived_local_rank if launch.local_rank is None else launch.local_rank
        addresses = self.all_gather(_find_source_address(launch.address))
        self._interface = os.environ.get(_GLOO_VARIABLE) or select_interface(addresses, launch.rank)

    def all_gather(self, value: _Value, timeout: timedelta = _RENDEZVOUS_TIMEOUT) -> list[_Value]:
        """Gather a small value from every process through the store.

        Raises:
            RunError: A process did not answer in time.
        """
        keys = [str(rank) for rank in range(self.launch.world_size)]
        try:
            store = self._new_store()
            store.set(str(self.launch.rank), pickle.dumps(value))
            store.wait(keys, timeout)
            payloads = store.multi_get(keys)
            # Rank 0 may host the store, so it must not exit before all have read.
            store.set(f"read {self.launch.rank}", "")
            if self.launch.rank == 0:
                store.wait([f"read {key}" for key in keys], timeout)
        except RuntimeError as error:
            endpoint = f"{self.launch.address}:{self.launch.port}"
            reason = format_root_cause(error).partition("\n")[0]
            raise RunError(f"not all ranks reached {endpoint}: {reason}") from None
        return [pickle.loads(payload) for payload in payloads]  # noqa: S301 - from our own ranks

    def run(
        self,
        task: RankFn,
        backend: str,
        rank_order: Sequence[int] | None = None,
        on_publish: Callable[[Any], None] = lambda _: None,
    ) -> list[Any] | None:
        """Run a task on all ranks; return their results on rank 0, and None elsewhere.

        Args:
            rank_order: The launcher's rank of each task rank. Defaults to the identity.
            on_publish: Receives what this rank passes to `RankContext.publish`.

        Raises:
            RankError: The task failed on this rank.
            UnrunnableError: The task rejected its input.
        """
        rank = rank_order.index(self.launch.rank) if rank_order else self.launch.rank
        rank_context = RankContext(
            rank, self.launch.world_size, lambda _: None, self.local_rank, on_publish
        )
        group_config = ProcessGroupConfig(self._new_store(), backend, self._timeout)
        try:
            with set_variable(_GLOO_VARIABLE, self._interface):
                results: list[Any] | None = run_in_process_group(
                    partial(_run_and_gather, task), group_config, rank_context
                )
        except UnrunnableError:
            raise
        except Exception as error:  # noqa: BLE001 - reported like a local rank's
            message = f"rank {rank}: {format_root_cause(error)}"
            if any(text in message for text in ("connectFullMesh", "Unable to find address")):
                message += f"; set {_GLOO_VARIABLE} to an interface that reaches the other nodes"
            raise RankError(message, rank, traceback.format_exc()) from None
        return results

    def _new_store(self) -> Any:
        """Return a view of the job's store under a new prefix."""
        # torchrun's store can outlive a restart, so old keys must not be reused.
        restart = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
        prefix = f"rehearsal/{restart}/{next(_STORE_COUNTER)}"
        dist = import_module("torch.distributed")
        return dist.PrefixStore(prefix, _connect_store(self.launch))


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
    address = addresses[rank] if addresses[rank] in remote else _find_source_address(remote[0])
    return next((name for name in names if _has_address(name, address)), "")


def _find_source_address(host: str) -> str:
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


@cache
def _connect_store(launch: LaunchInfo) -> Any:
    """Connect to torchrun's store, or else to one that rank 0 hosts."""
    host = f"[{launch.address}]" if ":" in launch.address else launch.address
    rendezvous = import_module("torch.distributed").rendezvous(
        f"tcp://{host}:{launch.port}", launch.rank, launch.world_size, timeout=_RENDEZVOUS_TIMEOUT
    )
    return next(rendezvous)[0]


def _run_and_gather(
    task: Callable[[RankContext], Any], rank_context: RankContext
) -> list[Any] | None:
    result = task(rank_context)
    results = [None] * rank_context.world_size if rank_context.rank == 0 else None
    import_module("torch.distributed").gather_object(result, results)
    return results
