"""How the tables of plans, profiles and data sheets are declared: as pydantic models.

class Host(Section):
    rate: Annotated[float, Quantity("B/s")]
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Annotated, Any, Self

from pydantic import BaseModel, ConfigDict, Field, GetCoreSchemaHandler, GetJsonSchemaHandler
from pydantic_core import CoreSchema, core_schema
from typing_extensions import override

from rehearsal.topologies.units import UnitError, exact_quantity, parse_quantity

Texts = Annotated[tuple[str, ...], Field(strict=False)]  # TOML gives a list

_EXAMPLES = {"s": "5 us", "B": "25 MB", "B/s": "200 Gbit/s", "W": "700 W"}
_EXAMPLES |= {"kg": "56 g", "1": "0.4", "FLOP/s": "312 TFLOP/s"}
_LONGEST_TEXT = 80
_NUMBER = r"[0-9.]+([eE][+-]?[0-9]+)?\s*"
_PREFIX = r"([kMGTPEZ]|[KMGTPE]i)?"
_PATTERNS = {
    "s": rf"^\s*{_NUMBER}(ns|us|µs|μs|ms|s|min|h|d)\s*$",
    "B": rf"^\s*{_NUMBER}{_PREFIX}(B|bit)\s*$",
    "B/s": rf"^\s*{_NUMBER}({_PREFIX}(B|bit)/s|[kMGTPEZ]?bps)\s*$",
    "W": rf"^\s*{_NUMBER}[kMGTPEZ]?W\s*$",
    "kg": rf"^\s*{_NUMBER}(g|kg|t)\s*$",
    "1": rf"^\s*{_NUMBER}%?\s*$",
}


class Section(BaseModel):
    """A table of the file: frozen, strict about types, closed to unknown keys."""

    model_config = ConfigDict(
        extra="forbid", frozen=True, strict=True, defer_build=True, allow_inf_nan=False
    )

    def with_derived(self, **values: Any) -> Self:
        """A copy with other values, unvalidated; omitted keys still count as such."""
        copy = self.model_copy()
        vars(copy).update(values)
        return copy


def shown(value: object) -> str:
    """Return `value` as TOML would write it, cut short where it is long."""
    match value:
        case bool():
            return "true" if value else "false"
        case int() if abs(value) > 10**20:
            # str() of a huge integer is slow, and refused beyond 4300 digits.
            digits = int(value.bit_length() * 0.30103) + 1
            return f"a number of about {digits} digits"
        case dict():
            return "a table"
        case list() | tuple():
            return "an array"
        case str():
            text = repr(value)
        case _:
            text = str(value)
    if len(text) <= _LONGEST_TEXT:
        return text
    return f"{text[: _LONGEST_TEXT // 2]}... ({len(text)} characters)"


class Refusal(ValueError):  # noqa: N818 - says what it does
    """A value that its key does not take; it becomes a `Fault` unchanged."""

    def __init__(self, problem: str, remedy: str = "") -> None:
        self.problem = problem
        self.remedy = remedy
        super().__init__(problem, remedy)


def quantity_of(text: object, unit: str, example: str) -> float:
    """SI value of `text`; messages end in `example`."""
    example = f'"{example}"'
    if not isinstance(text, str):
        problem = f"expected a string with a unit, got {shown(text)}"
        raise Refusal(problem, f"put it in quotes, such as {example}")
    if len(text) > _LONGEST_TEXT:
        raise Refusal(f"{shown(text)} is not a quantity", f"for example, {example}")
    try:
        return parse_quantity(text, unit)
    except UnitError as error:
        problem, comma, remedy = str(error).partition(", expected ")
        if comma:
            raise Refusal(problem, f"expected {remedy}") from None
        problem, colon, remedy = problem.partition(": write ")
        raise Refusal(problem, f"write {remedy}" if colon else "") from None


class Parsed(ABC):
    """Marks, in `Annotated`, a value that a file spells differently from its type."""

    @abstractmethod
    def parse(self, value: object, /) -> Any:
        """Value that the file means, or a `Refusal`."""

    def write(self, value: Any, /) -> Any:
        """What `parse` reads back as the same value."""
        return value

    @abstractmethod
    def schema(self) -> dict[str, Any]:
        """JSON Schema of what the file has."""

    def __get_pydantic_core_schema__(
        self, source: type, handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        """Have pydantic validate with `parse` and serialize with `write`."""
        writer = core_schema.plain_serializer_function_ser_schema(
            self.write, info_arg=False, when_used="unless-none"
        )
        return core_schema.no_info_plain_validator_function(self.parse, serialization=writer)

    def __get_pydantic_json_schema__(
        self, schema: CoreSchema, handler: GetJsonSchemaHandler
    ) -> dict[str, Any]:
        """Have pydantic describe the value with `schema`."""
        return self.schema()


@dataclass(frozen=True, slots=True)
class Quantity(Parsed):
    """Marks a float that text writes with a unit: `Annotated[float, Quantity("B")]`.

    Fields:
        unit: s, B, B/s, FLOP/s, W, kg or 1.
        is_positive: whether zero is refused.
        at_most: the largest that is taken, with its unit; empty for any.
        takes_numbers: whether a bare number is read as if it stood in quotes.
    """

    unit: str
    is_positive: bool = True
    at_most: str = ""
    takes_numbers: bool = False

    @override
    def parse(self, text: object) -> float:
        """SI value of `text`, such as '25 MB'."""
        example = _EXAMPLES[self.unit]
        if self.takes_numbers and type(text) in {int, float}:
            text = str(text)
        value = quantity_of(text, self.unit, example)
        if self.is_positive and value == 0:
            raise Refusal(f"must be above zero, got {text!r}", f'for example, "{example}"')
        if self.at_most and value > parse_quantity(self.at_most, self.unit):
            raise Refusal(f"must be at most {self.at_most}, got {text!r}")
        return value

    @override
    def write(self, value: float) -> str:
        """Text that `parse` reads back to the very same float."""
        return exact_quantity(value, self.unit)

    @override
    def schema(self) -> dict[str, Any]:
        """JSON Schema of the text."""
        return {
            "type": "string",
            "pattern": _PATTERNS[self.unit],
            "examples": [_EXAMPLES[self.unit]],
        }
