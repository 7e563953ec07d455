"""The profile of a plan: hardware, then software, then site, then the user's file.

The hardware layer is `topologies.kernel_rates`; the other two are `topologies.layers`.
They were fitted on transformers on accelerators. Other models, CPUs, and profiles with
their own GEMM timings keep their constants, which a few parameters can scale.
"""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import Any, NamedTuple

from rehearsal.simulator.planning.link_profiles import profile_of
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.pricing.known_groups import Same
from rehearsal.topologies import catalogue
from rehearsal.topologies.hardware import Device
from rehearsal.topologies.kernel_rates import (
    attention_kernels,
    hardware_fields,
    measured_on,
    with_fields,
)
from rehearsal.topologies.layers import Values, default_values, usual_attention
from rehearsal.topologies.profile import Profile
from rehearsal.topologies.profile_file import load_profile

_EAGER = frozenset({"eager", "huggingface", "huggingface-autocast"})
_POWER_LIMITED = frozenset({"hopper", "blackwell", "cdna-2", "cdna-3", "cdna-4"})
_THROTTLED = 1.6  # times less per SM
_CPUS = frozenset({"x86", "arm"})

SCALED = {
    "site.compute": ("in_step",),
    "site.network": ("network_slowdown",),
    "site.nvlink": ("nvlink_slowdown",),
    "site.tcp": ("tcp_slowdown",),
    "site.fabric": ("fabric_slowdown",),
    "software.host_launch": ("host_forward", "host_backward", "host_wait"),
}
"""Fields that each parameter scales in a profile without layers."""


class _Stack(NamedTuple):
    """What the software layer needs to know of a plan."""

    precision: str
    attention_kernel: str
    is_eager: bool
    has_zero_3_hooks: bool
    has_engine_loss: bool
    has_deepep: bool
    is_one_program: bool


def layered_profile(plan: Plan, device: Device, values: Values | None = None) -> Profile:
    """Profile that prices a plan; the same object for equal arguments.

    Args:
        plan: that names the profile and the software.
        device: of the plan.
        values: of parameters, in place of the layers' and the profile's own.
    """
    profile = profile_of(plan, device)
    if not has_layers(plan, device, profile):
        if not profile.parameters:
            return profile
        return _rescaled(Same(profile))
    model, mesh, training = plan.model, plan.parallelism, plan.training
    stack = _Stack(
        precision=training.precision,
        attention_kernel=attention_kernel(plan, device, profile),
        is_eager=plan.model.kernels in _EAGER,
        has_zero_3_hooks=training.library == "deepspeed" and mesh.zero == 3,
        has_engine_loss=model.kernels == "engine" and model.fused_loss is not False,
        has_deepep=plan.moe_dispatcher == "deepep",
        is_one_program=device.has_compiler or plan.model.kernels == "xla",
    )
    return _composed(Same(profile), Same(device), stack, *(values or {}).items())


def scaled(profile: Profile, values: Values) -> Profile:
    """A profile without layers, as it is at other values of the `SCALED` parameters.

    Its own constants stand for the default values.
    """
    before = {**default_values(), **profile.parameters}
    fields: dict[str, Any] = {
        field: getattr(profile, field) * values[name] / before[name]
        for name in SCALED.keys() & values.keys()
        for field in SCALED[name]
    }
    return replace(profile, parameters={**profile.parameters, **values}, **fields)


@lru_cache(maxsize=32)
def _rescaled(same: Same) -> Profile:
    profile: Profile = same.value
    return scaled(replace(profile, parameters={}), profile.parameters)


def has_layers(plan: Plan, device: Device, profile: Profile) -> bool:
    """Whether the software and site layers price a plan."""
    return (
        profile.takes_layers
        and plan.device_step is None
        and plan.stage_times is None
        and device.architecture not in _CPUS
        and plan.build_model().attention != "none"
    )


def attention_kernel(plan: Plan, device: Device, profile: Profile) -> str:
    """Attention kernel that prices a plan; empty where the device has a single rate."""
    kernels = attention_kernels(_identified(device))
    named = plan.training.attention_kernel or profile.software.attention_kernel
    kernel = named or usual_attention(plan.training.library, plan.model.kernels)
    if kernel == "sdpa":  # PyTorch's own copy of FlashAttention 2 predates Blackwell
        is_blackwell = _identified(device).architecture == "blackwell"
        kernel = "cudnn" if is_blackwell else "flash-2"
    return kernel if kernel in kernels else next(iter(kernels), "")


