"""Select the fused attention kernel of a plan, and of the blocks whose heads it does not take."""

from __future__ import annotations

from rehearsal.models.model import Model
from rehearsal.simulator.planning.libraries.computed_defaults import (
    FLASH_PACKAGE_KERNELS,
    SDPA_KERNELS,
)
from rehearsal.simulator.planning.model_setup.model_builder import list_attention_calls
from rehearsal.simulator.planning.model_setup.model_customization import runs_transformers
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.profiles.attention_kernel_limits import MAX_HEAD_DIM, AttentionCall
from rehearsal.simulator.profiles.kernel_rates.attention import (
    select_attention_kernel,
    select_fallback_kernel,
)
from rehearsal.simulator.profiles.kernel_rates.references import with_architecture
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.topologies.hardware import Device

FallbackKernels = tuple[tuple[AttentionCall, str], ...]
"""The calls that the plan's kernel does not take, each with the kernel that runs instead."""


def _find_requested_kernel(plan: Plan, profile: Profile) -> str:
    """Return the kernel that the plan, its profile, its library or `model.kernels` asks for."""
    training = plan.training
    uses_transformer_engine = plan.model.kernels in {"engine", "xla"}
    return (
        training.attention_kernel
        or profile.software.attention_kernel
        or training.traits.attention_kernel
        or ("cudnn" if uses_transformer_engine else "sdpa")
    )


def resolve_attention_kernel(plan: Plan, model: Model, device: Device, profile: Profile) -> str:
    """Return the name of the plan's attention kernel; empty if the device lists none."""
    device = with_architecture(device)
    training = plan.training
    requested = _find_requested_kernel(plan, profile)
    prefers_cudnn = training.traits.prefers_cudnn_attention and device.architecture == "hopper"
    is_sdpa = requested == "sdpa"
    if is_sdpa and prefers_cudnn and not profile.software.is_older:
        requested = "cudnn"
    kernel = select_attention_kernel(device, requested, training.precision)
    # SDPA gives cuDNN only dropout rates that are multiples of 1/16, which the usual 0.1 is not.
    has_dropout = model.shape is not None and model.shape.traits.has_dropout
    if kernel == "cudnn" and has_dropout and (is_sdpa or _is_plain_sdpa(plan, profile)):
        return "flash-2"
    return kernel


def calls_sdpa(plan: Plan, profile: Profile) -> bool:
    """Return whether the job calls PyTorch's SDPA, which selects a kernel for each call."""
    requested = _find_requested_kernel(plan, profile)
    if requested == "cudnn":  # other libraries reach it through Transformer Engine
        return runs_transformers(plan.model, plan.training)
    return requested in SDPA_KERNELS


def _is_plain_sdpa(plan: Plan, profile: Profile) -> bool:
    """Return whether SDPA has a free choice. Other code may pad heads, or name the backends."""
    return runs_transformers(plan.model, plan.training) and calls_sdpa(plan, profile)


def find_fallback_kernels(
    plan: Plan, model: Model, device: Device, profile: Profile
) -> FallbackKernels:
    """Return the kernels of the blocks whose head sizes the plan's own kernel does not take."""
    calls = [call for call in list_attention_calls(model) if not call.is_standard]
    if not calls:
        return ()
    device = with_architecture(device)
    kernel = resolve_attention_kernel(plan, model, device, profile)
    is_plain_sdpa = _is_plain_sdpa(plan, profile)
    kernels = {
        call: select_fallback_kernel(device, kernel, call, is_plain_sdpa=is_plain_sdpa)
        for call in calls
    }
    return tuple((call, fallback) for call, fallback in kernels.items() if fallback)


def has_kernel_limits(plan: Plan, model: Model) -> bool:
    """Return whether FlashAttention cannot run all of the plan's attention layers."""
    if _refuses_flash_attention(plan, model):
        return True
    return any(call.is_too_wide for call in list_attention_calls(model))


def _refuses_flash_attention(plan: Plan, model: Model) -> bool:
    if model.shape is None or model.shape.has_hf_flash_attention:
        return False
    return runs_transformers(plan.model, plan.training)


def describe_unusable_kernel(plan: ResolvedPlan) -> str:
    """Say why the job cannot run the attention kernel that it asks for; empty if it can."""
    source = plan.source
    stated = source.training.attention_kernel
    if stated in FLASH_PACKAGE_KERNELS and _refuses_flash_attention(source, plan.built_model):
        return "Transformers has no FlashAttention for this type of model"
    # Libraries on top of Transformers replace their own default where it cannot run.
    is_free = stated is None and runs_transformers(source.model, source.training)
    if is_free or calls_sdpa(source, plan.profile):
        return ""
    device = plan.built_cluster.device
    fallbacks = find_fallback_kernels(source, plan.built_model, device, plan.profile)
    if not fallbacks:
        return ""
    kernel = resolve_attention_kernel(source, plan.built_model, device, plan.profile)
    widest = max(call.head_dim for call, _ in fallbacks)
    return (
        f"the {kernel} attention kernel stops at a head size of {MAX_HEAD_DIM}, but some layers"
        f" have {widest}"
    )
