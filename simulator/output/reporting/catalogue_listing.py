"""The lists of models, devices, links and other presets that `simulate list` prints.

The order of each list, with what is current first, is also that of the menus of `explore`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass, replace
from operator import itemgetter
from pathlib import Path
from typing import Any, get_args

from typing_extensions import override

from rehearsal.models import catalogue as model_catalogue
from rehearsal.parsing.name_matching import format_choices
from rehearsal.simulator.algorithms.collectives import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.key_aliases import (
    key_and_aliases,
)
from rehearsal.simulator.output.notebook import notebook_html
from rehearsal.simulator.output.reporting.dataframes import Tabular
from rehearsal.simulator.output.reporting.text_layout import REPORT_WIDTH, wrap_cell
from rehearsal.simulator.output.table import Column, Table
from rehearsal.simulator.planning.examples import find_example_plans, find_notebooks
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.cluster import find_first_device
from rehearsal.simulator.planning.sections.network_value_types import NodeTopology, Topology
from rehearsal.simulator.planning.sections.section_registry import SECTIONS, plan_keys
from rehearsal.simulator.planning.sections.short_keys import EVERYDAY_KEYS
from rehearsal.simulator.planning.sections.synchronization_schemes import Scheme
from rehearsal.simulator.planning.sections.value_types import (
    EQUIVALENT_SETTINGS,
    UNSUPPORTED_VALUES,
)
from rehearsal.simulator.planning.text.parser import load_toml
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.simulator.profiles.kernel_rates.gemm import gemm_reference_device
from rehearsal.simulator.profiles.profile_file import profile_names
from rehearsal.simulator.version import SCHEMA_VERSION
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.price_and_carbon import describe_regions, hourly_price
from rehearsal.units import format_count, format_dollars, format_quantity

CatalogueRow = dict[str, Any]
NETWORK_KINDS = frozenset({"infiniband", "rdma", "tcp", "ici"})

_CATEGORIES = {
    "models": "model presets, for model.name",
    "devices": "GPUs and other accelerators, for cluster.device",
    "links": "interconnects, for cluster.fabric and cluster.network.link",
    "topologies": "topologies, for cluster.network.topology and cluster.node.topology",
    "schemes": "data-parallel synchronization, for synchronization.scheme",
    "profiles": "calibration profiles, for cluster.profile",
    "regions": "grid carbon intensity, for run.region",
    "libraries": "supported layouts, for training.library",
    "algorithms": "collective algorithms, for collective.algorithm",
    "examples": "example plans, for `simulate init`",
    "notebooks": "example notebooks, for `simulate init`",
    "keys": "plan keys, the everyday ones first",
}
# The columns that text and HTML show, if `rows` has more.
_SHOWN_COLUMNS = {
    "models": ("name", "parameters", "family", "layers", "tokens_per_sample"),
    "devices": ("name", "memory", "memory bandwidth", "peak", "usd_per_hour", "kernel_rates"),
    "links": ("name", "link", "bandwidth", "latency", "efficiency"),
    "topologies": ("name", "where", "hosts", "cables", "diameter", "bisection", "example"),
    "regions": ("name", "CO2 per kWh", "of"),
    "libraries": ("name", "checked_against", "zero", "parallelism"),
    "examples": ("name", "title"),
    "notebooks": ("name", "question"),
    "keys": ("name", "description"),
}
_PARALLELISM_NAMES = {"tensor": "TP", "pipeline": "PP", "context": "CP", "expert": "EP"}


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class Catalog(Tabular):
    """Result of `catalog`: a table of built-in presets.

    Fields:
        kind: what the table lists, such as `devices`.
    """

    kind: str
    _rows: list[CatalogueRow]

    @property
    @override
    def rows(self) -> list[CatalogueRow]:
        """One dictionary per entry."""
        return self._rows

    @property
    def names(self) -> list[str]:
        """The name of each entry, as a plan takes it."""
        return [row["name"] for row in self._rows]

    def text(self) -> str:
        """Return the table that `simulate list` prints."""
        *others, last = self._list_columns()
        room = REPORT_WIDTH - Table.build(others, self._rows).width - len("  ")
        wrapped = replace(last, format=lambda value: wrap_cell(last.format(value), room))
        return "\n".join(Table.build([*others, wrapped], self._rows).wrap(REPORT_WIDTH))

    def to_json(self) -> dict[str, Any]:
        """Return the table as JSON-serializable data."""
        return {"schema_version": SCHEMA_VERSION, "kind": self.kind, self.kind: self._rows}

    def __len__(self) -> int:
        """Return the number of entries."""
        return len(self._rows)

    def __iter__(self) -> Iterator[CatalogueRow]:
        """Iterate over `rows`."""
        return iter(self._rows)

    @override
    def __repr__(self) -> str:
        return self.text()

    @notebook_html
    def _repr_html_(self) -> str:
        return Table.build(self._list_columns(), self._rows).to_html()

    def _list_columns(self) -> list[Column[CatalogueRow]]:
        keys = _SHOWN_COLUMNS.get(self.kind, self._rows[0])
        return [
            _FORMATTED_COLUMNS.get(key) or Column(key, key, itemgetter(key), is_text=True)
            for key in keys
        ]


def catalog(kind: str | None = None) -> Catalog:
    """Return a table of built-in presets, as `simulate list` prints it.

    Args:
        kind: `models`, `devices`, `links`, `topologies`, `schemes`, `profiles`, `regions`,
            `libraries`, `algorithms`, `examples`, `notebooks` or `keys`. Default: a table of
            these kinds.

    Raises:
        PlanError: the kind is unknown.

    >>> catalog("devices").to_pandas().query("memory_bytes > 100e9")  # doctest: +SKIP
    """
    if kind is None:
        return Catalog("kinds", _category_rows())
    if kind not in _CATEGORIES:
        suggestion = "devices" if str(kind).lower().startswith("gpu") else None
        hint = format_choices(str(kind), tuple(_CATEGORIES), suggestion=suggestion)
        raise PlanError([PlanIssue("kind", f"unknown kind {kind!r}", hint)], "the request")
    return Catalog(kind, _ROW_BUILDERS[kind]())


def _find_training_peak(row: CatalogueRow) -> tuple[float, str]:
    """Return a device's highest FLOP/s in 16 or 32 bits, and the format that has it."""
    peaks = row["peak_flop_per_s"]
    dtypes = [dtype for dtype in ("bf16", "fp16", "fp32") if dtype in peaks] or peaks
    dtype = max(dtypes, key=peaks.get)
    return peaks[dtype], dtype


