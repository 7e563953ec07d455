"""Decide whether the GPU of a trace or a one-rank job is the plan's.

A GPU is rejected only on evidence. Generic names such as "AMD Radeon Graphics" leave the decision
to the number of SMs and the memory, and a missing value matches any.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from rehearsal.simulator.analyses.traces.traced_step import TracedDevice
from rehearsal.simulator.profiles.device_file import load_device
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Device
from rehearsal.units import Bytes, Ratio, format_memory, parse_quantity

_MEMORY_TOLERANCE = 0.15  # ECC and the driver reserve some
_SM_TOLERANCE = 0.1  # boards of one name can differ: Blackwell Ultra has "up to" 160

_VENDOR = re.compile(r"\b(nvidia|amd|google|aws|intel|huawei)\b")
_PRODUCT = re.compile(r"\b(?!pg)([a-z]{1,2}\d+[a-z]?|\d{3,4}[a-z]?|titan)\b")  # PG509 is a board
_VARIANT = re.compile(
    r"\b(pcie|nvl|sxm3|mig|3e|144g|ws|active|ada|pro|server|max-q|laptop"
    r"|ti|super|d|x|xp|v|black)\b"
)
_MEMORY_SIZE = re.compile(r"\b(\d+)gb?\b")
_VIRTUAL_GPU_SIZE = re.compile(r"-(\d+)(?:[abcq]|cme)$")
_IRRELEVANT_TEXT = re.compile(
    r"rtx|_"  # vGPUs and users join these to the product
    r"|(?<=gh200 )(120|480)gb"  # the CPU's memory
    r"|(?<=k[24]0)[cmst]\b|(?<=k20x)m"  # the cooling
    r"|(?<=[abh]\d00)[dlmsx]+(?=-\d)"  # the board of a vGPU, as in A100DX-80C
)


@dataclass(frozen=True, slots=True, kw_only=True)
class _ParsedName:
    """What the name of a GPU states. Fields are empty or None if it does not.

    Fields:
        variant: Words that set the GPU apart from the product's SXM or desktop board.
    """

    vendor: str
    product: str
    variant: frozenset[str] | None
    memory: Bytes | None


def describe_other_device(measured: TracedDevice, device: Device) -> str | None:
    """Return how a measured GPU differs from the plan's, or None if it may be the same.

    >>> h100 = load_device("h100")
    >>> describe_other_device(TracedDevice(name="NVIDIA H100 PCIe", num_sms=114), h100)
    'NVIDIA H100 PCIe (114 SMs), but the plan has h100-sxm5-80gb (132 SMs, 79.6 GiB)'
    """
    if measured.is_gpu and device.is_cpu:
        return f"{measured.name or 'a GPU'}, but the plan has {device.name}"
    if measured.is_gpu is False or _matches_device(measured, device):
        return None
    found = _format_device(measured.name or "a GPU", measured.num_sms, measured.memory_bytes)
    planned = _format_device(device.name, device.num_units, device.memory)
    return f"{found}, but the plan has {planned}"


def is_same_product(measured: TracedDevice, device: Device) -> bool:
    """Return whether both are boards of one product, such as the H100 as PCIe and as SXM."""
    product = _parse_name(measured.name).product
    return bool(product) and product == _parse_name(device.name).product


def find_catalogue_device(measured: TracedDevice) -> str | None:
    """Return the catalogue's name for a measured GPU, or None if no or several devices fit."""
    product = _parse_name(measured.name).product
    names = [
        name
        for name in catalogue.device_names()
        if product in {"", _parse_name(name).product} and _matches_entry(measured, name)
    ]
    return names[0] if len(names) == 1 else None


def _matches_device(measured: TracedDevice, device: Device) -> bool:
    if device.name not in catalogue.device_names():
        return _matches_device_file(measured, device)
    # An edited copy of an entry keeps its name, and stands for another GPU only if its SMs do.
    listed_sms = load_device(device.name).num_units
    return _matches_entry(measured, device.name) or (
        measured.num_sms == device.num_units != listed_sms
    )


def _matches_device_file(measured: TracedDevice, device: Device) -> bool:
    """Compare with a user's device, whose name is free text and whose memory may be a budget."""
    products = {_parse_name(name).product for name in (measured.name, device.name)}
    if len(products) > 1 and all(map(_is_listed_product, products)):
        return False
    return _is_close(measured.num_sms, device.num_units, _SM_TOLERANCE)


def _matches_entry(measured: TracedDevice, name: str) -> bool:
    if measured.name in catalogue.device_names():  # a simulated trace
        return measured.name == name
    device = load_device(name)
    found = _parse_name(measured.name)
    listed = _parse_name(catalogue.read_catalogue_file("devices", name)["title"])
    if not listed.product:  # the driver's name for it is unknown
        is_same_product = not _is_listed_product(found.product)
    else:
        is_same_product = found.product in {"", listed.product}
    sm_tolerance = 0.0 if listed.product and not found.product else _SM_TOLERANCE
    # The GPU's part of a shared memory is a setting of the driver.
    memory = 0.0 if device.shares_host_memory and found.product else device.memory
    return (
        is_same_product
        and found.vendor in {"", listed.vendor}
        and found.variant in {None, listed.variant or frozenset()}
        and _is_close(measured.num_sms, device.num_units, sm_tolerance)
        and _is_close(measured.memory_bytes or found.memory, memory, _MEMORY_TOLERANCE)
    )


def _parse_name(name: str) -> _ParsedName:
    text = _IRRELEVANT_TEXT.sub(" ", name.lower())
    vendor = _VENDOR.search(text)
    product = _PRODUCT.search(text)
    virtual_size = _VIRTUAL_GPU_SIZE.search(text)
    size = virtual_size or _MEMORY_SIZE.search(text)
    return _ParsedName(
        vendor=vendor[0] if vendor else "",
        product=product[0] if product else "",
        variant=frozenset(_VARIANT.findall(text)) if product and not virtual_size else None,
        memory=float(size[1]) * parse_quantity("1 GiB", "B") if size else None,
    )


def _is_listed_product(product: str) -> bool:
    # The generation of a TPU, such as v2, is also a usual part of a file's name.
    names = (name for name in catalogue.device_names() if not name.startswith("tpu"))
    return bool(product) and any(_parse_name(name).product == product for name in names)


def _is_close(measured: float | None, planned: float, tolerance: Ratio) -> bool:
    return not measured or not planned or abs(measured - planned) <= tolerance * planned


def _format_device(name: str, num_sms: int | None, memory: Bytes | None) -> str:
    sizes = [f"{num_sms} SMs"] if num_sms else []
    if memory:
        sizes.append(format_memory(memory))
    return f"{name} ({', '.join(sizes)})" if sizes else name
