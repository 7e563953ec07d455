"""Parse the fit configs in `calibration/fits`: free constants and their bounds.

Every profile constant is declared exactly once: `fitted` within bounds, `fixed` at a value, or the
`same` as another constant.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rehearsal.calibration.fitting.retiming import constant_unit
from rehearsal.calibration.score_files.parse_context import IssueCollector
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.text.parser import load_toml
from rehearsal.simulator.planning.text.suggestions import format_choices
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import parse_profile
from rehearsal.topologies.profile_schema import CONSTANT_UNITS, LINK_UNITS, OPTIONAL_CONSTANT_UNITS
from rehearsal.topologies.units import Ratio, UnitError, parse_quantity

FITS_DIR = Path(__file__).parents[1] / "fits"
_SECTIONS = ("fitted", "fixed", "same")
_REQUIRED_KEYS = ("profile", "title", "on", "loss_scale", "folds")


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
    parser = _FitConfigParser(content, IssueCollector(text))
    parser.check_names()
    if not parser.collector.issues:
        parser.check_values()
    if parser.collector.issues:
        raise PlanError(parser.collector.issues, str(path))
    return parser.build_config(path.parent)


@dataclass(slots=True)
class _FitConfigParser:
    """Parses one fit config and collects its issues."""

    content: Mapping[str, Any]
    collector: IssueCollector

    def constants(self, section: str) -> dict[str, Any]:
        """Return the constants in the `fitted`, `fixed` or `same` section."""
        declared: dict[str, Any] = self.content.get(section, {})
        return declared

    def check_names(self) -> None:
        """Report unknown, duplicate and undeclared constants."""
        declarations = [
            (section, name) for section in _SECTIONS for name in self.constants(section)
        ]
        declared = [name for _, name in declarations]
        required = list_required_constants(declared)
        for section, name in declarations:
            if name not in required:
                hint = format_choices(name, required)
                self.collector.add((section, name), "is not a profile constant", hint)
            elif declared.count(name) > 1:
                self.collector.add((section, name), "is declared twice")
        for name in required:
            if name not in declared:
                hint = f"add it to {', '.join(_SECTIONS)}"
                self.collector.add((), f"{name} is not declared", hint)
        for key in _REQUIRED_KEYS:
            if key not in self.content:
                self.collector.add((key,), "is missing")
        self.check_tied_constants()

    def check_tied_constants(self) -> None:
        """Report constants tied to one that is neither fitted nor fixed."""
        valid_sources = {*self.constants("fitted"), *self.constants("fixed")}
        for name, source in self.constants("same").items():
            if source not in valid_sources:
                self.collector.add(
                    ("same", name), f"{source!r} is neither a fitted nor a fixed constant"
                )

    def check_values(self) -> None:
        """Report invalid bounds and values."""
        for name in self.constants("fitted"):
            low, start, high = (
                self.parse_value("fitted", name, key) for key in ("low", "start", "high")
            )
            if not 0 < low < start < high:
                self.collector.add(("fitted", name), "needs 0 < low < start < high")
        for name in self.constants("fixed"):
            self.parse_value("fixed", name, "value")

    def parse_value(self, section: str, name: str, key: str) -> float:
        """Parse a value in its constant's unit, or record an issue and return 1."""
        try:
            return parse_quantity(str(self.constants(section)[name][key]), constant_unit(name))
        except KeyError:
            self.collector.add((section, name, key), "is missing")
        except UnitError as error:
            self.collector.add((section, name, key), str(error))
        return 1.0

    def build_config(self, folder: Path) -> FitConfig:
        """Build the config, resolving its paths relative to `folder`."""
        content = self.content
        return FitConfig(
            profile_name=str(content["profile"]),
            title=str(content["title"]),
            score_files=tuple((folder / file).resolve() for file in content["on"]),
            loss_scale=float(content["loss_scale"]),
            num_folds=int(content["folds"]),
            fitted=tuple(
                FittedConstant(
                    name=name,
                    initial=self.parse_value("fitted", name, "start"),
                    low=self.parse_value("fitted", name, "low"),
                    high=self.parse_value("fitted", name, "high"),
                    reason=str(entry.get("why", "")),
                )
                for name, entry in self.constants("fitted").items()
            ),
            fixed=tuple(
                FixedConstant(name=name, text=str(entry["value"]), reason=str(entry.get("why", "")))
                for name, entry in self.constants("fixed").items()
            ),
            tied=self.constants("same"),
            algorithms=tuple(content.get("algorithms", ())),
            protocols=content.get("protocols", {}),
        )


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
