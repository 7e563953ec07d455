"""Compose a plan's profile from layers: hardware, software, site and the user's file.

The layers were fitted on transformers on accelerators. Other models, CPUs, and profiles with their
own GEMM timings keep their constants, which a few parameters can scale.
"""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import Any, NamedTuple

from rehearsal.models.model import Model
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.profile_selection import select_profile
from rehearsal.simulator.pricing.cache import ByIdentity
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.kernel_rates import (
    attention_kernels,
    gemm_reference_device,
    hardware_fields,
    replace_profile_fields,
)
from rehearsal.topologies.layers import (
    ParameterValues,
    default_attention_kernel,
    default_parameter_values,
)
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import load_profile

_EAGER_KERNELS = frozenset({"eager", "huggingface", "huggingface-autocast"})
_POWER_LIMITED_ARCHS = frozenset({"hopper", "blackwell", "cdna-2", "cdna-3", "cdna-4"})
_THROTTLE_RATIO = 1.6  # ratio of bf16 peaks per SM above which a GPU counts as throttled
_CPU_ARCHS = frozenset({"x86", "arm"})

FIELDS_BY_PARAMETER = {
    "site.compute": ("in_step",),
    "site.network": ("network_slowdown",),
    "site.nvlink": ("nvlink_slowdown",),
    "site.tcp": ("tcp_slowdown",),
    "site.fabric": ("fabric_slowdown",),
    "software.host_launch": ("host_forward", "host_backward", "host_wait"),
}
"""Fields that each parameter scales in a profile without layers."""


class _SoftwareStack(NamedTuple):
    """The properties of a plan that the software layer depends on."""

    precision: str
    attention_kernel: str
    is_eager: bool
    has_zero_3_hooks: bool
    has_engine_loss: bool
    has_deepep: bool
    is_xla_compiled: bool


def build_layered_profile(
    plan: Plan, model: Model, device: Device, values: ParameterValues | None = None
) -> Profile:
    """Return the profile that times a plan; equal arguments share one object.

    `values` overrides the parameters of the layers and of the profile.
    """
    profile = select_profile(plan, device)
    if not uses_profile_layers(plan, model, device, profile):
        if not profile.parameters:
            return profile
        return _compose_profile(ByIdentity(profile), ByIdentity(device), None)
    parallelism, training = plan.parallelism, plan.training
    stack = _SoftwareStack(
        precision=training.precision,
        attention_kernel=resolve_attention_kernel(plan, device, profile),
        is_eager=plan.model.kernels in _EAGER_KERNELS,
        has_zero_3_hooks=training.library == "deepspeed" and parallelism.zero == 3,
        has_engine_loss=plan.model.kernels == "engine" and plan.model.fused_loss is not False,
        has_deepep=plan.moe_dispatcher == "deepep",
        is_xla_compiled=device.has_compiler or plan.model.kernels == "xla",
    )
    return _compose_profile(ByIdentity(profile), ByIdentity(device), stack, *(values or {}).items())


def scale_profile(profile: Profile, values: ParameterValues) -> Profile:
    """Rescale a profile without layers to new values of its parameters.

    The profile's constants correspond to the default values.
    """
    old_values = {**default_parameter_values(), **profile.parameters}
    fields: dict[str, Any] = {
        field: getattr(profile, field) * values[name] / old_values[name]
        for name in FIELDS_BY_PARAMETER.keys() & values.keys()
        for field in FIELDS_BY_PARAMETER[name]
    }
    return replace(profile, parameters={**profile.parameters, **values}, **fields)


def uses_profile_layers(plan: Plan, model: Model, device: Device, profile: Profile) -> bool:
    """Return whether the software and site layers apply to a plan."""
    return (
        profile.takes_layers
        and plan.device_step is None
        and plan.stage_times is None
        and device.architecture not in _CPU_ARCHS
        and model.attention != "none"
    )


def resolve_attention_kernel(plan: Plan, device: Device, profile: Profile) -> str:
    """Return the plan's attention kernel; empty if the device has a single rate."""
    device = _with_architecture(device)
    kernels = attention_kernels(device)
    requested = plan.training.attention_kernel or profile.software.attention_kernel
    kernel = requested or default_attention_kernel(plan.training.library, plan.model.kernels)
    if kernel == "sdpa":  # PyTorch's own copy of FlashAttention 2 predates Blackwell
        kernel = "cudnn" if device.architecture == "blackwell" else "flash-2"
    return kernel if kernel in kernels else next(iter(kernels), "")


def has_measured_gemms(device: Device) -> bool:
    """Return whether GEMMs were timed on this device or its architecture."""
    return bool(gemm_reference_device(_with_architecture(device)))


def with_measured_links(profile: Profile, device: Device) -> Profile:
    """Add the hardware layer's NVLink fits to a profile, keeping the user's own."""
    if not profile.takes_layers:
        return profile
    return _with_hardware(profile, hardware_fields(_with_architecture(device), "fp32"))


