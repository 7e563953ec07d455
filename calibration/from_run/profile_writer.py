"""Format the calibrated profile: a copy of the plans' profile plus the fit."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import tomlkit

from rehearsal.calibration.from_run.posterior import Posterior
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.profile_selection import select_profile
from rehearsal.simulator.planning.text.toml_writer import TomlMatrix, to_toml
from rehearsal.topologies.layers import layer_parameters
from rehearsal.topologies.profile_file import MAX_FILE_SIZE, is_file_name
from rehearsal.topologies.profile_schema import PROFILE_FORMAT_VERSION
from rehearsal.topologies.text_files import decode_text, read_bytes
from rehearsal.topologies.units import Ratio, format_quantity

_BASIS = "parameters fitted to measured runs"
_HEADING = (
    "Written by `simulate calibrate --from-run`.",
    "Set cluster.profile to this file to use it.",
)


def get_profile_name(plan: Plan) -> str:
    """Return the name or path of a plan's profile."""
    return plan.cluster.profile or plan.build_cluster().device.profile


def format_calibrated_profile(
    plan: Plan, posterior: Posterior, allocator_share: Ratio | None
) -> str:
    """Format the profile as TOML, preserving the rest of the plan's profile file."""
    name = get_profile_name(plan)
    document: Any
    if is_file_name(name):
        document = read_document(Path(name))
        bases = select_profile(plan, plan.build_cluster().device).bases
        if bases and not is_file_name(document["base"]):
            document["base"] = bases[-1]  # links may come from a log of another GPU
        if _BASIS not in document["basis"]:
            document["basis"] += f", and {_BASIS}"
    else:
        tables = {"format": PROFILE_FORMAT_VERSION, "basis": _BASIS, "base": name}
        document = tomlkit.parse(to_toml(tables, _HEADING))
    for table in ("parameters", "calibration"):
        document.pop(table, None)
    if allocator_share is not None:
        document.setdefault("constants", {})["allocator_share"] = allocator_share
    record = posterior.runs.model_dump(exclude_defaults=True)
    record["covariance"] = TomlMatrix(posterior.runs.covariance, ".4f")
    values = {
        name: value if layer_parameters()[name].unit == "1" else format_quantity(value, "s", 4)
        for name, value in {**posterior.runs.start, **posterior.values}.items()
    }
    new_tables = {"parameters": values, "calibration": record}
    return f"{tomlkit.dumps(document).rstrip()}\n{to_toml(new_tables)}"


def merge_links(profile: Path, links: Path) -> str:
    """Return the text of `profile` with the links of the profile `links`."""
    document, links_document = read_document(profile), read_document(links)
    document.setdefault("links", {}).update(links_document["links"].unwrap())
    document["fit"] = links_document["fit"].unwrap()
    document["basis"] = f"{links_document['basis']}, and {document['basis']}"
    return tomlkit.dumps(document)


def read_document(path: Path) -> Any:
    """Parse a profile file, preserving its comments."""
    return tomlkit.parse(decode_text(read_bytes(path, MAX_FILE_SIZE)))
