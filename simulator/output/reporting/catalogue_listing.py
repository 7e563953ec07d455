"""The lists of models, devices, links and other presets that `simulate list` prints."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import asdict
from typing import Any, get_args

from rehearsal.models import catalogue as model_catalogue
from rehearsal.simulator.output.reporting.table_formatting import align_columns
from rehearsal.simulator.planning.tables.synchronization_schemes import Scheme
from rehearsal.simulator.planning.tables.value_types import EQUIVALENT_SETTINGS, UNSUPPORTED_VALUES
from rehearsal.topologies import catalogue
from rehearsal.topologies.price_and_carbon import describe_regions
from rehearsal.topologies.profile_file import profile_names

CatalogueRow = dict[str, Any]


def get_catalogue_rows(kind: str) -> list[CatalogueRow]:
    """Return one dictionary per catalogue entry of a kind, such as `models` or `devices`."""
    return _ROW_BUILDERS[kind]()


def format_catalogue(rows: Sequence[CatalogueRow], *, omit: Collection[str] = ()) -> str:
    """Format catalogue entries as a text table, leaving out the columns in `omit`.

    >>> print(format_catalogue([{"name": "ring", "status": "planned"}]))
    name  status
    ring  planned
    """
    if not rows:
        return "none"
    headings = [name for name in rows[0] if name not in omit]
    lines = [headings, *([_format_cell(row[name]) for name in headings] for row in rows)]
    return "\n".join(align_columns(lines, num_left=len(headings)))


def _format_cell(value: object) -> str:
    match value:
        case None:
            return "–"
        case float():
            return f"{value:.4g}"
        case _:
            return str(value)


def _model_rows() -> list[CatalogueRow]:
    return [asdict(model_catalogue.describe_model(name)) for name in model_catalogue.model_names()]


def _topology_rows() -> list[CatalogueRow]:
    from rehearsal.simulator.output.reporting.topology_listing import build_topology_rows  # noqa: PLC0415 - loads NumPy

    return build_topology_rows()


def _support_status_rows(literal_type: Any, key: str) -> list[CatalogueRow]:
    implemented = [{"name": name, "status": "built"} for name in get_args(literal_type)]
    under_other_keys = [
        {"name": name, "status": f"built, as {equivalent}"}
        for name, equivalent in EQUIVALENT_SETTINGS[key].items()
    ]
    planned = [{"name": name, "status": "planned"} for name in UNSUPPORTED_VALUES.get(key, ())]
    return implemented + under_other_keys + planned


_ROW_BUILDERS: dict[str, Callable[[], list[CatalogueRow]]] = {
    "models": _model_rows,
    "devices": lambda: list(catalogue.describe_devices()),
    "links": lambda: list(catalogue.describe_links()),
    "topologies": _topology_rows,
    "schemes": lambda: _support_status_rows(Scheme, "synchronization.scheme"),
    "profiles": lambda: [{"name": name} for name in profile_names()],
    "regions": describe_regions,
}
