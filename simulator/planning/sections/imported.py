"""The plan's `[imported]` section: what `simulate import` guessed, and what it dropped."""

from __future__ import annotations

from typing import Annotated, Any, Literal, NamedTuple

from pydantic import Field
from typing_extensions import override

from rehearsal.parsing.toml_section import FieldCodec, InvalidValueError, Section, format_value
from rehearsal.simulator.key_aliases import canonical_key

Transport = Literal["tcp", "efa"]
_SCALAR_TYPES = (str, int, float, bool)


class Guess(NamedTuple):
    """A value that the importer chose for a dotted plan key that the job's files omit."""

    key: str
    value: Any
    reason: str


class DroppedSetting(NamedTuple):
    """Settings of the job that the plan lacks, although they may change the prediction.

    Fields:
        key: The plan key that settles the matter once it is set, if there is one.
    """

    setting: str
    reason: str
    key: str = ""


class _Records(FieldCodec):
    """Marks an array of tables that is stored as named tuples, so that it is hashable."""

    def __init__(self, record_type: type[Guess | DroppedSetting]) -> None:
        self._type = record_type
        self._required = [n for n in record_type._fields if n not in record_type._field_defaults]

    @override
    def parse(self, tables: object) -> tuple[Any, ...]:
        """Convert each table to a record."""
        if not isinstance(tables, list | tuple):
            raise self._make_error(f"expected an array of tables, got {format_value(tables)}")
        return tuple(map(self._parse_record, tables))

    def _parse_record(self, table: object) -> Any:
        names = set(table) if isinstance(table, dict) else set()
        if not isinstance(table, dict) or not {*self._required} <= names <= {*self._type._fields}:
            raise self._make_error("has an entry with other keys")
        fields: dict[str, Any] = {}
        for name, value in table.items():
            parts = value if isinstance(value, list | tuple) and name == "value" else [value]
            if not all(isinstance(p, _SCALAR_TYPES if name == "value" else str) for p in parts):
                raise self._make_error(f"an entry's {name} cannot be {format_value(value)}")
            fields[name] = tuple(value) if isinstance(value, list) else value
        return self._type(**fields | {"key": canonical_key(fields.get("key", ""))})

    def _make_error(self, problem: str) -> InvalidValueError:
        hint = f"each entry needs {', '.join(self._required)}; you may delete any entry"
        return InvalidValueError(problem, hint)

    @override
    def serialize(self, records: tuple[Any, ...]) -> tuple[dict[str, Any], ...]:
        """Return the tables that `parse` reads."""
        return tuple(
            {n: v for n, v in record._asdict().items() if n in self._required or v}
            for record in records
        )

    @override
    def schema(self) -> dict[str, Any]:
        """Return the JSON Schema of the array."""
        properties = {n: {} if n == "value" else {"type": "string"} for n in self._type._fields}
        record = {"type": "object", "properties": properties, "required": self._required}
        return {"type": "array", "items": record}


class ImportedSection(Section):
    """What `simulate import` guessed or dropped. Reports repeat it until you set the keys."""

    format: Literal[1, 2, 3] = Field(
        default=1,
        description="Version of this table's format. In version 1, unset keys do not take the"
        " defaults of the tool's options, because the plan omitted those that the job turned off."
        " Version 3 adds `max_prompt_length`.",
    )
    transport: Transport | None = Field(
        default=None,
        description="The transport between nodes that the job's environment selects, such as `tcp`"
        " for NCCL_IB_DISABLE=1. It decides which network is guessed.",
    )
    max_prompt_length: Annotated[int, Field(ge=1)] | None = Field(
        default=None,
        description="The longest prompt that an RL job accepts. It bounds a guessed mean length.",
    )
    guesses: Annotated[tuple[Guess, ...], _Records(Guess)] = Field(
        default=(),
        description="The guessed keys, each with `key`, `value` and `reason`. An entry ends when"
        " its key is overridden or has another value. Delete an entry to confirm its value.",
    )
    dropped: Annotated[tuple[DroppedSetting, ...], _Records(DroppedSetting)] = Field(
        default=(),
        description="Settings of the job that the plan lacks, each with `setting` and `reason`."
        " An entry ends when its optional `key` is set.",
    )

    @property
    def omits_tool_options(self) -> bool:
        """Whether an unset key means that the job turned an option off, not its tool's default."""
        return self.format == 1
