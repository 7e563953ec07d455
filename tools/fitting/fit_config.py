"""Parse the fit configs in `calibration/fits`: free constants and their bounds.

Every profile constant is declared exactly once: `fitted` within bounds, `fixed` at a value, or the
`same` as another constant.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import Field

from rehearsal.calibration.data_folders import FITS_DIR
from rehearsal.calibration.score_files.parse_context import locate_issue
from rehearsal.calibration.score_files.schema import Text
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.text.parser import load_toml
from rehearsal.simulator.planning.text.suggestions import format_choices
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import parse_profile
from rehearsal.topologies.profile_schema import CONSTANT_UNITS, LINK_UNITS, OPTIONAL_CONSTANT_UNITS
from rehearsal.topologies.toml_section import Section, StringTuple
from rehearsal.topologies.units import Ratio, UnitError, parse_quantity
from rehearsal.topologies.validation_errors import InvalidKeysError, KeyIssue, validate_section
from tools.fitting.retiming import constant_unit

_SECTIONS = ("fitted", "fixed", "same")


class _FittedTable(Section):
    """An entry of `[fitted]`. Its values are quantities in the constant's unit."""

    start: Text
    low: Text
    high: Text
    why: Text = ""


class _FixedTable(Section):
    """An entry of `[fixed]`."""

    value: Text
    why: Text = ""


class _FitTables(Section):
    """The content of a fit config; see `FitConfig`."""

    profile: Text
    title: Text
    on: list[str]
    loss_scale: float
    folds: int
    algorithms: StringTuple = ()
    protocols: dict[str, str] = Field(default_factory=dict)
    fitted: dict[str, _FittedTable] = Field(default_factory=dict)
    fixed: dict[str, _FixedTable] = Field(default_factory=dict)
    same: dict[str, str] = Field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class FittedConstant:
    """A constant that the fit optimizes. Values are in the constant's unit.

    Fields:
        name: For example `host_forward` or `links.nvlink-3.hop`.
        reason: Justification of the bounds.
    """

    name: str
    initial: float
    low: float
    high: float
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class FixedConstant:
    """A constant that the fit keeps fixed, as written in the profile."""

    name: str
    text: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class FitConfig:
    """The configuration of a profile fit.

    Fields:
        score_files: Files of measured runs; only rows with `fit = true` are used.
        loss_scale: Relative error above which the loss grows linearly.
        tied: Maps a constant to the constant whose value it copies.
        algorithms: Supported collective algorithms; empty for all.
        protocols: The name of each link's first protocol.
    """

    profile_name: str
    title: str
    score_files: tuple[Path, ...]
    loss_scale: Ratio
    num_folds: int
    fitted: tuple[FittedConstant, ...]
    fixed: tuple[FixedConstant, ...]
    tied: Mapping[str, str]
    algorithms: tuple[str, ...] = ()
    protocols: Mapping[str, str] = field(default_factory=dict)

    def all_values(self, fitted: Mapping[str, Any]) -> dict[str, Any]:
        """Return the fitted, fixed and tied constants by name; values may be arrays."""
        constants: dict[str, Any] = {
            fixed.name: parse_quantity(fixed.text, constant_unit(fixed.name))
            for fixed in self.fixed
        }
        constants |= fitted
        return constants | {name: constants[source] for name, source in self.tied.items()}

    def names(self) -> list[str]:
        """Return the names of all constants in profile file order."""
        fitted = [constant.name for constant in self.fitted]
        fixed = [constant.name for constant in self.fixed]
        return list_required_constants([*fitted, *fixed, *self.tied])

    def reasons(self) -> dict[str, str]:
        """Return the justification of each constant in profile file order."""
        reason_by_name = {constant.name: f"fitted; {constant.reason}" for constant in self.fitted}
        reason_by_name |= {constant.name: constant.reason for constant in self.fixed}
        reason_by_name |= {name: f"taken to be {source}" for name, source in self.tied.items()}
        return {name: reason_by_name[name] for name in self.names()}

    def initial_profile(self) -> Profile:
        """Build a calibration profile from the initial guesses of the constants."""
        initial_values = {fitted.name: fitted.initial for fitted in self.fitted}
        formatted_constants = {
            name: f"{value!r} {constant_unit(name).removeprefix('1')}".strip()
            for name, value in self.all_values(initial_values).items()
        }
        profile_sections = {**self.to_profile_tables(formatted_constants), "basis": ""}
        return parse_profile(self.profile_name, {**profile_sections, "algorithms": self.algorithms})

    def to_profile_tables(self, formatted_constants: Mapping[str, str]) -> dict[str, Any]:
        """Group constants into the sections of a profile file, adding link protocol names."""
        sections = nest_constants(formatted_constants)
        for link, protocol in self.protocols.items():
            sections["links"][link] = {"protocol": protocol, **sections["links"][link]}
        return sections


