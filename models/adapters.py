"""LoRA: low-rank adapters that are trained while the base model is frozen.

A targeted n x m weight gets two matrices that add x A B to its output, with r (n + m)
trainable parameters. Frozen weights have no gradient and no optimizer state, but the
backward pass still goes through them.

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

from rehearsal.models.mixture import ExpertLinear
from rehearsal.models.model import Layer, Model
from rehearsal.models.module_names import (
    FEED_FORWARD,
    MEGATRON,
    Module,
    kind_of,
    modules_of,
    names_of,
)
from rehearsal.models.operators import Elementwise, Embedding, Linear, Operator, Split

Matrices = Literal["all", "all-linear", "attention", "mlp", "qkv"]
"""Groups of LoRA targets."""
Targets = Matrices | tuple[str, ...]
"""A group, or a list of groups and module names."""

_ALL = ("all", "all-linear")
_EXPERTS = "experts"
_EMBEDDING = "embed_tokens"


def with_adapters(
    model: Model,
    rank: int,
    matrices: Targets = "all",
    *,
    is_compiled: bool = False,
    is_fused: bool = False,
) -> Model:
    """The model with its weights frozen and LoRA adapters on the targets.

    As in PEFT, a listed name that matches no module is no error if another one does.

    Args:
        model: the base model.
        rank: of each adapter [1].
        matrices: the targets.
        is_compiled: whether torch.compile fuses the kernels around the adapters.
        is_fused: whether groups of targets mean Megatron-Core's fused modules.

    Raises:
        ValueError: nothing is targeted; the message begins with the key.
    """
    if model.shape is None:
        raise ValueError(f"adapter_rank: LoRA is supported only for transformers, not {model.name}")
    targets = (matrices,) if isinstance(matrices, str) else matrices
    lora = _Lora(model, rank, frozenset(targets), is_compiled, is_fused)
    layers = {layer: lora.adapted(layer) for layer in dict.fromkeys(model.layers)}
    adapted = replace(model, layers=tuple(layers[layer] for layer in model.layers))
    missing = ", ".join(repr(name[:40]) for name in targets if name not in lora.matched)
    problem = (
        f"{model.name} has no such linear layer for LoRA to target: {missing}; it has"
        f" {', '.join(lora.modules)}"
    )
    if not adapted.parameters:
        raise ValueError(f"adapter_matrices: {problem}")
    notes = [problem] * bool(missing)
    has_adapters = any(layer.expert_parameters for layer in layers.values())
    if _EXPERTS in lora.modules and not has_adapters and matrices == "all":
        notes.append(
            f'routed experts get no LoRA adapters; list "{_EXPERTS}" in'
            " model.adapter_matrices to add them"
        )
    return replace(adapted, notes=(*model.notes, *notes))


@dataclass(frozen=True, slots=True)
class _Lora:
    """Adds adapters to layers; for the first fields see `with_adapters`.

    Fields:
        modules: names of the modules seen so far, in order.
        matched: targets that have matched one of them.
    """

    model: Model
    rank: int
    targets: frozenset[str]
    is_compiled: bool
    is_fused: bool
    modules: dict[str, None] = field(default_factory=dict)
    matched: set[str] = field(default_factory=set)

    def adapted(self, layer: Layer) -> Layer:
        """A frozen layer with its adapters."""
        operators: list[Operator] = []
        for op in layer.operators:
            operators.append(_frozen(op))
            if isinstance(op, Linear):
                operators += self._of_linear(op, layer)
            elif isinstance(op, ExpertLinear):
                operators += self._of_experts(op)
            elif op.name == "word embedding" and self._takes(_EMBEDDING):
                assert isinstance(op, Embedding)
                operators += _embedding_adapter(op, self.rank)
        held = tuple(op for op in layer.operators if op.parameters)
        return replace(layer, operators=tuple(operators), frozen=held, tied_to=None)

    @property
    def _copies_inputs(self) -> bool:
        """Whether each adapter saves its own copy of an input that it shares.

        PEFT casts the input to its fp32 adapters, and autocast casts it back.
        """
        shape = self.model.shape
        return bool(shape and shape.transformers_code)

    def _takes(self, module: str, *groups: str) -> bool:
        """Whether a module is targeted, by its name or by one of its groups."""
        self.modules[module] = None
        found = self.targets.intersection((module, *groups))
        self.matched.update(found)
        return bool(found)

    def _targeted(self, linear: Linear, layer: Layer) -> list[Module]:
        kind, modules = kind_of(linear), modules_of(linear, self.model)
        if kind == "logits":
            return [m for m in modules if self._takes(m.name)]
        if layer.role != "block" and kind != "mlm transform":
            return []
        if kind == "router" and self.is_fused:
            return []
        groups = set(_ALL)
        if layer.role == "block":
            groups.add("mlp" if kind in FEED_FORWARD else "attention")
        whole = {MEGATRON.get(kind, ""), "qkv" * (linear.name == "qkv")} - {""}
        apart = [m for m in modules if self._takes(m.name, *groups)]
        if self.targets & (whole | groups if self.is_fused else whole):
            self.matched.update(self.targets & whole)
            return [Module(linear.name, linear.columns)]
        return apart

    def _of_experts(self, experts: ExpertLinear) -> Iterator[Operator]:
        groups = () if self.is_fused else (*_ALL, "mlp")
        names = names_of(experts, self.model)
        count = sum(self._takes(name, *groups) for name in names)
        if count := max(count, self._takes(_EXPERTS)):
            yield from _expert_adapter(experts, count * self.rank)

    def _of_linear(self, linear: Linear, layer: Layer) -> Iterator[Operator]:
        prefix = linear.name.removesuffix(kind_of(linear))
        for place, module in enumerate(self._targeted(linear, layer)):
            is_whole = module.columns == linear.columns
            name = linear.name if is_whole else prefix + module.name
            matrix = replace(linear, name=name, columns=module.columns)
            keeps_input = place == 0 or self._copies_inputs
            yield from _adapter(matrix, self.rank, keeps_input=keeps_input)
            yield from _sums(matrix, is_compiled=self.is_compiled)


def _frozen(operator: Operator) -> Operator:
    match operator:
        case Linear() | ExpertLinear() | Embedding():
            return replace(operator, is_frozen=True)
        case Elementwise():
            return replace(operator, parameters=0)
    return operator


def _adapter(matrix: Linear, rank: int, *, keeps_input: bool) -> Iterator[Operator]:
    """LoRA's A and B for one weight."""
    name, rows = f"{matrix.name} adapter", matrix.rows
    down = Linear(f"{name} down", rows, matrix.inner, rank, bias=False, keeps_input=keeps_input)
    up = Linear(f"{name} up", rows, rank, matrix.columns, bias=False)
    yield replace(down, split=Split.ROW) if matrix.split is Split.ROW else down
    yield replace(up, split=Split.COLUMN) if matrix.split is Split.COLUMN else up


