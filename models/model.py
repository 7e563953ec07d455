"""A model as a sequence of layers, each made of operators.

Identical layers are the same object, so that their time is estimated only once.

Limits: branches, such as residual blocks and inception modules, lie inside one layer. A pipeline
can be split only between layers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, TypeVar

from rehearsal.models.captured.layer_measurements import LayerMeasurements
from rehearsal.models.dataflow import PREVIOUS_OUTPUT, SEQUENTIAL, OperatorInputs
from rehearsal.models.experts.moe import ExpertLinear
from rehearsal.models.kernel_work import ShardSpec
from rehearsal.models.operators import Elementwise, Embedding, LocallyConnected, Operator, Split
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.models.transformer_layers.vision_shape import VisionInput

_Number = TypeVar("_Number", int, float)
LayerRole = Literal["embedding", "block", "head"]
ModelPart = Literal["language", "encoder", "projector"]
_ONE_SAMPLE = ShardSpec(samples=1)


# Layers compare and hash by identity, which keeps `layer_counts` and per-layer caches cheap.
@dataclass(frozen=True, slots=True, eq=False)
class Layer:
    """Consecutive operators that always run on the same pipeline stage.

    Fields:
        output_elements: Elements per sample that are passed to the next layer.
        passthrough_elements: Those of `output_elements` that come unchanged from an earlier layer.
        role: `block` layers are divided among the pipeline stages. `embedding` and `head` layers
            join the first and last stage.
        tied_to: Name of the layer whose trained weight this one shares.
        frozen_tied_to: The same for a frozen weight, which has no gradients to sum.
        operator_inputs: By operator name, the tensors it reads, if not the previous operator's
            output.
        num_skip_inputs: Tensors popped from the stack of skip connections that layers pass along.
        skip_outputs: Names of the tensors pushed onto that stack.
        output_name: Name of the tensor that is passed to the next layer.
        frozen_operators: Operators with frozen parameters, as they were before freezing.
        rule_indices: Indices of the plan's per-layer settings that apply to this block, but not to
            all blocks with the same `name`.
        measurements: Recorded from the user's PyTorch model; None for a built-in model.
        recompute_modules: Modules that selective activation checkpointing covers.
        part: The part of a vision-language model. All layers of its encoder and projector have the
            role `embedding`, even those with `is_vision_block`.
        has_forward, has_backward: Whether these passes run. An encoder without images has neither.
        tp_replicated: Names of the operators that every TP rank computes in full.
    """

    name: str
    operators: tuple[Operator, ...]
    output_elements: int
    role: LayerRole = "block"
    tied_to: str | None = None
    operator_inputs: OperatorInputs = field(default_factory=lambda: SEQUENTIAL)
    num_skip_inputs: int = 0
    skip_outputs: tuple[str, ...] = ()
    output_name: str = PREVIOUS_OUTPUT
    rule_indices: tuple[int, ...] = ()
    passthrough_elements: int = 0
    recompute_modules: tuple[str, ...] = ("core_attn",)
    frozen_operators: tuple[Operator, ...] = ()
    measurements: LayerMeasurements | None = None
    part: ModelPart = "language"
    is_vision_block: bool = False
    has_forward: bool = True
    has_backward: bool = True
    tp_replicated: frozenset[str] = frozenset()
    frozen_tied_to: str | None = None

    @property
    def is_vision(self) -> bool:
        """Whether the layer belongs to a vision-language model's encoder or projector."""
        return self.part != "language"

    @property
    def is_block(self) -> bool:
        """Whether FSDP and activation checkpointing wrap the layer on its own."""
        return self.role == "block" or self.is_vision_block

    @property
    def parameters(self) -> int:
        """Number of trainable parameters that the layer owns."""
        return sum(operator.parameters for operator in self.operators)

    @property
    def active_parameters(self) -> int:
        """Number of parameters used per token: no unchosen experts, and no table within a block."""
        return sum(
            op.active_parameters if isinstance(op, ExpertLinear) else op.parameters
            for op in self.operators
            if not (self.role == "block" and isinstance(op, Embedding))
        )

    @property
    def expert_parameters(self) -> int:
        """Number of parameters that expert parallelism shards."""
        experts = (op for op in self.operators if isinstance(op, ExpertLinear))
        return sum(operator.parameters for operator in experts)

    def forward_flop(self, shard: ShardSpec = _ONE_SAMPLE) -> float:
        """Return the forward FLOP, by default of one sample."""
        if not self.has_forward:
            return 0.0
        return sum(kernel.flop for op in self.operators for kernel in op.forward(shard))

    def backward_flop(self, shard: ShardSpec = _ONE_SAMPLE) -> float:
        """Return the backward FLOP, by default of one sample."""
        if not self.has_backward:
            return 0.0
        kernels = (
            kernel
            for op in self.operators
            for kernel in (*op.backward_input(shard), *op.backward_weight(shard))
        )
        return sum(kernel.flop for kernel in kernels)