def nest_constants(formatted_constants: Mapping[str, str]) -> dict[str, Any]:
    """Group dotted constant names into a profile file's `constants` and `links` sections."""
    links: dict[str, dict[str, str]] = {}
    constants: dict[str, str] = {}
    for name, text in formatted_constants.items():
        if name.startswith("links."):
            link, _, constant = name.removeprefix("links.").rpartition(".")
            links.setdefault(link, {})[constant] = text
        else:
            constants[name] = text
    return {"constants": constants, "links": links}


def list_fit_configs() -> tuple[str, ...]:
    """Return the names of all fit configs."""
    return tuple(sorted(path.stem for path in FITS_DIR.glob("*.toml")))


def read_fit_config(name: str, folder: Path = FITS_DIR) -> FitConfig:
    """Read a fit config by name.

    Raises:
        PlanError: The file is missing or invalid. Lists every issue.
    """
    path = folder / f"{name}.toml"
    text, content = load_toml(path)
    try:
        tables = validate_section(_FitTables, content, ignore_unknown=True)
    except InvalidKeysError as error:
        raise PlanError([locate_issue(issue, text) for issue in error.issues], str(path)) from None
    # A value can be parsed only if its name is known, which gives its unit.
    if issues := list(_find_name_issues(tables)) or list(_find_value_issues(tables)):
        raise PlanError([locate_issue(issue, text) for issue in issues], str(path))
    return FitConfig(
        profile_name=tables.profile,
        title=tables.title,
        score_files=tuple((path.parent / file).resolve() for file in tables.on),
        loss_scale=tables.loss_scale,
        num_folds=tables.folds,
        fitted=tuple(_parse_fitted(constant, entry) for constant, entry in tables.fitted.items()),
        fixed=tuple(
            FixedConstant(name=constant, text=entry.value, reason=entry.why)
            for constant, entry in tables.fixed.items()
        ),
        tied=tables.same,
        algorithms=tables.algorithms,
        protocols=tables.protocols,
    )


def _parse_fitted(name: str, entry: _FittedTable) -> FittedConstant:
    unit = constant_unit(name)
    initial = parse_quantity(entry.start, unit)
    low = parse_quantity(entry.low, unit)
    high = parse_quantity(entry.high, unit)
    return FittedConstant(name=name, initial=initial, low=low, high=high, reason=entry.why)


def _find_name_issues(tables: _FitTables) -> Iterator[KeyIssue]:
    """Yield an issue for each unknown, duplicate, undeclared or wrongly tied constant."""
    declarations = [(section, name) for section in _SECTIONS for name in getattr(tables, section)]
    declared = [name for _, name in declarations]
    required = list_required_constants(declared)
    for section, name in declarations:
        if name not in required:
            yield KeyIssue(
                (section, name), "is not a profile constant", format_choices(name, required)
            )
        elif declared.count(name) > 1:
            yield KeyIssue((section, name), "is declared twice")
    for name in required:
        if name not in declared:
            yield KeyIssue((), f"{name} is not declared", f"add it to {', '.join(_SECTIONS)}")
    for name, source in tables.same.items():
        if source not in tables.fitted and source not in tables.fixed:
            yield KeyIssue(("same", name), f"{source!r} is neither a fitted nor a fixed constant")


def _find_value_issues(tables: _FitTables) -> Iterator[KeyIssue]:
    """Yield an issue for each value that is not in its constant's unit, and for invalid bounds."""
    for section in ("fitted", "fixed"):
        for name, entry in getattr(tables, section).items():
            values = {}
            for key, text in entry.model_dump(exclude={"why"}).items():
                try:
                    values[key] = parse_quantity(text, constant_unit(name))
                except UnitError as error:
                    yield KeyIssue((section, name, key), str(error))
            has_bounds = values.keys() == {"low", "start", "high"}
            if has_bounds and not 0 < values["low"] < values["start"] < values["high"]:
                yield KeyIssue((section, name), "needs 0 < low < start < high")


def list_required_constants(declared: Iterable[str]) -> list[str]:
    """Return all constants of a profile with the links that `declared` mentions.

    Optional constants are included only if they are declared.
    """
    declared_names = set(declared)
    device_constants = [
        name
        for name in CONSTANT_UNITS
        if name not in OPTIONAL_CONSTANT_UNITS or name in declared_names
    ]
    link_keys = (name.removeprefix("links.") for name in declared_names if "." in name)
    links = sorted({name.rpartition(".")[0] for name in link_keys})
    link_constants = [f"links.{link}.{constant}" for link in links for constant in LINK_UNITS]
    return [*device_constants, *link_constants]
