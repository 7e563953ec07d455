"""Automatic defaults: micro-batch size, ZeRO stage and recomputation.

A plan without `batch.micro` gets the fastest of these candidates that fits safely,
which is without the verdict "OOM RISK". If none does, it gets the fastest that fits.

* Every micro-batch size. The largest is not always the fastest: it means a larger
  pipeline bubble, for example.
* Without a library, replicated model states or sharded ones: ZeRO-3 within each node
  (HSDP) or across all replicas, or ZeRO-1 with a pipeline, as in Megatron-LM.
* With a library, no recomputation or full recomputation.

The candidates do not depend on the device, so more memory only adds to those that fit
safely and cannot make a safe step slower. Small jobs are the exception. One that fits
in 16 GiB at its largest micro-batch keeps that size, and one that does at its smallest
is only sharded or recomputed on a device where it does not fit otherwise.

With `batch.micro` given, only recomputation is automatic: libraries on devices without
fp8 recompute all blocks if the job does not fit otherwise, as published runs did.

MaxText offloads its saved activations to the host if the job only fits that way, as
nearly all of Google's TPU recipes do (`remat_policy=custom`).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from math import inf
from typing import Any

from rehearsal.simulator.errors import PlanError, RehearsalError
from rehearsal.simulator.planning.micro_batches import possible_sizes
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.devices import fullest_device
from rehearsal.simulator.prediction.memory.fit import PEAK_ERROR, fit
from rehearsal.simulator.prediction.memory.peak import step_peak
from rehearsal.simulator.prediction.results.timed_step import time_step
from rehearsal.simulator.prediction.step.job import staged
from rehearsal.topologies import catalogue
from rehearsal.topologies.units import Seconds, parse_quantity

_SMALL_JOB = parse_quantity("16 GiB", "B")  # fits every data-centre GPU since the P100
_OFFLOAD = "training.offload_activations"


def with_micro_batches(plan: Plan) -> Plan:
    """The plan with its automatic defaults chosen; they still count as not written."""
    if "micro" in plan.batch.model_fields_set:
        return offloaded_if_needed(_recomputed_if_needed(plan))
    written = plan.model_dump_json(exclude_unset=True)
    key = _Written(written, plan.has_files and plan.content_hash, plan)
    return offloaded_if_needed(_fastest(key))


def offloaded_if_needed(plan: Plan) -> Plan:
    """The plan with activation offloading, if that is automatic and makes it fit."""
    if _OFFLOAD not in plan.automatic_keys or fits(plan):
        return plan
    try:
        plan.replace({_OFFLOAD: True})
    except PlanError:
        return plan
    training = plan.training.with_derived(offload_activations=True)
    offloaded = plan.model_copy(update={"training": training})
    return plan if _is_too_large(offloaded) else offloaded


def automatic_values(plan: Plan) -> dict[str, Any]:
    """What `with_micro_batches` chooses, by dotted key, as a user would write it."""
    chosen = with_micro_batches(plan)
    mesh, usual = chosen.parallelism, plan.replace().parallelism
    values: dict[str, Any] = {"batch.micro": chosen.batch.micro}
    for name in ("zero", "shard", "recompute"):
        if getattr(mesh, name) != getattr(usual, name):
            values[f"parallelism.{name}"] = getattr(mesh, name)
    if chosen.training.offload_activations and not plan.is_written(_OFFLOAD):
        values[_OFFLOAD] = True
    return values


@dataclass(frozen=True, slots=True)
class _Written:
    """Cache key of a plan: the keys that it writes, and the content of its files."""

    text: str
    files: str | bool
    plan: Plan = field(compare=False)


@lru_cache(maxsize=64)
def _fastest(written: _Written) -> Plan:
    """The fastest candidate that fits; if none does, the smallest micro-batch."""
    plan = written.plan.replace()  # drops what an earlier call has chosen
    if _is_small(plan) and _fits_safely(plan):
        return plan
    sizes = list(possible_sizes(plan.batch, plan.parallelism, plan.parallelism.data))
    sizes = sizes or [plan.batch.micro]
    smallest = plan.with_micro_batches(sizes[-1])
    savers = list(_memory_savers(plan))
    for accepts in (_fits_safely, fits):
        found = _fitting(plan, sizes, accepts)
        if savers and (not found or not _is_small(smallest)):
            found += [x for saver in savers for x in _fitting(saver, sizes, accepts)]
        if found:
            return min(found, key=_step_time) if len(found) > 1 else found[0]
    return _recomputed_if_needed(smallest)


def _memory_savers(plan: Plan) -> Iterator[Plan]:
    """Sharded or recomputed variants of a plan, as far as it leaves that open."""
    mesh, per_node = plan.parallelism, plan.cluster.devices_per_node
    if _may_recompute(plan):
        with suppress(PlanError):
            yield plan.with_recomputation()
    # Under a relaxed scheme, each worker's own plan chooses its sharding.
    is_relaxed = plan.synchronization.spec.is_relaxed
    if "parallelism.zero" not in plan.automatic_keys or is_relaxed:
        return
    layouts: list[tuple[int, int | None]] = [(1 if mesh.pipeline > 1 else 3, None)]
    if mesh.degrees.plane * mesh.pipeline == mesh.data > per_node > 1:
        layouts.insert(0, (3, per_node))
    for stage, group in layouts:
        with suppress(PlanError):
            yield plan.with_divided_states(stage, group)


def _fitting(plan: Plan, sizes: list[int], accepts: Callable[[Plan], bool]) -> list[Plan]:
    """The plan at each of `sizes` whose memory is accepted, the largest first.

    Memory grows with the size, so bisection finds the first one. The largest is tried
    on its own: without accumulation, gradients may be absent at the peak.
    """
    largest, *others = (plan.with_micro_batches(size) for size in sizes)
    fitting = others[bisect_left(others, True, key=accepts) :]
    return [largest, *fitting] if accepts(largest) else fitting


def _step_time(plan: Plan) -> Seconds:
    """Step time on identical nodes behind a non-blocking switch [s].

    That is quick to predict, and gives all topologies the same defaults.
    """
    if plan.synchronization.spec.is_relaxed:
        return inf
    network = plan.cluster.network
    switch = network and network.model_copy(update={"topology": "switch"})
    even = {"stragglers": (), "jitter": 0.0, "pauses": None, "background": ()}
    cluster = plan.cluster.model_copy(update={"network": switch, "node": None, **even})
    simple = plan.model_copy(update={"cluster": cluster})
    try:
        return time_step(staged(simple)).step_time
    except RehearsalError:
        return inf


def _recomputed_if_needed(plan: Plan) -> Plan:
    """The plan with full recomputation, if it only fits that way."""
    if (
        not _may_recompute(plan)
        or "fp8" in catalogue.device(plan.cluster.device).peak
        or not _is_too_large(plan)
    ):
        return plan
    try:
        again = plan.with_recomputation().with_micro_batches(plan.batch.micro)
    except PlanError:
        return plan
    return plan if _is_too_large(again) else again


def _may_recompute(plan: Plan) -> bool:
    is_open = "parallelism.recompute" in plan.automatic_keys
    return is_open and plan.build_model().attention != "none"


def _is_small(plan: Plan) -> bool:
    return step_peak(staged(plan), _SMALL_JOB).parts.total <= _SMALL_JOB


def _is_too_large(plan: Plan) -> bool:
    """Whether a plan would not fit if its memory were as small as it may be."""
    peak, device = fullest_device(plan)
    return fit(peak.parts, device.memory) == "no"


def _fits_safely(plan: Plan) -> bool:
    """Whether a plan also fits if its memory is underestimated."""
    return fullest_device(plan, stops_at_oom=True).share * PEAK_ERROR[1] <= 1


def fits(plan: Plan) -> bool:
    """Whether the fullest device of a plan has enough memory."""
    return fullest_device(plan, stops_at_oom=True).share <= 1
