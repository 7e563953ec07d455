"""Apply the settings that explained a profile's runs to other plans with the same library.

Such a setting describes the user's software, so it acts like a default of the library: a key that
the plan sets wins, and the plan does not keep the value if its profile or library changes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any

from pydantic import TypeAdapter, ValidationError

from rehearsal.parsing.toml_files import is_toml_path
from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.errors import PlanError, PlanIssue
from rehearsal.simulator.planning.current_profile import load_current_profile
from rehearsal.simulator.planning.sections.section_registry import SECTIONS
from rehearsal.simulator.profiles.calibration_record import SettingValue
from rehearsal.simulator.profiles.profile_file import UnknownProfileError

_Sections = Mapping[str, Any]

_SOFTWARE_SECTIONS = ("model", "training", "parallelism", "synchronization", "rollout")


def get_calibrated_settings(sections: _Sections) -> dict[str, Any]:
    """Return the values that a valid plan has taken from its profile, by dotted key."""
    return {
        f"{section}.{name}": value
        for section, name, value in _list_offered_settings(sections)
        if getattr(sections[section], name) == value
    }


def can_store(changes: Mapping[str, Any]) -> bool:
    """Return whether a profile can hold a change of a plan: one software key with a scalar value.

    >>> can_store({"training.grouped_gemm": "loop"}), can_store({"rollout.offload": ()})
    (True, False)
    """
    (key, value), *others = changes.items()
    section, _, name = key.partition(".")
    return not others and isinstance(value, SettingValue) and _is_valid(section, name, value)


def with_calibrated_settings(
    tables: _Sections,
    add_defaults: Callable[[_Sections], dict[str, Any]],
    check: Callable[[_Sections], list[PlanIssue]],
) -> dict[str, Any]:
    """Return the tables with their defaults, and each setting of the profile that they allow.

    Raises:
        PlanError: The profile has a setting that no plan allows.
    """
    settings = _list_offered_settings(tables)
    # The keys count as written while the defaults are added, since some defaults depend on them.
    for section, name, value in settings:
        changed = {**tables, section: tables[section].model_copy(update={name: value})}
        if not check(add_defaults(changed)):
            tables = changed
    sections = add_defaults(tables)
    for section, name, _ in settings:
        sections[section] = sections[section].model_copy()
        sections[section].model_fields_set.discard(name)
    return sections


def _list_offered_settings(sections: _Sections) -> list[tuple[str, str, Any]]:
    """Return the section, name and value of the profile's settings that the plan leaves unset."""
    path = sections["cluster"].profile
    try:
        is_file = path and is_toml_path(path)
        calibration = load_current_profile(path).calibration if is_file else None
    except UnknownProfileError:  # the plan's validation reports it
        return []
    if not calibration:
        return []
    settings = []
    for setting in calibration.settings:
        section, _, name = setting.key.partition(".")
        if not _is_valid(section, name, setting.value):
            problem = f"cannot set {format_value(setting.key)} to {format_value(setting.value)}"
            hint = "correct or delete that entry of calibration.settings in the profile"
            raise PlanError([PlanIssue("cluster.profile", problem, hint)])
        is_unset = sections[section] and name not in sections[section].model_fields_set
        if is_unset and setting.library == sections["training"].library:
            settings.append((section, name, setting.value))
    return settings


@lru_cache(maxsize=64, typed=True)
def _is_valid(section: str, name: str, value: object) -> bool:
    field = SECTIONS[section].model_fields.get(name) if section in _SOFTWARE_SECTIONS else None
    if field is None:
        return False
    field_type: Any = field.rebuild_annotation()
    try:
        return bool(TypeAdapter(field_type).validate_python(value, strict=True) == value)
    except ValidationError:
        return False
