"""Log one rank's communication calls, and its waits for them, in program order."""

import threading
from contextlib import ExitStack, contextmanager
from itertools import count
from typing import NamedTuple
from unittest import mock

import torch.distributed as dist

from tests.calibration.backend.nccl_rules.tensor_placement import (
    get_placement,
    source_line,
    tensors_in,
)

_P2P_OPS = {"c10d.send", "c10d.recv_"}
_HOST_ONLY_OPS = {"c10d.barrier", "c10d.monitored_barrier_"}


class LoggedCall(NamedTuple):
    """A send, a receive, a collective or the creation of a process group.

    Fields:
        call_id: Unique on this rank; the calls of one batch share it.
        op: `send`, `recv`, `new_group`, or the collective's operator.
        group, ranks: Name and global ranks of the process group.
        is_gloo: Whether the group was created for Gloo alone.
        placement: Host or device memory; None if unknown.
        source: The file and line of our code that made the call.
        peer, size, tag, is_batched: Set only for a send or a receive.
    """

    call_id: int
    op: str
    group: str
    ranks: tuple[int, ...]
    is_gloo: bool
    placement: str | None
    source: str
    peer: int | None = None
    size: int = 0
    tag: int = 0
    is_batched: bool = False


class LoggedWait(NamedTuple):
    """A wait for a send or a receive: all that the rank does next depends on the call `call_id`."""

    call_id: int


class MessageLog:
    """The communication events of one rank."""

    def __init__(self, violations):
        self.events = []
        self._violations = violations
        self._call_ids, self._gloo_group_names, self._works = count(), set(), {}
        self._thread_local = threading.local()

    def log_collective(self, name, arguments):
        group = arguments.get("process_group", arguments.get("group_name"))
        if group is None or name in _P2P_OPS | _HOST_ONLY_OPS:
            return
        if isinstance(group, str):
            group = dist.distributed_c10d._resolve_process_group(group)
        elif not isinstance(group, dist.ProcessGroup):
            group = dist.ProcessGroup.unbox(group)
        self.events.append(self._make_call(next(self._call_ids), name, group, arguments))

    def wrap_p2p(self, op, original):
        def logged_transfer(group, tensors, peer, tag):
            batch_id = getattr(self._thread_local, "batch", None)
            call_id = next(self._call_ids) if batch_id is None else batch_id
            call = self._make_call(call_id, op, group, tensors)
            size = sum(tensor.nbytes for tensor in tensors_in(tensors))
            details = {"size": size, "tag": tag, "is_batched": batch_id is not None}
            self.events.append(call._replace(peer=call.ranks[peer], **details))
            work = original(group, tensors, peer, tag)
            self._works[id(work)] = work, call_id
            return work

        return logged_transfer

    def wrap_batch(self, original):
        def logged_batch(operations):
            self._thread_local.batch = next(self._call_ids)
            try:
                return original(operations)
            finally:
                self._thread_local.batch = None

        return logged_batch

    def wrap_wait(self, original):
        def logged_wait(work, *args, **kwargs):
            if id(work) in self._works:
                self.events.append(LoggedWait(self._works.pop(id(work))[1]))
            return original(work, *args, **kwargs)

        return logged_wait

    def wrap_new_group(self, original):
        def logged_new_group(*args, **kwargs):
            if kwargs.get("timeout") is None:
                self._violations.add(f"{source_line()}: new_group ignores --timeout")
            group = original(*args, **kwargs)
            if isinstance(group, dist.ProcessGroup):
                if kwargs.get("backend") == "gloo":
                    self._gloo_group_names.add(group.group_name)
                self.events.append(self._make_call(next(self._call_ids), "new_group", group, ()))
            return group

        return logged_new_group

    def _make_call(self, call_id, op, group, tensors):
        name, ranks = group.group_name, tuple(dist.get_process_group_ranks(group))
        is_gloo = name in self._gloo_group_names
        return LoggedCall(call_id, op, name, ranks, is_gloo, get_placement(tensors), source_line())


@contextmanager
def log_messages(violations):
    """Patch torch.distributed to log sends, receives and waits, and yield the `MessageLog`."""
    log, group_class = MessageLog(violations), dist.ProcessGroup
    patches = (
        (group_class, "send", log.wrap_p2p("send", group_class.send)),
        (group_class, "recv", log.wrap_p2p("recv", group_class.recv)),
        (dist.Work, "wait", log.wrap_wait(dist.Work.wait)),
        (dist, "new_group", log.wrap_new_group(dist.new_group)),
        (dist, "batch_isend_irecv", log.wrap_batch(dist.batch_isend_irecv)),
        (dist.distributed_c10d, "batch_isend_irecv", log.wrap_batch(dist.batch_isend_irecv)),
    )
    with ExitStack() as stack:
        for patch in patches:
            stack.enter_context(mock.patch.object(*patch))
        yield log
