"""Write a calibrated profile as TOML, keeping the rest of the user's profile file."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from pathlib import Path
from typing import Any

import tomlkit

from rehearsal.parsing.text_files import decode_text, read_bytes
from rehearsal.parsing.toml_files import is_toml_path
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.profile_selection import select_profile
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.text.toml_writer import TomlMatrix, to_toml
from rehearsal.simulator.prediction.outdated_fit import get_release
from rehearsal.simulator.profiles.calibration_record import CalibrationRecord
from rehearsal.simulator.profiles.profile_file import MAX_FILE_SIZE, find_unknown_profile_keys
from rehearsal.simulator.profiles.profile_schema import (
    PROFILE_FORMAT_VERSION,
)
from rehearsal.simulator.profiles.slowdowns import ParameterValues, slowdown_parameters
from rehearsal.units import Ratio, format_quantity, parse_quantity

_BASIS_NOTE = "parameters fitted to measured runs"
_HEADER_LINES = (
    "Written by `simulate calibrate --from-run`.",
    "Set cluster.profile to this file to use it.",
)


def get_profile_name(plan: ResolvedPlan) -> str:
    """Return the name or path of a plan's profile."""
    return plan.cluster.profile or plan.built_cluster.device.profile


def format_calibrated_profile(
    plan: ResolvedPlan,
    values: ParameterValues,
    calibration: CalibrationRecord,
    constants: Mapping[str, Ratio],
) -> str:
    """Format the plan's profile with fitted parameters, constants and the runs behind them.

    Raises:
        PlanError: The profile would be too large to load.
    """
    profile = select_profile(plan.source, plan.built_cluster.device)
    document = _open_profile(plan)
    # A file without a version may have unknown keys, which a version would turn into errors.
    if "format" in document or not find_unknown_profile_keys(get_profile_name(plan)):
        document["format"] = PROFILE_FORMAT_VERSION
    for section in ("parameters", "calibration"):
        document.pop(section, None)
    if profile.tcp_collective_rate < inf:  # an older format may only have implied it
        rate = format_quantity(profile.tcp_collective_rate, "B/s", 4)
        document.setdefault("constants", {})["tcp_collective_rate"] = rate
    if constants:
        document.setdefault("constants", {}).update(constants)
    record = calibration.model_dump(exclude_defaults=True, exclude={"files"}) | {
        "release": get_release()
    }
    record["covariance"] = TomlMatrix(calibration.covariance, ".4f")
    parameters = {
        name: value if slowdown_parameters()[name].unit == "1" else format_quantity(value, "s", 4)
        for name, value in {**calibration.start, **values}.items()
    }
    if calibration.files:  # last, as nobody reads them
        record["files"] = calibration.files
    new_sections = to_toml({"parameters": parameters, "calibration": record})
    text = f"{tomlkit.dumps(document).rstrip()}\n\n{new_sections}"
    # The result may overwrite the profile that it extends, so it must remain loadable.
    if len(text.encode()) > parse_quantity(MAX_FILE_SIZE, "B"):
        problem = f"the files of the runs make the profile larger than {MAX_FILE_SIZE}"
        hint = "calibrate on fewer captured models, or start a new profile"
        raise PlanError([PlanIssue("calibration.files", problem, hint)], "the profile")
    return text


def format_profile_with_constants(plan: ResolvedPlan, constants: Mapping[str, Ratio]) -> str:
    """Format the plan's profile with other constants. Its parameters and runs stay.

    So does its format version, which says how they are read.
    """
    document = _open_profile(plan)
    document.setdefault("constants", {}).update(constants)
    return tomlkit.dumps(document)


def _open_profile(plan: ResolvedPlan) -> Any:
    """Return the plan's profile file, or a new one on a built-in base."""
    name = get_profile_name(plan)
    profile = select_profile(plan.source, plan.built_cluster.device)
    if not is_toml_path(name):
        header = {"format": PROFILE_FORMAT_VERSION, "basis": _BASIS_NOTE}
        return tomlkit.parse(to_toml(header | {"base": name}, _HEADER_LINES))
    document = _read_document(Path(name))
    if profile.bases and not is_toml_path(document["base"]):
        document["base"] = profile.bases[-1]  # links may come from a log of another GPU
    if _BASIS_NOTE not in document["basis"]:
        document["basis"] += f", and {_BASIS_NOTE}"
    return document


def make_base_absolute(text: str, plan: ResolvedPlan) -> str:
    """Return a profile derived from the plan's, such that it finds its base from any folder."""
    document: Any = tomlkit.parse(text)
    if not is_toml_path(document.get("base", "")):
        return text
    document["base"] = str(Path(get_profile_name(plan)).absolute().parent / document["base"])
    return tomlkit.dumps(document)


def merge_links(profile: Path, links: Path) -> str:
    """Return the TOML of the profile file `profile`, with link constants from `links`."""
    document = _read_document(profile)
    links_document = _read_document(links)
    document.setdefault("links", {}).update(links_document["links"].unwrap())
    if "networks" in links_document:
        earlier = document.unwrap().get("networks", [])
        kept = [network for network in earlier if network["link"] not in links_document["links"]]
        document["networks"] = [*links_document["networks"].unwrap(), *kept]
        if "format" in document:  # a measured network replaces the limit that old formats imply
            document["format"] = PROFILE_FORMAT_VERSION
    document["fit"] = links_document["fit"].unwrap()
    document["basis"] = f"{links_document['basis']}, and {document['basis']}"
    return tomlkit.dumps(document)


def _read_document(path: Path) -> Any:
    """Parse a profile file, preserving its comments."""
    return tomlkit.parse(decode_text(read_bytes(path, MAX_FILE_SIZE)))
