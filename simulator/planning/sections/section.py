"""Base classes and field types of plan sections: frozen, strict pydantic models.

With pydantic, each key is declared once, and all errors of a file are reported together.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Self

from pydantic import (
    Field,
    ModelWrapValidatorHandler,
    PrivateAttr,
    SerializationInfo,
    SerializerFunctionWrapHandler,
    model_serializer,
    model_validator,
)

from rehearsal.parsing.toml_section import Section
from rehearsal.simulator.planning.sections.value_types import MAX_DEVICES, MAX_DIMENSION

PositiveCount = Annotated[int, Field(ge=1, le=MAX_DEVICES)]
Dimension = Annotated[int, Field(ge=1, le=MAX_DIMENSION)]
DERIVED = 0  # placeholder for a count that the plan derives later
DimensionOrZero = Annotated[int, Field(ge=0, le=MAX_DIMENSION)]


class DerivingSection(Section):
    """A table that derives omitted values from the others after validation."""

    @model_validator(mode="wrap")
    @classmethod
    def _validate_and_derive(cls, data: Any, validate: ModelWrapValidatorHandler[Self]) -> Self:
        # An "after" validator would run again on an instance, and change it.
        section = validate(data)
        if section is not data:
            section._derive_values()  # noqa: SLF001 - its own class
        return section

    def _derive_values(self) -> None:
        """Check keys against each other and derive omitted values, once."""


class SizedSection(DerivingSection):
    """A table in which the size of the job can replace a written value.

    The attribute then has the number that the job uses, such as 4 for `tensor = "all"`. A dump of
    the keys that are set has the written value, so that a changed plan derives the number again.
    """

    _written_sizes: Mapping[str, int | str] = PrivateAttr(default={})

    @property
    def written_sizes(self) -> Mapping[str, int | str]:
        """The written value of each key whose attribute follows from the size of the job."""
        return self._written_sizes

    @model_serializer(mode="wrap")
    def _serialize(self, dump: SerializerFunctionWrapHandler, info: SerializationInfo) -> Any:
        table = dump(self)
        if info.exclude_unset:
            for name, value in self._written_sizes.items():
                if name in table:
                    table[name] = value
        return table


def remove_schema_default(schema: dict[str, Any]) -> None:
    """Remove a placeholder default from a field's JSON Schema."""
    schema.pop("default", None)
