"""Accept unambiguous alternative spellings of plan values.

These are integers as pandas and spreadsheets write them, names in capitals, and exact synonyms from
other libraries. An ambiguous value is left unchanged and rejected.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import TYPE_CHECKING, Any

from rehearsal.models import catalogue as networks
from rehearsal.models.integer_parsing import coerce_integer
from rehearsal.simulator.planning.text.suggestions import join_key
from rehearsal.simulator.planning.text.synonyms import value_for_synonym
from rehearsal.simulator.planning.text.validation_messages import allowed_values
from rehearsal.topologies.names import match_name

if TYPE_CHECKING:
    from pydantic import ValidationError

_KEYS_WITH_EXACT_SYNONYMS = frozenset({"precision", "gradient_precision", "optimizer"})


def normalize_values(
    table: str, values: Mapping[str, Any], error: ValidationError
) -> dict[str, Any]:
    """Return a table's values with the spelling errors in `error` corrected."""
    normalized = deepcopy(dict(values))
    for detail in error.errors(include_url=False, include_context=False):
        value, location = detail["input"], detail["loc"]
        if detail["type"] == "int_type":
            _set_nested(normalized, location, coerce_integer(value))
        elif detail["type"] == "literal_error" and isinstance(value, str):
            key = join_key(*table.split("."), *location)
            _set_nested(normalized, location, _normalize_choice(key, value))
    return normalized


def strip_control_characters(text: str) -> str:
    r"""Remove the characters that would control a terminal or break a plot.

    >>> strip_control_characters("a\x1b[31m b")
    'a[31m b'
    """
    return "".join(char for char in text if char.isprintable() or char in "\n\t")


def normalize_model_name(name: str) -> str:
    """Return the catalogue's spelling of a model name, or the name unchanged."""
    if networks.is_published(name):
        return name
    return match_name(name, networks.model_names()) or name


def _normalize_choice(key: str, value: str) -> str:
    """Return the allowed value that `value` stands for, or `value` unchanged."""
    allowed, name = allowed_values(key), key.rpartition(".")[2]
    if (match := match_name(value, allowed)) is not None:
        return match
    synonym = value_for_synonym(name, value) if name in _KEYS_WITH_EXACT_SYNONYMS else None
    return synonym if synonym in allowed else value


def _set_nested(values: Any, location: Sequence[int | str], value: object) -> None:
    """Replace a value in nested tables and arrays."""
    *parents, last = location
    for part in parents:
        values = values[part]
    if isinstance(values, tuple):
        return  # tuples come from Python callers and are not normalized
    values[last] = value
