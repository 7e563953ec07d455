"""The data flow between the operators of a layer, and between layers.

By default an operator reads the output of its predecessor, and the first one reads the layer's
input. `Layer.operator_inputs` lists the exceptions, by the name of the producing operator or by one
of the constants below.

Layers pass on one tensor and a stack of skip connections, which each layer can pop from and push
to.
"""

from __future__ import annotations

from collections.abc import Mapping

LAYER_INPUT = "input"
"""The layer's input."""
PREVIOUS_OUTPUT = "previous"
"""The output of the preceding operator."""
FIRST_TOKEN = "input of the first token"
LAST_TOKEN = "input of the last token"

OperatorInputs = Mapping[str, tuple[str, ...]]
SEQUENTIAL: OperatorInputs = {}
"""No exceptions: every operator reads its predecessor."""


def skip_input_name(position: int) -> str:
    """Return the name by which operators read a layer's n-th skip connection, from n = 1."""
    return f"carried {position}"
