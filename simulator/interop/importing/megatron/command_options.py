"""Parse a training command's `--options`, and track which of them have been read."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any

from rehearsal.simulator.interop.importing.plan_builder import REASON_UNKNOWN_VALUE, PlanBuilder
from rehearsal.simulator.interop.importing.shell.expansion import (
    display_text,
    is_unknown,
    strip_unknown,
)
from rehearsal.simulator.interop.importing.value_parsing import parse_int

_MODULE_OPTIONS = {"-m", "--module"}
_MODULE_NAME = re.compile(r"[A-Za-z_][\w.]*")
_POSITIONAL_SUFFIXES = (".yaml", ".yml", ".json", ".toml")
"""Suffixes that mark a word as positional, not as another value of the preceding option."""


class CommandOptions:
    """A command line's `--options`, keyed by name without leading dashes, `_` read as `-`.

    The last occurrence of an option wins. Getters mark an option as read.

    Args:
        has_defaults: Whether `words` includes default values, as a Megatron-LM log does.
    """

    def __init__(self, words: Sequence[str], *, has_defaults: bool = False) -> None:
        self.has_defaults = has_defaults
        self._read_as_value: set[str] = set()
        self._positional_words: list[str] = []  # words that follow no option
        self.programs: list[str] = []
        self._values_by_name: dict[str, list[str]] = {}
        self._used: set[str] = set()
        self._unreadable: list[str] = []
        name = ""
        for previous, word in pairwise(["", *words]):
            if previous in _MODULE_OPTIONS and _MODULE_NAME.fullmatch(word):
                self.programs.append(word)
                name = ""
            elif word == "-m":
                name = ""
            elif word.startswith("--") and len(word) > 2:
                name, equals, value = word[2:].partition("=")
                name = name.replace("_", "-")
                self._values_by_name[name] = [value] if equals else []
            elif word.endswith(".py"):
                self.programs.append(word.rpartition("/")[2])
                name = ""
            elif name:
                self._values_by_name[name].append(word)
            elif self.programs:
                self._positional_words.append(word)

    def __len__(self) -> int:
        """Return the number of options."""
        return len(self._values_by_name)

    def has(self, *names: str) -> bool:
        """Return whether any of these options is present, and mark them as read."""
        present = [name for name in names if name in self._values_by_name]
        self._used.update(present)
        return bool(present)

    def mentions(self, *names: str) -> bool:
        """Return whether any of these options is present, without marking it as read."""
        return any(name in self._values_by_name for name in names)

    def peek(self, name: str) -> str:
        """Return an option's first value, without marking it as read."""
        return "".join(self._values_by_name.get(name, [])[:1])

    def get_text(self, *names: str) -> str | None:
        """Return the first value of these options that is known without running the script."""
        for name in names:
            if not self.has(name) or not self._values_by_name[name]:
                continue
            self._read_as_value.add(name)
            value = self._values_by_name[name][0].strip("'\"")
            if not is_unknown(value):
                return value
            self._unreadable.append(self.describe(name))
        return None

    def get_int(self, *names: str) -> int | None:
        """Return an option's value as a non-negative integer, or None."""
        value = self.get_text(*names)
        if value is None:
            return None
        number = parse_int(value)
        if number is not None and number >= 0:  # -1 defers to the checkpoint
            return number
        self._unreadable.append(self.describe(next(filter(self.has, names))))
        return None

    def get_float(self, name: str) -> float | None:
        """Return an option's value as a float, or None."""
        value = self.get_text(name)
        try:
            return None if value is None else float(value)
        except ValueError:
            self._unreadable.append(self.describe(name))
            return None

    def get_raw(self, *names: str) -> str:
        """Return the first value of these options, even if it has unresolved shell variables."""
        self._read_as_value.update(names)
        value_lists = (self._values_by_name[name] for name in names if self.has(name))
        return next((values[0] for values in value_lists if values), "")

    def get_list(self, name: str) -> list[str]:
        """Return an option's values, omitting those with unresolved shell variables."""
        if self.get_text(name) is None:
            return []
        return [word.strip("'\"") for word in self._values_by_name[name] if not is_unknown(word)]

    def consume_unread(self) -> dict[str, Any]:
        """Return the unread options, named with `_`, and mark them as read.

        An option without a value maps to True.
        """
        unread_values: dict[str, Any] = {}
        for name in list(self.unread_names()):
            first_value, *other_values = self._values_by_name[name] or [""]
            extra_values = [
                word for word in other_values if not is_unknown(word) and "=" not in word
            ]
            is_list = extra_values and not extra_values[0].endswith(_POSITIONAL_SUFFIXES)
            value = [first_value, *extra_values] if is_list else first_value
            unread_values[name.replace("-", "_")] = value if self._values_by_name[name] else True
            self._used.add(name)
            self._read_as_value.add(name)
        return unread_values

    def warn_about_unknown(self, builder: PlanBuilder) -> None:
        """Warn about the values and words, such as `$EXTRA`, that only the running script knows.

        Call this after all readers, because they collect the unreadable options.
        """
        words = list(self._positional_words)
        for name, values in self._values_by_name.items():
            # A flag takes no value, so even the first word after it could be an option.
            is_flag = name in self._used - self._read_as_value
            words += values[0 if is_flag else 1 :]
        unknown_words = [word for word in words if is_unknown(word) and not strip_unknown(word)]
        for line in (*self._unreadable, *map(display_text, unknown_words)):
            builder.warn(line, REASON_UNKNOWN_VALUE)

    def contradicts(self, other: CommandOptions) -> bool:
        """Return whether another command sets one of these options to a different integer."""
        return any(
            None not in (pair := (parse_int(values[0]), parse_int(other_values[0])))
            and pair[0] != pair[1]
            # These differ between the per-node commands of one job.
            and not name.endswith(("rank", "port"))
            for name, values in self._values_by_name.items()
            if values and (other_values := other._values_by_name.get(name))
        )

    def get_max_int(self, name: str) -> int | None:
        """Return the largest of an option's non-negative integer values."""
        numbers = map(parse_int, self.get_list(name))
        return max((n for n in numbers if n is not None and n >= 0), default=None)

    def describe(self, name: str) -> str:
        """Format an option as it appears in the command."""
        self._read_as_value.add(name)
        return display_text(" ".join([f"--{name}", *self._values_by_name.get(name, [])]))

    def unread_names(self) -> Iterator[str]:
        """Yield the names of the options that were not read."""
        return (name for name in self._values_by_name if name not in self._used)