@dataclass(frozen=True, slots=True, eq=False)
class Model:
    """A model and the size of its training samples.

    Fields:
        name: The published name, or the family for custom dimensions.
        layers: In forward order. Identical layers are the same object.
        tokens_per_sample: Sequence length, or 1 for an image.
        attention: The mask, which is printed with the MFU. FLOP are always counted over the full
            score matrix.
        family: Such as `gpt`, `llama with flash attention` or `convolutional`. Calibration does not
            carry over well between families.
        notes: Features of the model's config file that the layers omit.
        shape: The dimensions of a transformer; None for other models.
        model_type: From the Hugging Face config.json, if there is one.
        unsupported_parallelism: For a captured model, the reason why `tensor`, `expert` or
            `context` parallelism does not apply.
        vision: The images of a sample, if the layers include a vision encoder.
        dequantized_from: The checkpoint's weight format, if the layers omit it by default.
        is_channels_last: The layout of a captured model's convolutions; None if it is unknown.
    """

    name: str
    layers: tuple[Layer, ...]
    tokens_per_sample: int
    attention: Literal["causal", "full", "none"] = "none"
    family: str = "convolutional"
    notes: tuple[str, ...] = ()
    shape: TransformerShape | None = None
    model_type: str = ""
    unsupported_parallelism: Mapping[str, str] = field(default_factory=dict)
    vision: VisionInput | None = None
    dequantized_from: str = ""
    is_channels_last: bool | None = None
    layer_counts: Counter[Layer] = field(init=False, repr=False)

    def __post_init__(self) -> None:
        """Count how often each distinct layer occurs."""
        object.__setattr__(self, "layer_counts", Counter(self.layers))

    @property
    def is_captured(self) -> bool:
        """Whether the model was captured from PyTorch code."""
        return self.family == "captured"

    @property
    def parameters(self) -> int:
        """Number of trainable parameters, counting tied weights once."""
        return self._sum_over_layers(lambda layer: layer.parameters)

    @property
    def active_parameters(self) -> int:
        """Number of parameters used per token, including the full embedding table."""
        return self._sum_over_layers(lambda layer: layer.active_parameters)

    @property
    def has_idle_encoders(self) -> bool:
        """Whether it holds encoders, none of which runs."""
        encoders = [layer for layer in self.layer_counts if layer.is_vision]
        return bool(encoders) and not any(layer.has_forward for layer in encoders)

    @property
    def has_images(self) -> bool:
        """Whether its vision encoder runs."""
        return self.vision is not None and self.vision.images > 0

    @property
    def frozen_parameters(self) -> int:
        """Number of parameters that are not trained, summed over all layers."""
        return self._sum_over_layers(
            lambda layer: sum(op.parameters for op in layer.frozen_operators)
        )

    @property
    def total_parameters(self) -> int:
        """Number of trainable and frozen parameters."""
        return self.parameters + self.frozen_parameters

    @property
    def num_blocks(self) -> int:
        """Number of layers that are distributed over pipeline stages."""
        return self._sum_over_layers(lambda layer: int(layer.role == "block"))

    @property
    def first_block(self) -> Layer:
        """The first of those layers."""
        return next(layer for layer in self.layers if layer.role == "block")

    def even_partition(self, num_stages: int) -> tuple[int, ...]:
        """Return the number of blocks per pipeline stage; the first stages get the remainder."""
        blocks_per_stage, remainder = divmod(self.num_blocks, num_stages)
        return (blocks_per_stage + 1,) * remainder + (blocks_per_stage,) * (num_stages - remainder)

    @property
    def supports_tensor_parallel(self) -> bool:
        """Whether tensor parallelism shards any operator."""
        return any(
            operator.split is not Split.NONE
            for layer in self.layer_counts
            for operator in layer.operators
        )

    @property
    def smallest_spatial_output(self) -> tuple[str, tuple[int, int]] | None:
        """Name and output (height, width) of the smallest feature map that TP ranks split.

        None if tensor parallelism shards no layer spatially.
        """
        output_sizes = [
            (layer.name, operator.sliding_window.output_size)
            for layer in self.layer_counts
            for operator in layer.operators
            if isinstance(operator, LocallyConnected | Elementwise)
            and operator.split is Split.SPATIAL
            and operator.sliding_window is not None
        ]
        return min(output_sizes, key=lambda name_and_size: min(name_and_size[1]), default=None)

    def forward_flop(self) -> float:
        """Return the forward FLOP per sample."""
        return self._sum_over_layers(Layer.forward_flop)

    def backward_flop(self) -> float:
        """Return the backward FLOP per sample."""
        return self._sum_over_layers(Layer.backward_flop)

    def map_layers(self, transform: Callable[[Layer], Layer]) -> Model:
        """Return the model with `transform` applied, keeping identical layers one object."""
        transformed = {layer: transform(layer) for layer in self.layer_counts}
        return replace(self, layers=tuple(transformed[layer] for layer in self.layers))

    def _sum_over_layers(self, layer_value: Callable[[Layer], _Number]) -> _Number:
        """Sum `layer_value` over all layers, evaluating identical layers once."""
        return sum(count * layer_value(layer) for layer, count in self.layer_counts.items())


def find_experts(model: Model) -> ExpertLinear | None:
    """Return the first GEMM of a model's routed experts, or None for a dense model."""
    operators = (operator for layer in model.layer_counts for operator in layer.operators)
    return next((operator for operator in operators if isinstance(operator, ExpertLinear)), None)
