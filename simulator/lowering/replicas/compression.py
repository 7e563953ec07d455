"""Gradients made smaller before they are sent: what is sent, and what that computes.

An exchange is some rounds of kernels and messages, one after the other. With N numbers
of e bytes on each of p ranks, and c = the kept share of them:

==========  ==========================================  ===========================
            sent                                        error feedback
==========  ==========================================  ===========================
fp16, bf16  all-reduce of 2 N                           no
random-k    all-reduce of c e N: same numbers for all   yes
power-sgd   all-reduces of r n and of vectors, then     yes
            one of r m, for each n x m matrix
top-k       all-gather of p c (e + 4) N: also places    yes
sign        all-gather of p (N / 8 + 4): also a scale   yes
one-bit     all-to-all of as much as one rank's signs,  twice, for its own gradient
            then an all-gather of the means, as signs   and for the mean of its part
==========  ==========================================  ===========================

Messages hold whole numbers and bytes, and equal parts are padded.

With error feedback a rank compresses m = g + e and keeps e = m - c(m).

Between nodes only, each device first has the sum of its node for a part of the numbers,
and compresses that; in the end the node's devices gather all parts.

Every kernel reads and writes each number once, but for the choice of the largest, which
looks at them for each of four bytes, and for Gram-Schmidt, which goes through columns.

Source: Seide et al., 1-bit stochastic gradient descent, 2014, for error feedback;
Vogels et al., arXiv:1905.13727, algorithms 1 and 2, and their code
(epfml/powersgd, gradient_reducers.py); Tang et al., arXiv:2102.02888 (one-bit).

Limits: scales are one for all gradients that are sent together. What PowerSGD keeps of
its last factors is not in memory. Libraries that start a kernel for each tensor and
each rank need longer.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from math import ceil
from typing import NamedTuple

from rehearsal.models.model import Layer
from rehearsal.models.operators import Linear, Split
from rehearsal.models.tensors import tensors
from rehearsal.models.work import Work, memory_work
from rehearsal.simulator.planning.tables.index import SynchronizationSection
from rehearsal.simulator.planning.tables.value_types import HALVED
from rehearsal.simulator.primitives.workload import Message, Pattern
from rehearsal.topologies.units import Bytes, Count

_HALF: Bytes = 2
_PLACE: Bytes = 4  # of a number among all, and of a scale
_SIGNS = 8  # in a byte
_DIGITS = 4  # bytes of a number, by which the largest are found


class Matrix(NamedTuple):
    """A matrix of gradients on one device [1 each]."""

    rows: Count
    columns: Count

    def part(self, devices: Count) -> Matrix:
        """Rows of it that one of some devices has, at least one."""
        return Matrix(max(self.rows / devices, 1), self.columns)


class Gradients(NamedTuple):
    """Gradients that are compressed together.

    Fields:
        numbers: all of them [1].
        element: bytes of each [B].
        matrices: those among them that PowerSGD approximates.
    """

    numbers: Count
    element: Bytes
    matrices: tuple[Matrix, ...] = ()


class Round(NamedTuple):
    """Kernels, and the messages that follow them."""

    works: tuple[Work, ...]
    messages: tuple[Message, ...] = ()


def error_copies(keys: SynchronizationSection, ranks: Count) -> Count:
    """What a device keeps of errors, in copies of its gradients [1].

    Args:
        keys: how replicas agree.
        ranks: that sum their gradients; 1 if a server does [1].
    """
    if keys.compression is None or keys.compression in HALVED:
        return 0.0
    return 1 + 1 / ranks if keys.compression == "one-bit" and ranks > 1 else 1.0


def rounds(keys: SynchronizationSection, gradients: Gradients, ranks: Count) -> tuple[Round, ...]:
    """Exchange of some gradients; the last round restores them and sends nothing.

    Args:
        keys: how replicas agree.
        gradients: of one device.
        ranks: that sum theirs [1].
    """
    if keys.compression == "power-sgd":
        return _by_factors(gradients, keys.compression_rank)
    size = gradients.numbers * gradients.element
    sent = sent_bytes(keys, gradients)
    first = compressing(keys, gradients)
    match keys.compression:
        case "one-bit":
            part = size / ranks
            again = memory_work("1-bit recompression", sent + 8 * part, launches=3)
            chunk = gradients._replace(numbers=ceil(gradients.numbers / ranks))
            parts = ranks * sent_bytes(keys, chunk)
            return (
                Round(first, (_message("signs", "all-to-all", parts),)),
                Round((again,), (_message("averaged signs", "all-gather", parts),)),
                Round((memory_work("1-bit decompression", parts + size),)),
            )
        case "top-k" | "sign":
            added = 2 * size if keys.compression == "sign" else 0.0
            chosen = keys.compression_share * 2 * size if not added else 0.0
            adding = ranks * (sent + added + chosen)
            restored = memory_work("decompress and sum", size + adding, launches=1 + ranks)
            gathered = _message("compressed gradients", "all-gather", ranks * sent)
            return Round(first, (gathered,)), Round((restored,))
    restored = memory_work("gradient decompression", sent + size)
    summed = _message("compressed gradients", "all-reduce", sent)
    return Round(first, (summed,)), Round((restored,))


def between_nodes(exchange: Sequence[Round], size: Bytes) -> tuple[Round, ...]:
    """An exchange among nodes, whose devices have a part each of their node's sum.

    Args:
        exchange: of a device's part, among all replicas.
        size: of all gradients of a device [B].
    """
    summed, gathered = (
        Message("intra-node gradients", pattern, "shard", size)
        for pattern in ("reduce-scatter", "all-gather")
    )
    *others, last = (
        Round(works, tuple(replace(each, axis="replicate") for each in messages))
        for works, messages in exchange
    )
    return Round((), (summed,)), *others, Round(last.works, (gathered,))


def sent_bytes(keys: SynchronizationSection, gradients: Gradients) -> Bytes:
    """What one device sends of its gradients, to a server say [B]."""
    numbers, element = gradients.numbers, gradients.element
    match keys.compression:
        case "fp16" | "bf16":
            return _HALF * numbers
        case "random-k":
            return element * kept_numbers(keys, numbers)
        case "top-k":
            return (element + _PLACE) * kept_numbers(keys, numbers)
        case "sign" | "one-bit":
            return ceil(numbers / _SIGNS) + _PLACE
    return element * numbers


def kept_numbers(keys: SynchronizationSection, numbers: Count) -> int:
    """The k of top-k and random-k; at least one of a vector that is not empty [1]."""
    return max(round(keys.compression_share * numbers), min(ceil(numbers), 1))


def compressing(keys: SynchronizationSection, gradients: Gradients) -> tuple[Work, ...]:
    """Kernels that make a device's gradients small, and keep the error."""
    size = gradients.numbers * gradients.element
    sent = sent_bytes(keys, gradients)
    added = memory_work("error feedback", 3 * size)
    match keys.compression:
        case None:
            return ()
        case "fp16" | "bf16":
            return (memory_work("gradient cast", size + sent),)
        case "random-k":
            return added, memory_work("random selection", 3 * sent, launches=2)
        case "top-k":
            looked = (_DIGITS + 1) * size
            return added, memory_work("largest", looked + 2 * sent, launches=6)
    signs = memory_work("sign compression", 2 * size + sent, launches=2)
    return added, signs, memory_work("error update", 2 * size)


