"""The values of a `config.json`: the right kind, or an error that names the key."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from rehearsal.models.whole_numbers import whole

MAX_VALUE = 1_073_741_824
"""Of anything that a network counts; that a plan may hold in a key of its own."""


class ConfigError(ValueError):
    """A `config.json` that describes no network we know; the message names the key."""


@dataclass(frozen=True, slots=True)
class ConfigValues:
    """The content of a `config.json`.

    Fields:
        content: values by key.
    """

    content: Mapping[str, Any]

    @classmethod
    def parse(cls, text: str) -> ConfigValues:
        """Values in the text of a file."""
        try:
            content = json.loads(text)
        except RecursionError:
            raise ConfigError("is nested too deeply") from None
        except ValueError as error:
            raise ConfigError(f"is not JSON: {error}") from None
        if not isinstance(content, dict):
            raise ConfigError("is not a JSON object of keys and values")
        return cls(content)

    def integer(
        self, key: str, default: int | None = None, *, least: int = 1, most: int = MAX_VALUE
    ) -> int:
        """A whole number; a key that is null counts as left out.

        Args:
            key: of the file.
            default: where it is left out; None if it has to be there.
            least, most: smallest and largest that are accepted [1].
        """
        value = whole(self.content.get(key))
        if value is None:
            if default is None:
                raise ConfigError(f"{key}: is missing")
            return default
        if isinstance(value, bool) or not isinstance(value, int):
            raise ConfigError(f"{key}: {_shown(value)} is not an integer")
        if value < least:
            raise ConfigError(f"{key}: {_shown(value)} is below {least}")
        if value > most:
            raise ConfigError(f"{key}: {_shown(value)} is above {most}")
        return value

    def number(self, key: str) -> float:
        """A positive number."""
        value = self.content.get(key)
        if value is None:
            raise ConfigError(f"{key}: is missing")
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise ConfigError(f"{key}: {_shown(value)} is not a number")
        if not 0 < value <= MAX_VALUE:
            raise ConfigError(f"{key}: {_shown(value)} is not positive, or too large")
        return value

    def flag(self, key: str, *, default: bool) -> bool:
        """True or false; a key that is null counts as left out."""
        value = self.content.get(key)
        if value is None:
            return default
        if not isinstance(value, bool):
            raise ConfigError(f"{key}: {_shown(value)} is neither true nor false")
        return value

    def text(self, key: str) -> str:
        """Text, or nothing where the key is left out."""
        value = self.content.get(key)
        return value if isinstance(value, str) else ""

    def first(self, *keys: str) -> str:
        """The first of several names of a key that the file has, or else the first."""
        return next((k for k in keys if self.content.get(k) is not None), keys[0])

    def names(self, *keys: str) -> list[str]:
        """A list of words, such as one a layer; empty where the key is left out."""
        key = self.first(*keys)
        value = self.content.get(key)
        if value is None:
            return []
        if not isinstance(value, list) or not all(isinstance(e, str) for e in value):
            raise ConfigError(f"{key}: {_shown(value)} is not a list of strings")
        return value

    def numbers(self, *keys: str) -> list[int]:
        """A list of whole numbers, or a text of them with commas between."""
        key = self.first(*keys)
        value = self.content.get(key)
        if isinstance(value, str):
            parts = [part.strip() for part in value.split(",") if part.strip()]
            value = [int(part) if part.isdecimal() else part for part in parts]
        if value is None:
            return []
        if not isinstance(value, list) or not all(type(e) is int for e in value):
            raise ConfigError(f"{key}: {_shown(value)} is not a list of integers")
        return value

    def tables(self, key: str) -> list[Mapping[str, Any]]:
        """A list of inner tables; empty where it is left out."""
        value = self.content.get(key)
        if value is None:
            return []
        if not isinstance(value, list) or not all(isinstance(e, dict) for e in value):
            raise ConfigError(f"{key}: {_shown(value)} is not a list of objects")
        return value

    def part(self, key: str) -> ConfigValues:
        """Values of an inner table; empty where it is left out."""
        value = self.content.get(key)
        return ConfigValues(value if isinstance(value, dict) else {})

    def over(self, defaults: Mapping[str, Any]) -> ConfigValues:
        """Values with defaults for keys that are left out or null."""
        given = {k: v for k, v in self.content.items() if v is not None}
        return ConfigValues({**defaults, **given})

    def changed(self, values: Mapping[str, Any]) -> ConfigValues:
        """The same with other values for some keys."""
        return ConfigValues({**self.content, **values})

    def renamed(self, names: Mapping[str, str]) -> ConfigValues:
        """The same with whole numbers under their usual keys too.

        Args:
            names: of the file, by the usual ones.
        """
        return self.changed({ours: self.integer(own) for ours, own in names.items()})

    def refuse(self, key: str, *supported: object) -> None:
        """Refuse a value that changes the network in a way that is not modelled.

        Args:
            key: of the file.
            supported: values that are fine, beside leaving it out.
        """
        value = self.content.get(key)
        if value is not None and value not in supported:
            allowed = ", ".join(json.dumps(choice) for choice in supported)
            raise ConfigError(f"{key}: {_shown(value)} is not modelled; supported: {allowed}")


def _shown(value: object) -> str:
    text = json.dumps(value)
    return text if len(text) <= 40 else f"{text[:37]}..."
