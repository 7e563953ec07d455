"""Matrix products: of weights and activations, and of two activations."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from rehearsal.models.operators.operator import Split, degree
from rehearsal.models.work import Share, Work, matrix_work, memory_work


@dataclass(frozen=True, slots=True)
class Linear:
    """A weight matrix applied to every row of the input.

    Fields:
        rows: input rows a sample, such as tokens [1].
        inner: input features [1].
        columns: output features [1].
        bias: whether a bias is added; that is fused, its gradient is not [bool].
        owns_weight: False where the weight is tied to another layer's [bool].
        needs_input_gradient: False where the input is the sample itself [bool].
        keeps_input: False where another operator keeps the same input [bool].
        casts_input: whether it casts its input itself where writers cast, as what
            attention gives is not; cast and transposed, that is then kept beside what
            attention keeps [bool].
        casts_gradient: the same of its output's gradient, which activations cast
            [bool].
        is_frozen: whether it does not learn, so that it has neither a gradient nor
            needs its input for one [bool].
        parts: columns of the matrices that this one joins, where an implementation
            multiplies by each; empty if by one [1].
        is_apart: whether this implementation does so [bool].
    """

    name: str
    rows: int
    inner: int
    columns: int
    bias: bool = True
    split: Split = Split.NONE
    owns_weight: bool = True
    needs_input_gradient: bool = True
    keeps_input: bool = True
    parts: tuple[int, ...] = ()
    is_apart: bool = False
    casts_input: bool = False
    casts_gradient: bool = True
    is_frozen: bool = False

    is_core_attention = False

    @property
    def parameters(self) -> int:
        """Trained weights and bias [1]."""
        if self.is_frozen:
            return 0
        weights = self.inner * self.columns if self.owns_weight else 0
        return weights + (self.columns if self.bias else 0)

    def _dims(self, share: Share) -> tuple[float, float, float]:
        columns = self.columns / (share.tensor if self.split is Split.COLUMN else 1)
        inner = self.inner / (share.tensor if self.split is Split.ROW else 1)
        # A replicated weight sees only its own rows under sequence parallelism.
        rows = self.rows / (share.sequence if self.split is Split.NONE else 1)
        return rows * share.samples, columns, inner

    def _each(self, share: Share) -> list[tuple[float, float, float]]:
        """Rows, columns and inner features of every product by itself."""
        rows, columns, inner = self._dims(share)
        parts = self.parts if self.is_apart else ()
        widths = [columns * part / self.columns for part in parts] or [columns]
        return [(rows, width, inner) for width in widths]

    def forward(self, share: Share) -> tuple[Work, ...]:
        """Y = X A."""
        products = self._each(share)
        has_all = self.split is Split.COLUMN
        return _products(f"{self.name} F", "forward", share, products, gathered=has_all)

    def backward_input(self, share: Share) -> tuple[Work, ...]:
        """DX = dY Aᵀ, or nothing where X is the sample itself.

        Of matrices apart, what each gives is added in one kernel.
        """
        if not self.needs_input_gradient:
            return ()
        products = [(rows, inner, columns) for rows, columns, inner in self._each(share)]
        has_all = self.split is Split.ROW
        works = _products(f"{self.name} I", "input", share, products, gathered=has_all)
        if len(products) == 1:
            return works
        rows, inner, _ = products[0]
        size = share.element * rows * inner * (len(products) + 1)
        return (*works, memory_work(f"{self.name} sum I", size))

    def backward_weight(self, share: Share) -> tuple[Work, ...]:
        """DA = Xᵀ dY, and the bias's gradient: dY summed over its rows.

        Where writers cast, the kernel that casts dY sums it too, but for a row split,
        which sums its part before that is gathered.
        """
        if self.is_frozen:
            return ()
        products = [(inner, columns, rows) for rows, columns, inner in self._each(share)]
        weight = _products(f"{self.name} W", "weight", share, products)
        if not self.bias or (share.is_cast_by_writers and self.split is not Split.ROW):
            return weight
        rows, columns, _ = self._dims(share)
        summed = share.element * rows * columns
        if share.is_cast_by_writers:
            summed = summed / share.sequence
        name = f"{self.name} bias W"
        return (*weight, memory_work(name, summed, function="bias weight"))

    def saved_bytes(self, share: Share) -> float:
        """The input's bytes, unless another operator keeps it [B]."""
        if not self.keeps_input or self.is_frozen:
            return 0.0
        divisor = share.tensor if self.split is Split.ROW else share.sequence
        width = share.factor
        if self.casts_input and width != share.element:
            width = width + share.element
        return width * share.samples * self.rows * self.inner / divisor


def _products(
    name: str,
    direction: str,
    share: Share,
    shapes: Sequence[tuple[float, float, float]],
    *,
    gathered: bool = False,
) -> tuple[Work, ...]:
    """Products with weights, after casts of their factors where there are any.

    Args:
        name: what a trace shows.
        direction: of the pass.
        share: of the device.
        each: rows, columns and inner of each; the first factor is the same for all,
            the layer's input, but for gradients of that.
        gathered: whether the first factor came from all tensor ranks.
    """
    products = tuple(
        matrix_work(
            name,
            rows=rows,
            columns=columns,
            inner=inner,
            batch=1,
            element=share.element,
            operand=share.operand,
            function=f"product {direction}",
        )
        for rows, columns, inner in shapes
    )
    if share.casts is None or not share.casts.reads:
        return products
    if share.casts.is_blocked:
        return *_block_casts(name, direction, share, shapes), *products
    return _casts(name, direction, share, shapes, gathered=gathered), *products


