"""LoRA: low-rank adapters that are trained while the base model is frozen.

A targeted n x m weight with input x gets matrices A (n x rank) and B (rank x m) that add x A B to
its output. Frozen weights have no gradient and no optimizer state, but the backward pass still goes
through them.

Each targeted module has its own adapter. In Transformers q, k and v are three modules,
and gate and up two; in Megatron-Core each group is one. Tensor parallelism splits A or
B as it splits the base weight. The experts' gate and up projections are one tensor, on
which PEFT puts one adapter of twice the rank.

Scaling x A B, adding it, and adding the two input gradients are three kernels, unless
torch.compile fuses them.

Limits: adapters run in the compute precision and without dropout.

Source: Hu et al., LoRA, arXiv:2106.09685, section 4.1, from memory; for the kernels,
huggingface/peft, `src/peft/tuners/lora/layer.py`, `Linear.forward`.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Literal

from rehearsal.models.linear_module_names import (
    FEED_FORWARD_KINDS,
    MEGATRON_MODULE_NAMES,
    LinearModule,
    get_linear_modules,
    get_module_names,
    linear_kind,
)
from rehearsal.models.model import Layer, Model
from rehearsal.models.moe import ExpertLinear
from rehearsal.models.operators import Elementwise, Embedding, Linear, Operator, Split

LoraTargetGroup = Literal["all", "all-linear", "attention", "mlp", "qkv"]
"""Groups of LoRA targets."""
LoraTargets = LoraTargetGroup | tuple[str, ...]
"""A group, or a list of groups and module names."""

_ALL_LINEAR_GROUPS = ("all", "all-linear")
_EXPERTS = "experts"
_EMBEDDING = "embed_tokens"


def apply_lora(
    model: Model,
    rank: int,
    target_modules: LoraTargets = "all",
    *,
    is_compiled: bool = False,
    is_fused: bool = False,
) -> Model:
    """Return the model with frozen weights and LoRA adapters on `target_modules`.

    As in PEFT, a name that matches no module is no error if another one does.

    Args:
        is_compiled: Whether torch.compile fuses the kernels around the adapters.
        is_fused: Whether QKV, and gate and up, are one module each, as in Megatron-Core.

    Raises:
        ValueError: The model is not a transformer, or no module matches.
    """
    if model.shape is None:
        raise ValueError(f"adapter_rank: LoRA is supported only for transformers, not {model.name}")
    targets = (target_modules,) if isinstance(target_modules, str) else target_modules
    lora = _LoraInjector(model, rank, frozenset(targets), is_compiled, is_fused)
    lora_model = model.map_layers(lora.adapt_layer)
    unmatched_targets = ", ".join(
        repr(name[:40]) for name in targets if name not in lora.matched_targets
    )
    error_message = (
        f"{model.name} has no such linear layer for LoRA to target: {unmatched_targets}; it has"
        f" {', '.join(lora.seen_modules)}"
    )
    if not lora_model.parameters:
        raise ValueError(f"adapter_matrices: {error_message}")
    notes = [error_message] * bool(unmatched_targets)
    has_expert_adapters = any(layer.expert_parameters for layer in lora_model.layer_counts)
    if _EXPERTS in lora.seen_modules and not has_expert_adapters and target_modules == "all":
        notes.append(
            f'routed experts get no LoRA adapters; list "{_EXPERTS}" in'
            " model.adapter_matrices to add them"
        )
    return replace(lora_model, notes=(*model.notes, *notes))


@dataclass(frozen=True, slots=True)
class _LoraInjector:
    """Adds LoRA adapters to layers, and records which targets matched a module."""

    model: Model
    rank: int
    targets: frozenset[str]
    is_compiled: bool
    is_fused: bool
    seen_modules: dict[str, None] = field(default_factory=dict)
    matched_targets: set[str] = field(default_factory=set)

    def adapt_layer(self, layer: Layer) -> Layer:
        """Return the layer with frozen weights and its adapters."""
        operators: list[Operator] = []
        for op in layer.operators:
            operators.append(_freeze(op))
            if isinstance(op, Linear):
                operators += self._linear_adapters(op, layer)
            elif isinstance(op, ExpertLinear):
                operators += self._expert_adapters(op)
            elif op.name == "word embedding" and self._record_and_match_module(_EMBEDDING):
                assert isinstance(op, Embedding)
                operators += _build_embedding_adapter(op, self.rank)
        # Kept for memory accounting, since the frozen copies report no parameters.
        frozen_operators = tuple(op for op in layer.operators if op.parameters)
        return replace(
            layer, operators=tuple(operators), frozen_operators=frozen_operators, tied_to=None
        )

    @property
    def _copies_inputs(self) -> bool:
        """Whether each adapter saves its own copy of an input that it shares.

        PEFT casts the input to its fp32 adapters, and autocast casts it back.
        """
        shape = self.model.shape
        return bool(shape and shape.hf_implementation)

    def _record_and_match_module(self, module: str, *groups: str) -> bool:
        """Record a module's name, and return whether LoRA targets it or one of its groups."""
        self.seen_modules[module] = None
        matches = self.targets.intersection((module, *groups))
        self.matched_targets.update(matches)
        return bool(matches)

    def _targeted_modules(self, linear: Linear, layer: Layer) -> list[LinearModule]:
        kind, modules = linear_kind(linear), get_linear_modules(linear, self.model)
        if kind == "logits":
            return [module for module in modules if self._record_and_match_module(module.name)]
        if layer.role != "block" and kind != "mlm transform":
            return []
        if kind == "router" and self.is_fused:
            return []
        groups = set(_ALL_LINEAR_GROUPS)
        if layer.role == "block":
            groups.add("mlp" if kind in FEED_FORWARD_KINDS else "attention")
        fused_names = {MEGATRON_MODULE_NAMES.get(kind, ""), "qkv" * (linear.name == "qkv")} - {""}
        # Evaluated even if the fused module wins, because matching also records the names.
        unfused_modules = [
            module for module in modules if self._record_and_match_module(module.name, *groups)
        ]
        if self.targets & (fused_names | groups if self.is_fused else fused_names):
            self.matched_targets.update(self.targets & fused_names)
            return [LinearModule(linear.name, linear.out_features)]
        return unfused_modules

    def _expert_adapters(self, experts: ExpertLinear) -> Iterator[Operator]:
        groups = () if self.is_fused else (*_ALL_LINEAR_GROUPS, "mlp")
        names = get_module_names(experts, self.model)
        num_targeted = sum(self._record_and_match_module(name, *groups) for name in names)
        if num_targeted := max(num_targeted, self._record_and_match_module(_EXPERTS)):
            yield from _build_expert_adapter(experts, num_targeted * self.rank)

    def _linear_adapters(self, linear: Linear, layer: Layer) -> Iterator[Operator]:
        prefix = linear.name.removesuffix(linear_kind(linear))
        for index, module in enumerate(self._targeted_modules(linear, layer)):
            covers_all_columns = module.out_features == linear.out_features
            name = linear.name if covers_all_columns else prefix + module.name
            base_linear = replace(linear, name=name, out_features=module.out_features)
            saves_input = index == 0 or self._copies_inputs
            yield from _build_adapter(base_linear, self.rank, saves_input=saves_input)
            yield from _build_adapter_adds(base_linear, is_compiled=self.is_compiled)


