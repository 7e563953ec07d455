"""A plan in the making: its keys, what was assumed for them, and what has no key."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from rehearsal.simulator.interop.importing.numbers import integer
from rehearsal.simulator.planning.text.dumping import to_toml, toml_comment, toml_value

_TABLES = (
    "model",
    "batch",
    "parallelism",
    "training",
    "synchronization",
    "cluster",
    "run",
)


@dataclass()
class Draft:
    """What is known of a plan so far.

    Fields:
        source: name of the file that it is made from.
        values: by dotted key, as TOML has them.
        notes: by dotted key: what was assumed, or where a value is from.
        left: lines of the source without a key here, each with what was assumed.
        title: what reports are headed with.
        is_batch_local: whether the batch is that of a replica, and grows with them.
    """

    source: str
    values: dict[str, Any] = field(default_factory=dict)
    notes: dict[str, str] = field(default_factory=dict)
    left: list[tuple[str, str]] = field(default_factory=list)
    title: str = ""
    is_batch_local: bool = False

    def set(self, key: str, value: Any, note: str = "") -> None:
        """Give a key a value, None for nothing, and say why if that is not plain."""
        if value is None:
            return
        self.values[key] = value
        self.notes.pop(key, None)
        if note:
            self.notes[key] = note

    def assume(self, key: str, value: Any, note: str) -> None:
        """Give a key a value unless the source has said one."""
        if key not in self.values:
            self.set(key, value, note)

    def leave(self, line: str, reason: str) -> None:
        """Name a line of the source that no key stands for."""
        self.left.append((line, reason))

    def drop(self, key: str, reason: str) -> None:
        """Take a key out again, and say why."""
        name = key.partition(".")[2]
        self.leave(f"{name} = {toml_value(self.values.pop(key))}", reason)
        self.notes.pop(key, None)

    def number(self, key: str, default: int = 1) -> int:
        """A whole number of the plan so far."""
        value = integer(self.values.get(key))
        return default if value is None else value

    def mapping(self) -> dict[str, Any]:
        """Tables as a plan takes them."""
        tables: dict[str, Any] = {"title": self.title} if self.title else {}
        for key, value in self.values.items():
            *path, name = key.split(".")
            table = tables
            for part in path:
                table = table.setdefault(part, {})
            table[name] = value
        return tables

    def text(self) -> str:
        """The plan as TOML, with a comment on all that was assumed or left out."""
        heading = (
            f"Written by `simulate import {self.source}`.",
            "A comment behind a value says what the file did not say.",
        )
        tables = self.mapping()
        ordered = {name: tables[name] for name in _TABLES if name in tables} | tables
        left = "".join(f"{line}\n" for line in _grouped(self.left, self.source))
        return to_toml(ordered, heading, self.notes) + left


def _grouped(left: Iterable[tuple[str, str]], source: str) -> Iterator[str]:
    """Comments on what has no key, one line each, by what was assumed."""
    groups: dict[str, list[str]] = {}
    for line, reason in left:
        lines = groups.setdefault(reason, [])
        if line not in lines:
            lines.append(line)
    if groups:
        yield ""
        yield toml_comment(f"Of {source}, no key of a plan stands for the following.")
    for reason, lines in groups.items():
        yield "#"
        yield toml_comment(f"{reason[:1].upper()}{reason[1:]}:")
        yield from (toml_comment(f"  {' '.join(line.split())}") for line in lines)
