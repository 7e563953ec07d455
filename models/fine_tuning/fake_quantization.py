"""Quantization-aware training (QAT): linear layers read operands that were rounded and rescaled.

In each forward pass, torchao finds the range of each group of values. It then scales, rounds,
shifts and clamps them in fp32, and converts them back. The GEMM saves the result. If the tensor
needs a gradient, the clamp also saves its fp32 input. Each module quantizes its input separately.
Under LoRA, only the frozen layers with an adapter are quantized, as in torchtune.

Limits: all formats cost what torchtune's int8 activations and int4 weights do. Routers, routed
experts, embeddings and a tied head are not quantized. A chunked loss quantizes the head only once.

Source: the operators of torchao 0.18's `Int8DynActInt4WeightQATLinear`, recorded on the CPU;
torchtune, `modules/peft/lora.py`, `QATLoRALinear`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from typing import Literal

from typing_extensions import override

from rehearsal.models.elementwise.elementwise_costs import ElementwiseCost
from rehearsal.models.elementwise.memory_passes import build_passes
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Elementwise, Linear, Operator, Split

FakeQuantization = Literal["weights", "weights-and-activations"]

_OUTPUT_BYTES = 2.0
# Most of the forward launches compute the scales.
_EAGER_COST = ElementwiseCost(
    forward_bytes=56.0,
    backward_bytes=62.0,
    saved_bytes=4.0,
    launches=(25, 11),
    temporary_bytes=8.0,  # two fp32 tensors, also during recomputation
    forward_passes=build_passes("reduction", 2, 2) + build_passes("strided", 6, 8, 4, 6),
    backward_passes=build_passes("strided", 6, 8, 6, 8),
)
# torch.compile saves the clamp's boolean mask. Two forward kernels are assumed: range and rounding.
_COMPILED_COST = ElementwiseCost(7.0, 5.0, 1.0, (2, 1)).as_fused()


@dataclass(frozen=True, slots=True)
class _WeightElementwise(Elementwise):
    """An operator on a weight, whose byte counts are per micro-batch instead of per sample."""

    @override
    def _local_share(self, per_sample: float, shard: ShardSpec) -> float:
        return per_sample / (1 if self.split is Split.NONE else shard.tp_size)


def add_fake_quantization(model: Model, operands: FakeQuantization) -> Model:
    """Return the model with fake quantization of its linear layers' `operands`.

    Raises:
        ValueError: The model is not a transformer. The message starts with the plan key.
    """
    shape = model.shape
    if shape is None:
        raise ValueError(f"fake_quantization: applies only to transformers, not to {model.name}")
    cost = _COMPILED_COST if shape.kernels == "compiled" else _EAGER_COST
    has_inputs = operands == "weights-and-activations"

    def quantize_layer(layer: Layer) -> Layer:
        if layer.role == "head" and shape.has_liger:  # its loss reads the weight directly
            return layer
        operators: list[Operator] = []
        for index, op in enumerate(layer.operators):
            for position, module in enumerate(_iter_quantized_modules(layer, index)):
                if has_inputs:
                    operators.append(_build_input_quantizer(module, cost, is_first=position == 0))
                operators.append(_build_weight_quantizer(module, cost))
            operators.append(op)
        return replace(layer, operators=tuple(operators))

    return model.map_layers(quantize_layer)


def _iter_quantized_modules(layer: Layer, index: int) -> Iterator[Linear]:
    """Yield the quantized modules that an operator stands for, or that it is the adapter of."""
    op = layer.operators[index]
    if not isinstance(op, Linear) or not op.owns_weight or op.name.startswith("router"):
        return
    if not layer.frozen_operators:
        widths = op.split_sizes if op.is_unfused else ()
        yield from (replace(op, out_features=width) for width in widths or (op.out_features,))
    elif op.name.endswith(" adapter down"):
        lora_b = layer.operators[index + 1]
        assert isinstance(lora_b, Linear)
        name = op.name.removesuffix(" adapter down")
        split = lora_b.split if op.split is Split.NONE else op.split
        yield replace(op, name=name, out_features=lora_b.out_features, split=split, is_frozen=True)


def _build_input_quantizer(module: Linear, cost: ElementwiseCost, *, is_first: bool) -> Elementwise:
    # The linear operator already counts one saved input for all its modules.
    if not is_first:
        cost = cost._replace(saved_bytes=cost.saved_bytes + _OUTPUT_BYTES)
    split = Split.INNER if module.split is Split.ROW else Split.NONE
    elements = module.rows_per_sample * module.in_features
    return cost.to_operator(f"{module.name} input quantizer", elements, split=split)


def _build_weight_quantizer(module: Linear, cost: ElementwiseCost) -> Elementwise:
    if module.is_frozen:
        cost = cost._replace(saved_bytes=0.0, launches=(cost.launches[0], 0))
    cost = cost._replace(saved_bytes=cost.saved_bytes + _OUTPUT_BYTES)
    split = Split.NONE if module.split is Split.NONE else Split.INNER
    elements = module.in_features * module.out_features
    op = cost.to_operator(f"{module.name} weight quantizer", elements, split=split)
    return _WeightElementwise(*(getattr(op, field.name) for field in fields(op)))
