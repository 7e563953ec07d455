"""Host time of an MoE layer: its router and dispatcher, and the launches of its experts.

A synchronization empties the GPU's queue, so the GPU idles until the next launch however far the
host was ahead. That idle time is part of `device_time`, but is neither compute nor communication.

Limits: after a synchronization the host may get ahead again by more than one layer. The operator
counts are those of a softmax router with an auxiliary loss.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from rehearsal.models.kernel_work import KernelWork
from rehearsal.simulator.formulas.scalar_or_array import maximum
from rehearsal.simulator.primitives.workload import HostTask, Phase
from rehearsal.simulator.profiles.moe_software import MoeRouter, MoeSoftware
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.timing.op_timing import OpTiming, kernel_timing
from rehearsal.units import Count, Ratio, Seconds


class _PassCounts(NamedTuple):
    """A number of PyTorch operators in each pass."""

    forward: Count
    backward: Count

    def in_phase(self, phase: Phase) -> Count:
        """Return the number in the forward or the backward pass."""
        return self.backward if phase == "backward" else self.forward


class _RouterCounts(NamedTuple):
    """The operators that a library issues per MoE layer beyond the model's own kernels.

    Fields:
        routing: For scores, top-k, the auxiliary loss and the indices of the permutation.
        exchange: Only with expert parallelism, to exchange token counts and routing weights and to
            copy the counts to the host. A collective counts as seven operators.
        per_loop_expert: Around each expert's GEMMs in a Python loop.
    """

    routing: _PassCounts
    exchange: _PassCounts
    per_loop_expert: _PassCounts


# Counted in the sources that `planning/model_setup/moe_implementation.py` names; for transformers,
# by running its MoE blocks on a CPU. Its loop takes 230 us per expert, or 9.2 launches with the two
# GEMMs (linkedin/Liger-Kernel @ead96b6, benchmark/data, `fused_moe` with 8 to 128 experts).
_COUNTS: Mapping[MoeRouter, _RouterCounts] = {
    "megatron": _RouterCounts(_PassCounts(40, 13), _PassCounts(20, 7), _PassCounts(2, 2)),
    "torchtitan": _RouterCounts(_PassCounts(28, 17), _PassCounts(11, 0), _PassCounts(3, 7)),
    "transformers": _RouterCounts(_PassCounts(3, 8), _PassCounts(11, 0), _PassCounts(7.2, 18)),
}
_HOST_MOE_OPERATORS: Count = (sum(_COUNTS["megatron"].routing + _COUNTS["megatron"].exchange)) / 2
"""The operators that `Profile.host_moe` stands for: a mean pass of Megatron-Core with EP."""
# DeepEP's dispatch call carries the routing weights. It still exchanges token counts, and converts
# the routing map to indices and back. HybridEP only all-gathers that map.
_EXCHANGE_COUNTS = {"deepep": _PassCounts(18, 3), "hybridep": _PassCounts(10, 0)}
_ROUTER_SHARE: Ratio = 28 / 40
"""The router's part of `routing` in Megatron-Core 0.21. The rest is `preprocess`."""
_FUSED_ROUTER: Ratio = 17 / 28
"""Router fusion replaces 19 of those operators by three autograd functions, worth 8."""
CUBLAS_CALL: Ratio = 0.37
"""A cuBLAS call from C++ over a launch from Python: Transformer Engine's grouped GEMMs never take
less than 9.2 us per expert (`calibration/published/kernels-b200.csv`)."""
_RESTART_LAUNCHES: Count = 2  # reading the counts, and launching the next kernel
_LOOPS = frozenset({"loop", "stacked-loop"})


