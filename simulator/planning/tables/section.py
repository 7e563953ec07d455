"""What every table of a plan file has in common: a frozen record, and what it declares.

    class BatchSection(Section):
        micro: Degree = Field(default=1, description="Samples a replica processes.")

Ordinary values are checked by `plain_values`. Whatever it does not take goes to
pydantic, which reads the same declarations (`validation`) and explains every fault;
loading that takes as long as a prediction. Methods have the names that pydantic gives
them.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator, Mapping
from json import dumps
from operator import itemgetter
from typing import Annotated, Any, ClassVar, NoReturn, Self, dataclass_transform

from typing_extensions import override

from rehearsal.simulator.planning.tables.plain_values import plain_values
from rehearsal.simulator.planning.tables.value_types import (
    MAX_DEVICES,
    MAX_DIMENSION,
    Threshold,
    quantity_in,
)

_REQUIRED = object()


class Key:
    """One key of a table.

    Fields:
        name: of the attribute; the key is `alias` where there is one.
        default: value where it is left out; `default_factory` works one out from the
            other values of the table.
        options: all that is declared, as pydantic's `Field` takes it.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        self.options = options
        self.default = options.get("default", _REQUIRED)
        self.default_factory = options.get("default_factory")
        if isinstance(self.default_factory, type):  # a table of defaults
            self.default, self.default_factory = self.default_factory(), None
        self.alias: str | None = options.get("alias")
        self.json_schema_extra = options.get("json_schema_extra")

    def named(self, name: str, home: type, hint: str) -> Self:
        """The same, which now knows its place and its type."""
        self.name, self._home, self._hint = name, home, hint
        return self

    def is_required(self) -> bool:
        """Whether the table needs it."""
        return self.default is _REQUIRED and self.default_factory is None

    def left_out(self, others: Mapping[str, Any]) -> Any:
        """Value where the key is left out, beside those of the keys before it."""
        return self.default_factory(others) if self.default_factory else self.default

    @property
    def annotation(self) -> Any:
        """Type of the value, with its marks; looked up when somebody gives one."""
        if isinstance(self._hint, str):
            names = vars(sys.modules[self._home.__module__])
            self._hint = eval(self._hint, names)  # noqa: S307 - our own source
        return self._hint


def Field(**options: Any) -> Any:  # noqa: N802 - as pydantic's, whose options it takes
    """Declare a key, or as a mark in `Annotated` limits of a value."""
    return Key(options)


Degree = Annotated[int, Field(ge=1, le=MAX_DEVICES)]
Dimension = Annotated[int, Field(ge=1, le=MAX_DIMENSION)]
DERIVED = 0  # stands for a count until the plan has worked it out
DimensionOrNone = Annotated[int, Field(ge=0, le=MAX_DIMENSION)]


