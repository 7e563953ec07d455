"""Look up dotted plan keys, such as `cluster.nodes`, in nested dictionaries."""

from collections.abc import Mapping
from typing import Any

from rehearsal.simulator.planning.sections.short_keys import parse_indexed_key


def get_by_dotted_key(tables: Any, key: str) -> Any:
    """Return the value of a dotted key, or None if it is unset."""
    if "[" in key and (indexed := parse_indexed_key(key)):
        array = get_by_dotted_key(tables, indexed.array)
        if not isinstance(array, list | tuple) or not 0 <= indexed.position < len(array):
            return None
        table = array[indexed.position]
        return get_by_dotted_key(table, indexed.name) if indexed.name else table
    for name in key.split("."):
        tables = tables.get(name) if isinstance(tables, Mapping) else None
    return tables
