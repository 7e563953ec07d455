"""A process inside a host, as seen from outside: signals reach it, and its end shows.

What `Popen` starts is `nsenter`, which starts the process in another process namespace
and ends as it ends. Signals go past `nsenter`, so that it is there to take leave of
the process: a namespace of processes cannot vanish before that.
"""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any

from typing_extensions import override


class HostProcess(subprocess.Popen[Any]):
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
