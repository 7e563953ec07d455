"""The TOML schema of a device: its data sheet and a citation for every number."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field

from rehearsal.parsing.toml_section import InvalidValueError, Quantity, Section, StringTuple
from rehearsal.topologies.hardware import Device

NumberFormat = Literal["fp32", "tf32", "fp16", "bf16", "fp8", "fp4", "fixed16", "fixed8"]
"""The number formats for which a device can list a peak FLOP/s."""

PeakFlops = Annotated[float, Quantity("FLOP/s", accepts_bare_numbers=True)]
PEAK_EXAMPLE = '{ bf16 = "312 TFLOP/s" }'


def _check_citation(source: dict[str, Any]) -> dict[str, Any]:
    if not {"name", "locator"} <= source.keys():
        raise InvalidValueError('expected { name = "...", locator = "..." }')
    return source


Citation = Annotated[dict[str, Any], AfterValidator(_check_citation)]


class DeviceTable(Section):
    """The keys of a data sheet, or of the `[device]` table of a profile.

    See `Device` for their meaning.
    """

    name: str = Field(examples=['"h20"'])
    title: str = ""
    aliases: StringTuple = ()
    memory: Annotated[float, Quantity("B", accepts_bare_numbers=True)] = Field(examples=['"80 GB"'])
    memory_bandwidth: Annotated[float, Quantity("B/s", accepts_bare_numbers=True)] = Field(
        examples=['"2 TB/s"']
    )
    shares_host_memory: bool = False
    num_units: int = Field(default=0, ge=0)
    architecture: str = ""
    extrapolated: bool = False
    fabric: str = Field(examples=['"pcie-4-x16"'])
    host: str = ""
    pcie: str = ""
    nvlink_domain: int = Field(default=0, ge=0)
    network: str = ""
    adapters_per_device: float = Field(default=1.0, gt=0)
    power: Annotated[float, Quantity("W", accepts_bare_numbers=True)] = 0.0
    peer_to_peer: bool = True
    peak: dict[str, PeakFlops] = Field(min_length=1, examples=[PEAK_EXAMPLE])
    source: Citation = Field(examples=['{ name = "...", locator = "..." }'])
    source_of: dict[str, Citation] = Field(default_factory=dict)

    def to_device(self, profile: str) -> Device:
        """Build the `Device`, with `profile` as its calibration profile."""
        metadata_keys = {"title", "aliases", "source_of"}
        values = {key: value for key, value in self if key not in metadata_keys}
        values.update(source=format_citations(vars(self)), profile=profile)
        device = Device(**values)
        is_stated = "shares_host_memory" in self.model_fields_set
        return device if is_stated else replace(device, shares_host_memory=device.is_cpu)


def format_citations(entry: Mapping[str, Any]) -> str:
    """Format the main and per-field citations of a catalogue entry as one line."""
    field_citations = (
        f"{field}: {_format_citation(citation)}"
        for field, citation in entry.get("source_of", {}).items()
    )
    return "; ".join((_format_citation(entry["source"]), *field_citations))


def _format_citation(source: Mapping[str, Any]) -> str:
    confidence_note = f" (confidence {source['confidence']})" if "confidence" in source else ""
    return f"{source['name']}, {source['locator']}{confidence_note}"


class DataSheet(DeviceTable):
    """A device's data sheet and the name of its calibration profile."""

    peak: dict[NumberFormat, PeakFlops] = Field(min_length=1, examples=[PEAK_EXAMPLE])  # type: ignore[assignment]  # narrower keys
    profile: str = "generic"
