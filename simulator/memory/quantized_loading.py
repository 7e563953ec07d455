"""The memory of a sharded QLoRA job while it loads its weights.

`from_pretrained` quantizes each weight on the GPU and leaves it there, so every rank holds the
whole model until FSDP or ZeRO-3 shards it, unless `training.load_on_host` is set. Transformers 4
moved each weight back to the host.

Loading is a job's peak only if it is OOM. Otherwise its blocks are free again before the first
step, and its size is too well known to need the verdict's margin.

Source: transformers 5.27, `update_device_map` in `quantizers/quantizer_bnb_4bit.py`, and
`check_and_set_device_map` in `integrations/accelerate.py`.
"""

from __future__ import annotations

from rehearsal.simulator.lowering.stage_partition import (
    frozen_weight_bytes,
    separate_scale_bytes,
    whole_int8_bytes,
)
from rehearsal.simulator.memory.breakdown import LOADING, MemoryBreakdown, PeakMemory
from rehearsal.simulator.memory.oom_risk import get_allocator_share
from rehearsal.simulator.planning.hardware.node_devices import count_nodes_by_device
from rehearsal.simulator.planning.libraries.registry import TOOLS
from rehearsal.simulator.planning.libraries.tool_record import HOST_LOADING
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.topologies.hardware import Device
from rehearsal.units import Bytes

HOST_LOADING_KEY = "training.load_on_host"


def shards_after_loading(plan: ResolvedPlan) -> bool:
    """Return whether a job loads bitsandbytes' weights whole, and shards them afterwards."""
    parallelism = plan.parallelism
    return parallelism.zero == 3 and parallelism.pipeline == 1 and plan.uses_bitsandbytes


def find_loading_peak(plan: ResolvedPlan, device: Device, profile: Profile) -> PeakMemory | None:
    """Return the memory of the unsharded quantized model, if loading it on a GPU is OOM."""
    if device.is_cpu or not shards_after_loading(plan):
        return None
    if plan.training.load_on_host and not device.shares_host_memory:  # else it is the same memory
        return None
    loaded_bytes = 0.0
    for layer, count in plan.built_model.layer_counts.items():
        if whole_int8_bytes(plan, layer):  # the peak of training includes the whole model
            return None
        weight_bytes, _ = frozen_weight_bytes(plan, layer, plan.dtype_bytes, include_tied=False)
        loaded_bytes += count * (weight_bytes + separate_scale_bytes(plan, layer))
    memory = MemoryBreakdown(
        weights=loaded_bytes,
        gradients=0.0,
        optimizer=0.0,
        activations=0.0,
        working=0.0,
        workspace=0.0,
        buffers=0.0,
        allocator=get_allocator_share(plan, profile) * loaded_bytes,
        overhead=profile.device_overhead,
    )
    return PeakMemory(memory, 0, LOADING) if memory.total > device.memory else None


def find_loading_oom(plan: ResolvedPlan) -> Bytes | None:
    """Return the size of the unsharded quantized model, if loading it on any GPU is OOM [B]."""
    if not shards_after_loading(plan):
        return None
    devices = (device for device, _ in count_nodes_by_device(plan.cluster))
    peak = find_loading_peak(plan, min(devices, key=lambda device: device.memory), plan.profile)
    return peak.breakdown.weights if peak else None


def spell_host_loading(plan: ResolvedPlan) -> str:
    """Return how the plan's tool keeps quantized weights on the host; empty if it cannot."""
    if plan.traits.has_zero_3_hooks:  # Transformers refuses every `device_map` under DeepSpeed's
        return ""
    tool = TOOLS.get(plan.training.tool or "")
    return tool.host_loading if tool else HOST_LOADING
