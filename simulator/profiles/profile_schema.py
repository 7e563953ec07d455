"""The pydantic schema of a profile file, derived from the fields of `Profile`.

A file with a `format` may have no other keys. In a file without one, unknown keys are ignored
and listed in reports.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import MISSING, fields
from typing import Annotated, Any, get_type_hints

from pydantic import (
    AfterValidator,
    Field,
    TypeAdapter,
    ValidationInfo,
    create_model,
    field_validator,
)

from rehearsal.parsing.name_matching import format_choices
from rehearsal.parsing.toml_section import InvalidValueError, Quantity, Section, StringTuple
from rehearsal.simulator.profiles.calibration_record import CalibrationRecord
from rehearsal.simulator.profiles.measured_kernels import KernelMeasurement, KernelTable
from rehearsal.simulator.profiles.measured_networks import MeasuredNetwork
from rehearsal.simulator.profiles.profile import HostFit, LinkFit, Profile
from rehearsal.simulator.profiles.profile_aliases import ProfileName
from rehearsal.simulator.profiles.slowdowns import AttentionKernel, slowdown_parameters
from rehearsal.topologies.bus_bandwidths import BusBandwidths, BusBandwidthsParser
from rehearsal.topologies.device_schema import DeviceTable

PROFILE_FORMAT_VERSION = 11
"""The version that is written. `older_formats.py` converts the others."""


def _field_units(dataclass_type: type, *, required: bool) -> dict[str, str]:
    """Return the units of a dataclass's required, or optional, quantity fields."""
    hints = get_type_hints(dataclass_type, include_extras=True)
    return {
        field.name: hints[field.name].__metadata__[0]
        for field in fields(dataclass_type)
        if hasattr(hints[field.name], "__metadata__") and (field.default is MISSING) == required
    }


OPTIONAL_CONSTANT_UNITS = _field_units(Profile, required=False)
"""The units of the constants that a profile may omit, by name."""

CONSTANT_UNITS = _field_units(Profile, required=True) | OPTIONAL_CONSTANT_UNITS
"""The units of all constants, by name."""

LINK_UNITS = _field_units(LinkFit, required=True)
"""The units of a link's required constants, by name."""

OPTIONAL_LINK_UNITS = _field_units(LinkFit, required=False)
"""The units of a link's optional constants, by name."""


_MAY_BE_ZERO = frozenset(
    {
        *("wave_rounding", "attention_tail", "attention_backward_ramp", "maps_host"),
        "device_overhead",
        *(
            field.name
            for owner in (Profile, LinkFit)
            for field in fields(owner)
            if not field.default
        ),
    }
)
"""The constants that may be 0, besides times. The others are rates, factors and divisors."""


def _constant_quantity(unit: str, name: str = "") -> Quantity:
    is_positive = unit != "s" and name not in _MAY_BE_ZERO
    return Quantity(unit, is_positive=is_positive, accepts_bare_numbers=True)


def _field_definitions(units: Mapping[str, str], default: Any = ...) -> dict[str, Any]:
    """Return `create_model` fields for constants, required unless `default` is set."""
    return {
        name: (Annotated[float, _constant_quantity(unit, name)], default)
        for name, unit in units.items()
    }


# Every constant is optional here, because a profile may inherit it from its base.
_ConstantsTable: Any = create_model(
    "Constants", __base__=Section, **_field_definitions(CONSTANT_UNITS, None)
)
_HostTable: Any = create_model(
    "Host",
    __base__=Section,
    **_field_definitions(_field_units(HostFit, required=True)),
    source=(Any, ""),
)
_LinkTable: Any = create_model(
    "Link",
    __base__=Section,
    **_field_definitions(LINK_UNITS),
    **_field_definitions(OPTIONAL_LINK_UNITS, None),
    bus_bandwidth=(Annotated[BusBandwidths, BusBandwidthsParser()], ()),
    algorithms=(StringTuple, ()),
    protocol=(str, ""),
)
_LenientFloat = Annotated[float, Field(strict=False)]  # quoted or not, like the constants


class ErrorTable(Section):
    """The `[error]` table. See `StepErrors`."""

    families: StringTuple
    low: Annotated[_LenientFloat, Field(gt=-1)]
    high: _LenientFloat
    source: Any = ""

    @field_validator("high")
    @classmethod
    def _check_order(cls, high: float, info: ValidationInfo) -> float:
        if high < info.data.get("low", high):
            raise InvalidValueError(f"must be at least low = {info.data['low']}, got {high}")
        return high


class SoftwareTable(Section):
    """The `[software]` table. See `SoftwareVersion`."""

    attention_kernel: AttentionKernel | None = None
    is_older: bool = False


