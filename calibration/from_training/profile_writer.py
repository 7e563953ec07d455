"""Write a calibrated profile as TOML, keeping the rest of the user's profile file."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tomlkit

from rehearsal.parsing.toml_files import is_toml_path, parse_toml_cached
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.profile_selection import select_profile
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.text.toml_writer import to_toml
from rehearsal.simulator.prediction.outdated_fit import get_release
from rehearsal.simulator.profiles.calibration_record import CalibrationRecord
from rehearsal.simulator.profiles.older_formats import upgrade_profile
from rehearsal.simulator.profiles.profile_digest import compute_digest, read_profile_text
from rehearsal.simulator.profiles.profile_file import (
    MAX_FILE_SIZE,
    find_unknown_profile_keys,
    load_profile,
)
from rehearsal.simulator.profiles.profile_schema import PROFILE_FORMAT_VERSION
from rehearsal.units import Ratio, parse_quantity

_BASIS_NOTE = "parameters fitted to measured runs"
_HEADER_LINES = (
    "Written by `simulate calibrate --from-run`.",
    "Set cluster.profile to this file to use it.",
)
_INHERITED_TABLES = ("constants", "parameters", "links", "kernels")  # entry by entry
_FIT_NOTE = "# The fit is derived from the runs. Your own values belong in [parameters]."


def get_profile_name(plan: ResolvedPlan) -> str:
    """Return the name or path of a plan's profile."""
    return plan.cluster.profile or plan.built_cluster.device.profile


def format_calibrated_profile(
    plan: ResolvedPlan, calibration: CalibrationRecord | None, constants: Mapping[str, Ratio]
) -> str:
    """Format the plan's profile with what the user stated, and with runs and their fit.

    The text counts as fitted by this release, even if `calibration` has no fit.

    Raises:
        PlanError: The profile would be too large to load.
    """
    document = _open_profile(plan)
    tables = document.unwrap()
    stated = upgrade_profile(tables).get("parameters", {})
    # A file without a version may have unknown keys, which a version would turn into errors.
    if "format" in document or not find_unknown_profile_keys(get_profile_name(plan)):
        document["format"] = PROFILE_FORMAT_VERSION
    document.pop("calibration", None)
    if stated != tables.get("parameters", {}):  # otherwise the user's comments stay
        document.pop("parameters", None)
        document.update({"parameters": stated} if stated else {})
    if constants:
        document.setdefault("constants", {}).update(constants)
    text = tomlkit.dumps(document).replace(_FIT_NOTE, "").rstrip() + "\n"
    if calibration:
        text = _append_calibration(text, calibration)
    elif _inherits_runs(tables):
        text = to_toml(_merge_bases_with_runs(document.unwrap()))
    # The result may overwrite the profile that it extends, so it must remain loadable.
    if len(text.encode()) > parse_quantity(MAX_FILE_SIZE, "B"):
        problem = f"the files of the runs make the profile larger than {MAX_FILE_SIZE}"
        hint = "calibrate on fewer captured models, or start a new profile"
        raise PlanError([PlanIssue("calibration.files", problem, hint)], "the profile")
    return text


def _append_calibration(text: str, calibration: CalibrationRecord) -> str:
    """Add the `[calibration]` section, with this release and the digest of the result."""
    values = calibration.model_dump(exclude_defaults=True, exclude={"release", "digest"})
    record = {"device": calibration.device, "release": get_release(), "digest": ""} | values
    section = to_toml({"calibration": record})
    start = f"{text}\n{_FIT_NOTE}\n"
    digest = compute_digest(start + section)
    return start + section.replace('\ndigest = ""', f'\ndigest = "{digest}"', 1)


def _inherits_runs(tables: Mapping[str, Any]) -> bool:
    base = tables.get("base", "")
    return is_toml_path(base) and load_profile(base).calibration is not None


def _merge_bases_with_runs(tables: dict[str, Any]) -> dict[str, Any]:
    """Return a profile that has the stated values of its bases itself, and none of their runs."""
    while _inherits_runs(tables):
        base = dict(upgrade_profile(parse_toml_cached(read_profile_text(tables.pop("base")))))
        base.pop("calibration", None)
        links = tables.get("links", {})
        networks = [each for each in base.pop("networks", ()) if each["link"] not in links]
        merged = {name: base.get(name, {}) | tables.get(name, {}) for name in _INHERITED_TABLES}
        tables = base | tables | merged | {"networks": tables.get("networks", []) + networks}
        if "format" not in base:  # it may have unknown keys
            tables.pop("format", None)
    return tables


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
    if not is_toml_path(get_profile_name(plan)):
        return text
    document: Any = tomlkit.parse(text)
    if not is_toml_path(document.get("base", "")):
        return text
    document["base"] = str(Path(document["base"]).absolute())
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
    document["fit"] = links_document["fit"].unwrap()
    document["basis"] = f"{links_document['basis']}, and {document['basis']}"
    return tomlkit.dumps(document)


def _read_document(path: Path) -> Any:
    """Parse a profile file, preserving its comments."""
    return tomlkit.parse(read_profile_text(str(path)))
