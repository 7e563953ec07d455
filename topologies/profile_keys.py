"""The keys of a profile file; `profile` declares its constants, with their units.

A file that says `format = 1` may have no other keys. Older ones name no format; their
unknown keys are ignored, and reports note them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import MISSING, fields
from typing import Annotated, Any, get_type_hints

from pydantic import Field, TypeAdapter, ValidationError, create_model, field_validator

from rehearsal.topologies.calibrated_runs import CalibratedRuns
from rehearsal.topologies.device_table import DeviceTable
from rehearsal.topologies.kernels import KernelTable, Point
from rehearsal.topologies.key_faults import choices, explained
from rehearsal.topologies.layers import AttentionKernel, parameters
from rehearsal.topologies.profile import HostFit, LinkFit, Profile
from rehearsal.topologies.section import Quantity, Refusal, Section, Texts

FORMAT = 1
"""Format of the profiles that are written, and the latest that is read."""


def _units(record: type, *, required: bool) -> dict[str, str]:
    """Units of a dataclass's quantities: of those without a default, or with one."""
    hints = get_type_hints(record, include_extras=True)
    return {
        field.name: hints[field.name].__metadata__[0]
        for field in fields(record)
        if hasattr(hints[field.name], "__metadata__") and (field.default is MISSING) == required
    }


OPTIONAL = _units(Profile, required=False)
"""Unit of every constant that a profile may leave out."""

UNITS = _units(Profile, required=True) | OPTIONAL
"""Unit of every constant in a profile file."""

LINK_UNITS = _units(LinkFit, required=True)
"""Unit of every constant that all links have."""

LINK_OPTIONS = _units(LinkFit, required=False)
"""Unit of every constant that only some links have."""


def _constant(unit: str) -> Quantity:
    return Quantity(unit, is_positive=False, takes_numbers=True)


def _keys(units: Mapping[str, str], default: Any = ...) -> dict[str, Any]:
    """Constants as `create_model` takes fields; required unless given a default."""
    return {name: (Annotated[float, _constant(unit)], default) for name, unit in units.items()}


# None is required here: a profile with a base has the others from that.
_Constants: Any = create_model("Constants", __base__=Section, **_keys(UNITS, None))
_Host: Any = create_model(
    "Host", __base__=Section, **_keys(_units(HostFit, required=True)), source=(Any, "")
)
_Link: Any = create_model(
    "Link",
    __base__=Section,
    **_keys(LINK_UNITS),
    **_keys(LINK_OPTIONS, None),
    algorithms=(Texts, ()),
    protocol=(str, ""),
)
_Number = Annotated[float, Field(strict=False)]  # in quotes or not, as constants are


class ErrorTable(Section):
    """`[error]`: see `StepErrors`."""

    families: Texts
    low: _Number
    high: _Number
    source: Any = ""


class SoftwareTable(Section):
    """`[software]`: see `Software`."""

    attention_kernel: AttentionKernel | None = None
    is_older: bool = False


class KernelsTable(Section):
    """`[kernels.FORMAT]`: a point is its dimensions, then FLOP, bytes and seconds."""

    start: Annotated[float, _constant("s")]
    rate: Annotated[float, _constant("FLOP/s")]
    bandwidth: Annotated[float, _constant("B/s")]
    spread: Any = None
    columns: Any = None
    points: dict[str, list[Annotated[list[_Number], Field(min_length=3)]]]

    def kernels(self) -> KernelTable:
        """The measured kernels."""
        points = {
            function: tuple(Point(tuple(row[:-3]), *row[-3:]) for row in rows)
            for function, rows in self.points.items()
        }
        return KernelTable(self.start, self.rate, self.bandwidth, points)


def _parameter(name: str, given: Any) -> float:
    """A value of `[parameters]` in SI units."""
    known = parameters()
    if name not in known:
        raise Refusal(f"unknown parameter '{name}'", choices(name, known))
    quantity = Quantity(known[name].unit, is_positive=known[name].off > 0, takes_numbers=True)
    try:
        return TypeAdapter[float](Annotated[float, quantity]).validate_python(given)
    except ValidationError as error:
        problem, remedy = explained(error.errors()[0])
        raise Refusal(f"'{name}' {problem}", remedy) from None


class ProfileKeys(Section):
    """A whole profile file; keys of type `Any` only record how it came about."""

    format: int = FORMAT
    title: Any = ""
    basis: str = Field(examples=['"how the constants were obtained"'])
    base: str = ""
    blocking: bool | None = None
    layers: bool | None = None
    is_complete: Any = True
    algorithms: Texts = ()
    convolutions: Texts = ()
    constants: _Constants | None = None
    software: SoftwareTable | None = None
    parameters: dict[str, Any] = Field(default_factory=dict)
    calibration: CalibratedRuns | None = None
    host: _Host | None = None
    error: ErrorTable | None = None
    device: DeviceTable | None = None
    links: dict[str, _Link] = Field(default_factory=dict)
    kernels: dict[str, KernelsTable] = Field(default_factory=dict)
    reasons: Any = None
    fit: Any = None
    standard_errors_of_logs: Any = None
    covariance_of_logs: Any = None
    conditions: Any = None
    exchanges: Any = None

    @field_validator("parameters")
    @classmethod
    def _known(cls, given: dict[str, Any]) -> dict[str, float]:
        """Values in SI units; the layers' files are read only if there are any."""
        return {name: _parameter(name, value) for name, value in given.items()}

    @field_validator("links", mode="before")
    @classmethod
    def _flattened(cls, links: Any) -> Any:
        """Make each `[links.LINK.PROTOCOL]` a link called `LINK.PROTOCOL`."""
        if not isinstance(links, dict):
            return links
        flat = {}
        for link, table in links.items():
            flat[link] = dict(table) if isinstance(table, dict) else table
            for key, inner in table.items() if isinstance(table, dict) else ():
                if isinstance(inner, dict):
                    flat[f"{link}.{key}"] = {**flat[link].pop(key), "protocol": key}
        return flat
