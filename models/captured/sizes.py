"""Dimensions and byte counts as polynomials in micro-batch size and sequence length."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import isfinite
from typing import Any

from rehearsal.models.work import Share

Powers = tuple[int, int, int, int, int]
VARIABLES = ("b", "s", "tp", "sp", "ep")
"""Micro-batch size and sequence length multiply a term; parallel degrees divide it."""
_CONSTANT: Powers = (0, 0, 0, 0, 0)
_TERM = re.compile(r"(1|[bs](\*[bs]){0,15})(/(tp|sp|ep)){0,3}")
_MAX_COEFFICIENT = 1e24


@dataclass(frozen=True, slots=True)
class Size:
    """A sum of terms such as 4096 · b · s / tp.

    >>> Size.parse({"b*s/tp": 6, "1": 2}).with_length(10).at(Share(4, tensor=2))
    122.0
    """

    terms: tuple[tuple[Powers, float], ...] = ()

    @classmethod
    def of(cls, terms: Iterable[tuple[Powers, float]]) -> Size:
        """Sum of terms, with equal powers collected."""
        summed: dict[Powers, float] = {}
        for powers, value in terms:
            summed[powers] = summed.get(powers, 0.0) + value
        return cls(tuple(sorted(term for term in summed.items() if term[1])))

    @classmethod
    def parse(cls, value: object) -> Size:
        """Size from JSON: a number, or coefficients by term.

        Raises:
            ValueError: it is neither.
        """
        terms: Any = value if isinstance(value, Mapping) else {"1": value}
        for term, number in terms.items():
            is_number = type(number) in {int, float} and abs(number) < _MAX_COEFFICIENT
            if not is_number or not isfinite(number) or not _TERM.fullmatch(term):
                raise ValueError(f"{str(value)[:60]} is not a size")
        return cls.of((_powers(term), number) for term, number in terms.items())

    def to_json(self) -> float | dict[str, float]:
        """The inverse of `parse`."""
        terms = {_term(powers): _rounded(value) for powers, value in self.terms}
        terms = {term: value for term, value in terms.items() if value}
        return terms.get("1", 0) if set(terms) <= {"1"} else terms

    def __add__(self, other: Size) -> Size:
        """Sum."""
        return Size.of(self.terms + other.terms)

    def __mul__(self, other: Size | float) -> Size:
        """Product."""
        terms = other.terms if isinstance(other, Size) else ((_CONSTANT, other),)
        return Size.of(
            ((b + c, s + t, tp + tq, sp + sq, ep + eq), one * two)
            for (b, s, tp, sp, ep), one in self.terms
            for (c, t, tq, sq, eq), two in terms
        )

    @property
    def is_constant(self) -> bool:
        """Whether it is the same for every micro-batch size."""
        return not any(powers[0] for powers, _ in self.terms)

    @property
    def is_per_sample(self) -> bool:
        """Whether it is proportional to the micro-batch size."""
        return all(powers[0] == 1 for powers, _ in self.terms)

    def sharded(self, *, by_tensor: bool, by_expert: bool = False) -> Size:
        """One rank's part: by TP, or else by SP for terms that grow with the batch."""
        return Size.of(
            ((b, s, int(by_tensor), int(b > 0 and not by_tensor), int(by_expert)), value)
            for (b, s, *_), value in self.terms
        )

    def with_length(self, length: int) -> Size:
        """The size at one sequence length."""
        return Size.of(
            ((b, 0, tp, sp, ep), value * length**s) for (b, s, tp, sp, ep), value in self.terms
        )

    def at(self, share: Share) -> float:
        """Value on one GPU, once the sequence length is set; arrays broadcast."""
        total = 0.0
        for (b, _, tp, sp, ep), value in self.terms:
            ranks = share.tensor**tp * share.sequence**sp * share.experts.ranks**ep
            total = total + value * (1.0 * share.samples) ** b / ranks
        return total


ONE = Size(((_CONSTANT, 1.0),))
BATCH = Size((((1, 0, 0, 0, 0), 1.0),))
LENGTH = Size((((0, 1, 0, 0, 0), 1.0),))


def product(sizes: Iterable[Size]) -> Size:
    """Product of sizes, such as the elements of a shape."""
    total = ONE
    for size in sizes:
        total = total * size
    return total


def _powers(term: str) -> Powers:
    b, s, tp, sp, ep = map(re.split(r"[*/]", term).count, VARIABLES)
    return b, s, tp, sp, ep


def _term(powers: Powers) -> str:
    names = [[name] * power for name, power in zip(VARIABLES, powers, strict=True)]
    return "/".join(["*".join(names[0] + names[1]) or "1", *sum(names[2:], [])])  # noqa: RUF017


def _rounded(value: float) -> float:
    """Without the noise of sums, so that equal layers have equal text."""
    value = round(value, 12) if abs(value) < 1 else float(f"{value:.13g}")
    return int(value) if value == int(value) else value
