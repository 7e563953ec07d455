"""The element-wise operators of a transformer: bytes moved and kept, piece by piece.

Bytes are stated at two bytes an element and a sample, reads and writes of one fused
kernel each.
"""

from __future__ import annotations

from rehearsal.models.functions import Activation, Addition, Dropout, Function, Gate, Normalisation
from rehearsal.models.kernel_bytes import (
    ACTIVATION,
    AUTOCAST_ACTIVATION,
    GATE,
    GATING,
    INPUT_CAST,
    LAYER_NORM,
    RESIDUAL,
    RMS_NORM,
    TRANSFORMERS_NORM,
    Moved,
)
from rehearsal.models.operators import Elementwise, Split
from rehearsal.models.softmax import scores_kind
from rehearsal.models.transformer_shape import TransformerShape


def norm(
    name: str,
    shape: TransformerShape,
    *,
    is_cast: bool = True,
    keeps_input: bool = True,
    readers: int = 1,
) -> Elementwise:
    """A layer norm or an RMS norm of the residual stream.

    Args:
        name: of the operator.
        shape: of the transformer.
        is_cast: whether only products read it, whose format writers may write.
        keeps_input: whether no other norm saves the same input.
        readers: Linear modules that read the result; 0 if it normalises a GEMM's [1].
    """
    elements = shape.sequence_length * shape.hidden
    is_biased = shape.traits.norm == "layer" and shape.traits.has_norm_bias
    gains = 2 if is_biased else 1
    usual = Normalisation(shape.traits.norm, shape.hidden)
    function = usual if is_biased or shape.traits.norm == "rms" else None
    table = RMS_NORM if shape.traits.norm == "rms" else LAYER_NORM
    moved = table[shape.kernels]
    code = shape.transformers_code
    is_autocast = code is not None and shape.kernels == "huggingface-autocast"
    if code and not (is_autocast and readers and code.norm != "layer-fp32"):
        moved = table["engine"] if shape.has_liger else inner_norm(shape)
    if not keeps_input:
        moved = moved._replace(kept=0.0)
    for _ in range((readers - 1) * is_autocast):
        moved = moved.then(INPUT_CAST)
    return norm_of(
        name,
        elements,
        gains * shape.hidden,
        function,
        moved=moved,
        cast_elements=elements if is_cast else 0,
    )


def inner_norm(shape: TransformerShape) -> Moved:
    """Cost of normalising a GEMM's output, which is in 16 bits even under autocast."""
    code = shape.transformers_code
    return TRANSFORMERS_NORM[code.norm] if code else LAYER_NORM["library"]


def norm_of(  # noqa: PLR0913 - what a normalisation is, whose kernels do it
    name: str,
    elements: int,
    parameters: int,
    function: Function | None,
    split: Split = Split.NONE,
    *,
    moved: Moved = LAYER_NORM["library"],
    cast_elements: int = 0,
) -> Elementwise:
    """A normalisation.

    Args:
        name: of the operator.
        elements: a sample [1].
        parameters: of gain and bias [1].
        function: which normalisation; None where nothing executes it.
        split: how tensor parallelism divides the elements.
        moved: bytes an element.
        cast_elements: that writers may write in the format of products [1].
    """
    return Elementwise(
        name,
        forward_bytes=moved.forward * elements,
        backward_bytes=moved.backward * elements,
        kept_bytes=moved.kept * elements,
        parameters=parameters,
        split=split,
        launches=moved.launches,
        cast_elements=cast_elements,
        function=function,
    )


def vectors(name: str, count: int, split: Split = Split.NONE) -> Elementwise:
    """Trained numbers that another operator's kernel reads.

    Args:
        name: of the operator.
        count: of the numbers [1].
        split: how tensor parallelism divides them.
    """
    return Elementwise(name, 0.0, 0.0, parameters=count, split=split, launches=(0, 0))


def _activation_kernels(shape: TransformerShape) -> Moved:
    code = shape.transformers_code
    is_autocast = shape.kernels == "huggingface-autocast"
    table = AUTOCAST_ACTIVATION if is_autocast else ACTIVATION
    return table[code.activation if code else "native"]


def activation(
    name: str, elements: int, split: Split, shape: TransformerShape | None = None
) -> Elementwise:
    """A GELU in one kernel, or the activation that transformers runs for `shape`."""
    moved = _activation_kernels(shape) if shape else ACTIVATION["native"]
    return Elementwise(
        name,
        forward_bytes=moved.forward * elements,
        backward_bytes=moved.backward * elements,
        kept_bytes=moved.kept * elements,
        temporary_bytes=moved.temporary * elements,
        split=split,
        launches=moved.launches,
        cast_elements=elements,
        function=Activation("gelu"),
    )


def gate(name: str, rows: int, width: int, shape: TransformerShape) -> Elementwise:
    """Silu(gate) * up, over the features that a column split divides.

    Args:
        name: of the operator.
        rows: a sample, such as tokens [1].
        width: features that it puts out [1].
        shape: of the transformer.
    """
    elements, code = rows * width, shape.transformers_code
    moved = _activation_kernels(shape).then(GATING) if code else GATE[shape.kernels]
    if shape.has_liger and not name.startswith("experts"):
        moved = GATE["engine"]
    return Elementwise(
        name,
        forward_bytes=moved.forward * elements,
        backward_bytes=moved.backward * elements,
        kept_bytes=moved.kept * elements,
        split=Split.INNER,
        launches=moved.launches,
        cast_elements=elements,
        function=Gate(width),
    )


def dropout(name: str, elements: int, split: Split, *, scores_row: int = 0) -> Elementwise:
    """A dropout: reads and writes once; keeps a mask of one byte an element.

    Inside attention Megatron forks the random state, which the host pays like another
    kernel.

    Args:
        name: of the operator.
        elements: a sample [1].
        split: how tensor parallelism divides them.
        scores_row: length of a row of attention scores; 0 outside attention [1].
    """
    return Elementwise(
        name,
        forward_bytes=4.0 * elements,
        backward_bytes=4.0 * elements,
        mask_bytes=1.0 * elements,
        split=split,
        launches=(2, 1) if scores_row else (1, 1),
        is_core_attention=scores_row > 0,
        kind=scores_kind(scores_row),
        function=Dropout(),
    )


def residual(name: str, shape: TransformerShape) -> Elementwise:
    """Bias + dropout + residual addition, fused; without dropout it only adds.

    Forward reads two and writes one, and the mask. Backward applies the mask (reads
    and writes once) and adds the gradients of the two branches (reads two, writes
    one).
    """
    elements = shape.sequence_length * shape.hidden
    if not shape.traits.has_dropout:
        moved = RESIDUAL[shape.kernels]
        return Elementwise(
            name,
            forward_bytes=moved.forward * elements,
            backward_bytes=moved.backward * elements,
            function=Addition(),
        )
    is_fused = shape.transformers_code is None
    return Elementwise(
        name,
        forward_bytes=(6.0 if is_fused else 10.0) * elements,
        backward_bytes=10.0 * elements,
        mask_bytes=1.0 * elements,
        launches=(1 if is_fused else 2, 2),
        function=Addition(has_dropout=True),
    )
