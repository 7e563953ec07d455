"""What one forward and backward pass did: calls, and the lifetimes of storages."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import accumulate
from typing import Any, Literal, NamedTuple


@dataclass(slots=True, eq=False)
class Storage:
    """One allocation, which views share.

    Fields:
        shape, dtype: of the tensor that allocated it.
        size: [B].
        born: index of the call that allocated it; -1 if it was there before.
        died: index of the first call that ran without it; None if it was never freed.
        origin: where it comes from.
        name: of the parameter that it is, is a cast of, or the gradient of.
    """

    shape: tuple[int, ...]
    dtype: str
    size: int
    born: int
    died: int | None = None
    origin: Literal["call", "input", "buffer", "parameter", "gradient"] = "call"
    name: str = ""


class Operand(NamedTuple):
    """A tensor that a call read or wrote.

    Fields:
        storage: that it is a view of.
        shape, dtype: of the view.
        repeated: dimensions along which it is broadcast (stride 0).
        requires_grad: as autograd has it.
    """

    storage: Storage
    shape: tuple[int, ...]
    dtype: str
    repeated: tuple[int, ...]
    requires_grad: bool


@dataclass(slots=True, eq=False)
class Call:
    """One dispatched operator.

    Fields:
        op: its name, such as `addmm`; with the namespace unless that is `aten`.
        inputs, outputs: its tensors.
        module: path of the innermost module; in backward, that of the forward call.
        segment: index of its `Segment`.
        forward: in backward, the call whose gradient it computes; else None.
        kind: `view` launches no kernel; `pointwise` and `reduction` are PyTorch's tags;
            `dynamic` has an output shape that depends on values.
        options: arguments that change its cost, such as `is_causal`.
    """

    op: str
    inputs: tuple[Operand, ...]
    outputs: tuple[Operand, ...]
    module: str
    segment: int
    forward: Call | None
    kind: Literal["view", "pointwise", "reduction", "dynamic", "other"]
    options: dict[str, Any]


class Segment(NamedTuple):
    """One call of a block, or what runs before, between or after blocks.

    Fields:
        path: of the block; empty outside blocks.
    """

    path: str


class Parameter(NamedTuple):
    """A parameter.

    Fields:
        shape: [1].
        requires_grad: as the module has it.
        paths: all its names; several if it is tied.
    """

    shape: tuple[int, ...]
    requires_grad: bool
    paths: tuple[str, ...]


@dataclass(slots=True, eq=False)
class Trace:
    """A forward and a backward pass.

    Fields:
        calls: in the order in which they ran.
        num_forward: how many of them belong to the forward pass [1].
        storages: in the order in which they were first seen.
        segments: in forward order.
        parameters: by first name.
        ready: number of calls after which each gradient was accumulated, in order.
        has_own_loss: whether the module returned its loss.
        recomputes: whether backward ran parts of forward again.
        name: the module's class.
    """

    calls: list[Call] = field(default_factory=list)
    num_forward: int = 0
    storages: list[Storage] = field(default_factory=list)
    segments: list[Segment] = field(default_factory=list)
    parameters: dict[str, Parameter] = field(default_factory=dict)
    ready: dict[str, int] = field(default_factory=dict)
    has_own_loss: bool = True
    recomputes: bool = False
    name: str = ""

    def is_saved(self, storage: Storage) -> bool:
        """Whether a storage is an activation or input that backward starts with."""
        is_alive = storage.died is None or storage.died > self.num_forward
        is_made = storage.origin in {"call", "input"} and storage.born < self.num_forward
        return is_alive and is_made

    def saver(self, storage: Storage) -> Call:
        """The first forward call that saves a storage: its backward frees it."""
        if storage.died is None:
            return self.calls[max(storage.born, 0)]
        last = self.calls[storage.died - 1]
        return last.forward or last

    def saved_bytes(self) -> list[int]:
        """Bytes that each segment saves for backward [B]."""
        saved = [0] * len(self.segments)
        for storage in filter(self.is_saved, self.storages):
            saved[self.saver(storage).segment] += storage.size
        return saved

    def peak_bytes(self) -> int:
        """Most bytes alive at once, parameters and gradients included [B]."""
        changes = [0] * (len(self.calls) + 1)
        for storage in self.storages:
            changes[max(storage.born, 0)] += storage.size
            changes[-1 if storage.died is None else storage.died] -= storage.size
        return max(accumulate(changes))