def _format_peak(peak: tuple[float, str]) -> str:
    return f"{format_quantity(peak[0], 'FLOP/s')} {peak[1]}"


def _describe_parallelism(row: CatalogueRow) -> str | None:
    features = (row["features"] or "").split(", ")
    return " ".join(name for key, name in _PARALLELISM_NAMES.items() if key in features) or None


def _describe_key(row: CatalogueRow) -> str:
    aliases = f" (also: {row['also']})" if row["also"] else ""
    return f"{row['description']}{aliases}"


_FORMATTED_COLUMNS: dict[str, Column[CatalogueRow]] = {
    "parameters": Column(None, "parameters", itemgetter("parameters"), format_count),
    "memory bandwidth": Column(None, "bandwidth", itemgetter("memory bandwidth")),
    "peak": Column(None, "peak", _find_training_peak, _format_peak),
    "usd_per_hour": Column(None, "per hour", itemgetter("usd_per_hour"), format_dollars),
    "bisection": Column(None, "bisection", itemgetter("bisection"), "{:g}".format),
    "parallelism": Column(None, "parallelism", _describe_parallelism, is_text=True),
    "description": Column(None, "description", _describe_key, is_text=True),
}


def _category_rows() -> list[CatalogueRow]:
    # Count topologies by name, since building their rows takes a second.
    num_topologies = len(get_args(Topology)) + len(get_args(NodeTopology))
    return [
        {
            "name": kind,
            "entries": num_topologies if kind == "topologies" else len(_ROW_BUILDERS[kind]()),
            "holds": description,
        }
        for kind, description in _CATEGORIES.items()
    ]


def _model_rows() -> list[CatalogueRow]:
    """List the newest transformers first, each family by size, and then the other models."""

    def sort_key(row: CatalogueRow) -> tuple[int, str, int]:
        year = model_catalogue.get_release_year(row["name"])
        return (-year, row["name"].partition("-")[0], row["parameters"]) if year else (0, "", 0)

    descriptions = map(model_catalogue.describe_model, model_catalogue.model_names())
    return sorted(map(asdict, descriptions), key=sort_key)


def _device_rows() -> list[CatalogueRow]:
    """Add what a plan assumes for each device: its kernel rates, usual network and price.

    Those with a list price come first, since they can be rented today; then the fastest.
    """

    def sort_key(row: CatalogueRow) -> tuple[bool, bool, float, float]:
        device = load_device(row["name"])
        peak, _ = _find_training_peak(row)
        return not row["usd_per_hour"], device.is_cpu, -peak, -device.memory

    rows = catalogue.describe_devices()
    for row in rows:
        device = load_device(row["name"])
        price = hourly_price(row["name"])
        row["kernel_rates"] = _describe_kernel_rates(device)
        row["network"] = device.network or None
        row["nics_per_gpu"] = float(device.adapters_per_device) if device.network else None
        row["usd_per_hour"] = price and price.value
        row["also"] = row.pop("also")  # its position in CSV
    return sorted(rows, key=sort_key)


