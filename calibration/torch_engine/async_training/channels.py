"""A server's end of one worker's pushes and pulls."""

from __future__ import annotations

from typing import Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from rehearsal.calibration.torch_engine.async_training.connections import PeerConnection
from rehearsal.calibration.torch_engine.compression.codecs import Codec


class WorkerChannel(Protocol):
    """A server's blocking transfers of its shard to and from one worker."""

    def irecv(self) -> Tensor:
        """Receive one push."""

    def isend(self, values: Tensor) -> None:
        """Send the response to one pull."""


class SingleDeviceChannel:
    """The channel of a worker whose first device pushes and pulls everything."""

    def __init__(self, connection: PeerConnection, template: Tensor, codec: Codec | None) -> None:
        """Expect pushes shaped like `template`, encoded if there is a codec."""
        self._connection, self._template, self._codec = connection, template, codec

    def irecv(self) -> Tensor:
        """Receive one push."""
        codec = self._codec
        # Encoding gives the message's size, and keeps random-k in step with the worker.
        message = codec.encode(self._template) if codec else torch.empty_like(self._template)
        dist.recv(message, self._connection.peer, group=self._connection.data_group)
        return codec.decode(message, len(self._template)) if codec else message

    def isend(self, values: Tensor) -> None:
        """Send the response to one pull."""
        dist.send(values, self._connection.peer, group=self._connection.data_group)
