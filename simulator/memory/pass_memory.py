"""Follow the memory of one pass layer by layer, excluding model states.

A forward pass saves activations, and a backward pass frees them from the last layer on. A layer's
backward pass also holds its recomputed activations and its gradients. If it is split, the
input-gradient pass (I) saves what the weight-gradient pass (W) needs. A `.grad` that was None
counts from the end of its layer's backward pass.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from math import inf
from operator import attrgetter
from typing import NamedTuple

from rehearsal.models.model import Layer
from rehearsal.simulator.memory.layer_memory import LayerMemory
from rehearsal.simulator.primitives.schedules.actions import Action, PassKind
from rehearsal.units import Bytes


class MemorySnapshot(NamedTuple):
    """The GPU memory in use at one moment of a step, excluding resident model states.

    Fields:
        working: Transient tensors of the pass.
        action: The pass; None during the optimizer step.
        layer: The name of the running layer, or empty.
        gradients: Weight gradients that the step has allocated so far.
    """

    activations: Bytes = 0.0
    working: Bytes = 0.0
    workspace: Bytes = 0.0
    buffers: Bytes = 0.0
    action: Action | None = None
    layer: str = ""
    gradients: Bytes = 0.0

    @property
    def total(self) -> Bytes:
        """The sum of activations, transient tensors, workspace, buffers and gradients [B]."""
        transient = self.activations + self.working + self.workspace + self.buffers
        return transient + self.gradients


class LayerWithMemory(NamedTuple):
    """A layer, its memory, and the gradients that its backward pass allocates."""

    layer: Layer
    memory: LayerMemory
    new_grad_bytes: Bytes = 0.0


class PassMemoryChange(NamedTuple):
    """The net and peak memory change while a pass runs through a range of layers.

    Fields:
        saved_delta: The net change in saved activation bytes.
        peak: Relative to the memory before these layers run.
    """

    saved_delta: Bytes
    peak: MemorySnapshot
    peak_bytes: Bytes
    new_grad_bytes: Bytes


def compute_pass_memory_change(
    entries: Sequence[LayerWithMemory],
    kind: PassKind,
    workspaces: Mapping[tuple[Layer, PassKind], Bytes],
    *,
    has_separate_wgrads: bool,
) -> PassMemoryChange:
    """Return the net and peak memory change of a pass through layers given in forward order.

    `has_separate_wgrads` is False if the communication buffers include new weight gradients.
    """
    saved_bytes = allocated_grads = 0.0
    peak = MemorySnapshot()
    peak_bytes = -inf
    for _, equal_entries in groupby(
        entries if kind == "F" else reversed(entries), attrgetter("layer")
    ):
        layer_run = list(equal_entries)
        layer, memory, new_grad_bytes = layer_run[0]
        count = len(layer_run)
        saved_delta = saved_bytes_change(memory, kind)
        grads_per_layer = new_grad_bytes if kind in {"B", "W"} else 0.0
        # A run of identical layers peaks at its first or its last layer.
        layers_before_peak = count - 1 if saved_delta + grads_per_layer > 0 else 0
        workspace = workspaces.get((layer, kind), 0.0)
        recomputed = 0.0 if kind in {"F", "W"} else memory.recomputed
        allocates_grads = bool(grads_per_layer)
        working = _transient_bytes(
            memory, kind, has_separate_wgrads=has_separate_wgrads, allocates_grads=allocates_grads
        )
        during_layer = MemorySnapshot(
            saved_bytes + layers_before_peak * saved_delta + recomputed,
            working,
            workspace,
            layer=layer.name,
            gradients=allocated_grads + layers_before_peak * grads_per_layer,
        )
        saved_bytes += count * saved_delta
        allocated_grads += count * grads_per_layer
        after_layers = MemorySnapshot(
            saved_bytes,
            workspace=workspace if kind == "F" else 0,
            layer=layer.name,
            gradients=allocated_grads,
        )
        for snapshot in (during_layer, after_layers):
            if (total := snapshot.total) > peak_bytes:
                peak = snapshot
                peak_bytes = total
    return PassMemoryChange(saved_bytes, peak, peak.total, allocated_grads)


def saved_bytes_change(memory: LayerMemory, kind: PassKind) -> Bytes:
    """Return the change in saved activation bytes that one pass through a layer causes."""
    match kind:
        case "F":
            return memory.saved
        case "B":
            return -memory.saved
        case "I":
            return memory.saved_for_wgrad - memory.saved
        case "W":
            return -memory.saved_for_wgrad


def _transient_bytes(
    memory: LayerMemory, kind: PassKind, *, has_separate_wgrads: bool, allocates_grads: bool
) -> Bytes:
    """Return the bytes that a layer needs only while its pass runs."""
    if kind == "F":
        return memory.forward_peak
    if kind == "B" and allocates_grads and memory.allocating_peak is not None:
        return memory.allocating_peak
    if kind == "W":
        return memory.weight_grad if has_separate_wgrads else 0.0
    return memory.backward_peak if kind == "B" and has_separate_wgrads else memory.activation_grads
