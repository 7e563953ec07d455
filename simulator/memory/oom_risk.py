"""Decide whether a plan fits in GPU memory, allowing for the prediction error.

A predicted peak implies an interval of measured peaks. The verdict is "yes" if the capacity is
above that interval, "no" if it is below, and "close" otherwise.

Source: all measured peaks in `calibration/published`, weighted by publication.
"""

from __future__ import annotations

from dataclasses import replace
from math import exp
from typing import Literal

from rehearsal.simulator.memory.breakdown import MemoryBreakdown
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.units import Bytes, Ratio

FitVerdict = Literal["yes", "close", "no"]

PEAK_ERROR: tuple[Ratio, Ratio] = (0.91, 1.16)
"""5 % and 95 % quantiles of measured ÷ predicted peaks, in the tables that shaped the model.

Other jobs fall outside far more often (`docs/accuracy.md`), so no label states a level.
"""
_WEIGHT_OF_ROOM: Ratio = 3.0
"""The relative step time that a share of the capacity is worth, where no candidate is safe.

Over the last 14 % of the capacity, the chance of OOM or allocator retries rises from 5 to 50 %
(`PEAK_ERROR`), and retries can double the step time. That is about 3 % for each percent.
"""
_EXPANDABLE_GAPS: Ratio = 0.25
"""The part of the gaps that remains with expandable segments, as measured on the mock GPU."""


def get_allocator_share(plan: ResolvedPlan, profile: Profile) -> Ratio:
    """Return the gaps between the caching allocator's blocks, as a share of their size."""
    return profile.allocator_share * (_EXPANDABLE_GAPS if plan.training.expandable_segments else 1)


def utilization_penalty(utilization: Ratio) -> Ratio:
    """Return the factor by which a nearly full GPU counts against a choice's step time."""
    return exp(_WEIGHT_OF_ROOM * utilization)


def peak_interval(memory: MemoryBreakdown) -> tuple[Bytes, Bytes]:
    """Return the likely range of the peak GPU memory that a run would measure [B].

    The allocator releases cached blocks before it raises OOM, so a run may need only its tensors,
    CUDA graph pools, CUDA context and libraries.
    """
    low, high = PEAK_ERROR
    min_required = memory.allocated + memory.graph_pool + memory.overhead + memory.host
    exact = memory.generator
    uncertain = memory.total - memory.generator
    return exact + min(low * uncertain, min_required), exact + high * uncertain


def release_cached_blocks(
    memory: MemoryBreakdown, capacity: Bytes, fragmentation: Ratio
) -> MemoryBreakdown:
    """Return the peak on a GPU that the allocator's cache, but not the tensors, would overflow.

    When `cudaMalloc` fails, the allocator frees its unused segments and retries. Only the gaps
    within segments, a `fragmentation` of the allocated bytes, and CUDA graph pools cannot be freed.
    The peak is then the capacity. Any other peak is returned unchanged.

    Source: torch 2.13, `c10/cuda/CUDACachingAllocator.cpp`, `release_cached_blocks`, from memory.
    """
    # A byte below the capacity is safe from rounding.
    allocator = memory.allocator - (memory.total - capacity) - 1
    unreleased_bytes = fragmentation * memory.allocated + memory.graph_pool
    is_released = memory.total > capacity and allocator >= unreleased_bytes
    return replace(memory, allocator=allocator) if is_released else memory


def fit_verdict(memory: MemoryBreakdown, capacity: Bytes) -> FitVerdict:
    """Return "yes", "close" or "no": whether the predicted peak memory fits in `capacity`."""
    low, high = peak_interval(memory)
    if high <= capacity:
        return "yes"
    return "close" if low <= capacity else "no"


def risks_allocator_retries(plan: ResolvedPlan, verdict: FitVerdict) -> bool:
    """Return whether a job may fit only because the caching allocator keeps flushing its cache.

    That happens once the reserved memory reaches the capacity, which is within the peak's interval
    if the verdict is "close". Each retry synchronizes the GPU, and the other ranks wait for it. XLA
    and a CUDA graph of the whole step assign their memory once, so they either fit or fail.
    """
    is_static = plan.training.cuda_graph or plan.model.kernels == "xla"
    if verdict != "close" or is_static:
        return False
    return any(device.is_cuda for device in plan.cluster.list_devices())