def _block_casts(
    name: str, direction: str, share: Share, shapes: Sequence[tuple[float, float, float]]
) -> tuple[Work, ...]:
    """Kernels that quantize the operands of GEMMs block by block.

    Transformer Engine reads an input or an output gradient once and writes both of its
    layouts. torchao quantizes both operands before each of the three GEMMs.

    Source: from memory, Transformer Engine's quantizers and torchao's `mx_linear.py`.
    """
    casts = share.casts
    assert casts is not None, "asked for where there are some"
    read = casts.reads * share.element
    first = [rows * inner for rows, _, inner in shapes]
    values: float = sum(first) if direction == "input" else first[0]
    if not casts.is_cached:
        values = values + sum(inner * columns for _, columns, inner in shapes)
        size, launches = (read + casts.operand) * values, 2 * casts.reads
    elif direction == "weight":
        return ()
    else:
        size, launches = (read + 2 * casts.operand) * values, casts.reads
    return (memory_work(f"{name} casts", size, launches=launches),)


def _casts(
    name: str,
    direction: str,
    share: Share,
    shapes: Sequence[tuple[float, float, float]],
    *,
    gathered: bool,
) -> Work:
    """Kernels that make the factors of products narrow, or transpose narrow ones.

    With a scale found anew (fp8), a cast reads its factor for the largest number,
    unless that was found before, and again to write it in the narrow format. Inputs and
    weights are cast forward, gradients of outputs for those of inputs. Another product
    reads a narrow factor along its other dimension, for which it is copied.

    Source: pytorch/ao, `float8_linear.py`; that fast products of fp8 read both factors
        along the dimension that is summed over, NVIDIA's cublasLtMatmul (from memory).
    """
    casts = share.casts
    assert casts is not None, "asked for where there are some"
    others: float = sum(inner * columns for _, columns, inner in shapes)
    first = [rows * inner for rows, _, inner in shapes]
    cast = casts.reads * share.element + casts.operand
    turned = 2.0 * casts.operand
    parts = casts.parts if gathered else 1
    if direction == "weight":
        return memory_work(f"{name} casts", turned * (first[0] + others), launches=2)
    if direction == "input":
        size = cast * sum(first) / parts + turned * others
        launches = casts.reads + 1
    else:
        size, launches = cast * (first[0] / parts + others), 2 * casts.reads
    return memory_work(f"{name} casts", size, launches=launches)


@dataclass(frozen=True, slots=True)
class BatchedProduct:
    """Products of two activations, such as attention scores.

    Fields:
        rows, columns, inner: dimensions of one product [1].
        batch: products a sample, such as heads [1].
        saved_elements: activation elements a sample kept for backward [1].
        moved: elements a sample that a kernel written for these products reads and
            writes, forward and backward; None for general kernels [1].
    """

    name: str
    rows: int
    columns: int
    inner: int
    batch: int
    saved_elements: int
    split: Split = Split.INNER
    is_core_attention: bool = False
    moved: tuple[int, int] | None = None

    parameters = 0

    def _product(self, letter: str, share: Share, dims: tuple[int, int, int]) -> Work:
        rows, columns, inner = dims
        direction = "forward" if letter == "F" else "backward"
        batch = self.batch * share.samples / degree(self.split, share)
        return matrix_work(
            f"{self.name} {letter}",
            rows=rows,
            columns=columns,
            inner=inner,
            batch=batch,
            element=share.element,
            function=f"{self.name} {direction}",
        )

    def forward(self, share: Share) -> tuple[Work, ...]:
        """C = A B."""
        dims = (self.rows, self.columns, self.inner)
        return self._joined("F", share, self._product("F", share, dims))

    def backward_input(self, share: Share) -> tuple[Work, ...]:
        """DA = dC Bᵀ and dB = Aᵀ dC."""
        return self._joined(
            "I",
            share,
            self._product("I1", share, (self.rows, self.inner, self.columns)),
            self._product("I2", share, (self.inner, self.columns, self.rows)),
        )

    def _joined(self, letter: str, share: Share, *products: Work) -> tuple[Work, ...]:
        """Products by themselves, or all in the kernel that is written for them."""
        if self.moved is None:
            return products
        elements = self.moved[letter == "I"] * share.samples
        return (
            replace(
                products[0],
                name=f"{self.name} {letter}",
                kind="local",
                flop=sum(work.flop for work in products),
                size=share.element * elements / degree(self.split, share),
            ),
        )

    def backward_weight(self, share: Share) -> tuple[Work, ...]:
        """Nothing: there is no weight."""
        del share
        return ()

    def saved_bytes(self, share: Share) -> float:
        """Bytes of the kept operands [B]."""
        elements = self.saved_elements * share.samples / degree(self.split, share)
        return share.element * elements
