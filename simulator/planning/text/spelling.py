"""Values of a plan that are spelled in another way, and can only mean one thing.

Whole numbers as pandas and spreadsheets write them, names in capitals, and a few that
others use for the very same. What could mean two things stays as it is, and is refused.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import TYPE_CHECKING, Any

from rehearsal.models import catalogue as networks
from rehearsal.models.whole_numbers import whole
from rehearsal.simulator.planning.text.hints import joined
from rehearsal.simulator.planning.text.synonyms import value_of
from rehearsal.simulator.planning.text.validation_messages import allowed_at
from rehearsal.topologies.names import meant

if TYPE_CHECKING:
    from pydantic import ValidationError

_THE_SAME = frozenset({"precision", "gradient_precision", "optimizer"})


def respelled(table: str, values: Mapping[str, Any], error: ValidationError) -> dict[str, Any]:
    """Values of a table, as we spell them wherever an error is one of spelling.

    Args:
        table: dotted name.
        values: as given.
        error: what the validator said of them.
    """
    changed = deepcopy(dict(values))
    for detail in error.errors(include_url=False, include_context=False):
        value, place = detail["input"], detail["loc"]
        if detail["type"] == "int_type":
            _put(changed, place, whole(value))
        elif detail["type"] == "literal_error" and isinstance(value, str):
            key = joined(*table.split("."), *place)
            _put(changed, place, _name(key, value))
    return changed


def printable(text: str) -> str:
    r"""Text of a title without signs that would steer a terminal or break a picture.

    >>> printable("a\x1b[31m b")
    'a[31m b'
    """
    return "".join(sign for sign in text if sign.isprintable() or sign in "\n\t")


def model_name(name: str) -> str:
    """Name of a published network, as the catalogue spells it; or the name itself."""
    if networks.is_published(name):
        return name
    return meant(name, networks.names()) or name


def _name(key: str, value: str) -> str:
    """One of the names that a key takes, or the value itself."""
    allowed, last = allowed_at(key), key.rpartition(".")[2]
    if (near := meant(value, allowed)) is not None:
        return near
    same = value_of(last, value) if last in _THE_SAME else None
    return same if same in allowed else value


def _put(values: Any, place: Sequence[int | str], value: object) -> None:
    """Replace a value in nested tables and arrays."""
    *outer, last = place
    for part in outer:
        values = values[part]
    if isinstance(values, tuple):
        return  # from Python, where numbers are numbers
    values[last] = value