def _freeze(operator: Operator) -> Operator:
    match operator:
        case Linear() | ExpertLinear() | Embedding():
            return replace(operator, is_frozen=True)
        case Elementwise():
            return replace(operator, parameters=0)
    return operator


def _build_adapter(base_linear: Linear, rank: int, *, saves_input: bool) -> Iterator[Operator]:
    """Yield the two low-rank LoRA linear layers, A and B, for one frozen linear layer."""
    name, rows = f"{base_linear.name} adapter", base_linear.rows_per_sample
    lora_a = Linear(
        f"{name} down", rows, base_linear.in_features, rank, bias=False, saves_input=saves_input
    )
    lora_b = Linear(f"{name} up", rows, rank, base_linear.out_features, bias=False)
    yield replace(lora_a, split=Split.ROW) if base_linear.split is Split.ROW else lora_a
    yield replace(lora_b, split=Split.COLUMN) if base_linear.split is Split.COLUMN else lora_b


def _build_expert_adapter(experts: ExpertLinear, rank: int) -> Iterator[Operator]:
    """Yield the two low-rank LoRA matrices, A and B, of every expert as grouped GEMMs."""
    name, without_bias = f"{experts.name} adapter", replace(experts, has_bias=False)
    yield replace(without_bias, name=f"{name} down", out_features=rank, split=Split.ROW)
    yield replace(without_bias, name=f"{name} up", in_features=rank, split=Split.COLUMN)


def _build_embedding_adapter(embedding: Embedding, rank: int) -> Iterator[Operator]:
    name = f"{embedding.name} adapter"
    yield replace(embedding, name=f"{name} down", embedding_dim=rank)
    yield Linear(f"{name} up", embedding.rows_per_sample, rank, embedding.embedding_dim, bias=False)


def _build_adapter_adds(base_linear: Linear, *, is_compiled: bool) -> Iterator[Operator]:
    """Yield the additions of the adapter's output and of its input gradient."""
    rows = base_linear.rows_per_sample
    scaling_bytes = 0.0 if is_compiled else 4.0 * rows * base_linear.out_features
    yield Elementwise(
        f"{base_linear.name} adapter sum",
        forward_bytes=6.0 * rows * base_linear.out_features + scaling_bytes,
        backward_bytes=scaling_bytes,
        split=Split.INNER if base_linear.split is Split.COLUMN else Split.NONE,
        launches=(1, 0) if is_compiled else (2, 1),
    )
    if not is_compiled:
        yield Elementwise(
            f"{base_linear.name} adapter gradient",
            forward_bytes=0.0,
            backward_bytes=6.0 * rows * base_linear.in_features,
            split=Split.INNER if base_linear.split is Split.ROW else Split.NONE,
            launches=(0, 1),
        )
