"""What a plan may name, as rows: the catalogue of `simulate list`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import asdict
from typing import Any, get_args

from rehearsal.models import catalogue as networks
from rehearsal.simulator.output.reporting.columns import aligned
from rehearsal.simulator.planning.tables.schemes import Scheme
from rehearsal.simulator.planning.tables.value_types import ELSEWHERE, PLANNED
from rehearsal.topologies import catalogue
from rehearsal.topologies.profile_file import profile_names
from rehearsal.topologies.rates import describe_regions

Row = dict[str, Any]


def rows_of(kind: str) -> list[Row]:
    """Rows of models, devices, links, topologies, schemes, profiles or regions."""
    return _ROWS[kind]()


def table(rows: Sequence[Row], *, without: Collection[str] = ()) -> str:
    """Rows as columns of text under their headings, `without` some.

    >>> print(table([{"name": "ring", "status": "planned"}]))
    name  status
    ring  planned
    """
    if not rows:
        return "none"
    headings = [name for name in rows[0] if name not in without]
    lines = [headings, *([_cell(row[name]) for name in headings] for row in rows)]
    return "\n".join(aligned(lines, num_left=len(headings)))


def _cell(value: object) -> str:
    match value:
        case None:
            return "–"
        case float():
            return f"{value:.4g}"
        case _:
            return str(value)


def _models() -> list[Row]:
    return [asdict(networks.describe(name)) for name in networks.names()]


def _topologies() -> list[Row]:
    from rehearsal.simulator.output.reporting.topology_rows import topology_rows  # noqa: PLC0415 - loads NumPy

    return topology_rows()


def _names(literal: Any, key: str) -> list[Row]:
    built = [{"name": name, "status": "built"} for name in get_args(literal)]
    elsewhere = [
        {"name": name, "status": f"built, as {other}"} for name, other in ELSEWHERE[key].items()
    ]
    planned = [{"name": name, "status": "planned"} for name in PLANNED.get(key, ())]
    return built + elsewhere + planned


_ROWS: dict[str, Callable[[], list[Row]]] = {
    "models": _models,
    "devices": lambda: list(catalogue.describe_devices()),
    "links": lambda: list(catalogue.describe_links()),
    "topologies": _topologies,
    "schemes": lambda: _names(Scheme, "synchronization.scheme"),
    "profiles": lambda: [{"name": name} for name in profile_names()],
    "regions": describe_regions,
}
