"""Look up dotted plan keys, such as `cluster.nodes`, in nested dictionaries."""

from collections.abc import Mapping
from typing import Any


def get_by_dotted_key(tables: Any, key: str) -> Any:
    """Return the value of a dotted key, or None if it is unset."""
    for name in key.split("."):
        tables = tables.get(name) if isinstance(tables, Mapping) else None
    return tables
