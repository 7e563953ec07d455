"""Move a running process, such as a forked rank, into an emulated host.

`EmulatedNetwork.run` starts a new command, which must import everything again. A process forked
with its imports loaded can call `setns` instead, provided that it is single-threaded.
"""

from __future__ import annotations

import ctypes
import os
import signal
from pathlib import Path
from typing import NamedTuple

# From linux/sched.h, linux/prctl.h and asm-generic/unistd.h.
_CLONE_NEWUSER = 0x10000000
_CLONE_NEWPID = 2 * _CLONE_NEWUSER
CLONE_NEWNET = 2 * _CLONE_NEWPID
_PR_SET_PDEATHSIG = 1
_SYS_PIDFD_OPEN = 434


class NamespacePaths(NamedTuple):
    """The namespace files of a host. All hosts share `user` and `pid`."""

    user: str
    pid: str
    net: str


def enter_namespaces(namespace_paths: NamespacePaths) -> None:
    """Continue inside a host in a forked child. The parent exits when it does.

    Raises:
        OSError: The network is closed, or this process has more than one thread.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    namespace_types = (_CLONE_NEWUSER, _CLONE_NEWPID, CLONE_NEWNET)
    fds = [os.open(path, os.O_RDONLY) for path in namespace_paths]
    for fd, namespace_type, path in zip(fds, namespace_types, namespace_paths, strict=True):
        if libc.setns(fd, namespace_type):
            errno = ctypes.get_errno()
            raise OSError(errno, f"{os.strerror(errno)}: cannot enter {path}")
        os.close(fd)
    parent_pid = os.getpid()
    # Joining a PID namespace affects only children, hence the fork.
    child_pid = os.fork()
    if child_pid:
        _exit_with_child(child_pid)
    libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if not Path(f"/proc/{parent_pid}").exists():
        os._exit(1)


def open_own_pidfd() -> int:
    """Return a file descriptor that becomes readable when this process exits.

    Conda builds Python against old kernel headers, and so without `os.pidfd_open`.
    """
    fd: int = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, os.getpid(), 0)
    if fd < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open")
    return fd


def die_with_parent(parent_pid: int) -> None:
    """Have the kernel kill this process when its parent exits, which only Linux can do."""
    libc = ctypes.CDLL(None)
    if hasattr(libc, "prctl"):
        libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent_pid:  # the parent has already exited
        os._exit(1)


def _exit_with_child(child_pid: int) -> None:
    """Wait for a child, then exit with the same code or signal."""
    _, status = os.waitpid(child_pid, 0)
    code = os.waitstatus_to_exitcode(status)
    if code < 0:
        if -code not in {signal.SIGKILL, signal.SIGSTOP}:
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)
