"""Hide the interfaces that macOS lacks from every Python process with this folder on its path.

This cannot show how torch's own C++ code, or a fork after its import, behaves on macOS.
"""

import ctypes
import errno
import os
import signal
import socket
import sys

for name in ("sched_getaffinity", "sched_setaffinity", "pidfd_open", "memfd_create"):
    vars(os).pop(name, None)
vars(signal).pop("pidfd_send_signal", None)
del socket.SOCK_SEQPACKET


def refuse_linux_interfaces(event, arguments):
    if event == "open" and str(arguments[0]).startswith("/proc/"):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
    if event == "ctypes.dlsym" and arguments[1] in {"prctl", "setns", "mallopt"}:
        raise AttributeError(arguments[1])


sys.addaudithook(refuse_linux_interfaces)
assert not hasattr(ctypes.CDLL(None), "prctl")
