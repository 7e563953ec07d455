"""The keys of a score file and their types. `parser` shows an example, and checks across keys."""

from __future__ import annotations

from typing import Annotated, Any, Literal, Self

from pydantic import BeforeValidator, ConfigDict, Field, field_validator, model_validator

from rehearsal.calibration.score_files.number_parsing import parse_positive
from rehearsal.parsing.toml_section import InvalidValueError, Section, format_value

_MAX_MAPE = 10.0  # as a fraction; larger values must be percentages


def _parse_fraction(value: object) -> float:
    try:
        return parse_positive(value, "1")
    except ValueError as error:
        raise InvalidValueError(str(error), "write a fraction, such as 0.1") from None


Text = Annotated[str, BeforeValidator(str)]
"""Any value as text, so that an ID may be a number."""

_Factor = Annotated[float, Field(gt=0)]
_Fraction = Annotated[float, BeforeValidator(_parse_fraction)]


class RowTable(Section):
    """One `[[row]]`. Other keys are remarks, and so is any `outcome` but `oom`."""

    model_config = ConfigDict(extra="allow")

    id: Text | None = None
    set: dict[str, Any] = Field(default_factory=dict)
    measured: dict[str, Any] = Field(default_factory=dict)
    fit: bool = False
    relative_to: Text = ""
    outcome: str = ""


class ColumnTable(Section):
    """An entry of `[columns]`: the key that a CSV column sets. A string is short for `to`."""

    to: str = Field(examples=['"model.hidden"'])
    scale: _Factor = 1.0

    @model_validator(mode="before")
    @classmethod
    def _expand_short_form(cls, value: object) -> object:
        if not isinstance(value, str | dict):
            hint = 'write "model.hidden", or { to = "...", scale = 0.001 }'
            raise InvalidValueError(f"must be a plan key, got {format_value(value)}", hint)
        return {"to": value} if isinstance(value, str) else value


class DerivedTable(Section):
    """An entry of `[derived]`: a plan key that is a multiple of a CSV column."""

    column: Text = Field(alias="from", examples=['"gpus"'])
    divide_by: _Factor = 1.0
    multiply_by: _Factor = 1.0

    @model_validator(mode="after")
    def _check_one_factor(self) -> Self:
        if len(self.model_fields_set & {"divide_by", "multiply_by"}) != 1:
            hint = 'write { from = "gpus", divide_by = 8 }, or multiply_by'
            raise InvalidValueError("needs a source column and exactly one factor", hint)
        return self


class BaselineTable(Section):
    """An entry of `[baselines]`. A single value is short for `mape`."""

    mape: _Fraction | None = None
    rows: Any = None  # a remark unless it is an integer
    source: Text = ""
    compute: Literal["constant-mfu", ""] = ""

    @model_validator(mode="before")
    @classmethod
    def _expand_short_form(cls, value: object) -> object:
        return value if isinstance(value, dict) else {"mape": value}

    @field_validator("mape")
    @classmethod
    def _reject_percentage(cls, mape: float) -> float:
        if mape > _MAX_MAPE:
            hint = f"write {mape / 100:g}, or '{mape:g} %'"
            raise InvalidValueError(f"must be a fraction, got {mape:g}", hint)
        return mape


class ErrorBounds(Section):
    """`[bounds]`: limits on the absolute errors of a score file, as fractions.

    Fields:
        median, mape, p90, worst: Each applies to every group of rows, fitted rows included.
        rows: Limits of known misses, by row ID. These rows are exempt from the other limits.
    """

    median: _Fraction | None = None
    mape: _Fraction | None = None
    p90: _Fraction | None = None
    worst: _Fraction | None = None
    rows: dict[str, _Fraction] = Field(default_factory=dict)

    @property
    def statistics(self) -> dict[str, float]:
        """The limits that are set, by name of the statistic."""
        return self.model_dump(exclude={"rows"}, exclude_none=True)


class ScoreTables(Section):
    """The content of a score file."""

    meta: dict[str, Any] = Field(default_factory=dict)
    plan: dict[str, Any] = Field(default_factory=dict)
    row: list[RowTable] = Field(default_factory=list)
    table: str | None = None
    columns: dict[str, ColumnTable] = Field(default_factory=dict)
    derived: dict[str, DerivedTable] = Field(default_factory=dict)
    fit_every: Annotated[int, Field(ge=1)] | None = None
    fit_rows: list[int] = Field(default_factory=list)
    relative_to: Text = ""
    baselines: dict[str, BaselineTable] = Field(default_factory=dict)
    notes: dict[str, Text] = Field(default_factory=dict)
    group_by: list[str] = Field(default_factory=list)
    bounds: ErrorBounds = Field(default_factory=ErrorBounds)

    @field_validator("group_by", mode="before")
    @classmethod
    def _accept_single_key(cls, value: object) -> object:
        if not isinstance(value, str | list):
            raise InvalidValueError(f"must be a list of plan keys, got {format_value(value)}")
        return [value] if isinstance(value, str) else value
