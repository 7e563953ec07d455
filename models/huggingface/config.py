"""Typed access to a `config.json`, with errors that name the key."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from rehearsal.parsing.integer_parsing import coerce_integer, explain_json_error

MAX_DIMENSION = 1_073_741_824
"""Upper limit for any dimension, equal to the limit of the corresponding plan keys."""


class ConfigError(ValueError):
    """An invalid or unsupported `config.json`. The message names the key."""


@dataclass(frozen=True, slots=True)
class HfConfig:
    """The contents of a `config.json`. A null value counts as missing."""

    content: Mapping[str, Any]

    @classmethod
    def parse(cls, text: str) -> HfConfig:
        """Parse the text of a config file."""
        try:
            content = json.loads(text)
        except RecursionError:
            raise ConfigError("is nested too deeply") from None
        except ValueError as error:
            raise ConfigError(f"is not JSON: {explain_json_error(error, text)}") from None
        if not isinstance(content, dict):
            raise ConfigError("is not a JSON object of keys and values")
        return cls(content)

    def get_int(
        self,
        key: str,
        default: int | None = None,
        *,
        minimum: int = 1,
        maximum: int = MAX_DIMENSION,
    ) -> int:
        """Return an integer within bounds. Without a `default`, the key is required."""
        value = coerce_integer(self.content.get(key))
        if value is None:
            if default is None:
                raise ConfigError(f"{key}: is missing")
            return default
        if isinstance(value, bool) or not isinstance(value, int):
            raise ConfigError(f"{key}: {_format_value(value)} is not an integer")
        if value < minimum:
            raise ConfigError(f"{key}: {_format_value(value)} is below {minimum}")
        if value > maximum:
            raise ConfigError(f"{key}: {_format_value(value)} is above {maximum}")
        return value

    def get_number(self, key: str) -> float:
        """Return the config value at `key`, which must be present and a positive number."""
        value = self.content.get(key)
        if value is None:
            raise ConfigError(f"{key}: is missing")
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise ConfigError(f"{key}: {_format_value(value)} is not a number")
        if not 0 < value <= MAX_DIMENSION:
            raise ConfigError(f"{key}: {_format_value(value)} is not positive, or too large")
        return value

    def get_bool(self, key: str, *, default: bool) -> bool:
        """Return a boolean, or `default` if the key is missing."""
        value = self.content.get(key)
        if value is None:
            return default
        if not isinstance(value, bool):
            raise ConfigError(f"{key}: {_format_value(value)} is neither true nor false")
        return value

    def get_str(self, key: str) -> str:
        """Return a string, which is empty if the key is missing."""
        value = self.content.get(key)
        return value if isinstance(value, str) else ""

    def resolve_key(self, *keys: str) -> str:
        """Return the first of the alternative `keys` that the config sets, or else `keys[0]`."""
        return next((k for k in keys if self.content.get(k) is not None), keys[0])

    def get_str_list(self, *keys: str) -> list[str]:
        """Return the list of strings at the first of `keys` that is set, or an empty list."""
        key = self.resolve_key(*keys)
        value = self.content.get(key)
        if value is None:
            return []
        if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
            raise ConfigError(f"{key}: {_format_value(value)} is not a list of strings")
        return value

    def get_int_list(self, *keys: str) -> list[int]:
        """Return the integers at the first of `keys` set, from a list or comma-separated text."""
        key = self.resolve_key(*keys)
        value = self.content.get(key)
        if isinstance(value, str):
            items = [item.strip() for item in value.split(",") if item.strip()]
            value = [int(item) if item.isdecimal() else item for item in items]
        if value is None:
            return []
        # `type(...) is int` rejects booleans, which `isinstance` would accept.
        if not isinstance(value, list) or not all(type(item) is int for item in value):
            raise ConfigError(f"{key}: {_format_value(value)} is not a list of integers")
        return value

    def get_dict_list(self, key: str) -> list[Mapping[str, Any]]:
        """Return the list of JSON objects at `key`, or an empty list if the key is missing."""
        value = self.content.get(key)
        if value is None:
            return []
        if not isinstance(value, list) or not all(isinstance(item, dict) for item in value):
            raise ConfigError(f"{key}: {_format_value(value)} is not a list of objects")
        return value

    def get_subconfig(self, key: str) -> HfConfig:
        """Return a nested config, which is empty if the key is missing."""
        value = self.content.get(key)
        return HfConfig(value if isinstance(value, dict) else {})

    def with_defaults(self, defaults: Mapping[str, Any]) -> HfConfig:
        """Return the config with `defaults` for missing keys."""
        explicit = {k: v for k, v in self.content.items() if v is not None}
        return HfConfig({**defaults, **explicit})

    def with_values(self, values: Mapping[str, Any]) -> HfConfig:
        """Return the config with some keys overridden."""
        return HfConfig({**self.content, **values})

    def without_keys(self, *keys: str) -> HfConfig:
        """Return the config with some keys removed."""
        return HfConfig({key: value for key, value in self.content.items() if key not in keys})

    def with_aliases(self, key_by_alias: Mapping[str, str]) -> HfConfig:
        """Return the config with integers copied from model-specific to standard key names."""
        return self.with_values({alias: self.get_int(key) for alias, key in key_by_alias.items()})

    def check_supported(self, key: str, *supported: object) -> None:
        """Raise `ConfigError` if `key` is set to a value outside `supported`."""
        value = self.content.get(key)
        if value is not None and value not in supported:
            allowed = ", ".join(json.dumps(choice) for choice in supported)
            raise ConfigError(
                f"{key}: {_format_value(value)} is not modelled; supported: {allowed}"
            )


def _format_value(value: object) -> str:
    text = json.dumps(value)
    return text if len(text) <= 40 else f"{text[:37]}..."