def is_measured(device: Device) -> bool:
    """Whether GEMMs were timed on a device or on one of its architecture."""
    return bool(measured_on(_identified(device)))


def with_measured_links(profile: Profile, device: Device) -> Profile:
    """A profile with the NVLink fits of the hardware layer, except the user's own."""
    if not profile.takes_layers:
        return profile
    return _with_hardware(profile, hardware_fields(_identified(device), "fp32"))


@lru_cache(maxsize=128)
def _composed(base: Same, same: Same, stack: _Stack, *given: tuple[str, float]) -> Profile:
    profile: Profile = base.value
    device = _identified(same.value)
    values = {**default_values(), **profile.parameters, **dict(given)}
    hardware = hardware_fields(device, stack.precision, stack.attention_kernel)
    if "kernel_time" in hardware and _has_slow_tensor_cores(device):
        share = load_profile("geforce").matrix_efficiency
        hardware |= {"matrix_efficiency": share, "sustained_efficiency": 1.0}
        hardware |= {"tile_time": 0.0}
    profile = _with_hardware(profile, hardware)
    fields = _software(profile, stack, values, is_timed="kernel_time" in hardware)
    site = _site(values)
    clock = values["site.clock"] if device.architecture in _POWER_LIMITED else 1.0
    fields["gemm_slowdown"] *= clock
    fields["attention_slowdown"] = clock
    if "memory_efficiency" in profile.stated:
        del fields["elementwise_slowdown"]
    if "attention_efficiency" in profile.stated:
        del fields["attention_slowdown"]
    own: dict[str, Any] = {n: v for n, v in (fields | site).items() if n not in profile.stated}
    return replace(profile, parameters=values, is_layered=True, **own)


def _with_hardware(profile: Profile, fields: dict[str, Any]) -> Profile:
    """A profile with the hardware's fields, except those that a user's file states."""
    stated = profile.stated
    fields = {name: value for name, value in fields.items() if name not in stated}
    if "attention_efficiency" in stated:
        fields = {n: v for n, v in fields.items() if not n.startswith("attention_")}
    fields["links"] = {
        name: fit
        for name, fit in fields.get("links", {}).items()
        if f"links.{name.partition('.')[0]}" not in stated
    }
    return with_fields(profile, fields)


def _software(
    profile: Profile, stack: _Stack, values: Values, *, is_timed: bool
) -> dict[str, float]:
    """Fields of a profile that the software determines.

    Args:
        profile: with the hardware layer.
        stack: of the plan.
        values: of all parameters.
        is_timed: whether the profile's rates are those of ideal kernels timed alone.
    """
    launch = values["software.host_launch"]
    if stack.has_zero_3_hooks:
        launch *= values["software.zero_3_hooks"]
    fused = values["software.fused_kernels"]
    elementwise = values["software.eager_kernels"] if stack.is_eager else fused
    loss = values["software.engine_loss"] ** stack.has_engine_loss
    has_host = not stack.is_one_program
    return {
        "gemm_slowdown": values["software.older_gemm"] ** profile.software.is_older,
        "grouped_slowdown": values["software.grouped_gemm"] ** is_timed,
        "expert_time": values["software.expert_gemm"],
        # Other profiles already have the efficiency of a training step's fused kernels.
        "elementwise_slowdown": elementwise if is_timed else elementwise / fused,
        "loss_efficiency": profile.loss_efficiency / loss,
        "host_forward": launch * profile.host_forward,
        "host_backward": launch * profile.host_backward,
        "host_collective": values["software.host_collective"] * has_host,
        "host_moe": values["software.host_moe"] * has_host,
        "all_to_all_slowdown": values["software.all_to_all"] ** (not stack.has_deepep),
    }


def _site(values: Values) -> dict[str, float]:
    """Fields of a profile that the site determines."""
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
    """Whether a GPU's tensor cores are throttled, as those of GeForce and H20 are.

    Their GEMMs come closer to the peak than those of the GPU that was measured.
    """
    donor = catalogue.device(measured_on(device))
    if not device.num_units or "bf16" not in device.peak:
        return False
    own, other = (each.peak["bf16"] / each.num_units for each in (device, donor))
    return other > _THROTTLED * own


def _identified(device: Device) -> Device:
    """A device with an architecture: a file without one has that of its profile."""
    if device.architecture or device.profile == "generic":
        return device
    return replace(device, architecture=_architecture_of(device.profile))


@lru_cache(maxsize=32)
def _architecture_of(profile: str) -> str:
    devices = map(catalogue.device, catalogue.device_names())
    return next((each.architecture for each in devices if each.profile == profile), "")