def _check_point(point: list[float]) -> list[float]:
    *dims, flop, num_bytes, time = point
    if min((*dims, time, flop + num_bytes)) <= 0 or min(flop, num_bytes) < 0:
        problem = "expected positive dimensions, FLOP, bytes and seconds"
        raise InvalidValueError(f"{problem}, got {point}", "one of FLOP and bytes may be 0")
    return point


_KernelPoint = Annotated[list[_LenientFloat], Field(min_length=3), AfterValidator(_check_point)]


class KernelsTable(Section):
    """A `[kernels.FORMAT]` table. Each point is dimensions, FLOP, bytes and seconds."""

    start: Annotated[float, _constant_quantity("s")]
    rate: Annotated[float, _constant_quantity("FLOP/s")]
    bandwidth: Annotated[float, _constant_quantity("B/s")]
    spread: Any = None
    columns: Any = None
    points: dict[str, list[_KernelPoint]]
    slowdowns: dict[str, list[Annotated[float, Field(strict=False, gt=0)]]] = Field(
        default_factory=dict
    )

    @field_validator("slowdowns")
    @classmethod
    def _check_slowdowns(cls, slowdowns: dict[str, list[float]], info: ValidationInfo) -> Any:
        if "points" not in info.data:  # that field has failed its own validation
            return slowdowns
        for function, values in slowdowns.items():
            if not values or len(values) != len(info.data["points"].get(function, ())):
                raise InvalidValueError(
                    f"'{function}' needs one value for each of its points",
                    "run `simulate calibrate` again",
                )
        return slowdowns

    def to_kernel_table(self) -> KernelTable:
        """Convert the table to a `KernelTable`."""
        points = {
            function: tuple(KernelMeasurement(tuple(row[:-3]), *row[-3:]) for row in rows)
            for function, rows in self.points.items()
        }
        slowdowns = {function: tuple(values) for function, values in self.slowdowns.items()}
        return KernelTable(self.start, self.rate, self.bandwidth, points, slowdowns)


def parse_parameter(name: str, value: Any) -> float:
    """Parse a value of `[parameters]` into SI units."""
    known_parameters = slowdown_parameters()
    if name not in known_parameters:
        raise InvalidValueError(
            f"unknown parameter '{name}'", format_choices(name, known_parameters, list_all=True)
        )
    quantity = Quantity(
        known_parameters[name].unit,
        is_positive=known_parameters[name].off > 0,
        accepts_bare_numbers=True,
    )
    # As an entry of a table, so that an error has the parameter's key and line.
    table_type: Any = dict[str, Annotated[float, quantity]]
    return TypeAdapter[dict[str, float]](table_type).validate_python({name: value})[name]


class ProfileKeys(Section):
    """A whole profile file. Keys of type `Any` only record its provenance."""

    format: int | None = None
    title: Any = ""
    basis: str = Field(examples=['"how the constants were obtained"'])
    base: ProfileName = ""
    blocking: bool | None = None
    layers: bool | None = None
    is_complete: Any = True
    algorithms: StringTuple = ()
    convolutions: StringTuple = ()
    constants: _ConstantsTable | None = None
    software: SoftwareTable | None = None
    parameters: dict[str, Any] = Field(default_factory=dict)
    calibration: CalibrationRecord | None = None
    host: _HostTable | None = None
    error: ErrorTable | None = None
    device: DeviceTable | None = None
    links: dict[str, _LinkTable] = Field(default_factory=dict)
    networks: list[MeasuredNetwork] = Field(default_factory=list)
    kernels: dict[str, KernelsTable] = Field(default_factory=dict)
    reasons: Any = None
    fit: Any = None
    standard_errors_of_logs: Any = None
    covariance_of_logs: Any = None
    conditions: Any = None
    exchanges: Any = None

    @field_validator("parameters")
    @classmethod
    def _parse_parameters(cls, values: dict[str, Any]) -> dict[str, float]:
        return {name: parse_parameter(name, value) for name, value in values.items()}

    @field_validator("links", mode="before")
    @classmethod
    def _flatten_protocols(cls, links: Any) -> Any:
        """Turn each `[links.LINK.PROTOCOL]` into a link named `LINK.PROTOCOL`."""
        if not isinstance(links, dict):
            return links
        flat_links = {}
        for link, link_section in links.items():
            if not isinstance(link_section, dict):
                flat_links[link] = link_section
                continue
            flat_links[link] = dict(link_section)
            for key, protocol_section in link_section.items():
                if isinstance(protocol_section, dict) and key != "bus_bandwidth":
                    flat_links[f"{link}.{key}"] = {**flat_links[link].pop(key), "protocol": key}
        return flat_links