@lru_cache(maxsize=128)
def _compose_profile(
    profile_key: ByIdentity,
    device_key: ByIdentity,
    stack: _SoftwareStack | None,
    *overrides: tuple[str, float],
) -> Profile:
    """Apply the layers to a profile. Without a `stack`, only scale it by its own parameters."""
    profile: Profile = profile_key.value
    if stack is None:
        return scale_profile(replace(profile, parameters={}), profile.parameters)
    device = _with_architecture(device_key.value)
    values = {**default_parameter_values(), **profile.parameters, **dict(overrides)}
    hardware = hardware_fields(device, stack.precision, stack.attention_kernel)
    if "kernel_time" in hardware and _has_slow_tensor_cores(device):
        geforce_efficiency = load_profile("geforce").matrix_efficiency
        hardware |= {"matrix_efficiency": geforce_efficiency, "sustained_efficiency": 1.0}
        hardware |= {"tile_time": 0.0}
    profile = _with_hardware(profile, hardware)
    fields = _software_fields(profile, stack, values, has_microbenchmarks="kernel_time" in hardware)
    site = _site_fields(values)
    clock_slowdown = values["site.clock"] if device.architecture in _POWER_LIMITED_ARCHS else 1.0
    fields["gemm_slowdown"] *= clock_slowdown
    fields["attention_slowdown"] = clock_slowdown
    # An efficiency that the user states is final, so no layer may slow it down.
    if "memory_efficiency" in profile.stated:
        del fields["elementwise_slowdown"]
    if "attention_efficiency" in profile.stated:
        del fields["attention_slowdown"]
    layer_fields: dict[str, Any] = {
        name: value for name, value in (fields | site).items() if name not in profile.stated
    }
    return replace(profile, parameters=values, is_layered=True, **layer_fields)


def _with_hardware(profile: Profile, fields: dict[str, Any]) -> Profile:
    """Apply the hardware layer's fields, except those that the user's file sets."""
    user_fields = profile.stated
    fields = {name: value for name, value in fields.items() if name not in user_fields}
    if "attention_efficiency" in user_fields:
        fields = {key: value for key, value in fields.items() if not key.startswith("attention_")}
    fields["links"] = {
        name: fit
        for name, fit in fields.get("links", {}).items()
        if f"links.{name.partition('.')[0]}" not in user_fields
    }
    return replace_profile_fields(profile, fields)


def _software_fields(
    profile: Profile, stack: _SoftwareStack, values: ParameterValues, *, has_microbenchmarks: bool
) -> dict[str, float]:
    """Return the profile fields that the software determines.

    `has_microbenchmarks` means that the rates come from ideal kernels timed alone.
    """
    launch_slowdown = values["software.host_launch"]
    if stack.has_zero_3_hooks:
        launch_slowdown *= values["software.zero_3_hooks"]
    fused_slowdown = values["software.fused_kernels"]
    elementwise_slowdown = values["software.eager_kernels"] if stack.is_eager else fused_slowdown
    if not has_microbenchmarks:  # such profiles already have the efficiency of fused kernels
        elementwise_slowdown = elementwise_slowdown / fused_slowdown
    # Here and below, a bool exponent turns a factor into 1 where it does not apply.
    loss_slowdown = values["software.engine_loss"] ** stack.has_engine_loss
    has_host_overhead = not stack.is_xla_compiled
    return {
        "gemm_slowdown": values["software.older_gemm"] ** profile.software.is_older,
        "grouped_slowdown": values["software.grouped_gemm"] ** has_microbenchmarks,
        "expert_time": values["software.expert_gemm"],
        "elementwise_slowdown": elementwise_slowdown,
        "loss_efficiency": profile.loss_efficiency / loss_slowdown,
        "host_forward": launch_slowdown * profile.host_forward,
        "host_backward": launch_slowdown * profile.host_backward,
        "host_collective": values["software.host_collective"] * has_host_overhead,
        "host_moe": values["software.host_moe"] * has_host_overhead,
        "all_to_all_slowdown": values["software.all_to_all"] ** (not stack.has_deepep),
    }


def _site_fields(values: ParameterValues) -> dict[str, float]:
    return {
        "in_step": values["site.compute"],
        "network_slowdown": values["site.network"],
        "nvlink_slowdown": values["site.nvlink"],
        "tcp_slowdown": values["site.tcp"],
        "fabric_slowdown": values["site.fabric"],
        "device_spread": values["site.stragglers"],
        "pass_spread": 0.0,
        "overlap_slowdown": values["site.overlap"],
    }


def _has_slow_tensor_cores(device: Device) -> bool:
    """Return whether a GPU's tensor cores are throttled, as on GeForce and H20.

    Their GEMMs come closer to the peak than those of the measured GPU.
    """
    measured_device = catalogue.get_device(gemm_reference_device(device))
    if not device.num_units or "bf16" not in device.peak:
        return False
    flops_per_sm, measured_flops_per_sm = (
        gpu.peak["bf16"] / gpu.num_units for gpu in (device, measured_device)
    )
    return measured_flops_per_sm > _THROTTLE_RATIO * flops_per_sm


def _with_architecture(device: Device) -> Device:
    """Fill in a missing architecture from the device's profile."""
    if device.architecture or device.profile == "generic":
        return device
    devices = map(catalogue.get_device, catalogue.device_names())
    architectures = (known.architecture for known in devices if known.profile == device.profile)
    return replace(device, architecture=next(architectures, ""))
