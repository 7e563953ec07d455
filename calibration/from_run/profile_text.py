"""The calibrated profile as a file: a copy of the plans' own, with the fit added."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import tomlkit

from rehearsal.calibration.from_run.posterior import Posterior
from rehearsal.simulator.planning.link_profiles import profile_of
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.text.dumping import Matrix, to_toml
from rehearsal.topologies.layers import parameters
from rehearsal.topologies.profile_file import LARGEST, is_file_name
from rehearsal.topologies.profile_keys import FORMAT
from rehearsal.topologies.text_files import decoded, read_bytes
from rehearsal.topologies.units import Ratio, format_quantity

_BASIS = "parameters fitted to measured runs"
_HEADING = (
    "Written by `simulate calibrate --from-run`.",
    "Set cluster.profile to this file to use it.",
)


def profile_name(plan: Plan) -> str:
    """Name or path of the profile that prices a plan."""
    return plan.cluster.profile or plan.build_cluster().device.profile


def profile_text(plan: Plan, found: Posterior, allocator_share: Ratio | None) -> str:
    """Text of the profile; all else that the plan's own file states is kept."""
    name = profile_name(plan)
    document: Any
    if is_file_name(name):
        document = read_document(Path(name))
        bases = profile_of(plan, plan.build_cluster().device).bases
        if bases and not is_file_name(document["base"]):
            document["base"] = bases[-1]  # links may come from a log of another GPU
        if _BASIS not in document["basis"]:
            document["basis"] += f", and {_BASIS}"
    else:
        tables = {"format": FORMAT, "basis": _BASIS, "base": name}
        document = tomlkit.parse(to_toml(tables, _HEADING))
    for table in ("parameters", "calibration"):
        document.pop(table, None)
    if allocator_share is not None:
        document.setdefault("constants", {})["allocator_share"] = allocator_share
    record = found.runs.model_dump(exclude_defaults=True)
    record["covariance"] = Matrix(found.runs.covariance, ".4f")
    values = {
        name: value if parameters()[name].unit == "1" else format_quantity(value, "s", 4)
        for name, value in {**found.runs.start, **found.values}.items()
    }
    added = {"parameters": values, "calibration": record}
    return f"{tomlkit.dumps(document).rstrip()}\n{to_toml(added)}"


def with_links(profile: Path, links: Path) -> str:
    """Text of a profile with the links of another in place of its own."""
    document, fitted = read_document(profile), read_document(links)
    document.setdefault("links", {}).update(fitted["links"].unwrap())
    document["fit"] = fitted["fit"].unwrap()
    document["basis"] = f"{fitted['basis']}, and {document['basis']}"
    return tomlkit.dumps(document)


def read_document(path: Path) -> Any:
    """A profile file, with its comments."""
    return tomlkit.parse(decoded(read_bytes(path, LARGEST)))
