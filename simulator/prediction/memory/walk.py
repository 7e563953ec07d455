"""A pass, layer by layer: what is there beside states at each moment.

A forward keeps what its layers' backward needs, a backward frees it from the last layer
on; while a layer's backward runs, what it computes again and its gradients are there.
Of a backward in two parts, the first keeps what the second needs: inputs of weighted
operators and the gradients of their outputs. Gradients that are not there from the
start (`new_gradients`) appear as the backward leaves their layer.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import groupby
from math import inf
from operator import attrgetter
from typing import NamedTuple

from rehearsal.models.model import Layer
from rehearsal.simulator.prediction.memory.needs import Needs
from rehearsal.simulator.primitives.schedules.actions import Action, Kind
from rehearsal.topologies.units import Bytes


class Moment(NamedTuple):
    """What is there beside states, and when [B].

    Fields:
        activations: kept, or computed again.
        working: what only the pass needs.
        workspace: of its convolutions.
        buffers: of messages.
        action: the pass; None at the optimizer's step.
        layer: whose part of it; empty for all of it.
        gradients: of weights, that the step has allocated so far.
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
        """The sum of all sizes [B]."""
        passing = self.activations + self.working + self.workspace + self.buffers
        return passing + self.gradients


class Need(NamedTuple):
    """A layer, what it takes, and the gradients that its backward allocates [B]."""

    layer: Layer
    needs: Needs
    new_gradients: Bytes = 0.0


class Effect(NamedTuple):
    """What a pass, or consecutive layers of one, changes and takes [B].

    Fields:
        change: of what is kept, for good.
        most: the fullest moment, over what was there before.
        total: of that moment.
        gradients: that it allocates.
    """

    change: Bytes
    most: Moment
    total: Bytes
    gradients: Bytes


def effect_of(
    layers: tuple[Need, ...],
    kind: Kind,
    workspaces: Mapping[tuple[Layer, Kind], Bytes],
    *,
    has_fresh: bool,
) -> Effect:
    """Effect on memory of a pass through some layers.

    Args:
        layers: with what they take, in forward order.
        kind: of the pass.
        workspaces: of a layer's convolutions in a kind of pass; left out, none [B].
        has_fresh: whether gradients of weights are not among the buffers.
    """
    now = gradients = 0.0
    most, largest = Moment(), -inf
    for (layer, need, new), count in _runs(layers, kind):
        change = _change(need, kind)
        made = new if kind in {"B", "W"} else 0.0
        # Of equal layers, the first or the last is the fullest.
        done = count - 1 if change + made > 0 else 0
        workspace = workspaces.get((layer, kind), 0.0)
        during = Moment(
            now + done * change + (0.0 if kind in {"F", "W"} else need.recomputed),
            _working(need, kind, has_fresh=has_fresh, is_new=bool(made)),
            workspace,
            layer=layer.name,
            gradients=gradients + done * made,
        )
        now += count * change
        gradients += count * made
        after = Moment(
            now, workspace=workspace if kind == "F" else 0, layer=layer.name, gradients=gradients
        )
        for moment in (during, after):
            if (total := moment.total) > largest:
                most, largest = moment, total
    return Effect(now, most, most.total, gradients)


def _runs(layers: tuple[Need, ...], kind: Kind) -> Iterator[tuple[Need, int]]:
    """Each run of equal layers, in the order of a pass, and its length."""
    ordered = layers if kind == "F" else tuple(reversed(layers))
    for _, run in groupby(ordered, key=attrgetter("layer")):
        equal_layers = list(run)
        yield equal_layers[0], len(equal_layers)


def _change(need: Needs, kind: Kind) -> Bytes:
    """Change of saved memory by a layer's pass [B]."""
    match kind:
        case "F":
            return need.saved
        case "B":
            return -need.saved
        case "I":
            return need.saved_for_weights - need.saved
        case "W":
            return -need.saved_for_weights


def _working(need: Needs, kind: Kind, *, has_fresh: bool, is_new: bool) -> Bytes:
    """Memory that only a layer's pass needs [B]."""
    if kind == "F":
        return need.forward
    if kind == "B" and is_new and need.allocating is not None:
        return need.allocating
    if kind == "W":
        return need.fresh if has_fresh else 0.0
    return need.both if kind == "B" and has_fresh else need.gradients
