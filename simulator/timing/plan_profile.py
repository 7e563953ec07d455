"""Build a plan's calibration profile from four layers of constants.

The layers describe the hardware, the software stack, the site (the user's data centre) and user
overrides. They apply to transformers on accelerators. Other models, CPUs, and profiles with
their own GEMM timings use a fixed profile, of which a few fields can be scaled.
"""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import Any, NamedTuple

from rehearsal.models.model import Model
from rehearsal.models.transformer_layers.transformer_shape import HF_KERNELS
from rehearsal.simulator.planning.model_setup.moe_implementation import resolve_moe_software
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.profile_selection import select_profile
from rehearsal.simulator.profiles.calibration_record import CalibrationRecord
from rehearsal.simulator.profiles.kernel_rates.attention import fallback_fields
from rehearsal.simulator.profiles.kernel_rates.elementwise import memory_pass_rates
from rehearsal.simulator.profiles.kernel_rates.gemm import (
    gemm_reference_device,
    is_power_limited,
    select_power_credit,
)
from rehearsal.simulator.profiles.kernel_rates.profile_fields import (
    microbenchmark_profile_fields,
    replace_profile_fields,
)
from rehearsal.simulator.profiles.kernel_rates.references import (
    load_kernel_rates,
    with_architecture,
)
from rehearsal.simulator.profiles.moe_software import DEEPEP_DISPATCHERS, MoeSoftware
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.slowdowns import (
    ParameterValues,
    default_parameter_values,
    slowdown_parameters,
)
from rehearsal.simulator.profiles.step_components import (
    COMPONENT_PARAMETERS,
    EAGER_PARAMETERS,
    component_slowdowns,
)
from rehearsal.simulator.timing.attention_choice import (
    FallbackKernels,
    find_fallback_kernels,
    resolve_attention_kernel,
)
from rehearsal.simulator.timing.cache import IdentityKey
from rehearsal.simulator.timing.library_host import select_call_costs
from rehearsal.simulator.timing.machine_measurements import select_machine_measurements
from rehearsal.topologies.hardware import Device

_GRACE_HOST_LINK = "nvlink-c2c"
_FITTED_GH200_NODE_SIZE = 4

PROFILE_FIELDS_BY_PARAMETER = {
    "site.compute": ("in_step",),
    "site.network": ("network_slowdown",),
    "site.nvlink": ("nvlink_slowdown",),
    "site.tcp": ("tcp_slowdown",),
    "site.fabric": ("fabric_slowdown",),
    "software.host_launch": ("host_forward", "host_backward", "host_wait"),
    **dict.fromkeys(COMPONENT_PARAMETERS, ()),  # these set `components` instead
}
"""Fields that each parameter scales in a profile without layers."""


class _SoftwareStack(NamedTuple):
    """The plan's software choices that affect the calibrated kernel and host times."""

    precision: str
    attention_kernel: str
    fallback_kernels: FallbackKernels
    is_plain_pytorch: bool
    is_unfused: bool
    has_engine_modules: bool
    has_engine_loss: bool
    has_deepep: bool
    moe: MoeSoftware
    is_xla_compiled: bool


def build_layered_profile(
    plan: Plan, model: Model, device: Device, values: ParameterValues | None = None
) -> Profile:
    """Return a plan's calibration profile with hardware, software and site constants.

    `values` overrides calibration parameters, such as `site.compute`, if the profile takes these
    layers. A fixed profile ignores it: `scale_profile` changes such a one. The result is cached.
    """
    profile = select_profile(plan, device)
    own_values = _get_own_values(plan, profile)
    if not uses_profile_layers(plan, model, device, profile):
        # A fixed profile has no software stack, but FSDP's calls still take host time.
        has_calls = _predicts_gpu_kernels(plan, device, profile) and plan.parallelism.zero > 1
        return _compose_profile(
            IdentityKey(profile),
            IdentityKey(device),
            None,
            *own_values.items(),
            has_library_calls=has_calls,
            has_native_norms=_has_native_norms(plan),
        )
    software_stack = _SoftwareStack(
        precision=plan.training.precision,
        attention_kernel=resolve_attention_kernel(plan, model, device, profile),
        fallback_kernels=find_fallback_kernels(plan, model, device, profile),
        is_plain_pytorch=plan.model.kernels == "eager",
        is_unfused=plan.model.kernels in {"eager", *HF_KERNELS},
        has_engine_modules=plan.model.kernels == "engine",
        has_engine_loss=plan.model.kernels == "engine" and plan.model.fused_loss is not False,
        has_deepep=plan.moe_dispatcher in DEEPEP_DISPATCHERS,
        moe=resolve_moe_software(plan, model, device),
        is_xla_compiled=device.has_compiler or plan.model.kernels == "xla",
    )
    overrides = {**own_values, **(values or {})}
    return _compose_profile(
        IdentityKey(profile),
        IdentityKey(device),
        software_stack,
        *overrides.items(),
        has_gh200_fit=takes_gh200_fit(plan, device, profile),
    )


