"""Recognize and parse the TOML files that a plan names, such as a profile or a data sheet."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from rehearsal.parsing.long_numbers import find_long_number


@lru_cache(maxsize=8)
def parse_toml_cached(text: str) -> Mapping[str, Any]:
    """Parse TOML text. A plan reads the same file many times, so this is cached."""
    if number := find_long_number(text, has_comments=True):
        raise ValueError(number.format())
    return tomllib.loads(text)


def is_toml_path(name: str) -> bool:
    """Return whether a profile or device name is the path of a file."""
    return name.lower().endswith(".toml")
