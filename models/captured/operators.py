"""The operators of a model that was traced from PyTorch code.

Linear layers, attention, experts and embeddings subclass the built-in operators, so that tensor,
context and expert parallelism apply to them. Kernels that were traced as separate calls, such as
token copies, are left to `CapturedCalls`.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import prod
from typing import NamedTuple

from typing_extensions import override

from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.captured.recorded_calls import RecordedCall
from rehearsal.models.captured.symbolic_size import SymbolicSize
from rehearsal.models.elementwise.memory_passes import AccessPattern, MemoryPass
from rehearsal.models.experts.moe import ExpertLinear, TokenExchange
from rehearsal.models.kernel_work import KernelKind, KernelWork, ShardSpec, memory_kernel
from rehearsal.models.operators import Embedding, Linear, Split, num_shards

ParameterShapes = tuple[tuple[int, ...], ...]
UNMODELLED_PREFIX = "unpriced "
"""Prefix of the `KernelWork.function` of an operator that has no cost model."""


class MemoryTraffic(NamedTuple):
    """The summed bytes and launches of memory-bound kernels of one kind on one GPU.

    Fields:
        unmodelled_op: PyTorch's name of the operator, if it has no cost model.
        pattern: The kernels' access pattern, or None if they stream.
        elements, serial_elements: Counted only with a pattern.
    """

    bytes_accessed: SymbolicSize
    launches: SymbolicSize
    kind: KernelKind
    unmodelled_op: str = ""
    pattern: AccessPattern | None = None
    elements: SymbolicSize = SymbolicSize()
    serial_elements: SymbolicSize = SymbolicSize()


@dataclass(frozen=True, slots=True, eq=False)
class CapturedCalls:
    """Consecutive recorded calls of one module, and the tensors that they save."""

    name: str
    split: Split = Split.NONE
    forward_calls: tuple[MemoryTraffic | RecordedCall, ...] = ()
    backward_calls: tuple[MemoryTraffic | RecordedCall, ...] = ()
    saved: SymbolicSize = SymbolicSize()  # noqa: RUF009 - immutable
    is_core_attention: bool = False

    parameters = 0

    def _build_kernels(
        self, calls: tuple[MemoryTraffic | RecordedCall, ...], pass_letter: str, shard: ShardSpec
    ) -> tuple[KernelWork, ...]:
        kernels: list[KernelWork] = []
        for call in calls:
            if isinstance(call, RecordedCall):
                name = f"{self.name} {call.op} {pass_letter}"
                kernels += call.compute_kernels(name, shard, num_shards(self.split, shard))
                continue
            num_bytes = call.bytes_accessed.evaluate(shard)
            counts = (size.evaluate(shard) for size in (call.elements, call.serial_elements))
            passes = (MemoryPass(call.pattern, num_bytes, *counts),) if call.pattern else ()
            kernels.append(
                memory_kernel(
                    f"{self.name} {pass_letter}",
                    num_bytes,
                    launches=call.launches.evaluate(shard),
                    kind=call.kind,
                    function=call.unmodelled_op and UNMODELLED_PREFIX + call.unmodelled_op,
                    passes=passes,
                )
            )
        return tuple(kernels)

    def forward(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernels of the forward pass."""
        return self._build_kernels(self.forward_calls, "F", shard)

    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the kernels of the backward pass, including weight gradients."""
        return self._build_kernels(self.backward_calls, "I", shard)

    def backward_weight(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return no kernels; only linear layers, experts and embeddings defer wgrad."""
        del shard
        return ()

    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the activation bytes saved for backward."""
        return self.saved.evaluate(shard)


@dataclass(frozen=True, slots=True, eq=False)
class CapturedParameter(CapturedCalls):
    """A frozen parameter, or one outside linear layers, experts and embeddings."""

    shapes: ParameterShapes = ()

    @property
    @override
    def parameters(self) -> int:  # type: ignore[override]
        """Number of elements in the parameter."""
        return sum(map(prod, self.shapes))


@dataclass(frozen=True, slots=True)
class CapturedLinear(Linear):
    """Traced linear layers that read the same input; `shapes` lists their own weights."""

    shapes: ParameterShapes = ()
    saved: SymbolicSize = SymbolicSize()  # noqa: RUF009 - immutable

    @property
    @override
    def parameters(self) -> int:
        """Number of trainable weights that the operator owns."""
        return sum(map(prod, self.shapes))

    @override
    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return one input-gradient GEMM per weight, without the kernel that sums the results."""
        kernels = Linear.backward_input(self, shard)
        return kernels[:-1] if len(self.split_sizes) > 1 and self.is_unfused else kernels

    @override
    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the activation bytes saved for backward."""
        return self.saved.evaluate(shard)


@dataclass(frozen=True, slots=True)
class CapturedExperts(ExpertLinear):
    """A grouped GEMM over stacked expert weights."""

    shapes: ParameterShapes = ()
    saved: SymbolicSize = SymbolicSize()  # noqa: RUF009 - immutable
    needs_input_gradient: bool = True

    @property
    @override
    def parameters(self) -> int:
        """Number of trainable weights that the operator owns."""
        return sum(map(prod, self.shapes))

    @property
    @override
    def active_parameters(self) -> int:
        """Number of parameters used per token."""
        return self.parameters * self.top_k // self.num_experts

    @override
    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the grouped GEMM of the input gradient, if one is needed."""
        kernels = ExpertLinear.backward_input(self, shard)
        return kernels if self.needs_input_gradient else ()

    @override
    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the activation bytes saved for backward."""
        return self.saved.evaluate(shard)


@dataclass(frozen=True, slots=True)
class CapturedExchange(TokenExchange):
    """A traced MoE token dispatch or combine; it marks the all-to-all and has no kernels."""

    @override
    def permute_kernels(self, shard: ShardSpec, *, is_backward: bool) -> tuple[KernelWork, ...]:
        """Return no kernels, because the token copies were traced as separate operators."""
        return ()


@dataclass(frozen=True, slots=True)
class CapturedAttention(FlashAttention):
    """A fused self-attention operator traced from PyTorch code."""

    saved: SymbolicSize = SymbolicSize()  # noqa: RUF009 - immutable
    has_backward: bool = True

    @override
    def backward_input(self, shard: ShardSpec) -> tuple[KernelWork, ...]:
        """Return the backward kernel, if a gradient flows through the operator."""
        return FlashAttention.backward_input(self, shard) if self.has_backward else ()

    @override
    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the bytes of the softmax statistics that are saved for backward."""
        return self.saved.evaluate(shard)


@dataclass(frozen=True, slots=True)
class CapturedEmbedding(Embedding):
    """A lookup in an embedding table."""

    shapes: ParameterShapes = ()
    saved: SymbolicSize = SymbolicSize()  # noqa: RUF009 - immutable

    @property
    @override
    def parameters(self) -> int:
        """Number of trainable weights that the operator owns."""
        return sum(map(prod, self.shapes))

    @override
    def saved_bytes(self, shard: ShardSpec) -> float:
        """Return the activation bytes saved for backward."""
        return self.saved.evaluate(shard)


CapturedWithWeights = CapturedParameter | CapturedLinear | CapturedExperts | CapturedEmbedding
