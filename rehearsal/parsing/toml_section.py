"""Pydantic building blocks for the TOML tables of plans, profiles and data sheets.

For example, a `Section` declares `rate: Annotated[float, Quantity("B/s")]`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any, Self

from pydantic import BaseModel, ConfigDict, Field, GetCoreSchemaHandler, GetJsonSchemaHandler
from pydantic_core import CoreSchema, core_schema
from typing_extensions import override

from rehearsal.units import UnitError, format_exact_quantity, parse_quantity

StringTuple = Annotated[tuple[str, ...], Field(strict=False)]  # TOML gives a list

_EXAMPLES = {"s": "5 us", "B": "25 MB", "B/s": "200 Gbit/s", "W": "700 W"}
_EXAMPLES |= {"kg": "56 g", "1": "0.4", "FLOP/s": "312 TFLOP/s"}
_MAX_TEXT_LENGTH = 80
_NUMBER_PATTERN = r"[0-9.]+([eE][+-]?[0-9]+)?\s*"
_PREFIX_PATTERN = r"([kMGTPEZ]|[KMGTPE]i)?"
_PATTERNS = {
    "s": rf"^\s*{_NUMBER_PATTERN}(ns|us|µs|μs|ms|s|min|h|d)\s*$",
    "B": rf"^\s*{_NUMBER_PATTERN}{_PREFIX_PATTERN}(B|bit)\s*$",
    "B/s": rf"^\s*{_NUMBER_PATTERN}({_PREFIX_PATTERN}(B|bit)/s|[kMGTPEZ]?bps)\s*$",
    "W": rf"^\s*{_NUMBER_PATTERN}[kMGTPEZ]?W\s*$",
    "kg": rf"^\s*{_NUMBER_PATTERN}(g|kg|t)\s*$",
    "1": rf"^\s*{_NUMBER_PATTERN}%?\s*$",
}


class Section(BaseModel):
    """A TOML table as a frozen, strictly typed model that rejects unknown keys."""

    model_config = ConfigDict(
        extra="forbid", frozen=True, strict=True, defer_build=True, allow_inf_nan=False
    )

    def with_derived(self, **values: Any) -> Self:
        """Return an unvalidated copy with `values` applied, leaving `model_fields_set` as is."""
        copy = self.model_copy()
        # `model_copy(update=...)` would add the keys to `model_fields_set`.
        vars(copy).update(values)
        return copy


def format_value(value: object) -> str:
    """Format `value` for an error message in TOML terms, truncating long text."""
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
            text = getattr(value, "__name__", None) or str(value)  # a function without its address
    if len(text) <= _MAX_TEXT_LENGTH:
        return text
    return f"{text[: _MAX_TEXT_LENGTH // 2]}... ({len(text)} characters)"


class InvalidValueError(ValueError):
    """Raised by a validator with the problem and the hint to show to the user."""

    def __init__(self, problem: str, hint: str = "") -> None:
        self.problem = problem
        self.hint = hint
        super().__init__(problem, hint)


def parse_quantity_value(text: object, unit: str, example: str) -> float:
    """Parse `text` into SI units, or raise `InvalidValueError` citing `example`."""
    example = f'"{example}"'
    if not isinstance(text, str):
        problem = f"expected a string with a unit, got {format_value(text)}"
        raise InvalidValueError(problem, f"put it in quotes, such as {example}")
    if len(text) > _MAX_TEXT_LENGTH:
        raise InvalidValueError(
            f"{format_value(text)} is not a quantity", f"for example, {example}"
        )
    try:
        return parse_quantity(text, unit)
    except UnitError as error:
        problem, has_expected, hint = str(error).partition(", expected ")
        if has_expected:
            raise InvalidValueError(problem, f"expected {hint}") from None
        problem, has_suggestion, hint = problem.partition(": write ")
        raise InvalidValueError(problem, f"write {hint}" if has_suggestion else "") from None


class FieldCodec(ABC):
    """An `Annotated` marker for a field whose TOML form differs from its type."""

    @abstractmethod
    def parse(self, value: object, /) -> Any:
        """Convert a TOML value to the field's type, or raise `InvalidValueError`."""

    def serialize(self, value: Any, /) -> Any:
        """Convert a field value to the TOML form that `parse` accepts."""
        return value

    @abstractmethod
    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of the TOML form."""

    def __get_pydantic_core_schema__(
        self, source: type, handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        """Make pydantic validate with `parse` and serialize with `serialize`."""
        serializer = core_schema.plain_serializer_function_ser_schema(
            self.serialize, info_arg=False, when_used="unless-none"
        )
        return core_schema.no_info_plain_validator_function(self.parse, serialization=serializer)

    def __get_pydantic_json_schema__(
        self, schema: CoreSchema, handler: GetJsonSchemaHandler
    ) -> dict[str, Any]:
        """Make pydantic describe the field with `schema`."""
        return self.schema()


@dataclass(frozen=True, slots=True, eq=False)
class OrParsed:
    """Marks a choice of names that also takes whatever `parse` returns a value for."""

    parse: Callable[[object], str | None]
    schema: dict[str, Any]

    def __get_pydantic_core_schema__(
        self, source: type, handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        """Make pydantic accept the parsed values, and keep them when it dumps a table."""

        def validate(value: object, validate_name: Callable[[object], str]) -> str:
            return self.parse(value) or validate_name(value)

        keep = core_schema.plain_serializer_function_ser_schema(lambda value: value)
        return core_schema.no_info_wrap_validator_function(
            validate, handler(source), serialization=keep
        )

    def __get_pydantic_json_schema__(
        self, schema: CoreSchema, handler: GetJsonSchemaHandler
    ) -> dict[str, Any]:
        """Add `schema` to that of the names."""
        return {"anyOf": [handler(schema), self.schema]}


@dataclass(frozen=True, slots=True)
class Quantity(FieldCodec):
    """Marks a float written with a unit: `Annotated[float, Quantity("B")]`.

    Fields:
        unit: s, B, B/s, FLOP/s, W, kg or 1.
        is_positive: Whether zero is rejected.
        max_value: Upper limit, with its unit. Empty means no limit.
        accepts_bare_numbers: Whether an unquoted number is read like a quoted one.
    """

    unit: str
    is_positive: bool = True
    max_value: str = ""
    accepts_bare_numbers: bool = False

    @override
    def parse(self, text: object) -> float:
        """Parse text such as '25 MB' into SI units."""
        example = _EXAMPLES[self.unit]
        if self.accepts_bare_numbers and type(text) in {int, float}:
            text = str(text)
        value = parse_quantity_value(text, self.unit, example)
        if self.is_positive and value == 0:
            raise InvalidValueError(
                f"must be above zero, got {text!r}", f'for example, "{example}"'
            )
        if self.max_value and value > parse_quantity(self.max_value, self.unit):
            raise InvalidValueError(f"must be at most {self.max_value}, got {text!r}")
        return value

    @override
    def serialize(self, value: float) -> str:
        """Return text that `parse` reads back as exactly the same float."""
        return format_exact_quantity(value, self.unit)

    @override
    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of the text."""
        return {
            "type": "string",
            "pattern": _PATTERNS[self.unit],
            "examples": [_EXAMPLES[self.unit]],
        }
