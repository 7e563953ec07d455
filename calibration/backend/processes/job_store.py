"""Exchange values between the processes of a launched job, and notice when one has exited.

Waits poll the store instead of blocking in it. A signal can then interrupt them, and a process that
waits for a long task still learns that the job has lost a rank. For that, a thread of each process
beats a counter, and watches the counter of the next rank.
"""

from __future__ import annotations

import atexit
import errno
import os
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from importlib import import_module
from itertools import count
from threading import Event, Thread
from typing import TypeVar

from rehearsal.calibration.backend.errors import LostRankError
from rehearsal.calibration.backend.processes.launch import LaunchInfo, is_loopback
from rehearsal.calibration.backend.processes.rank_loop import StoreAddress, format_root_cause
from rehearsal.calibration.backend.processes.rank_message_encoding import decode, encode
from rehearsal.units import Seconds

_Value = TypeVar("_Value")

POLL_INTERVAL: Seconds = 0.25
_FIRST_POLL_INTERVAL: Seconds = 0.005
RENDEZVOUS_TIMEOUT: Seconds = 300.0  # nodes load torch at very different speeds
_BEAT_INTERVAL: Seconds = 1.0
_MAX_SILENT_BEATS = 20
_LOST_KEY = "lost"


class JobStore:
    """One process's connection to torchrun's store, or else to one that rank 0 hosts.

    All processes must make the same calls in the same order. Every method raises `LostRankError`
    once the job has lost a process.
    """

    def __init__(self, launch: LaunchInfo) -> None:
        """Connect to the store."""
        self._launch = launch
        self._prefixes = count()
        dist = import_module("torch.distributed")
        is_host = launch.rank == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
        with self._reporting_errors():
            store = dist.TCPStore(
                launch.address,
                launch.port,
                launch.world_size,
                is_master=is_host,
                timeout=timedelta(seconds=RENDEZVOUS_TIMEOUT),
                master_listen_fd=_listen(launch) if is_host else None,
            )
            # torchrun's store outlives restarts, and the earlier commands of a launched script.
            attempt = f"rehearsal/{os.environ.get('TORCHELASTIC_RESTART_COUNT', '0')}"
            self._root = f"{attempt}/{store.add(f'{attempt}/commands of {launch.rank}', 1)}"
            self._store = dist.PrefixStore(self._root, store)
        self._is_exiting = Event()
        heartbeat = Thread(target=self._beat_and_watch, daemon=True)
        heartbeat.start()
        # Callbacks run in reverse. A thread that is still in the store would crash the exit.
        atexit.register(heartbeat.join)
        atexit.register(self._is_exiting.set)

    def new_address(self) -> StoreAddress:
        """Return the address of an unused part of the store, for a process group."""
        prefix = f"{self._root}/{next(self._prefixes)}"
        return StoreAddress(self._launch.address, self._launch.port, prefix)

    def new_key(self) -> str:
        """Return an unused key."""
        return str(next(self._prefixes))

    def add(self, key: str, amount: int) -> int:
        """Add to a counter, and return its new value."""
        with self._reporting_errors():
            if self._store.check([_LOST_KEY]):
                raise LostRankError(self._store.get(_LOST_KEY).decode())
            return int(self._store.add(key, amount))

    def all_gather(self, value: _Value, timeout: Seconds = RENDEZVOUS_TIMEOUT) -> list[_Value]:
        """Gather a small value of plain data from every process."""
        key = self.new_key()
        ranks = range(self._launch.world_size)
        with self._reporting_errors():
            self._store.set(f"{key}/{self._launch.rank}", encode(value))
            self.add(f"{key}/written", 1)
            self._wait_for_all(f"{key}/written", timeout)
            payloads = self._store.multi_get([f"{key}/{rank}" for rank in ranks])
            # Rank 0 may host the store, so it must not exit before all have read.
            self._store.add(f"{key}/read", 1)
            if self._launch.rank == 0:
                self._wait_for_all(f"{key}/read", RENDEZVOUS_TIMEOUT)
        try:
            return [decode(payload) for payload in payloads]
        except ValueError as error:
            self.report_loss(str(error))
            raise LostRankError(str(error)) from None

    def report_loss(self, message: str) -> None:
        """End the waits of all processes with this message."""
        with suppress(RuntimeError):  # the store has closed, which ends them too
            self._store.compare_set(_LOST_KEY, "", message)

    def _beat_and_watch(self) -> None:
        rank = self._launch.rank
        neighbor = (rank + 1) % self._launch.world_size
        last_beat = 0
        num_silent = 0
        with suppress(LostRankError):
            while num_silent < _MAX_SILENT_BEATS:
                self.add(f"beats/{rank}", 1)
                beat = self.add(f"beats/{neighbor}", 0)
                # A process that has not beaten yet is still starting.
                num_silent = num_silent + 1 if 0 < beat == last_beat else 0
                last_beat = beat
                if self._is_exiting.wait(_BEAT_INTERVAL):
                    return
            silence = _MAX_SILENT_BEATS * _BEAT_INTERVAL
            self.report_loss(f"rank {neighbor} has exited, or was silent for {silence:g} s")

    def _wait_for_all(self, key: str, timeout: Seconds) -> None:
        deadline = time.monotonic() + timeout
        interval = _FIRST_POLL_INTERVAL
        while (num_missing := self._launch.world_size - self.add(key, 0)) > 0:
            if time.monotonic() > deadline:
                message = f"{num_missing} of the ranks did not answer in {timeout:g} s"
                self.report_loss(message)
                raise LostRankError(message)
            time.sleep(interval)
            interval = min(2 * interval, POLL_INTERVAL)

    @contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, RuntimeError) as error:
            endpoint = f"{self._launch.address}:{self._launch.port}"
            reason = format_root_cause(error).partition("\n")[0]
            raise LostRankError(f"no connection to the job at {endpoint}: {reason}") from None


def _listen(launch: LaunchInfo) -> int | None:
    """Return a socket that listens only at the job's address, as torch's own would not.

    None leaves it to torch, which listens on all interfaces. That is for a job whose other nodes
    reach this one at an address that it cannot know.
    """
    candidates = socket.getaddrinfo(launch.address, launch.port, type=socket.SOCK_STREAM)
    family, *_, endpoint = candidates[0]
    if is_loopback(str(endpoint[0])) and not is_loopback(launch.address):
        return None  # Debian and Ubuntu resolve a node's own name to loopback
    try:
        return socket.create_server(endpoint, family=family, backlog=socket.SOMAXCONN).detach()
    except OSError as error:
        if error.errno == errno.EADDRNOTAVAIL:
            return None  # the address is translated, as that of a container's host
        raise
