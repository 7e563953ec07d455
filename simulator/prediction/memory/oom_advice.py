"""Suggest the cheapest change that makes a plan fit in GPU memory.

Changes are tried in this order:

1. Resharding, sharding across all replicas, ZeRO-1 and ZeRO-2, which add at most one all-gather.
2. Smaller micro-batches, which make kernels less efficient.
3. Selective, then full recomputation, which adds FLOP.
4. ZeRO-3, which all-gathers parameters in every pass.
5. ZeRO with recomputation.
6. Larger parallel sizes, which add communication or a pipeline bubble.

Each change is tried as a plan with its own automatic defaults. To keep that cheap, only its memory
is checked, and no schedule is built if the model states alone do not fit.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from rehearsal.models.moe import ExpertLinear
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.model_builder import materializes_attention_scores
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.sharding import overrides_for_zero_stage
from rehearsal.simulator.prediction.memory.device_peaks import DevicePeak, iter_plans_by_device
from rehearsal.simulator.prediction.memory.peak import find_peak, min_required_bytes
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.schedule_choice import choose_schedule
from rehearsal.topologies.units import Bytes

_MIN_ACTIVATIONS: dict[str, Any] = {"parallelism.recompute": "full", "batch.micro": 1}


def suggest_memory_fix(plan: ResolvedPlan) -> tuple[dict[str, Any], Bytes] | None:
    """Return the cheapest plan overrides that avoid OOM, with the new peak bytes, or None."""
    for overrides in _iter_memory_saving_overrides(plan):
        zero_stage = overrides.get("parallelism.zero", plan.parallelism.zero)
        # The DP size must be derived again, because the change may alter the other sizes.
        reset_keys = {
            "parallelism.data": None,
            **overrides_for_zero_stage(plan.parallelism, zero_stage),
        }
        try:
            candidate = plan.source.replace({**reset_keys, **overrides})
        except PlanError:
            continue
        # The user's edited plan would get new automatic defaults, so this one must too.
        peak_bytes = _peak_if_fits(resolve_plan(candidate, plan.explicit_profile))
        if peak_bytes is not None:
            return overrides, peak_bytes
    return None


def _peak_if_fits(plan: ResolvedPlan) -> Bytes | None:
    """Return the peak bytes of the worst GPU, or None if any GPU runs out."""
    peaks = []
    for job, ranks in iter_plans_by_device(plan):
        device = job.cluster.device
        if min_required_bytes(job, ranks) > device.memory:
            return None
        schedule = choose_schedule(job.resolved, job.stages, job.cost_model)
        peak_memory = find_peak(replace(job, schedule=schedule), device.memory, ranks)
        peaks.append(DevicePeak(peak_memory, device))
    worst_peak = max(peaks, key=lambda device_peak: device_peak.utilization)
    return worst_peak.peak.breakdown.total if worst_peak.utilization <= 1 else None


def _iter_memory_saving_overrides(plan: ResolvedPlan) -> Iterator[dict[str, Any]]:
    """Yield plan overrides that save memory, cheapest first, then their combinations."""
    parallelism = plan.parallelism
    max_zero_stage = 3 if parallelism.num_replicas > 1 else 0
    higher_zero_stages = range(parallelism.zero + 1, max_zero_stage + 1)
    if not parallelism.reshard:
        yield {"parallelism.reshard": True}
    if parallelism.zero and parallelism.shard != parallelism.num_replicas:
        yield {"parallelism.shard": parallelism.num_replicas}
    yield from (
        {"parallelism.zero": zero_stage} for zero_stage in higher_zero_stages if zero_stage < 3
    )
    microbatch_size = plan.batch.micro
    while microbatch_size > 1:
        microbatch_size //= 2
        yield {"batch.micro": microbatch_size}
    has_scores = materializes_attention_scores(plan.built_model)
    for recompute in ("selective", "full") if has_scores else ("full",):
        yield {"parallelism.recompute": recompute}
        yield {"parallelism.recompute": recompute, "batch.micro": 1}
    if 3 in higher_zero_stages:
        yield {"parallelism.zero": 3}
    for zero_stage in higher_zero_stages:
        yield {"parallelism.zero": zero_stage, **_MIN_ACTIVATIONS}
    max_sharding = {"parallelism.zero": 3} if 3 in higher_zero_stages else {}
    for parallel_override in _iter_larger_parallel_sizes(plan):
        yield parallel_override
        yield {**parallel_override, **_MIN_ACTIVATIONS}
        if max_sharding:
            yield {**parallel_override, **_MIN_ACTIVATIONS, **max_sharding}


def _iter_larger_parallel_sizes(plan: ResolvedPlan) -> Iterator[dict[str, Any]]:
    """Yield overrides that multiply one parallel size (TP, PP, CP or EP) by 2, 4 or 8."""
    parallelism = plan.parallelism
    size_by_axis = {axis: getattr(parallelism, axis) for axis in ("tensor", "pipeline", "context")}
    layers = plan.built_model.layer_counts
    if any(isinstance(op, ExpertLinear) for layer in layers for op in layer.operators):
        size_by_axis["expert"] = parallelism.expert
    for factor in (2, 4, 8):
        for axis, size in size_by_axis.items():
            yield {f"parallelism.{axis}": size * factor}
