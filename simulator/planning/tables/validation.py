"""The tables of a plan as pydantic's models: it finds every fault, and writes schemas.

Made from what the records declare, where a table holds something unusual or somebody
asks for the schema.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import reduce
from operator import or_
from types import UnionType
from typing import Annotated, Any, ClassVar, Union, get_args, get_origin

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainValidator,
    WithJsonSchema,
    create_model,
)

from rehearsal.simulator.planning.tables.section import Key, Section
from rehearsal.simulator.planning.tables.value_types import Quantity


class _Table(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False)
    section: ClassVar[type[Section]]


def validated(
    section: type[Section], table: Mapping[str, Any]
) -> tuple[dict[str, Any], set[str]]:
    """Values of a record by attribute, and which of them the table gives.

    Raises:
        ValidationError: with every fault.
    """
    return _values(_model(section).model_validate(table))


def schema_of(section: type[Section]) -> dict[str, Any]:
    """JSON Schema of a table, or of a whole plan."""
    return _model(section).model_json_schema()


def _values(model: _Table) -> tuple[dict[str, Any], set[str]]:
    return {name: _value(value) for name, value in model}, model.model_fields_set


def _value(value: Any) -> Any:
    """A validated value as a record holds it."""
    if isinstance(value, _Table):
        return value.section.checked(*_values(value))
    return tuple(map(_value, value)) if isinstance(value, tuple) else value


_MODELS: dict[type[Section], type[_Table]] = {}


def _model(section: type[Section]) -> type[_Table]:
    """Pydantic's model of a record, made once."""
    if section in _MODELS:
        return _MODELS[section]
    fields: dict[str, Any] = {
        name: (_hint(key.annotation), Field(**key.options))
        for name, key in section.model_fields.items()
    }
    model = create_model(
        section.__name__, __base__=_Table, __doc__=section.__doc__, **fields
    )
    model.section = section
    _MODELS[section] = model
    return model


def _hint(hint: Any) -> Any:
    """A type in which marks and records are those of pydantic."""
    kind, parts = get_origin(hint), get_args(hint)
    if kind is Annotated:
        hint, *marks = parts
        own = tuple(each for mark in marks for each in _marks(mark))
        return Annotated[(_hint(hint), *own)]
    if kind in {Union, UnionType}:
        return reduce(or_, map(_hint, parts))
    if kind is tuple:
        return tuple[tuple(part if part is ... else _hint(part) for part in parts)]  # type: ignore[misc]
    if isinstance(hint, type) and issubclass(hint, Section):
        return Annotated[_model(hint), BeforeValidator(_as_table)]
    return hint


def _marks(mark: Any) -> Iterator[Any]:
    """What a mark of ours says, in pydantic's words."""
    if isinstance(mark, Key):
        yield Field(**mark.options)
    else:
        is_text = isinstance(mark, Quantity)
        yield (BeforeValidator if is_text else PlainValidator)(mark.parse)
        yield WithJsonSchema(mark.schema())


def _as_table(value: object) -> object:
    """Keys of a record that stands in a table's place."""
    if isinstance(value, Section):
        return value.model_dump(by_alias=True, exclude_unset=True)
    return value
