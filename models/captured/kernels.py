"""The work of a recorded PyTorch operator, from its name and its operands' shapes.

GEMMs, convolutions and attention have FLOP. Every other operator is priced by the bytes
that it reads and writes. That is a cost model for pointwise operators, reductions,
norms, pooling, copies and lookups. Any other operator is `unpriced`, and reported.

Limits: a GEMM runs at the rate of the plan's precision, whatever its own dtype.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import prod
from typing import Any, NamedTuple

from rehearsal.models.captured.file import MAX_STEPS
from rehearsal.models.captured.sizes import ONE, Size, product
from rehearsal.models.context import Square
from rehearsal.models.flash_attention import FlashAttention
from rehearsal.models.work import (
    Direction,
    Filtering,
    Share,
    Work,
    WorkKind,
    matrix_work,
    memory_work,
)

GEMMS = frozenset({"mm", "addmm", "bmm", "baddbmm", "addbmm", "mv", "addmv", "dot"})
GROUPED_GEMM = "_grouped_mm"
ATTENTION = frozenset({"attention", "_scaled_dot_product_flash_attention_for_cpu"})
ATTENTION_BACKWARD = frozenset(f"{name}_backward" for name in ATTENTION)
_WITH_FLOP = re.compile(r"(convolution|recurrence)(_backward)?")
_NO_KERNEL = re.compile(r"(new_)?empty.*|_local_scalar_dense|promote_types|_?is_\w+|_assert.*")
_FILLS = re.compile(r"(new_)?(zeros?|ones|full|fill|rand[a-z]*|arange)(_like|_)?")
_LOOKUPS = re.compile(r"embedding|index|index_select|gather|nll_loss(2d)?_forward")
_MAPS = re.compile(r".*(batch_norm|pool|upsample).*")
_STREAMING = re.compile(
    r".*(_norm|softmax|pool|upsample|embedding|dropout|_loss|entropy|_pad|index|scatter"
    r"|gather|masked|copy|cat|stack|repeat|roll|flip|tri[lu]|cum|glu|hard|sigmoid|relu"
    r"|elu|softplus|mish|where|divide|slice|select|unfold|im2col|col2im|shuffle|diagonal"
    r"|bernoulli|normal|uniform|scalar_tensor|linspace|eye|topk|sort|histc|bincount"
    r"|nonzero|one_hot|max|min|as_strided|complex|polar|equal|isin).*"
)


class Operand(NamedTuple):
    """A tensor that a kernel reads or writes.

    Fields:
        element: bytes of one element [B].
        shape: its dimensions [1].
        repeated: dimensions along which it is broadcast.
    """

    element: float
    shape: tuple[Size, ...]
    repeated: tuple[int, ...] = ()

    @property
    def size(self) -> Size:
        """Bytes that are distinct [B]."""
        dims = (d for place, d in enumerate(self.shape) if place not in self.repeated)
        return product(dims) * self.element


@dataclass(frozen=True, slots=True, eq=False)
class Kernel:
    """One recorded call.

    Fields:
        op: PyTorch's name for it.
        inputs, outputs: its tensors.
        count: how often it runs [1].
        is_streaming: whether PyTorch tags it as pointwise or as a reduction.
        options: such as `is_causal`, `stride` and `groups`.
    """

    op: str
    inputs: tuple[Operand, ...]
    outputs: tuple[Operand, ...]
    count: Size
    is_streaming: bool
    options: Mapping[str, Any]

    @property
    def has_flop(self) -> bool:
        """Whether it is a GEMM, a convolution, attention or a recurrence."""
        named = (GEMMS, ATTENTION, ATTENTION_BACKWARD, {GROUPED_GEMM})
        return any(self.op in each for each in named) or bool(_WITH_FLOP.fullmatch(self.op))

    @property
    def is_launched(self) -> bool:
        """Whether the GPU runs anything for it."""
        return not _NO_KERNEL.fullmatch(self.op)

    @property
    def is_priced(self) -> bool:
        """Whether it has a cost model."""
        is_known = _FILLS.fullmatch(self.op) or _STREAMING.fullmatch(self.op)
        is_ours = "::" not in self.op
        return self.has_flop or self.is_streaming or (is_ours and bool(is_known))

    @property
    def kind(self) -> WorkKind:
        """Which memory-bound kernel it is."""
        return "maps" if _MAPS.fullmatch(self.op) else "memory"

    @property
    def moved(self) -> Size:
        """Bytes that it reads and writes [B]."""
        written = sum((each.size for each in self.outputs), Size())
        read = [each.size for each in self.inputs]
        if _FILLS.fullmatch(self.op):
            read = []
        elif _LOOKUPS.fullmatch(self.op):  # only the rows that are asked for
            read[0] = written
        elif self.op.startswith("_embedding_bag") and "backward" not in self.op:
            table, indices = self.inputs[:2]
            read[0] = product((*indices.shape, table.shape[1])) * table.element
        elif self.op in {"copy_", "nll_loss_backward"}:
            del read[self.op != "copy_"]  # its shape is all that is used
        return sum(read, written) * self.count

    def works(self, name: str, share: Share, parts: float) -> tuple[Work, ...]:
        """Kernels of a call that has FLOP, on a GPU that computes 1 / `parts` of it."""
        shapes = [[_at(dim, share) for dim in each.shape] for each in self.inputs]
        copies = self.count.at(Share(samples=1))
        if self.count.is_constant and 1 < copies <= MAX_STEPS and copies.is_integer():
            return replace(self, count=ONE).works(name, share, parts) * int(copies)
        scale = self.count.at(share) / parts
        if self.op.startswith("convolution"):
            return self._convolutions(name, share, shapes, scale)
        if self.op.startswith("recurrence"):
            return self._recurrence(name, share, shapes)
        if "attention" in self.op:
            return (self._attention(name, share, shapes, scale),)
        if self.op == GROUPED_GEMM:
            return (_grouped(name, share, shapes, scale),)
        left, right = shapes[-2:]
        rows, batch = (left[-2] if len(left) > 1 else 1), prod(left[:-2])
        is_batched = len(left) > 2
        return (
            matrix_work(
                name,
                rows=rows if is_batched else rows * scale,
                columns=right[-1] if len(right) > 1 else 1,
                inner=left[-1],
                batch=batch * scale if is_batched else 1,
                element=share.element,
            ),
        )

    def _attention(self, name: str, share: Share, shapes: list[list[float]], scale: float) -> Work:
        is_backward = self.op in ATTENTION_BACKWARD
        (batch, heads, rows, width), key, value = shapes[is_backward:][:3]
        is_causal = bool(self.options.get("is_causal"))
        dims: Any = batch * heads * scale, rows, width, is_causal, value[3]
        attention = FlashAttention(name, *dims)
        square = Square(rows, key[2], 0.5 if is_causal else 1.0, key[2] / rows)
        over = attention.backward_over if is_backward else attention.forward_over
        return over(square, Share(1, element=share.element))

    def _convolutions(
        self, name: str, share: Share, shapes: list[list[float]], scale: float
    ) -> tuple[Work, ...]:
        """A convolution of any rank, as a 2-D one with depth folded into height."""
        wanted = self.options.get("output_mask")
        directions: list[Direction] = ["forward"]
        if wanted is None:
            result = [_at(dim, share) for dim in self.outputs[0].shape]
            source, weight = shapes[:2]
        else:
            result, source, weight = shapes[:3]
            gradients: tuple[Direction, ...] = ("input", "weight")
            directions = [d for d, w in zip(gradients, wanted, strict=False) if w]
        if self.options.get("transposed"):  # the input gradient of a convolution
            source, result = result, source
        groups, samples = self.options["groups"], source[0] * scale
        filters: Any = prod(weight[2:-1]), weight[-1]
        places: Any = prod(result[2:-1]), result[-1]
        rows, columns = samples * prod(places), weight[0] / groups
        inner = prod(weight[1:])
        dims = {
            "forward": (rows, columns, inner),
            "input": (rows, inner, columns),
            "weight": (inner, columns, rows),
        }
        elements = samples * (prod(source[1:]) + prod(result[1:])) + prod(weight)
        filtering = Filtering(
            *("forward", samples, groups, weight[1], columns),
            kernel=(round(filters[0]), round(filters[1])),
            stride=max(self.options["stride"]),
            output=places,
            inputs=prod(source[1:]),
            element=share.element,
        )
        return tuple(
            Work(
                f"{name} {direction}",
                "matrix",
                2.0 * groups * rows * columns * inner,
                share.element * elements,
                *dims[direction],
                groups,
                filtering=replace(filtering, direction=direction),
                function=f"convolution {direction}",
            )
            for direction in directions
        )

    def _recurrence(self, name: str, share: Share, shapes: list[list[float]]) -> tuple[Work, ...]:
        """A GEMM and a fused cell per time step; one weight-gradient GEMM for all."""
        (steps, batch, _), (gates, hidden) = shapes[:2]

        def gemm(rows: float, columns: float, inner: float) -> Work:
            dims = {"rows": rows, "columns": columns, "inner": inner, "batch": 1}
            return matrix_work(name, element=share.element, function="", **dims)

        size = 3 * share.element * steps * batch * (gates + hidden)
        cells = memory_work(f"{name} cells", size, launches=steps)
        if self.op == "recurrence":
            return (*(gemm(batch, gates, hidden),) * round(steps), cells)
        inputs = (gemm(batch, hidden, gates),) * round(steps)
        return (*inputs, cells, gemm(gates, hidden, steps * batch))


def _at(dimension: Size, share: Share) -> float:
    """A dimension; 1 where a size such as b - 1 leaves none."""
    value = dimension.at(share)
    return value * (value > 0) + (value <= 0)


def _grouped(name: str, share: Share, shapes: list[list[float]], scale: float) -> Work:
    """Grouped GEMM with equal groups; a 2-D operand holds all of them."""
    left, right = shapes[:2]
    groups = next((each[0] for each in (left, right) if len(each) > 2), shapes[-1][0])
    rows, inner, columns = left[-2], left[-1], right[-1]
    if len(left) == len(right) == 2:
        inner = inner / groups
    elif len(left) == 2:
        rows = rows / groups
    elif len(right) == 2:
        columns = columns / groups
    dims = {"rows": rows * scale, "columns": columns, "inner": inner, "batch": groups}
    work = matrix_work(name, element=share.element, function="", **dims)
    return replace(work, kind="grouped")