def _has_native_norms(plan: Plan) -> bool:
    """Return whether PyTorch runs its own batch norm, as it does instead of cuDNN's in bf16."""
    is_pytorch = plan.training.traits.defaults_to_eager_kernels
    is_eager = is_pytorch and plan.model.kernels in {None, "eager"}
    return is_eager and plan.training.precision == "bf16"


def _get_own_values(plan: Plan, profile: Profile) -> dict[str, float]:
    """Return the parameters in which a plan differs from its profile."""
    values = {}
    calibration = profile.calibration
    if calibration and _has_only_other_backend_runs(calibration, plan):
        fitted = calibration.parameters.keys() & EAGER_PARAMETERS
        values = {name: slowdown_parameters()[name].value for name in sorted(fitted)}
    if slowdowns := plan.cluster.slowdowns:
        usual = {**default_parameter_values(), **profile.parameters, **values}
        for name, factor in slowdowns.to_parameter_factors().items():
            values[name] = factor * usual[name]
    return values


def _has_only_other_backend_runs(calibration: CalibrationRecord, plan: Plan) -> bool:
    """Return whether only the backend has run, and with other kernels than a plan's."""
    kernels = str(plan.model.kernels)
    return all(run.is_backend and run.settings["kernels"] != kernels for run in calibration.runs)


def scale_profile(profile: Profile, values: ParameterValues) -> Profile:
    """Rescale a non-layered calibration profile to new site and software parameters.

    The profile's constants correspond to the default values.
    """
    old_values = {**default_parameter_values(), **profile.parameters}
    scaled_fields: dict[str, Any] = {
        field: getattr(profile, field) * values[name] / old_values[name]
        for name in PROFILE_FIELDS_BY_PARAMETER.keys() & values.keys()
        for field in PROFILE_FIELDS_BY_PARAMETER[name]
    }
    parameters = {**profile.parameters, **values}
    components = component_slowdowns(parameters)
    return replace(profile, parameters=parameters, components=components, **scaled_fields)


def uses_profile_layers(plan: Plan, model: Model, device: Device, profile: Profile) -> bool:
    """Return whether the software and site calibration constants apply to a plan."""
    return _predicts_gpu_kernels(plan, device, profile) and model.attention != "none"


def _predicts_gpu_kernels(plan: Plan, device: Device, profile: Profile) -> bool:
    is_measured = plan.device_step is not None or plan.stage_times is not None
    return profile.takes_layers and not is_measured and not device.is_cpu


def has_measured_gemms(device: Device) -> bool:
    """Return whether GEMMs were timed on this device or its architecture."""
    return bool(gemm_reference_device(with_architecture(device)))


def is_grace_hopper(device: Device) -> bool:
    """Return whether a device is a GH200 of any memory size, also if a file describes it."""
    return device.host == _GRACE_HOST_LINK and with_architecture(device).architecture == "hopper"


def takes_gh200_fit(plan: Plan, device: Device, profile: Profile) -> bool:
    """Return whether `site.gh200` applies: on the nodes of four GH200 to which it was fitted.

    A profile with runs on the device has its own value, which holds for any part of their nodes.
    """
    has_runs = profile.calibration is not None and profile.calibration.device == device.name
    # A larger node stands for several of them, as in the baseline of a scaling efficiency.
    is_fitted_size = plan.cluster.node_size >= _FITTED_GH200_NODE_SIZE
    return is_grace_hopper(device) and (has_runs or is_fitted_size)


def with_measured_links(profile: Profile, device: Device) -> Profile:
    """Add the device's measured NVLink constants to a calibration profile, unless set."""
    if not profile.takes_layers:
        return profile
    fields = microbenchmark_profile_fields(with_architecture(device), "fp32")
    return _with_hardware(profile, {"links": fields.get("links", {})})


