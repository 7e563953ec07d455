"""Options of a command: their values, and which of them nobody has asked for."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rehearsal.simulator.interop.importing.numbers import integer
from rehearsal.simulator.interop.importing.shell.expansion import is_unknown, readable


class Options:
    """Options of a command by name, without dashes, `-` for `_`; the last one counts.

    Args:
        words: of the command.
    """

    def __init__(self, words: Sequence[str]) -> None:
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

    def __len__(self) -> int:
        """Number of options."""
        return len(self._given)

    def has(self, *names: str) -> bool:
        """Whether one of these options is given, whatever its value."""
        found = [name for name in names if name in self._given]
        self._used.update(found)
        return bool(found)

    def text(self, *names: str) -> str | None:
        """Value of the first of these options that has a known one."""
        for name in names:
            if not self.has(name) or not self._given[name]:
                continue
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
        self.unknown.append(self.shown(names[0]))
        return None

    def fraction(self, name: str) -> float | None:
        """An option's value as a number; None where it is none."""
        value = self.text(name)
        try:
            return None if value is None else float(value)
        except ValueError:
            self.unknown.append(self.shown(name))
            return None

    def largest(self, name: str) -> int | None:
        """Largest of an option's whole numbers."""
        values = self._given.get(name, []) if self.has(name) else []
        numbers = (integer(value.strip("'\"")) for value in values)
        return max((n for n in numbers if n is not None and n >= 0), default=None)

    def shown(self, name: str) -> str:
        """An option as the command has it."""
        return readable(" ".join([f"--{name}", *self._given.get(name, [])]))

    def rest(self) -> Iterator[str]:
        """Names of options that nobody has asked for."""
        return (name for name in self._given if name not in self._used)
