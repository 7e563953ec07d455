"""What every table of a plan file has in common: a frozen, strict pydantic model.

class BatchSection(Section):
    micro: Degree = Field(default=1, description="Samples a replica processes.")
"""

from __future__ import annotations

from typing import Annotated, Any, Self

from pydantic import Field, ModelWrapValidatorHandler, model_validator

from rehearsal.simulator.planning.tables.value_types import MAX_DEVICES, MAX_DIMENSION
from rehearsal.topologies.section import Section

__all__ = ["Section"]  # declared below `simulator`, for profiles too

Degree = Annotated[int, Field(ge=1, le=MAX_DEVICES)]
Dimension = Annotated[int, Field(ge=1, le=MAX_DIMENSION)]
DERIVED = 0  # stands for a count until the plan has worked it out
DimensionOrNone = Annotated[int, Field(ge=0, le=MAX_DIMENSION)]


class SettledSection(Section):
    """A table that derives omitted values from the others after validation."""

    @model_validator(mode="wrap")
    @classmethod
    def _settled(cls, data: Any, validate: ModelWrapValidatorHandler[Self]) -> Self:
        # An "after" validator would run again on an instance, and change it.
        section = validate(data)
        if section is not data:
            section._settle()  # noqa: SLF001 - its own class
        return section

    def _settle(self) -> None:
        """Check keys against each other and derive omitted values, once."""


def without_default(schema: dict[str, Any]) -> None:
    """Take the default out of a schema: it stands for what is worked out."""
    schema.pop("default", None)
