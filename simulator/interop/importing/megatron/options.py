"""Options of a command: their values, and which of them nobody has asked for."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from rehearsal.simulator.interop.importing.numbers import integer
from rehearsal.simulator.interop.importing.shell.expansion import is_unknown, known_part, readable

_NO_VALUES = (".yaml", ".yml", ".json", ".toml", "-m")
"""Endings of positional words, which are no further values of the option before."""


class Options:
    """Options of a command by name, without dashes, `-` for `_`; the last one counts.

    Args:
        words: of the command.
        has_defaults: whether they list every argument, as a log does.
    """

    def __init__(self, words: Sequence[str], *, has_defaults: bool = False) -> None:
        self.has_defaults = has_defaults
        self._with_values: set[str] = set()
        self._loose: list[str] = []  # words that follow no option
        self.programs: list[str] = []
        self._given: dict[str, list[str]] = {}
        self._used: set[str] = set()
        self.unknown: list[str] = []
        name = ""
        for word in words:
            if word.startswith("--") and len(word) > 2:
                name, equals, value = word[2:].partition("=")
                name = name.replace("_", "-")
                self._given[name] = [value] if equals else []
            elif word.endswith(".py"):
                self.programs.append(word.rpartition("/")[2])
                name = ""
            elif name:
                self._given[name].append(word)
            elif self.programs:
                self._loose.append(word)

    def __len__(self) -> int:
        """Number of options."""
        return len(self._given)

    def has(self, *names: str) -> bool:
        """Whether one of these options is given, whatever its value."""
        found = [name for name in names if name in self._given]
        self._used.update(found)
        return bool(found)

    def mentions(self, *names: str) -> bool:
        """The same, without counting the option as read."""
        return any(name in self._given for name in names)

    def text(self, *names: str) -> str | None:
        """Value of the first of these options that has a known one."""
        for name in names:
            if not self.has(name) or not self._given[name]:
                continue
            self._with_values.add(name)
            value = self._given[name][0].strip("'\"")
            if not is_unknown(value):
                return value
            self.unknown.append(self.shown(name))
        return None

    def number(self, *names: str) -> int | None:
        """The same as a whole number; what is none is not known."""
        value = self.text(*names)
        if value is None:
            return None
        number = integer(value)
        if number is not None and number >= 0:  # -1 is what a checkpoint has
            return number
        self.unknown.append(self.shown(next(filter(self.has, names))))
        return None

    def fraction(self, name: str) -> float | None:
        """An option's value as a number; None where it is none."""
        value = self.text(name)
        try:
            return None if value is None else float(value)
        except ValueError:
            self.unknown.append(self.shown(name))
            return None

    def raw(self, *names: str) -> str:
        """The first value of one of these options, even if part of it is unknown."""
        self._with_values.update(names)
        found = (self._given[n][0] for n in names if self.has(n) and self._given[n])
        return next(found, "")

    def values(self, name: str) -> list[str]:
        """All known values of an option."""
        if self.text(name) is None:
            return []
        return [word.strip("'\"") for word in self._given[name] if not is_unknown(word)]

    def unread(self) -> dict[str, Any]:
        """Take the remaining options, named with `_`; one without a value is true."""
        found: dict[str, Any] = {}
        for name in list(self.rest()):
            first, *others = self._given[name] or [""]
            others = [w for w in others if not is_unknown(w) and "=" not in w]
            is_list = others and not others[0].endswith(_NO_VALUES)
            value = [first, *others] if is_list else first
            found[name.replace("-", "_")] = value if self._given[name] else True
            self._used.add(name)
            self._with_values.add(name)
        return found

    def strays(self) -> Iterator[str]:
        """Unknown words that stand where more options could, such as `$EXTRA`."""
        words = list(self._loose)
        for name, values in self._given.items():
            is_flag = name in self._used - self._with_values
            words += values[0 if is_flag else 1 :]
        return (readable(w) for w in words if is_unknown(w) and not known_part(w))

    def contradicts(self, other: Options) -> bool:
        """Whether another command gives one of these options another number."""
        return any(
            None not in (pair := (integer(values[0]), integer(others[0])))
            and pair[0] != pair[1]
            and not name.endswith(("rank", "port"))
            for name, values in self._given.items()
            if values and (others := other._given.get(name))
        )

    def largest(self, name: str) -> int | None:
        """Largest of an option's whole numbers."""
        numbers = map(integer, self.values(name))
        return max((n for n in numbers if n is not None and n >= 0), default=None)

    def shown(self, name: str) -> str:
        """An option as the command has it."""
        self._with_values.add(name)
        return readable(" ".join([f"--{name}", *self._given.get(name, [])]))

    def rest(self) -> Iterator[str]:
        """Names of options that nobody has asked for."""
        return (name for name in self._given if name not in self._used)