@lru_cache(maxsize=128)
def _compose_profile(  # noqa: PLR0913 - all that the result depends on
    profile_key: IdentityKey,
    device_key: IdentityKey,
    software_stack: _SoftwareStack | None,
    *overrides: tuple[str, float],
    has_library_calls: bool = False,
    has_native_norms: bool = False,
    has_gh200_fit: bool = False,
) -> Profile:
    """Apply hardware, software and site constants to a calibration profile.

    If `software_stack` is None, only the rates of access patterns and `scale_profile` apply,
    and FSDP's host time with `has_library_calls`.
    """
    profile: Profile = profile_key.value
    device = with_architecture(device_key.value)
    pass_rates = memory_pass_rates(device, load_kernel_rates(), has_native_norms=has_native_norms)
    if profile.takes_layers and pass_rates:
        profile = replace(profile, memory_passes=pass_rates)
    if software_stack is None:
        values = {**profile.parameters, **dict(overrides)}
        if has_library_calls:
            costs = select_call_costs(profile, {**default_parameter_values(), **values})
            profile = replace(profile, host_calls=costs)
        return scale_profile(replace(profile, parameters={}), values) if values else profile
    profile = select_machine_measurements(
        profile, software_stack.precision, is_eager=software_stack.is_plain_pytorch
    )
    parameter_values = {**default_parameter_values(), **profile.parameters, **dict(overrides)}
    hardware_constants = microbenchmark_profile_fields(
        device,
        software_stack.precision,
        software_stack.attention_kernel,
        grouped_gemm=software_stack.moe.grouped_gemm,
    )
    hardware_constants["attention_fallbacks"] = {
        call: _with_hardware(profile, fallback_fields(device, kernel, call))
        for call, kernel in software_stack.fallback_kernels
    }
    profile = _with_hardware(profile, hardware_constants)
    software_constants = _software_fields(profile, software_stack, parameter_values)
    software_constants |= _host_fields(profile, device, software_stack, parameter_values)
    site_constants = _site_fields(parameter_values)
    if has_gh200_fit:
        site_constants["in_step"] *= parameter_values["site.gh200"]
    clock_slowdown = 1.0
    site_constants["power_credit"] = 0.0
    if is_power_limited(device):
        clock_slowdown = parameter_values["site.clock"]
        power_credit = select_power_credit(device, is_unfused=software_stack.is_unfused)
        site_constants["power_credit"] = power_credit
    # The clock slows only the GEMMs that reach the power limit.
    site_constants["sustained_efficiency"] = profile.sustained_efficiency / clock_slowdown
    software_constants["attention_slowdown"] = clock_slowdown
    # An efficiency that the user states is final, so no layer may slow it down.
    if "attention_efficiency" in profile.stated:
        del software_constants["attention_slowdown"]
    layer_fields: dict[str, Any] = {
        name: value
        for name, value in (software_constants | site_constants).items()
        if name not in profile.stated
    }
    layer_fields["host_calls"] = select_call_costs(profile, parameter_values)
    layer_fields["moe"] = software_stack.moe
    layer_fields["components"] = component_slowdowns(parameter_values)
    return replace(profile, parameters=parameter_values, is_layered=True, **layer_fields)


def _with_hardware(profile: Profile, hardware_constants: dict[str, Any]) -> Profile:
    """Apply hardware constants to a calibration profile, except those that the user sets."""
    user_fields = profile.stated
    hardware_constants = {
        name: value for name, value in hardware_constants.items() if name not in user_fields
    }
    if "attention_efficiency" in user_fields:
        hardware_constants = {
            name: value
            for name, value in hardware_constants.items()
            if not name.startswith("attention_")
        }
    hardware_constants["links"] = {
        name: fit
        for name, fit in hardware_constants.get("links", {}).items()
        if f"links.{name.partition('.')[0]}" not in user_fields
    }
    return replace_profile_fields(profile, hardware_constants)


def _software_fields(
    profile: Profile, software_stack: _SoftwareStack, parameter_values: ParameterValues
) -> dict[str, float]:
    """Return the factors on kernel and link times that the software stack determines."""
    gemm_slowdown = loss_slowdown = all_to_all_slowdown = 1.0
    if profile.software.is_older:
        gemm_slowdown = parameter_values["software.older_gemm"]
    if software_stack.has_engine_loss:
        loss_slowdown = parameter_values["software.engine_loss"]
    if not software_stack.has_deepep:
        all_to_all_slowdown = parameter_values["software.all_to_all"]
    return {
        "gemm_slowdown": gemm_slowdown,
        "grouped_slowdown": parameter_values["software.grouped_gemm"],
        "expert_time": parameter_values["software.expert_gemm"],
        "loss_efficiency": profile.loss_efficiency / loss_slowdown,
        "all_to_all_slowdown": all_to_all_slowdown,
    }


def _host_fields(
    profile: Profile,
    device: Device,
    software_stack: _SoftwareStack,
    parameter_values: ParameterValues,
) -> dict[str, float]:
    """Return the host times of the plan's library on the device's host CPU."""
    cpu_slowdown = 1.0
    if device.host == _GRACE_HOST_LINK:
        cpu_slowdown = parameter_values["software.grace_host"]
    launch_slowdown = cpu_slowdown * parameter_values["software.host_launch"]
    # A factor of 0 removes a host time that this software stack does not have.
    module_slowdown = launch_slowdown if software_stack.has_engine_modules else 0.0
    python_slowdown = 0.0 if software_stack.is_xla_compiled else cpu_slowdown
    return {
        "host_forward": launch_slowdown * profile.host_forward,
        "host_backward": launch_slowdown * profile.host_backward,
        "host_gemm": module_slowdown * parameter_values["software.host_engine"],
        "host_narrow_gemm": module_slowdown * parameter_values["software.host_engine_fp8"],
        "host_collective": python_slowdown * parameter_values["software.host_collective"],
        "host_moe": python_slowdown * parameter_values["software.host_moe"],
    }


def _site_fields(parameter_values: ParameterValues) -> dict[str, float]:
    return {
        "in_step": parameter_values["site.compute"],
        "network_slowdown": parameter_values["site.network"],
        "nvlink_slowdown": parameter_values["site.nvlink"],
        "tcp_slowdown": parameter_values["site.tcp"],
        "fabric_slowdown": parameter_values["site.fabric"],
        "device_spread": parameter_values["site.stragglers"],
        "pass_spread": 0.0,
        "overlap_slowdown": parameter_values["site.overlap"],
    }