def _describe_kernel_rates(device: Device) -> str:
    if reference := gemm_reference_device(device):
        return "measured" if reference == device.name else f"from {reference}"
    return "no microbenchmarks"


def _link_rows() -> list[CatalogueRow]:
    """List the links of NICs, then those that join accelerators; the fastest of each first."""
    fabrics = {row["fabric"] for row in catalogue.describe_devices()}

    def sort_key(row: CatalogueRow) -> tuple[bool, float, float]:
        link = catalogue.get_link(row["name"])
        return link.name in fabrics or link.kind not in NETWORK_KINDS, -link.bandwidth, link.latency

    return sorted(catalogue.describe_links(), key=sort_key)


def _library_rows() -> list[CatalogueRow]:
    """List what each library can launch; `features` are keys of `[parallelism]`."""

    def join(values: Iterable[object]) -> str | None:
        return ", ".join(map(str, values)) or None

    supports = {name: library.support for name, library in LIBRARIES.items()}
    return [
        {
            "name": name,
            "checked_against": support.version,
            "zero": join(support.zero_stages),
            "recompute": join(support.recompute_modes),
            "schedules": join(support.schedules),
            "features": join(support.features),
        }
        for name, support in sorted(supports.items())
    ]


def _algorithm_rows() -> list[CatalogueRow]:
    patterns: dict[str, list[str]] = {}
    for pattern, name in COLLECTIVE_ALGORITHMS:
        patterns.setdefault(name, []).append(pattern)
    return [{"name": name, "patterns": ", ".join(names)} for name, names in patterns.items()]


def _profile_rows() -> list[CatalogueRow]:
    """List the default profiles in the order of their devices, and then the others."""
    defaults = (row["profile"] for row in _device_rows())
    return [{"name": name} for name in dict.fromkeys([*defaults, *profile_names()])]


def _example_rows() -> list[CatalogueRow]:
    """List the examples in the order of their devices."""
    files = {path: load_toml(path)[1] for path in find_example_plans().values()}
    ranks = {
        name: rank
        for rank, row in enumerate(_device_rows())
        for name in (row["name"], *row["also"].split(", "))
    }

    def rank_example(path: Path) -> int:
        cluster = files[path]["cluster"]
        return ranks.get(cluster.get("device") or find_first_device(cluster["groups"]), len(ranks))

    paths = sorted(files, key=rank_example)
    return [{"name": path.stem, "title": files[path]["title"], "path": str(path)} for path in paths]


def _notebook_rows() -> list[CatalogueRow]:
    rows = []
    for name, path in find_notebooks().items():
        heading = json.loads(path.read_bytes())["cells"][0]["source"][0]
        question = heading.strip("# \n")
        rows.append({"name": name, "question": question, "path": str(path)})
    return rows


def _key_rows() -> list[CatalogueRow]:
    rows = []
    for key in dict.fromkeys([*EVERYDAY_KEYS, *plan_keys()]):
        table, _, name = key.rpartition(".")
        fields = (SECTIONS[table] if table else Plan).model_fields.items()
        field = next(field for own_name, field in fields if (field.alias or own_name) == name)
        others = [other.rpartition(".")[2] for other in key_and_aliases(key) if other != key]
        summary = (field.description or "").partition(". ")[0].removesuffix(".")
        rows.append({"name": key, "also": ", ".join(others), "description": summary})
    return rows


def _topology_rows() -> list[CatalogueRow]:
    from rehearsal.simulator.output.reporting.topology_listing import build_topology_rows  # noqa: PLC0415 - loads NumPy

    return build_topology_rows()


def _scheme_rows() -> list[CatalogueRow]:
    key = "synchronization.scheme"
    implemented = [{"name": name, "status": "built"} for name in get_args(Scheme)]
    under_other_keys = [
        {"name": name, "status": f"built, as {equivalent}"}
        for name, equivalent in EQUIVALENT_SETTINGS[key].items()
    ]
    planned = [{"name": name, "status": "planned"} for name in UNSUPPORTED_VALUES.get(key, ())]
    return implemented + under_other_keys + planned


_ROW_BUILDERS: dict[str, Callable[[], list[CatalogueRow]]] = {
    "models": _model_rows,
    "devices": _device_rows,
    "links": _link_rows,
    "topologies": _topology_rows,
    "schemes": _scheme_rows,
    "profiles": _profile_rows,
    "regions": describe_regions,
    "libraries": _library_rows,
    "algorithms": _algorithm_rows,
    "examples": _example_rows,
    "notebooks": _notebook_rows,
    "keys": _key_rows,
}
