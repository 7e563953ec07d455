"""Read an imported config's settings by name, and track which ones were never read."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, TypeVar

from rehearsal.simulator.interop.importing.plan_builder import REASON_UNKNOWN_VALUE, PlanBuilder
from rehearsal.simulator.interop.importing.shell.expansion import (
    abbreviate,
    is_unknown,
)
from rehearsal.simulator.interop.importing.value_parsing import parse_bool, parse_float, parse_int

_Value = TypeVar("_Value")
_NULL_VALUES = {"", "none", "null"}


class TrackedSettings:
    """Settings from YAML or a command line that record which of them have been read.

    Args:
        printed_names: The names that come from a log or a full config, and so may be defaults.
    """

    def __init__(self, values: Mapping[str, Any], printed_names: Collection[str] = ()) -> None:
        self.printed_names = printed_names
        self.values = {
            name: value
            for name, value in values.items()
            if str(value).strip().lower() not in _NULL_VALUES
        }
        self._used: set[str] = set()
        self._unreadable: dict[str, str] = {}

    def get_raw(self, *names: str) -> Any:
        """Return the value of the first of these names that is set, or None."""
        name = self._find_and_mark_used(names)
        return None if name is None else self.values[name]

    def get_int(self, *names: str) -> int | None:
        """Return the first named setting as a positive integer, or None if it is not one."""
        number = self._parse(names, parse_int, "an integer")
        return number if number and number > 0 else None

    def get_float(self, *names: str) -> float | None:
        """Return the first named setting as a finite number, or None."""
        return self._parse(names, parse_float, "a number")

    def get_bool(self, *names: str) -> bool | None:
        """Return the first named setting as a boolean, or None if it is unset or unreadable."""
        return self._parse(names, parse_bool, "true or false")

    def get_text(self, *names: str) -> str:
        """Return the first named setting in lower case; empty if it is unset or unreadable."""
        return self._parse(names, lambda value: str(value).lower(), "") or ""

    def get_list(self, *names: str) -> list[str]:
        """Return the first named setting as a list, split at commas or spaces."""
        return re.findall(r"[^\s,'\"\[\]]+", self.get_text(*names))

    def describe(self, *names: str) -> str:
        """Format a setting as `name = value` for messages."""
        name = self._find_and_mark_used(names) or names[0]
        return f"{name} = {abbreviate(self.values.get(name))}"

    def report_unused(self, builder: PlanBuilder, explain: Callable[..., None]) -> None:
        """Warn about settings that failed to parse, and pass those never read to `explain`."""
        for name, value in self.values.items():
            if name in self._unreadable:
                builder.warn(self.describe(name), self._unreadable[name])
            elif name not in self._used and value not in ([], {}):
                explain(name, self.describe(name), builder, is_printed=name in self.printed_names)

    def _find_and_mark_used(self, names: tuple[str, ...]) -> str | None:
        name = next((name for name in names if name in self.values), None)
        if name is not None:
            value = self.values[name]
            # An alias with another value stays unused, so that the conflict is reported.
            self._used.update(alias for alias in names if self.values.get(alias) == value)
        return name

    def _parse(
        self, names: tuple[str, ...], parse: Callable[[Any], _Value | None], expected: str
    ) -> _Value | None:
        name = self._find_and_mark_used(names)
        if name is None:
            return None
        stated = self.values[name]
        words = stated if isinstance(stated, list) else [stated]
        if any(is_unknown(str(word)) for word in words):
            self._unreadable[name] = REASON_UNKNOWN_VALUE
            return None
        value = parse(stated)
        if value is None:
            self._unreadable[name] = f"not {expected}, so the setting is ignored"
        return value


def flatten_config(tables: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield `(dotted key, value)` for each leaf of a nested config."""
    for name, value in tables.items():
        if isinstance(value, Mapping) and value:
            yield from flatten_config(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value
