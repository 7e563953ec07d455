"""What workers send as one when they take the mean of their parameters.

That is a fragment, once a step is over, or else a layer, once its last backward pass
is; the next forward pass then waits for a layer when it comes to it.

Assumes: the optimizer steps layer by layer, so that none waits for the norm of all
gradients. Its time is taken to be over before the first of them is sent.

Source: Douillard et al., arXiv:2501.18512, for fragments of layers that lie apart.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate
from typing import NamedTuple

from rehearsal.simulator.lowering.layers.passes import Passes
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.topologies.units import Ratio, Seconds


class Piece(NamedTuple):
    """Parameters that are sent as one.

    Fields:
        fragment: whose steps they are due at.
        part: of all parameters [1].
        needed: part of a step after which its forward pass needs them [1].
        ready: part of a step after which they no longer change [1].
    """

    fragment: int
    part: Ratio
    needed: Ratio = 0.0
    ready: Ratio = 1.0


def whole_fragments(count: int) -> tuple[Piece, ...]:
    """Equal parts of the parameters, in no order of layers."""
    return tuple(Piece(fragment, 1 / count) for fragment in range(count))


def layer_pieces(step: Prediction, fragments: int) -> tuple[Piece, ...]:
    """The layers that have parameters, in turn in each of some fragments.

    Args:
        step: of one worker.
        fragments: F; layer l is in fragment l mod F [1].
    """
    forward, backward = zip(*_pass_times(step), strict=True)
    whole = max(step.step_time_s, sum(forward) + sum(backward))
    before = accumulate(forward, initial=0.0)
    after = accumulate(backward, initial=0.0)
    layers = [layer for lowered in step.job.stages for layer in lowered.stage.layers]
    total = step.job.model.parameters
    found: list[Piece] = []
    for layer, needed, left in zip(layers, before, after, strict=False):
        if layer.parameters:
            part, fragment = layer.parameters / total, len(found) % fragments
            found.append(Piece(fragment, part, needed / whole, 1 - left / whole))
    return tuple(found)


def _pass_times(step: Prediction) -> Iterator[tuple[Seconds, Seconds]]:
    """Times of each layer's forward and backward pass of one micro-batch."""
    for lowered in step.job.stages:
        for passes, count in lowered.passes:
            yield from [_times(step, passes)] * count


def _times(step: Prediction, passes: Passes) -> tuple[Seconds, Seconds]:
    pricer = step.job.pricer
    forward = pricer.items(passes.forward, "forward")
    backward = pricer.items(passes.backward, "backward")
    return max(forward.busy, forward.issued), max(backward.busy, backward.issued)
