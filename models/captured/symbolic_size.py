"""Dimensions and byte counts as polynomials in micro-batch size and sequence length."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import reduce
from math import isfinite
from typing import Any

from rehearsal.models.kernel_work import ShardSpec

Exponents = tuple[int, int, int, int, int]
VARIABLES = ("b", "s", "tp", "sp", "ep")
"""Micro-batch size and sequence length multiply a term; parallel degrees divide it."""
_CONSTANT: Exponents = (0, 0, 0, 0, 0)
_TERM = re.compile(r"(1|[bs](\*[bs]){0,15})(/(tp|sp|ep)){0,3}")
_MAX_COEFFICIENT = 1e24


@dataclass(frozen=True, slots=True)
class SymbolicSize:
    """A size as a polynomial in micro-batch size b, sequence length s and parallel sizes.

    >>> size = SymbolicSize.parse({"b*s/tp": 6, "1": 2})
    >>> size.with_length(10).evaluate(ShardSpec(4, tp_size=2))
    122.0
    """

    terms: tuple[tuple[Exponents, float], ...] = ()

    @classmethod
    def from_terms(cls, terms: Iterable[tuple[Exponents, float]]) -> SymbolicSize:
        """Build the sum of `terms`, collecting those with equal exponents."""
        coefficients: dict[Exponents, float] = {}
        for powers, value in terms:
            coefficients[powers] = coefficients.get(powers, 0.0) + value
        return cls(tuple(sorted(term for term in coefficients.items() if term[1])))

    @classmethod
    def parse(cls, value: object) -> SymbolicSize:
        """Parse a JSON number, or a mapping from terms to coefficients.

        Raises:
            ValueError: The value is neither.
        """
        terms: Any = value if isinstance(value, Mapping) else {"1": value}
        for term, coefficient in terms.items():
            is_number = type(coefficient) in {int, float} and abs(coefficient) < _MAX_COEFFICIENT
            if not is_number or not isfinite(coefficient) or not _TERM.fullmatch(term):
                raise ValueError(f"{str(value)[:60]} is not a size")
        return cls.from_terms((_parse_term(term), factor) for term, factor in terms.items())

    def to_json(self) -> float | dict[str, float]:
        """Return the JSON form, which `parse` reads."""
        terms = {_format_term(powers): _round_coefficient(value) for powers, value in self.terms}
        terms = {term: value for term, value in terms.items() if value}
        return terms.get("1", 0) if set(terms) <= {"1"} else terms

    def __add__(self, other: SymbolicSize) -> SymbolicSize:
        """Return the sum of the two polynomials."""
        return SymbolicSize.from_terms(self.terms + other.terms)

    def __mul__(self, other: SymbolicSize | float) -> SymbolicSize:
        """Return the product of this polynomial and another one or a number."""
        terms = other.terms if isinstance(other, SymbolicSize) else ((_CONSTANT, other),)
        return SymbolicSize.from_terms(
            ((b + b2, s + s2, tp + tp2, sp + sp2, ep + ep2), left * right)
            for (b, s, tp, sp, ep), left in self.terms
            for (b2, s2, tp2, sp2, ep2), right in terms
        )

    @property
    def is_constant(self) -> bool:
        """Whether the size is independent of the micro-batch size."""
        return not any(powers[0] for powers, _ in self.terms)

    @property
    def is_per_sample(self) -> bool:
        """Whether the size is proportional to the micro-batch size."""
        return all(powers[0] == 1 for powers, _ in self.terms)

    def sharded(self, *, by_tensor: bool, by_expert: bool = False) -> SymbolicSize:
        """Return one rank's share of the size under tensor, sequence or expert parallelism."""
        return SymbolicSize.from_terms(
            ((b, s, int(by_tensor), int(b > 0 and not by_tensor), int(by_expert)), value)
            for (b, s, *_), value in self.terms
        )

    def with_length(self, length: int) -> SymbolicSize:
        """Return the size with the sequence-length variable replaced by `length`."""
        return SymbolicSize.from_terms(
            ((b, 0, tp, sp, ep), value * length**s) for (b, s, tp, sp, ep), value in self.terms
        )

    def evaluate(self, shard: ShardSpec) -> float:
        """Return the size's value for one GPU's batch and parallel sizes, after `with_length`."""
        total = 0.0
        for (b, _, tp, sp, ep), value in self.terms:
            num_shards = shard.tp_size**tp * shard.sp_size**sp * shard.experts.ep_size**ep
            total = total + value * (1.0 * shard.samples) ** b / num_shards
        return total


ONE = SymbolicSize(((_CONSTANT, 1.0),))
SYMBOLIC_BATCH_SIZE = SymbolicSize((((1, 0, 0, 0, 0), 1.0),))
SYMBOLIC_SEQ_LEN = SymbolicSize((((0, 1, 0, 0, 0), 1.0),))


def size_product(sizes: Iterable[SymbolicSize]) -> SymbolicSize:
    """Return the product of sizes, such as the number of elements of a shape."""
    return reduce(SymbolicSize.__mul__, sizes, ONE)


def _parse_term(term: str) -> Exponents:
    b, s, tp, sp, ep = map(re.split(r"[*/]", term).count, VARIABLES)
    return b, s, tp, sp, ep


def _format_term(powers: Exponents) -> str:
    names = [[name] * power for name, power in zip(VARIABLES, powers, strict=True)]
    return "/".join(["*".join(names[0] + names[1]) or "1", *sum(names[2:], [])])  # noqa: RUF017


def _round_coefficient(value: float) -> float:
    """Round away floating-point noise, so that equal layers have equal JSON."""
    value = round(value, 12) if abs(value) < 1 else float(f"{value:.13g}")
    return int(value) if value == int(value) else value
