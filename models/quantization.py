"""Frozen weights stored in 4 or 8 bits, as in QLoRA.

GEMMs still run in the compute precision. Before each one, in the forward and in the
backward pass, a kernel reads the stored weight and writes it out in that precision.
LLM.int8() does so only in backward; its forward pass quantizes the input rows and
rescales the int32 result instead.

Embeddings, the LM head, routers, norms and biases are not quantized.

Limits: int8 GEMMs are priced at the 16-bit rate, and kernels that dequantize inside the
GEMM (Marlin) as if they did not. Routed experts are quantized, which bitsandbytes does
only where each expert is an `nn.Linear`.

Source: bitsandbytes, `functional.py` (`quantize_4bit`) and `autograd/_functions.py`
(`MatMul4Bit`, `MatMul8bitLt`); Dettmers et al., QLoRA, arXiv:2305.14314, section 3.
Group and block sizes of int4, fp8 and mxfp4 are their usual ones, from memory.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal

from rehearsal.models.mixture import ExpertLinear
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Linear, Operator, Split, degree
from rehearsal.models.work import Share, Work, memory_work

Quantization = Literal["none", "nf4", "fp4", "int8", "int4", "fp8", "mxfp4"]

BLOCKWISE_4_BIT = ("nf4", "fp4")
"""The formats whose scales can be quantized again."""

_BYTES = {
    **dict.fromkeys(BLOCKWISE_4_BIT, 0.5 + 4 / 64),  # an fp32 scale per 64 weights
    "int4": 0.5 + (2 + 0.5) / 128,  # an fp16 scale and a zero point per 128
    "fp8": 1 + 4 / 128**2,  # an fp32 scale per 128 x 128
    "mxfp4": 0.5 + 1 / 32,  # an 8-bit exponent per 32
}
_DOUBLE_BYTES = 0.5 + 1 / 64 + 4 / (64 * 256)  # 8-bit scales, and one fp32 per 256
_FP32 = 4


@dataclass(frozen=True, slots=True)
class Dequantize:
    """Converts the stored weight of the next GEMM to the compute precision.

    Fields:
        matrix: the frozen operator whose weight it is.
        format: in which that is stored.
        is_double: whether the scales are quantized too.
    """

    name: str
    matrix: Linear | ExpertLinear
    format: Quantization
    is_double: bool = False

    split = Split.INNER
    parameters = 0
    is_core_attention = False

    @property
    def stored_bytes(self) -> float:
        """Bytes per stored weight, including scales [B]."""
        if self.format == "int8":
            return 1 + _FP32 / self.matrix.inner  # a scale per output feature
        return _DOUBLE_BYTES if self.is_double else _BYTES[self.format]

    def weights(self, tensor: float, expert: float) -> float:
        """Weights on one GPU [1].

        Args:
            tensor: TP size [1].
            expert: EP size [1].
        """
        matrix = self.matrix
        count = matrix.inner * matrix.columns
        if isinstance(matrix, ExpertLinear):
            return matrix.experts * count / (tensor * expert)
        return count if matrix.split is Split.NONE else count / tensor

    @property
    def _modules(self) -> int:
        """Weights that are converted one after the other [1]."""
        return len(self.matrix.parts) or 1 if isinstance(self.matrix, Linear) else 1

    def buffer_bytes(self, share: Share) -> float:
        """The dequantized copy of one weight, which is freed after its GEMM [B]."""
        count = self.weights(share.tensor, share.experts.ranks)
        return share.element * count / self._modules

    def _convert(self, letter: str, share: Share) -> Work:
        each, launches = self.stored_bytes + share.element, 1 + 2 * self.is_double
        if self.format == "int8":  # a cast, then a multiplication in place
            each, launches = each + 2 * share.element, 3
        size = each * self.weights(share.tensor, share.experts.ranks)
        name = f"{self.name} {letter}"
        return memory_work(name, size, launches=launches * self._modules)

    def forward(self, share: Share) -> tuple[Work, ...]:
        """The weight's conversion; for int8, that of the GEMM's input and output."""
        if self.format != "int8":
            return (self._convert("F", share),)
        matrix = self.matrix
        rows = share.samples * matrix.rows / degree(matrix.split, share)
        # The input is read for outliers and again to be written in 8 bits.
        inputs = (2 * share.element + 1) * matrix.inner * self._modules
        size = rows * (inputs + 2 * _FP32 * matrix.columns)
        return (memory_work(f"{self.name} F", size, launches=5 * self._modules),)

    def backward_input(self, share: Share) -> tuple[Work, ...]:
        """The weight's conversion, for the gradient of the GEMM's input."""
        return (self._convert("I", share),)

    def backward_weight(self, share: Share) -> tuple[Work, ...]:
        """Nothing: the weight is frozen."""
        del share
        return ()

    def saved_bytes(self, share: Share) -> float:
        """Nothing: the backward pass converts the weight again [B]."""
        del share
        return 0.0


def with_quantized_weights(model: Model, stored: Quantization, *, is_double: bool = False) -> Model:
    """A model with LoRA adapters whose frozen linear layers are quantized.

    Raises:
        ValueError: the format applies to no layer; the message begins with the key.
    """
    layers = {
        layer: _quantized(layer, stored, is_double=is_double)
        for layer in dict.fromkeys(model.layers)
    }
    if all(new.operators == old.operators for old, new in layers.items()):
        raise ValueError(
            f"quantization: {stored} applies only to routed experts, and {model.name} has none"
        )
    return replace(model, layers=tuple(layers[layer] for layer in model.layers))


def _quantized(layer: Layer, stored: Quantization, *, is_double: bool) -> Layer:
    if layer.role != "block":
        return layer
    kinds = ExpertLinear if stored == "mxfp4" else Linear | ExpertLinear
    operators: list[Operator] = []
    for op in layer.operators:
        if isinstance(op, kinds) and op.is_frozen and op.name != "router":
            operators.append(Dequantize(f"{op.name} dequantize", op, stored, is_double))
        operators.append(op)
    return replace(layer, operators=tuple(operators))
