"""What would make a plan fit: the nearest changes, tried in order of their cost.

=====================================  =============================================
change                                 what it costs
=====================================  =============================================
ZeRO-1, ZeRO-2, resharding, all shards little: as many bytes as an all-reduce, or a
                                       gathering more
smaller micro-batches                  efficiency of kernels
selective, then full recomputation     FLOP
ZeRO-3                                 gathering parameters for every pass
both                                   both
wider splits                           communication, or a bubble
=====================================  =============================================

Only memory is computed, and no order of passes where states alone do not fit, so that
asking is cheap; each change is tried as a plan.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from rehearsal.models.mixture import ExpertLinear
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.building import stores_scores
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.rules.sharding import left_out
from rehearsal.simulator.prediction.memory.devices import DevicePeak, jobs_by_device
from rehearsal.simulator.prediction.memory.peak import least, peak
from rehearsal.simulator.prediction.step.scheduling import scheduled
from rehearsal.topologies.units import Bytes

_SMALLEST: dict[str, Any] = {"parallelism.recompute": "full", "batch.micro": 1}


def remedy(plan: Plan) -> tuple[dict[str, Any], Bytes] | None:
    """The first change under which `plan` fits, and the memory it then needs.

    None if nothing tried fits.
    """
    for change in _changes(plan):
        zero = change.get("parallelism.zero", plan.parallelism.zero)
        left = {"parallelism.data": None, **left_out(plan.parallelism, zero)}
        try:
            changed = plan.replace({**left, **change})
        except PlanError:
            continue
        need = _peak_if_fits(changed)
        if need is not None:
            return change, need
    return None


def _peak_if_fits(plan: Plan) -> Bytes | None:
    """Peak memory of the fullest device; None if any device runs out [B]."""
    peaks = []
    for job, ranks in jobs_by_device(plan):
        device = job.cluster.device
        if least(job, ranks) > device.memory:
            return None
        rows = scheduled(job.plan, job.stages, job.pricer)
        found = peak(replace(job, rows=rows), device.memory, ranks)
        peaks.append(DevicePeak(found, device))
    fullest = max(peaks, key=lambda each: each.share)
    return fullest.peak.parts.total if fullest.share <= 1 else None


def _changes(plan: Plan) -> Iterator[dict[str, Any]]:
    """Changes, the least first: one key, then recomputation with each split."""
    mesh = plan.parallelism
    divided = range(mesh.zero + 1, 4) if mesh.replicas > 1 else range(0)
    if not mesh.reshard:
        yield {"parallelism.reshard": True}
    if mesh.zero and mesh.shard != mesh.replicas:
        yield {"parallelism.shard": mesh.replicas}
    yield from ({"parallelism.zero": stage} for stage in divided if stage < 3)
    micro = plan.batch.micro
    while micro > 1:
        micro //= 2
        yield {"batch.micro": micro}
    saving = ("selective", "full") if stores_scores(plan.build_model()) else ("full",)
    for recompute in saving:
        yield {"parallelism.recompute": recompute}
        yield {"parallelism.recompute": recompute, "batch.micro": 1}
    if 3 in divided:
        yield {"parallelism.zero": 3}
    for stage in divided:
        yield {"parallelism.zero": stage, **_SMALLEST}
    most = {"parallelism.zero": 3} if 3 in divided else {}
    for split in _wider(plan):
        yield split
        yield {**split, **_SMALLEST}
        if most:
            yield {**split, **_SMALLEST, **most}


def _wider(plan: Plan) -> Iterator[dict[str, Any]]:
    """Splits over more devices, the least first."""
    mesh = plan.parallelism
    axes = {"tensor": mesh.tensor, "pipeline": mesh.pipeline, "context": mesh.context}
    layers = plan.build_model().counts
    if any(isinstance(op, ExpertLinear) for layer in layers for op in layer.operators):
        axes["expert"] = mesh.expert
    for factor in (2, 4, 8):
        for axis, degree in axes.items():
            yield {f"parallelism.{axis}": degree * factor}
