"""Time of fused attention kernels."""

from __future__ import annotations

import math

from rehearsal.models.kernel_work import AttentionWork, KernelWork
from rehearsal.simulator.formulas.attention import attention_time
from rehearsal.simulator.formulas.scalar_or_array import ceil, maximum, minimum, where
from rehearsal.simulator.profiles.attention_kernel_limits import AttentionCall
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.kernel_times.device_rates import DeviceRates
from rehearsal.units import Ratio, Seconds

_NARROW_HEAD_DIM = 64
_REFERENCE_HEAD_DIM = 128
_WIDE_HEAD_DIM = 192


def fused_attention_time(
    kernel: KernelWork, attention: AttentionWork, device_rates: DeviceRates
) -> Seconds:
    """Return the time of a fused attention kernel, without its launches."""
    profile = _select_profile(attention, device_rates, has_mask=False)
    density = attention.unmasked_fraction
    time = _time_with_mask_density(kernel, attention, device_rates, profile, density)
    if not attention.masked_fraction:
        return time
    # A kernel cannot see which tiles a mask tensor leaves empty.
    profile = _select_profile(attention, device_rates, has_mask=True)
    masked_time = _time_with_mask_density(kernel, attention, device_rates, profile, 1.0)
    masked_time /= profile.attention_masked
    return time + attention.masked_fraction * (masked_time - time)


def _select_profile(
    attention: AttentionWork, device_rates: DeviceRates, *, has_mask: bool
) -> Profile:
    """Return the profile with the rates of the kernel that takes a call's heads."""
    profile = device_rates.profile
    if not profile.attention_fallbacks:
        return profile
    call = AttentionCall(int(attention.head_dim), attention.v_head_dim, has_mask)
    return profile.attention_fallbacks.get(call, profile)


def _time_with_mask_density(
    kernel: KernelWork,
    attention: AttentionWork,
    device_rates: DeviceRates,
    profile: Profile,
    mask_density: Ratio,
) -> Seconds:
    backward_factor = profile.attention_backward if attention.is_backward else 1.0
    ramp_factor = profile.attention_backward_ramp if attention.is_backward else 1.0
    matmul_factor = backward_factor * _head_dim_factor(attention, profile)
    forward_efficiency = profile.attention_efficiency
    sustained_efficiency = matmul_factor * profile.attention_sustained
    efficiency = minimum(forward_efficiency * matmul_factor, maximum(forward_efficiency, 1.0))
    padded_dim = profile.attention_padding * ceil(attention.head_dim / profile.attention_padding)
    return attention_time(
        kernel.rows,
        kernel.columns,
        attention.heads,
        mask_density,
        flop_per_score=attention.flop * padded_dim / attention.head_dim,
        exps_per_score=attention.special_ops * (1 - profile.hidden_functions),
        size=attention.exposed_bytes,
        num_units=device_rates.num_sms,
        rate=efficiency * device_rates.peak_flops,
        exp_rate=backward_factor * device_rates.exp_rate,
        bandwidth=device_rates.bandwidth,
        sustained_rate=where(
            sustained_efficiency > 0, sustained_efficiency * device_rates.peak_flops, math.inf
        ),
        ramp_tiles=ramp_factor * profile.attention_ramp,
        tail_fraction=profile.attention_tail,
    )


def _head_dim_factor(attention: AttentionWork, profile: Profile) -> Ratio:
    """Return the matmul rate relative to head dimension 128. Each range has its own kernel."""
    head_dim = attention.head_dim
    narrow = profile.attention_forward_64
    wide = profile.attention_forward_192
    if attention.is_backward:
        narrow = profile.attention_backward_64
        wide = profile.attention_backward_192
        wide = where(head_dim <= _WIDE_HEAD_DIM, wide, profile.attention_backward_256)
    return where(
        head_dim <= _NARROW_HEAD_DIM, narrow, where(head_dim <= _REFERENCE_HEAD_DIM, 1.0, wide)
    )