def routing_timing(routing: HostTask, phase: Phase, profile: Profile) -> OpTiming:
    """Return the timing of a layer's router and dispatcher operators in one pass."""
    software = profile.moe
    launch_time = host_launch_time(phase, profile)
    counts = _COUNTS[software.router]
    if "moe" in software.graphed_modules:
        return kernel_timing(0.0, 0.0)
    exchange = _EXCHANGE_COUNTS.get(software.dispatcher, counts.exchange)
    num_operators = _launched_share(software) * counts.routing.in_phase(phase)
    if routing.is_distributed:
        num_operators += exchange.in_phase(phase)
    host_time = profile.host_moe * num_operators / _HOST_MOE_OPERATORS
    idle_time: Seconds = 0.0
    if phase != "backward" and _reads_token_counts(routing, profile):
        idle_time = _RESTART_LAUNCHES * launch_time
        if routing.is_distributed:
            idle_time = idle_time + profile.host_collective
    if software.grouped_gemm in _LOOPS:
        loop_time = routing.local_experts * counts.per_loop_expert.in_phase(phase) * launch_time
        host_time = host_time + loop_time
        if _waits_for_each_expert(phase, profile):
            idle_time = idle_time + loop_time
    slowdown = profile.components.host
    idle_time = slowdown * idle_time
    host_time = slowdown * host_time
    return OpTiming(idle_time, maximum(idle_time, host_time), host_time, 0.0, 0.0)


def _launched_share(software: MoeSoftware) -> Ratio:
    """Return the share of the routing operators that neither fusion nor CUDA graphs remove."""
    router_share = _ROUTER_SHARE * (_FUSED_ROUTER if software.has_router_fusion else 1.0)
    shares = {"router": router_share, "preprocess": 1 - _ROUTER_SHARE}
    return sum(share for module, share in shares.items() if module not in software.graphed_modules)


def expert_gemm_timing(
    kernel: KernelWork, device_time: Seconds, phase: Phase, profile: Profile
) -> OpTiming:
    """Return the timing of one GEMM of all local experts, given its time on the device."""
    implementation = profile.moe.grouped_gemm
    slowdown = profile.components.host
    launch_time = slowdown * host_launch_time(phase, profile)
    gemm_host_time = profile.host_gemm
    if kernel.is_low_precision:
        gemm_host_time = gemm_host_time + profile.host_narrow_gemm
    module_time = launch_time + slowdown * gemm_host_time
    if implementation in _LOOPS:
        call_time = module_time
        first_time = 0.0
    elif implementation in {"transformer-engine", "torch-fallback"}:
        # Below 16 bits, each expert's input also has its own cast kernel.
        num_calls = 2 if kernel.is_low_precision else 1
        call_time = num_calls * CUBLAS_CALL * launch_time
        first_time = module_time
    else:
        return kernel_timing(device_time, module_time)
    if kernel.expert_direction == "weight" and implementation == "transformer-engine":
        call_time = call_time + launch_time  # each expert is a parameter with its own hook
    host_time = first_time + kernel.batch * call_time
    # The first expert runs while the host launches the others.
    end_if_idle = maximum(
        first_time + call_time + device_time, host_time + device_time / kernel.batch
    )
    if implementation == "torch-fallback":  # each call copies the offsets to the host
        return OpTiming(end_if_idle, end_if_idle, host_time, device_time, 0.0)
    if implementation in _LOOPS and _waits_for_each_expert(phase, profile):
        time = host_time + device_time
        return OpTiming(time, time, host_time, device_time, 0.0)
    return OpTiming(device_time, end_if_idle, host_time, device_time, 0.0)


def host_launch_time(phase: Phase, profile: Profile) -> Seconds:
    """Return the host time to launch one kernel in a phase."""
    return profile.host_backward if phase == "backward" else profile.host_forward


def _reads_token_counts(routing: HostTask, profile: Profile) -> bool:
    """Return whether the host waits for the tokens per expert, to size messages or launches."""
    software = profile.moe
    if software.grouped_gemm == "fused":
        return False
    is_device_side = software.grouped_gemm in {"torch", "torch-fallback"}
    return routing.is_distributed or software.router == "megatron" or not is_device_side


def _waits_for_each_expert(phase: Phase, profile: Profile) -> bool:
    """Return whether a loop finds each expert's tokens with `torch.where`, which synchronizes."""
    return profile.moe.router == "transformers" and phase != "backward"