def _expert_adapter(experts: ExpertLinear, rank: int) -> Iterator[Operator]:
    """A and B for each expert."""
    name, plain = f"{experts.name} adapter", replace(experts, has_bias=False)
    yield replace(plain, name=f"{name} down", columns=rank, split=Split.ROW)
    yield replace(plain, name=f"{name} up", inner=rank, split=Split.COLUMN)


def _embedding_adapter(table: Embedding, rank: int) -> Iterator[Operator]:
    name = f"{table.name} adapter"
    yield replace(table, name=f"{name} down", width=rank)
    yield Linear(f"{name} up", table.rows, rank, table.width, bias=False)


def _sums(matrix: Linear, *, is_compiled: bool) -> Iterator[Operator]:
    """The additions of the adapter's output, and of its input's gradient."""
    rows = matrix.rows
    scaled = 0.0 if is_compiled else 4.0 * rows * matrix.columns
    yield Elementwise(
        f"{matrix.name} adapter sum",
        forward_bytes=6.0 * rows * matrix.columns + scaled,
        backward_bytes=scaled,
        split=Split.INNER if matrix.split is Split.COLUMN else Split.NONE,
        launches=(1, 0) if is_compiled else (2, 1),
    )
    if not is_compiled:
        yield Elementwise(
            f"{matrix.name} adapter gradient",
            forward_bytes=0.0,
            backward_bytes=6.0 * rows * matrix.inner,
            split=Split.INNER if matrix.split is Split.ROW else Split.NONE,
            launches=(0, 1),
        )
