"""LoRA: low-rank adapters that are trained while the base model is frozen.

A targeted n x m weight with input x gets matrices A (n x rank) and B (rank x m) that add x A B to
its output. Frozen weights have no gradient and no optimizer state, but the backward pass still goes
through them.

Each targeted module has its own adapter. In Transformers q, k and v are three modules,
and gate and up two; in Megatron-Core each group is one. Tensor parallelism splits A or
B as it splits the base weight. The experts' gate and up projections are one tensor, on
which PEFT puts one adapter of twice the rank.

Scaling x A B, adding it, and adding the two input gradients are three kernels, unless
torch.compile fuses them. PEFT keeps adapters in fp32 on a 16-bit model, and casts each adapter's
input to fp32. Under autocast it is cast back at once. Otherwise the adapter's GEMMs, the scaling
and the sum run in fp32, and the sum is cast back.

The fused LoRA layers of Unsloth and Axolotl add x A B, and the input gradient, within the GEMMs.
They cast A and B instead of x. Their SwiGLU is one kernel, whose backward pass recomputes the input
of the MLP's down projection.

With dropout, each adapter saves a mask and its own copy of the input. Axolotl's fused layers share
both among Q, K and V, and between gate and up, and have none in the down projection.

Limits: the adapters of experts and embeddings run in the compute precision, without dropout.
The casts of the adapters' own weights are free.

Source: Hu et al., LoRA, arXiv:2106.09685, section 4.1, from memory; for the kernels,
huggingface/peft, `src/peft/tuners/lora/layer.py`, `Linear.forward`, whose
operators were recorded with PEFT 0.22; unslothai/unsloth @015bdef0, `kernels/fast_lora.py`;
axolotl-ai-cloud/axolotl, `src/axolotl/kernels/lora.py`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Literal

from typing_extensions import override

from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.elementwise.elementwise_costs import GATE, ElementwiseCost
from rehearsal.models.elementwise.memory_passes import build_passes
from rehearsal.models.experts.moe import ExpertLinear, build_expert_adapter
from rehearsal.models.fine_tuning.linear_module_names import (
    MEGATRON_MODULE_NAMES,
    LinearModule,
    find_sublayer,
    get_linear_modules,
    get_module_names,
    get_vision_modules,
    linear_kind,
)
from rehearsal.models.kernel_work import KernelWork, ShardSpec
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Elementwise, Embedding, Linear, Operator, Split
from rehearsal.models.transformer_layers.transformer_shape import HF_KERNELS

LoraTargetGroup = Literal["all", "all-linear", "attention", "mlp", "qkv"]
"""Groups of LoRA targets."""
LoraTargets = LoraTargetGroup | tuple[str, ...]
"""A group, or a list of groups and module names."""
AdapterPrecision = Literal["base", "autocast", "fp32"]
"""Adapters in the base model's dtype, in fp32 under autocast, or in fp32 throughout."""
SavedModule = Literal["embed_tokens", "lm_head", "multi_modal_projector"]
"""Modules of which PEFT can train a full copy, while it keeps the frozen original."""