def layer_matrices(layer: Layer, tensor: Count, *, is_tied_copy: bool) -> Iterator[Matrix]:
    """Weights of a layer on one tensor rank as matrices; dimension 0 has the rows.

    Args:
        layer: the layer.
        tensor: t, tensor-parallel degree [1].
        is_tied_copy: whether a layer tied to one of another stage has its own copy of
            the shared table here.
    """
    for operator in layer.operators:
        split = operator.split if tensor > 1 else Split.NONE
        for each in tensors(operator):
            if len(each.shape) == 1:
                continue
            rows, columns = each.shape[0], each.elements / each.shape[0]
            is_by_rows = split in {Split.COLUMN, Split.VOCABULARY}
            if is_by_rows:
                yield Matrix(rows / tensor, columns)
            else:
                yield Matrix(rows, columns / (1 if split is Split.NONE else tensor))
        if not is_tied_copy or layer.tied_to is None:
            continue
        if isinstance(operator, Linear) and not operator.owns_weight:
            yield Matrix(operator.columns / tensor, operator.inner)


def _by_factors(gradients: Gradients, rank: int) -> tuple[Round, ...]:
    """PowerSGD: P = M Q, summed and made orthogonal; Q = M' P, summed; M = P Q'."""
    element = gradients.element
    size = element * gradients.numbers
    ranked = [(min(rank, *each), *each) for each in gradients.matrices]
    whole = element * sum(n * m for _, n, m in ranked)
    left = element * sum(r * n for r, n, _ in ranked)
    right = element * sum(r * m for r, _, m in ranked)
    product = Work(
        "PowerSGD GEMM",
        "local",
        2.0 * sum(r * n * m for r, n, m in ranked),
        whole + left + right,
        launches=len(ranked),
    )
    # Column after column: its norm, and what the others have of it.
    columns = (element * n * r * (r + 1) / 2 for r, n, _ in ranked)
    steps = sum(_NORMAL * r + _PROJECTED * (r - 1) for r, _, _ in ranked)
    made_orthogonal = memory_work("Gram-Schmidt", 3 * sum(columns), launches=steps)
    vectors = size - whole
    apart = (_message("vectors", "all-reduce", vectors),) if vectors else ()
    return (
        Round(
            (memory_work("error feedback", 3 * size), product),
            (_message("PowerSGD P", "all-reduce", left), *apart),
        ),
        Round((made_orthogonal, product), (_message("PowerSGD Q", "all-reduce", right),)),
        Round((product, memory_work("error update", 3 * whole, launches=len(ranked)))),
    )


_NORMAL = 5  # kernels: squares, their sum, its root, a small number added, a division
_PROJECTED = 4  # kernels: products, their sums, products with these, a difference


def _message(name: str, pattern: Pattern, size: Bytes) -> Message:
    return Message(name, pattern, "data", size, is_compressed=True)


def received_bytes(exchange: Iterable[Round]) -> Bytes:
    """The most that messages of an exchange bring at once [B].

    Those inside a node need no room: they write the gradients themselves.
    """
    messages = (message for each in exchange for message in each.messages)
    return max(message.size for message in messages if message.axis != "shard")
