"""Group a trace's calls and parameters into layers."""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import dataclass, field

from rehearsal.calibration.capture.trace import ModuleTrace, TracedCall
from rehearsal.models.model import LayerRole


@dataclass(slots=True, eq=False)
class TracedLayer:
    """One call of a block, or the code before, between or after blocks.

    Fields:
        role: `embedding` before the first block, and `head` after the last.
        path: The block's module path; empty outside blocks.
        parameters: Names of the owned parameters; trainable ones in the order their gradients
            become ready.
        reused_layer: Index of an earlier layer that ran the same block.
    """

    index: int
    role: LayerRole
    path: str = ""
    forward_calls: list[TracedCall] = field(default_factory=list)
    parameters: list[str] = field(default_factory=list)
    reused_layer: int | None = None

    @property
    def name(self) -> str:
        """The block's path without indices, so that equal blocks share a name."""
        if self.path:
            return re.sub(r"(^|\.)\d+(?=\.|$)", "", self.path).strip(".") or "block"
        return "between blocks" if self.role == "block" else self.role

    def relative_path(self, path: str) -> str:
        """Return the path of a module or parameter relative to the block."""
        is_inside = self.path and f"{path}.".startswith(f"{self.path}.")
        return path[len(self.path) + 1 :] if is_inside else path


def group_into_layers(trace: ModuleTrace) -> tuple[list[TracedLayer], list[TracedLayer]]:
    """Return the traced layers, and the layer of each of `trace.segments`.

    Calls between two blocks join the earlier block's layer, unless they use parameters.
    """
    forward_calls = trace.calls[: trace.num_forward_calls]
    segments_by_parameter: dict[str, list[int]] = defaultdict(list)
    for call in forward_calls:
        for operand in call.inputs:
            if operand.storage.origin == "parameter":
                segments_by_parameter[operand.storage.name].append(call.segment)
    segments_with_parameters = {
        segment for segments in segments_by_parameter.values() for segment in segments
    }
    layers = [TracedLayer(0, "embedding")]
    layer_by_segment = [layers[0]]
    first_layer_by_block: dict[str, TracedLayer] = {}
    for index, (path,) in enumerate(trace.segments[1:-1], 1):
        if path or index in segments_with_parameters:
            layers.append(TracedLayer(len(layers), "block", path))
        if path and first_layer_by_block.setdefault(path, layers[-1]) is not layers[-1]:
            layers[-1].reused_layer = first_layer_by_block[path].index
        layer_by_segment.append(layers[-1])
    if len(layers) == 1:  # no blocks: the whole module is the only stage
        layers.append(TracedLayer(1, "block"))
        layer_by_segment = [layers[1]]
    layers.append(TracedLayer(len(layers), "head"))
    layer_by_segment.append(layers[-1])
    for call in forward_calls:
        layer_by_segment[call.segment].forward_calls.append(call)
    for name in dict.fromkeys([*trace.gradient_ready_at, *trace.parameters]):
        using_layers = [layer_by_segment[segment] for segment in segments_by_parameter[name]]
        paths = trace.parameters[name].paths
        _find_owner(paths, using_layers, layers, first_layer_by_block).parameters.append(name)
    return layers, layer_by_segment


def _find_owner(
    paths: tuple[str, ...],
    using_layers: list[TracedLayer],
    layers: list[TracedLayer],
    first_layer_by_block: dict[str, TracedLayer],
) -> TracedLayer:
    """Return the layer that owns a parameter: the only block using it, or a non-block layer."""
    blocks = first_layer_by_block.keys() & {
        ".".join(path.split(".")[:depth])
        for path in paths
        for depth in range(1, path.count(".") + 1)
    }
    if len(blocks) == 1 and all(layer.path in blocks for layer in using_layers):
        return first_layer_by_block[blocks.pop()]
    earlier_layers = layers[: using_layers[0].index + 1 if using_layers else 1]
    return next(layer for layer in reversed(earlier_layers) if not layer.path)