_FP32_BYTES = 4
_UPCAST = build_passes("strided", 6)
# Per input element. Backward adds the two input gradients (6); each cast moves 6 bytes.
# Under autocast, the input or its gradient is briefly live in both dtypes (6).
_INPUT_COST: dict[AdapterPrecision, ElementwiseCost] = {
    "base": ElementwiseCost(0.0, 6.0, 0.0, (0, 1)),
    "autocast": ElementwiseCost(12.0, 18.0, 0.0, (2, 3), 6.0, _UPCAST, _UPCAST),
    "fp32": ElementwiseCost(6.0, 12.0, 0.0, (1, 2), forward_passes=_UPCAST),
}
# Per output element: scale (4) and add (6); backward scales (4). In fp32: scale (8), add tensors of
# two dtypes (10) and downcast (6); backward upcasts (6), downcasts (6) and scales (8).
# The scaled product and the sum are live beside the frozen layer's output (4, or 8 in fp32).
_OUTPUT_COST: dict[AdapterPrecision, ElementwiseCost] = {
    "base": ElementwiseCost(10.0, 4.0, 0.0, (2, 1), forward_temporary_bytes=4.0),
    "autocast": ElementwiseCost(10.0, 4.0, 0.0, (2, 1), forward_temporary_bytes=4.0),
    "fp32": ElementwiseCost(
        24.0,
        20.0,
        0.0,
        (3, 3),
        0.0,
        build_passes("strided", 10),
        _UPCAST,
        forward_temporary_bytes=8.0,
    ),
}
_COMPILED_OUTPUT_COST = ElementwiseCost(6.0, 0.0, 0.0, (1, 0))
# `addmm_` also reads the tensor that it adds to. The launches cast A and B, in both passes.
_ADDMM_COST = ElementwiseCost(2.0, 0.0, 0.0, (2, 0))
_ADDMM_GRADIENT_COST = ElementwiseCost(0.0, 2.0, 0.0, (0, 2))
# Without the one-byte mask. PEFT applies dropout after its cast to fp32.
_DROPOUT_COST = ElementwiseCost(4.0, 4.0, 0.0, (1, 1), 0.0, build_passes("strided", 4))
_FP32_DROPOUT_COST = ElementwiseCost(8.0, 8.0, 0.0, (1, 1), 0.0, build_passes("strided", 8))
# A fused layer also saves the input itself, and leaves adding the two gradients (6) to autograd.
_FUSED_DROPOUT_COST = _DROPOUT_COST.followed_by(ElementwiseCost(0.0, 6.0, 2.0, (0, 1)))

ALL_LINEAR_GROUPS = ("all", "all-linear")
"""The groups that target every linear layer of a block."""
_TARGETS_OUTSIDE_BLOCKS = (
    *("mlm transform", "projector fc1", "projector fc2"),
    *("streams gate down", "streams gate up"),
)
_EXPERTS = "experts"
_EMBEDDING = "embed_tokens"
_SAVED_MODULES = {"word embedding": _EMBEDDING, "logits": "lm_head"}


@dataclass(frozen=True, slots=True, kw_only=True)
class LoraOptions:
    """How the adapters run, and what is trained with them.

    Fields:
        kernels: The plan's `model.kernels`. With `engine`, QKV, and gate and up, are one module
            each, as in Megatron-Core.
    """

    kernels: str | None = None
    precision: AdapterPrecision = "base"
    has_dropout: bool = False
    has_fused_layers: bool = False
    modules_to_save: tuple[SavedModule, ...] = ()
    has_stacked_experts: bool = False


