"""The names that a training library or tool has for plan keys and their values.

Import, export, OOM advice and the suggestions for unknown keys all read them from the records.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeVar

_Value = TypeVar("_Value")


@dataclass(frozen=True, slots=True)
class OptionNames:
    """The options of one command line or config file.

    Fields:
        template: How an option is written, with the fields `name` and `value`.
        names: Each option, by the plan key that it sets. A switch for one value is listed under
            `KEY=VALUE`, and an option without a plan key under a label without a dot. Of several
            names, export and advice write the first, and import accepts all.

    >>> options = OptionNames("--{name} {value}", {"batch.micro": ("micro-batch-size", "mbs")})
    >>> options["batch.micro"], options.format("batch.micro", 2)
    ('micro-batch-size', '--micro-batch-size 2')
    """

    template: str
    names: Mapping[str, str | tuple[str, ...]]

    def __getitem__(self, key: str) -> str:
        """Return the current name of an option."""
        return self.accepted(key)[0]

    def accepted(self, key: str) -> tuple[str, ...]:
        """Return all names of an option, including those of older versions and forks."""
        names = self.names[key]
        return (names,) if isinstance(names, str) else names

    def format(self, key: str, value: object = "{value}") -> str:
        """Return an option with a value; by default, with the placeholder that advice fills in."""
        return self.template.format(name=self[key], value=value).rstrip()

    def spell(self, *keys: str) -> dict[str, str]:
        """Return the spellings in OOM advice of options that take their plan key's value."""
        return {key: self.format(key) for key in keys}

    def spell_checkpointing(self, key: str = "parallelism.recompute") -> dict[str, str]:
        """Return the spelling of `parallelism.recompute` by an option that is true or false."""
        return {"full": self.format(key, "true"), "none": self.format(key, "false")}


def to_plan_value(names: Mapping[_Value, tuple[str, ...]], name: str) -> _Value | None:
    """Translate a library's name for a setting's value to the plan's; None if unknown.

    >>> to_plan_value({"gpipe": ("GPipe",), "zb-v": ("ZBVZeroBubble",)}, "zbvzerobubble")
    'zb-v'
    """
    matches = (value for value in names if name.lower() in map(str.lower, names[value]))
    return next(matches, None)
