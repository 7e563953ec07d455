"""A device as a TOML table: data sheet, source of every number, profile."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, get_args

from pydantic import AfterValidator, Field

from rehearsal.topologies.hardware import Device
from rehearsal.topologies.section import Quantity, Refusal, Section, Texts

Format = Literal["fp32", "tf32", "fp16", "bf16", "fp8", "fp4", "fixed16", "fixed8"]
FORMATS: tuple[str, ...] = get_args(Format)
"""Number formats in which a device can have a peak."""

Peak = Annotated[float, Quantity("FLOP/s", takes_numbers=True)]
PEAK_EXAMPLE = '{ bf16 = "312 TFLOP/s" }'


def _citable(source: dict[str, Any]) -> dict[str, Any]:
    if not {"name", "locator"} <= source.keys():
        raise Refusal('expected { name = "...", locator = "..." }')
    return source


Source = Annotated[dict[str, Any], AfterValidator(_citable)]


class DeviceTable(Section):
    """Keys of a device, in a data sheet or in the table `[device]` of a profile.

    `Device` says what they mean.
    """

    name: str = Field(examples=['"h20"'])
    title: str = ""
    aliases: Texts = ()
    memory: Annotated[float, Quantity("B", takes_numbers=True)] = Field(examples=['"80 GB"'])
    memory_bandwidth: Annotated[float, Quantity("B/s", takes_numbers=True)] = Field(
        examples=['"2 TB/s"']
    )
    num_units: int = Field(default=0, ge=0)
    architecture: str = ""
    fabric: str = Field(examples=['"pcie-4-x16"'])
    host: str = ""
    pcie: str = ""
    nvlink_domain: int = Field(default=0, ge=0)
    network: str = ""
    adapters_per_device: float = Field(default=1.0, gt=0)
    power: Annotated[float, Quantity("W", takes_numbers=True)] = 0.0
    peer_to_peer: bool = True
    peak: dict[str, Peak] = Field(min_length=1, examples=[PEAK_EXAMPLE])
    source: Source = Field(examples=['{ name = "...", locator = "..." }'])
    source_of: dict[str, Source] = Field(default_factory=dict)

    def device(self, profile: str) -> Device:
        """The device, priced by `profile`."""
        unused = {"title", "aliases", "source_of"}
        values = {key: value for key, value in self if key not in unused}
        return Device(**values | {"source": cite(vars(self)), "profile": profile})


def cite(entry: Mapping[str, Any]) -> str:
    """An entry's sources in one line: the main one, then fields that differ."""
    others = (
        f"{field}: {_cite_one(source)}" for field, source in entry.get("source_of", {}).items()
    )
    return "; ".join((_cite_one(entry["source"]), *others))


def _cite_one(source: Mapping[str, Any]) -> str:
    doubt = f" (confidence {source['confidence']})" if "confidence" in source else ""
    return f"{source['name']}, {source['locator']}{doubt}"