@dataclass(frozen=True, slots=True)
class _Fp32Linear(Linear):
    """A linear layer in fp32 within a 16-bit model; PyTorch does not use TF32 by default."""

    @override
    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        return _mark_fp32(Linear.forward(self, _in_fp32(shard)))

    @override
    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        return _mark_fp32(Linear.backward_input(self, _in_fp32(shard)))

    @override
    def backward_weight(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        return _mark_fp32(Linear.backward_weight(self, _in_fp32(shard)))

    @override
    def saved_bytes(self, shard: ShardSpec) -> float:
        return Linear.saved_bytes(self, _in_fp32(shard))


def _in_fp32(shard: ShardSpec) -> ShardSpec:
    return replace(shard, dtype_bytes=_FP32_BYTES, quantization=None)


def _mark_fp32(gemms: tuple[KernelWork, ...]) -> tuple[KernelWork, ...]:
    return tuple(replace(gemm, is_fp32=True) for gemm in gemms)


def apply_lora(model: Model, rank: int, target_modules: LoraTargets, options: LoraOptions) -> Model:
    """Return the model with frozen weights and LoRA adapters on `target_modules`.

    As in PEFT, a name that matches no module is no error if another one does.

    Raises:
        ValueError: The model is not a transformer, or no module matches.
    """
    if model.shape is None:
        raise ValueError(f"lora_rank: LoRA is supported only for transformers, not {model.name}")
    targets = (target_modules,) if isinstance(target_modules, str) else target_modules
    lora = _LoraInjector(model, rank, frozenset(targets), options)
    lora_model = model.map_layers(lora.adapt_layer)
    unmatched_targets = ", ".join(
        repr(name[:40]) for name in targets if name not in lora.matched_targets
    )
    error_message = (
        f"{model.name} has no such linear layer for LoRA to target: {unmatched_targets}; it has"
        f" {', '.join(lora.seen_modules)}"
    )
    if not lora.matched_targets or not lora_model.parameters:
        raise ValueError(f"lora_targets: {error_message}")
    notes = [error_message] if unmatched_targets else []
    has_expert_adapters = any(layer.expert_parameters for layer in lora_model.layer_counts)
    if _EXPERTS in lora.seen_modules and not has_expert_adapters and target_modules == "all":
        notes.append(
            f'routed experts get no LoRA adapters; list "{_EXPERTS}" in'
            " model.lora_targets to add them"
        )
    return replace(lora_model, notes=(*model.notes, *notes))


@dataclass(frozen=True, slots=True)
class _LoraInjector:
    """Adds LoRA adapters to layers, and records which targets matched a module."""

    model: Model
    rank: int
    targets: frozenset[str]
    options: LoraOptions
    seen_modules: dict[str, None] = field(default_factory=dict)
    matched_targets: set[str] = field(default_factory=set)

    @property
    def is_fused(self) -> bool:
        """Whether QKV, and gate and up, are one module each."""
        return self.options.kernels == "engine"

    def adapt_layer(self, layer: Layer) -> Layer:
        """Return the layer with frozen weights and its adapters."""
        if layer.frozen_operators:  # the plan trains nothing in this part of the model
            return layer
        if layer.part == "projector" and "multi_modal_projector" in self.options.modules_to_save:
            return layer
        operators: list[Operator] = []
        keeps_inputs = self._has_fused_layers(layer)
        base_operators = layer.operators if keeps_inputs else _with_saved_output(layer.operators)
        for op in base_operators:
            if op.name == "classifier":  # PEFT trains the new head in full
                operators.append(op)
                continue
            if _SAVED_MODULES.get(op.name) in self.options.modules_to_save:
                # The copy of a tied head has its own weight, which MTP's heads still share.
                is_head = layer is self.model.layers[-1]
                operators.append(
                    replace(op, owns_weight=True) if is_head and isinstance(op, Linear) else op
                )
                continue
            operators.append(_freeze(op))
            if isinstance(op, Linear):
                operators += self._linear_adapters(op, layer)
            elif isinstance(op, ExpertLinear):
                operators += self._expert_adapters(op)
            elif op.name == "word embedding" and self._record_and_match_module(_EMBEDDING):
                assert isinstance(op, Embedding)
                operators += _build_embedding_adapter(op, self.rank)
        if self._has_fused_layers(layer) and any(op.name == "down adapter up" for op in operators):
            operators = list(map(_fuse_swiglu, operators))
        # Kept for memory accounting, since the frozen copies report no parameters.
        frozen_operators = tuple(
            op for op in layer.operators if op.parameters and op.name != "classifier"
        )
        is_tied = any(isinstance(op, Linear) and not op.owns_weight for op in operators)
        return replace(
            layer,
            operators=tuple(operators),
            frozen_operators=frozen_operators,
            tied_to=None,
            frozen_tied_to=layer.tied_to if is_tied else None,
        )

    def _has_fused_layers(self, layer: Layer) -> bool:
        return self.options.has_fused_layers and layer.role == "block"

    def _record_and_match_module(self, module: str, *groups: str) -> bool:
        """Record a module's name, and return whether LoRA targets it or one of its groups."""
        self.seen_modules[module] = None
        matches = self.targets.intersection((module, *groups))
        self.matched_targets.update(matches)
        return bool(matches)

    def _targeted_modules(self, linear: Linear, layer: Layer) -> list[LinearModule]:
        get_modules = get_vision_modules if layer.is_vision else get_linear_modules
        kind = linear_kind(linear)
        modules = get_modules(linear, self.model)
        if kind == "logits":
            return [module for module in modules if self._record_and_match_module(module.name)]
        if not (layer.is_block or kind in _TARGETS_OUTSIDE_BLOCKS):
            return []
        if kind == "router" and self.is_fused:
            return []
        groups = set(ALL_LINEAR_GROUPS)
        if layer.is_block and (sublayer := find_sublayer(linear)):
            groups.add(sublayer)
        fused_names = set()
        if megatron_name := MEGATRON_MODULE_NAMES.get(kind):
            fused_names.add(megatron_name)
        if linear.name == "qkv":
            fused_names.add("qkv")
        # Evaluated even if the fused module wins, because matching also records the names.
        unfused_modules = [
            module for module in modules if self._record_and_match_module(module.name, *groups)
        ]
        if self.targets & (fused_names | groups if self.is_fused else fused_names):
            self.matched_targets.update(self.targets & fused_names)
            return [LinearModule(linear.name, linear.out_features)]
        return unfused_modules

    def _expert_adapters(self, experts: ExpertLinear) -> Iterator[Operator]:
        groups = () if self.is_fused else (*ALL_LINEAR_GROUPS, "mlp")
        names = get_module_names(experts, self.model)
        num_targeted = sum(self._record_and_match_module(name, *groups) for name in names)
        if num_targeted := max(num_targeted, self._record_and_match_module(_EXPERTS)):
            shape = self.model.shape
            is_peft = shape is not None and shape.kernels in HF_KERNELS and not shape.has_liger
            # PEFT translates the names of transformers 4, such as `gate_proj`, to the stacks.
            is_merged = is_peft and self.options.has_stacked_experts
            yield from build_expert_adapter(experts, num_targeted * self.rank, is_merged=is_merged)

    def _linear_adapters(self, linear: Linear, layer: Layer) -> Iterator[Operator]:
        prefix = linear.name.removesuffix(linear_kind(linear))
        for index, module in enumerate(self._targeted_modules(linear, layer)):
            covers_all_columns = module.out_features == linear.out_features
            name = linear.name if covers_all_columns else prefix + module.name
            base_linear = replace(linear, name=name, out_features=module.out_features)
            if self._has_fused_layers(layer):
                saves_input = index == 0 and linear_kind(linear) != "down"
                yield from self._fused_adapter(base_linear, saves_input=saves_input)
            else:
                is_saved = index > 0 or _is_input_saved(linear)
                yield from self._unfused_adapter(base_linear, is_first_reader=not is_saved)

    def _fused_adapter(self, base_linear: Linear, *, saves_input: bool) -> Iterator[Operator]:
        if self.options.has_dropout and saves_input:
            yield _build_dropout(base_linear, _FUSED_DROPOUT_COST)
        yield from _build_adapter(Linear, base_linear, self.rank, saves_input=saves_input)
        yield from _build_adapter_adds(base_linear, _ADDMM_COST, _ADDMM_GRADIENT_COST)

    def _unfused_adapter(self, base_linear: Linear, *, is_first_reader: bool) -> Iterator[Operator]:
        precision = self.options.precision
        is_compiled = self.options.kernels == "compiled"
        is_cast = precision != "base" and not is_compiled
        if self.options.has_dropout:
            yield _build_dropout(base_linear, _FP32_DROPOUT_COST if is_cast else _DROPOUT_COST)
        # A cast or dropout gives each adapter its own copy of an input that it shares.
        saves_input = is_first_reader or is_cast or self.options.has_dropout
        layer_type = _Fp32Linear if precision == "fp32" else Linear
        yield from _build_adapter(layer_type, base_linear, self.rank, saves_input=saves_input)
        costs = _OUTPUT_COST[precision], _INPUT_COST[precision]
        yield from _build_adapter_adds(
            base_linear, *((_COMPILED_OUTPUT_COST, None) if is_compiled else costs)
        )


def _is_input_saved(linear: Linear) -> bool:
    """Return whether attention or a gate saves a layer's input, even in a frozen model."""
    if linear.saves_input:
        return False
    return linear.split is Split.ROW or linear_kind(linear).startswith("streams ")


def freeze_layer(layer: Layer) -> Layer:
    """Return the layer with all its parameters frozen."""
    owners = tuple(op for op in layer.operators if op.parameters)
    return replace(
        layer,
        operators=tuple(map(_freeze, _with_saved_output(layer.operators))),
        frozen_operators=layer.frozen_operators + owners,
        tied_to=None,
        frozen_tied_to=layer.tied_to or layer.frozen_tied_to,
    )


def _with_saved_output(operators: tuple[Operator, ...]) -> list[Operator]:
    """Count FlashAttention's saved output with its layout, not as a frozen projection's input."""
    result = list(operators)
    for index in range(2, len(operators)):
        match operators[index - 2 : index + 1]:
            case FlashAttention(), Elementwise(activation_bytes=0) as layout, Linear() as linear:
                saved_bytes = 2.0 * linear.rows_per_sample * linear.in_features
                result[index - 1] = replace(layout, activation_bytes=saved_bytes)
                result[index] = replace(linear, saves_input=False)
    return result


def _freeze(operator: Operator) -> Operator:
    match operator:
        case Linear() | ExpertLinear() | Embedding():
            return replace(operator, is_frozen=True)
        case Elementwise():
            saved_bytes = operator.activation_bytes - operator.wgrad_activation_bytes
            return replace(
                operator, parameters=0, activation_bytes=saved_bytes, wgrad_activation_bytes=0.0
            )
    return operator


def _fuse_swiglu(operator: Operator) -> Operator:
    if not isinstance(operator, Elementwise) or operator.name != "swiglu":
        return operator
    elements = int(operator.cast_elements)
    return GATE["engine"].to_operator(
        "swiglu", elements, split=operator.split, cast_elements=elements, function=operator.function
    )


def _build_dropout(base_linear: Linear, cost: ElementwiseCost) -> Elementwise:
    elements = base_linear.rows_per_sample * base_linear.in_features
    split = Split.INNER if base_linear.split is Split.ROW else Split.NONE
    name = f"{base_linear.name} adapter dropout"
    return cost.to_operator(name, elements, split=split, mask_bytes=elements)


def _build_adapter(
    layer_type: type[Linear], base_linear: Linear, rank: int, *, saves_input: bool
) -> Iterator[Operator]:
    """Yield the two low-rank LoRA linear layers, A and B, for one frozen linear layer."""
    name = f"{base_linear.name} adapter"
    rows = base_linear.rows_per_sample
    lora_a = layer_type(
        f"{name} down", rows, base_linear.in_features, rank, bias=False, saves_input=saves_input
    )
    lora_b = layer_type(f"{name} up", rows, rank, base_linear.out_features, bias=False)
    yield replace(lora_a, split=Split.ROW) if base_linear.split is Split.ROW else lora_a
    yield replace(lora_b, split=Split.COLUMN) if base_linear.split is Split.COLUMN else lora_b


def _build_embedding_adapter(embedding: Embedding, rank: int) -> Iterator[Operator]:
    name = f"{embedding.name} adapter"
    yield replace(embedding, name=f"{name} down", embedding_dim=rank)
    yield Linear(f"{name} up", embedding.rows_per_sample, rank, embedding.embedding_dim, bias=False)


def _build_adapter_adds(
    base_linear: Linear, output_cost: ElementwiseCost, input_cost: ElementwiseCost | None
) -> Iterator[Operator]:
    """Yield the casts and additions on the adapter's output, and those on its input."""

    def build(name: str, cost: ElementwiseCost, features: int, sharded_by: Split) -> Elementwise:
        elements = base_linear.rows_per_sample * features
        split = Split.INNER if base_linear.split is sharded_by else Split.NONE
        return cost.to_operator(f"{base_linear.name} adapter {name}", elements, split=split)

    yield build("sum", output_cost, base_linear.out_features, Split.COLUMN)
    if input_cost:
        yield build("gradient", input_cost, base_linear.in_features, Split.ROW)