@dataclass_transform(
    kw_only_default=True, frozen_default=True, field_specifiers=(Field,)
)
class Section:
    """A table of the file: frozen, strict about types, closed to unknown keys.

    Fields:
        model_fields: its keys by attribute.
        model_fields_set: attributes whose keys were given.
        read_tables: of a plan, as they were before it was settled.
        usual: values by attribute where all keys are left out.
        unusual: keys among them that have no such value.
        attributes: by key.
    """

    __slots__ = ("__dict__", "model_fields_set", "read_tables")
    model_fields: ClassVar[dict[str, Key]] = {}
    model_fields_set: set[str]
    read_tables: Mapping[str, Any]
    usual: ClassVar[dict[str, Any]] = {}
    unusual: ClassVar[dict[str, Key]] = {}
    attributes: ClassVar[dict[str, str]] = {}
    _values: ClassVar[Any]

    @override
    def __init_subclass__(cls) -> None:
        """Collect what the class declares."""
        cls.model_fields = dict(cls.model_fields)
        for name, hint in cls.__annotations__.items():
            if not hint.startswith("ClassVar"):
                declared = vars(cls).get(name, Key({}))
                key = (
                    declared
                    if isinstance(declared, Key)
                    else Key({"default": declared})
                )
                cls.model_fields[name] = key.named(name, cls, hint)
                if name in vars(cls):
                    delattr(cls, name)
        if cls.model_fields:
            cls._values = itemgetter(*cls.model_fields)
        fields = cls.model_fields.items()
        cls.usual = {name: key.default for name, key in fields}
        cls.unusual = {n: key for n, key in fields if key.default is _REQUIRED}
        cls.attributes = {key.alias or name: name for name, key in fields}

    def __init__(self, **data: Any) -> None:
        """Check the values of the keys.

        Raises:
            ValueError: pydantic's `ValidationError`, with all that is wrong.
        """
        self._fill(*self._checked_values(data))
        self._settle()

    @classmethod
    def model_validate(cls, data: Mapping[str, Any]) -> Self:
        """Record of a table's values; see `__init__`."""
        return cls.checked(*cls._checked_values(data))

    @classmethod
    def _checked_values(
        cls, data: Mapping[str, Any]
    ) -> tuple[dict[str, Any], set[str]]:
        try:
            return plain_values(cls, data)
        except ValueError:
            from rehearsal.simulator.planning.tables.validation import validated  # noqa: PLC0415 - pydantic

            return validated(cls, data)

    @classmethod
    def checked(cls, values: dict[str, Any], given: set[str]) -> Self:
        """Record of values that were checked, with what follows from them."""
        section = cls.model_construct(given, **values)
        section._settle()  # noqa: SLF001 - its own class
        return section

    @classmethod
    def model_construct(
        cls, _fields_set: set[str] | None = None, **values: Any
    ) -> Self:
        """Record of values that nobody checks."""
        section = cls.__new__(cls)
        given = set(values) if _fields_set is None else _fields_set
        section._fill({**cls.usual, **values}, given)  # noqa: SLF001 - same
        return section

    def model_copy(self, *, update: Mapping[str, Any] | None = None) -> Self:
        """The same with other values, which nobody checks and which count as given."""
        changes = update or {}
        given = self.model_fields_set | changes.keys()
        return self.model_construct(given, **{**vars(self), **changes})

    def _fill(self, values: dict[str, Any], given: set[str]) -> None:
        object.__setattr__(self, "model_fields_set", given)
        vars(self).update(values)

    def _settle(self) -> None:
        """Work out what was left out, before anybody sees the record."""

    def model_dump(  # noqa: PLR0913 - what pydantic's takes, as far as it is used
        self,
        *,
        mode: str = "python",
        by_alias: bool = False,
        include: Collection[str] | None = None,
        exclude: Collection[str] = (),
        exclude_unset: bool = False,
        exclude_defaults: bool = False,
        exclude_none: bool = False,
    ) -> dict[str, Any]:
        """Tables as a file has them, with units; mode `json` has no tuples."""
        several = list if mode == "json" else tuple

        def written(value: Any, key: Key) -> Any:
            if isinstance(value, Section):
                return value.model_dump(
                    mode=mode,
                    by_alias=by_alias,
                    exclude_unset=exclude_unset,
                    exclude_defaults=exclude_defaults,
                    exclude_none=exclude_none,
                )
            if isinstance(value, tuple):
                return several(written(item, key) for item in value)
            if isinstance(value, Threshold):
                return value.text()
            if isinstance(value, float) and (mark := quantity_in(key.annotation)):
                return mark.write(value)
            return value

        return {
            (by_alias and key.alias) or name: written(value, key)
            for name, value in self
            if (key := self.model_fields[name])
            and (include is None or name in include)
            and name not in exclude
            and not (exclude_unset and name not in self.model_fields_set)
            and not (exclude_defaults and value == key.default)
            and not (exclude_none and value is None)
        }

    def model_dump_json(self, *, indent: int | None = None, **options: Any) -> str:
        """The same as text, without spaces unless it is indented."""
        between = None if indent else (",", ":")
        tables = self.model_dump(mode="json", **options)
        return dumps(tables, indent=indent, separators=between, ensure_ascii=False)

    @classmethod
    def model_json_schema(cls) -> dict[str, Any]:
        """JSON Schema of the table."""
        from rehearsal.simulator.planning.tables.validation import schema_of  # noqa: PLC0415 - pydantic

        return schema_of(cls)

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        """Names of attributes and their values, so that `dict` takes a record."""
        return iter(vars(self).items())

    @override
    def __eq__(self, other: object) -> bool:
        """Whether the other is of the same kind, and has the same values."""
        return type(self) is type(other) and vars(self) == vars(other)

    @override
    def __hash__(self) -> int:
        """Hash of the values."""
        return hash(self._values(vars(self)))

    @override
    def __repr__(self) -> str:
        """Values by name."""
        values = ", ".join(f"{name}={value!r}" for name, value in self)
        return f"{type(self).__name__}({values})"

    @override
    def __setattr__(self, name: str, value: object) -> NoReturn:
        """Refuse it."""
        raise AttributeError(f"a plan is frozen: {name} cannot be set")

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        """Say how `pickle` makes the record again."""
        return _restored, (type(self), self.model_fields_set, vars(self))


def _restored(cls: type[Section], given: set[str], values: dict[str, Any]) -> Section:
    return cls.model_construct(given, **values)


def without_default(schema: dict[str, Any]) -> None:
    """Take the default out of a schema: it stands for what is worked out."""
    schema.pop("default", None)
