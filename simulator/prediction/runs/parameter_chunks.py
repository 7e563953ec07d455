"""The chunks in which workers send their parameters for averaging.

A chunk is either a fragment, sent at the end of a step, or a layer, sent after its last backward
pass. The next forward pass waits for each layer when it reaches it.

Assumes: the optimizer updates layer by layer without waiting for the global gradient norm, and
finishes before the first layer is sent.

Source: Douillard et al., arXiv:2501.18512, for fragments of strided layers.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import accumulate
from typing import NamedTuple

from rehearsal.simulator.lowering.layers.layer_passes import LayerPasses
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.topologies.units import Ratio, Seconds


class ParameterChunk(NamedTuple):
    """Parameters that are sent as one message.

    Fields:
        fragment: Index of the fragment whose schedule the chunk follows.
        fraction: Fraction of all parameters.
        needed_at: Fraction of a step at which the forward pass needs the chunk.
        ready_at: Fraction of a step after which the chunk no longer changes.
    """

    fragment: int
    fraction: Ratio
    needed_at: Ratio = 0.0
    ready_at: Ratio = 1.0


def equal_chunks(num_fragments: int) -> tuple[ParameterChunk, ...]:
    """Split the parameters into equal fragments, regardless of layers."""
    return tuple(ParameterChunk(fragment, 1 / num_fragments) for fragment in range(num_fragments))


def layer_chunks(step: Prediction, num_fragments: int) -> tuple[ParameterChunk, ...]:
    """Return one chunk per layer with parameters, assigned to fragments round-robin."""
    forward_times, backward_times = zip(*_iter_layer_times(step), strict=True)
    step_time = max(step.step_time_s, sum(forward_times) + sum(backward_times))
    forward_starts = accumulate(forward_times, initial=0.0)
    backward_remaining = accumulate(backward_times, initial=0.0)
    layers = [layer for lowered_stage in step.job.stages for layer in lowered_stage.stage.layers]
    num_parameters = step.job.model.parameters
    chunks: list[ParameterChunk] = []
    for layer, needed_time, remaining_time in zip(
        layers, forward_starts, backward_remaining, strict=False
    ):
        if layer.parameters:
            fraction, fragment = layer.parameters / num_parameters, len(chunks) % num_fragments
            chunks.append(
                ParameterChunk(
                    fragment, fraction, needed_time / step_time, 1 - remaining_time / step_time
                )
            )
    return tuple(chunks)


def _iter_layer_times(step: Prediction) -> Iterator[tuple[Seconds, Seconds]]:
    """Yield each layer's forward and backward time for one micro-batch."""
    for lowered_stage in step.job.stages:
        for passes, count in lowered_stage.layer_passes:
            yield from [_forward_backward_times(step, passes)] * count


def _forward_backward_times(step: Prediction, passes: LayerPasses) -> tuple[Seconds, Seconds]:
    cost_model = step.job.cost_model
    forward = cost_model.items_timing(passes.forward, "forward")
    backward = cost_model.items_timing(passes.backward, "backward")
    return max(forward.device_time, forward.end_if_idle), max(
        backward.device_time, backward.end_if_idle
    )
