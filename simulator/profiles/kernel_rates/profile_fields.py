"""Combine the measured rates of all components into fields of a calibration profile."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from rehearsal.simulator.profiles.kernel_rates.attention import attention_fields
from rehearsal.simulator.profiles.kernel_rates.elementwise import streaming_fields
from rehearsal.simulator.profiles.kernel_rates.gemm import gemm_fields
from rehearsal.simulator.profiles.kernel_rates.grouped import grouped_fields
from rehearsal.simulator.profiles.kernel_rates.references import (
    KernelRates,
    load_kernel_rates,
    merge_section,
    reference_devices,
)
from rehearsal.simulator.profiles.profile import LinkFit, Profile, split_fit_name
from rehearsal.topologies.hardware import FULL_PRECISIONS, Device


def replace_profile_fields(profile: Profile, fields: Mapping[str, Any]) -> Profile:
    """Return a calibration profile with new `fields`, replacing each link's fits as a whole."""
    links = dict(fields.get("links", {}))
    unchanged_links = {
        name: fit for name, fit in profile.links.items() if split_fit_name(name)[0] not in links
    }
    return replace(profile, **{**fields, "links": links | unchanged_links})


def microbenchmark_profile_fields(
    device: Device,
    precision: str = "bf16",
    attention: str = "",
    rates: KernelRates | None = None,
    *,
    grouped_gemm: str = "",
) -> dict[str, Any]:
    """Return the `Profile` fields that microbenchmarks determine for a device.

    Args:
        precision: The plan's precision.
        attention: Attention kernel. If empty or unsupported, the device's fastest.
        rates: Replaces the built-in coefficients, for example during a fit.
        grouped_gemm: Implementation of grouped GEMMs. If empty, the fused kernels of inference.
    """
    rates = load_kernel_rates() if rates is None else rates
    references = reference_devices(device, rates)
    fields: dict[str, Any] = {}
    if links := merge_section("links", references, rates, nearest_only=True):
        fields["links"] = {
            name: LinkFit(**{**fit, "algorithms": tuple(fit.get("algorithms", ()))})
            for name, fit in links.items()
        }
    fields |= attention_fields(device, attention, rates, precision)
    fields |= streaming_fields(references, rates)
    if precision not in FULL_PRECISIONS:
        fields |= grouped_fields(device, grouped_gemm, rates)
    return fields | gemm_fields(device, precision, rates)
