"""The cross-entropy loss of classifiers and recurrent language models."""

from __future__ import annotations

from rehearsal.models.elementwise.elementwise_functions import Loss
from rehearsal.models.operators import Elementwise


def build_cross_entropy(name: str, num_classes: int, rows: int = 1) -> Elementwise:
    """Build an fp32 softmax cross-entropy over `rows` of logits per sample.

    Per logit, forward upcasts (6 bytes) and takes the log-softmax (8), which it saves. Backward
    scatters into zeros (4), computes the gradient (12) and downcasts it (6).
    """
    num_logits = rows * num_classes
    return Elementwise(
        name,
        forward_bytes=14.0 * num_logits,
        backward_bytes=22.0 * num_logits,
        activation_bytes=4.0 * num_logits,
        launches=(3, 3),
        scales_with_dtype=False,
        function=Loss("cross entropy"),
    )
