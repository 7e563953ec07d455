"""Send plain data between ranks, in place of torch's functions for objects, which unpickle.

The messages are CPU tensors, so they travel over Gloo.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from rehearsal.calibration.backend.processes.rank_message_encoding import decode, encode


def all_gather_value(value: object, group: dist.ProcessGroup | None = None) -> list[Any]:
    """Return the value of every rank of a group."""
    message, sizes = _encode_padded(value, group)
    messages = [torch.empty_like(message) for _ in sizes]
    dist.all_gather(messages, message, group=group)
    return [_from_tensor(each[:size]) for each, size in zip(messages, sizes, strict=True)]


def gather_value(value: object) -> list[Any] | None:
    """Return the value of every rank on rank 0, and None on the others."""
    message, sizes = _encode_padded(value, None)
    if dist.get_rank():
        dist.gather(message, dst=0)
        return None
    messages = [torch.empty_like(message) for _ in sizes]
    dist.gather(message, messages, dst=0)
    return [_from_tensor(each[:size]) for each, size in zip(messages, sizes, strict=True)]


def send_value(value: object, peer: int, group: dist.ProcessGroup | None, tag: int = 0) -> None:
    """Send a value to the global rank `peer`."""
    message = _to_tensor(value)
    dist.send(torch.tensor([len(message)], device="cpu"), peer, group, tag)
    dist.send(message, peer, group, tag)


def recv_value(peer: int, group: dist.ProcessGroup | None, tag: int = 0) -> Any:
    """Receive the value that the global rank `peer` passed to `send_value`."""
    size = torch.tensor([0], device="cpu")
    dist.recv(size, peer, group, tag)
    message = torch.empty(int(size), dtype=torch.uint8, device="cpu")
    dist.recv(message, peer, group, tag)
    return _from_tensor(message)


def _encode_padded(
    value: object, group: dist.ProcessGroup | None
) -> tuple[torch.Tensor, list[int]]:
    """Return this rank's message, padded to the longest, and the size of each rank's."""
    message = _to_tensor(value)
    own_size = torch.tensor([len(message)], device="cpu")
    gathered = [torch.zeros_like(own_size) for _ in range(dist.get_world_size(group))]
    dist.all_gather(gathered, own_size, group=group)
    sizes = [int(size) for size in gathered]
    return torch.nn.functional.pad(message, (0, max(sizes) - len(message))), sizes


def _to_tensor(value: object) -> torch.Tensor:
    return torch.frombuffer(bytearray(encode(value)), dtype=torch.uint8)


def _from_tensor(message: torch.Tensor) -> Any:
    return decode(message.numpy().tobytes())
