"""Point-to-point communication among the participants of a collective."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from torch import Tensor, distributed
from torch.distributed import ProcessGroup

from rehearsal.topologies.units import Bytes, Seconds


@dataclass(slots=True, kw_only=True, eq=False)
class P2PCommunicator:
    """Sends tensors to the other participants of a collective, and counts the bytes.

    A send of any size blocks until it is matched, so receives are posted first.

    Fields:
        group_ranks: Each participant's rank in `group`.
        rank: This process's index among the participants.
        group: Defaults to the world group.
        tag: Distinguishes these messages from others in the same group.
        timeout: Per message [s]. None uses the group's timeout. Under NCCL, any other value blocks
            the host, and not only the stream.
    """

    group_ranks: Sequence[int]
    rank: int
    group: ProcessGroup | None = None
    tag: int = 0
    timeout: Seconds | None = 300.0
    bytes_by_peer: Counter[int] = field(default_factory=Counter)
    num_sent: int = 0

    @property
    def wire_bytes(self) -> Bytes:
        """Total bytes sent by this rank."""
        return self.bytes_by_peer.total()

    def irecv(self, peer: int, tensor: Tensor) -> Any:
        """Start receiving a tensor and return the work handle."""
        return self._group.recv([tensor], self.group_ranks[peer], self.tag)

    def isend(self, peer: int, tensor: Tensor) -> Any:
        """Start sending a tensor and return the work handle."""
        self._count_send(peer, tensor)
        return self._group.send([tensor], self.group_ranks[peer], self.tag)

    def batch_isend_irecv(
        self, receives: Sequence[tuple[int, Tensor]], sends: Sequence[tuple[int, Tensor]]
    ) -> list[Any]:
        """Start `(peer, tensor)` receives and sends as one batch, which NCCL groups."""
        for peer, tensor in sends:
            self._count_send(peer, tensor)
        p2p_ops = [
            distributed.P2POp(p2p_fn, tensor, None, self._group, self.tag, self.group_ranks[peer])
            for p2p_fn, pairs in ((distributed.irecv, receives), (distributed.isend, sends))
            for peer, tensor in pairs
        ]
        return distributed.batch_isend_irecv(p2p_ops) if p2p_ops else []

    def _count_send(self, peer: int, tensor: Tensor) -> None:
        self.bytes_by_peer[peer] += tensor.nbytes
        self.num_sent += 1

    def wait(self, works: Sequence[Any]) -> None:
        """Wait for `works`; raise `RuntimeError` if a peer died or timed out."""
        timeout_args = () if self.timeout is None else (timedelta(seconds=self.timeout),)
        for work in works:
            work.wait(*timeout_args)

    @property
    def _group(self) -> ProcessGroup:
        group = self.group or distributed.group.WORLD
        assert group is not None, "the default process group is initialized"
        return group
