"""Choose the micro-batch size, ZeRO stage and recomputation that a plan leaves unset.

A plan without `batch.micro` gets the fastest candidate that fits in memory with a margin for the
prediction error, even with an unfused loss unless it is known to be fused. Failing that, it gets
the one that leaves the most room, unless another is much faster for little more memory. A
candidate that the library cannot launch is passed over. The candidates are:

* Every micro-batch size. The largest may be slower, as it enlarges the pipeline bubble and pads
  samples to the longest of more.
* Without `training.library`, replicated or sharded model states: ZeRO-3 within each node
  (HSDP), within each site or across all replicas, or ZeRO-1 with a pipeline, as in Megatron-LM,
  and with a balanced batch.
* With `training.library`, no recomputation or full recomputation.

The candidates do not depend on the GPU, so more memory cannot lead to a slower safe choice. Small
jobs are the exception. One that fits in 16 GiB at its largest micro-batch keeps that size, unless
a smaller one pads less. One that does so at its smallest is sharded or recomputed only to avoid
OOM.

If `batch.micro` is set, only recomputation is automatic. On GPUs without FP8, libraries recompute
all blocks if the job would otherwise not fit, as published runs did.

MaxText offloads its saved activations to the host if the job only fits that way, as
nearly all of Google's TPU recipes do (`remat_policy=custom`).

Last, `work_balance.py` splits the layers and the batch among unequal GPUs, if the plan asks for it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, get_args

from rehearsal.models.transformer_layers.transformer_shape import PatchedKernels
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.memory.oom_risk import PEAK_ERROR, fit_verdict, utilization_penalty
from rehearsal.simulator.memory.peak import min_required_bytes
from rehearsal.simulator.planning.hardware.node_devices import count_nodes_by_device
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.libraries.registry import find_backend
from rehearsal.simulator.planning.micro_batches import iter_micro_batch_sizes
from rehearsal.simulator.planning.network.sites import count_replicas_per_site
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sample_lengths import pads_to_longest
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.measured_peak import has_measured_fit
from rehearsal.simulator.prediction.peak_memory import (
    find_device_peaks,
    find_step_peak,
    find_worst_device,
)
from rehearsal.simulator.prediction.step.partitioning import partition_plan
from rehearsal.simulator.prediction.variant_ranking import VariantRanking
from rehearsal.simulator.prediction.work_balance import (
    balance_work,
    choose_work_split,
    needs_work_split,
)
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.units import Bytes, Ratio, parse_quantity

if TYPE_CHECKING:
    from rehearsal.simulator.prediction.rollout.memory import RolloutMemory

_SMALL_JOB_BYTES = parse_quantity("16 GiB", "B")  # fits every data-centre GPU since the P100
_FINE_MICROBATCHES = 32  # per replica; shares are then within about 3 % of the ideal ones
_OFFLOAD_KEY = "training.offload_activations"
_CHOSEN_NAMES = ("zero", "shard", "recompute")
AUTOMATIC_KEYS = ("batch.micro", *(f"parallelism.{name}" for name in _CHOSEN_NAMES), _OFFLOAD_KEY)
"""The keys that `automatic_values` may return."""


def resolve_plan(
    plan: Plan | ResolvedPlan, profile: Profile | None = None, *, scheme_bytes: Bytes = 0.0
) -> ResolvedPlan:
    """Choose a plan's automatic defaults; build its model, cluster and calibration profile.

    `profile` replaces the plan's own. The defaults are still chosen under the plan's own profile,
    so that comparing two profiles compares one job. `scheme_bytes` is as in `ResolvedPlan`.
    """
    if isinstance(plan, ResolvedPlan):
        resolved = plan
    elif "micro" in plan.batch.model_fields_set:
        resolved = _offload_if_needed(_recompute_if_needed(_freeze(plan, scheme_bytes)))
    else:
        # `replace` drops what an earlier call has chosen.
        resolved = _offload_if_needed(_find_fastest(_freeze(plan.replace(), scheme_bytes)))
    resolved = _with_work_split(resolved)
    return resolved.with_profile(profile) if profile else resolved


def _freeze(plan: Plan, scheme_bytes: Bytes) -> ResolvedPlan:
    frozen = freeze_plan(plan)
    return replace(frozen, scheme_bytes=scheme_bytes) if scheme_bytes else frozen


def _with_work_split(plan: ResolvedPlan) -> ResolvedPlan:
    """Choose the shares of unequal GPUs, with a smaller micro-batch if that is open and faster."""
    if not needs_work_split(plan):
        return plan
    variants = [plan]
    if plan.batch.balance == "time" and "micro" not in plan.batch.model_fields_set:
        for size in iter_micro_batch_sizes(plan.batch, plan.parallelism, plan.parallelism.data):
            is_coarse = variants[-1].num_microbatches < _FINE_MICROBATCHES
            if is_coarse and 2 * size <= variants[-1].batch.micro:
                variants.append(_with_micro_batches(plan, size))
    return choose_work_split(variants)


def _with_choice(plan: ResolvedPlan, source: Plan) -> ResolvedPlan:
    """Return `plan` with other settings, reusing its model, cluster and calibration profile."""
    return replace(plan, source=source)


def _with_micro_batches(plan: ResolvedPlan, size: int) -> ResolvedPlan:
    return _with_choice(plan, plan.source.with_micro_batches(size))


def _offload_if_needed(plan: ResolvedPlan) -> ResolvedPlan:
    """Enable activation offloading if it is automatic and makes the plan fit."""
    if _OFFLOAD_KEY not in plan.source.automatic_keys or fits_in_memory(plan):
        return plan
    try:
        offloaded = _with_choice(plan, with_activation_offload(plan.source))
    except PlanError:
        return plan
    return plan if _is_certain_oom(offloaded) else offloaded


def with_activation_offload(plan: Plan) -> Plan:
    """Return a copy of `plan` with activation offloading on, but not marked as user-set.

    Raises:
        PlanError: Another setting is incompatible with offloading.
    """
    plan.replace({_OFFLOAD_KEY: True})  # only validates: its result has the key set explicitly
    training = plan.training.with_derived(offload_activations=True)
    return plan.model_copy(update={"training": training})


def automatic_values(plan: ResolvedPlan) -> dict[str, Any]:
    """Return the automatically chosen settings, such as `batch.micro`, by dotted plan key."""
    parallelism = plan.parallelism
    base = plan.source.replace()
    values_by_key: dict[str, Any] = {"batch.micro": plan.batch.micro}
    for name in _CHOSEN_NAMES:
        if getattr(parallelism, name) != getattr(base.parallelism, name):
            values_by_key[f"parallelism.{name}"] = getattr(parallelism, name)
    if plan.training.offload_activations and not base.training.offload_activations:
        values_by_key[_OFFLOAD_KEY] = True
    return values_by_key


def _find_fastest(plan: ResolvedPlan) -> ResolvedPlan:
    """Return the best plan variant that fits in memory, or else the smallest micro-batch."""
    is_small = not pads_to_longest(plan.batch) and _is_small(plan)
    if is_small and _fits_safely(plan) and not _count_failures(plan):
        return plan
    microbatch_sizes = _list_micro_batch_sizes(plan)
    smallest_microbatch_plan = _with_micro_batches(plan, microbatch_sizes[-1])
    variants = [
        variant
        for variant in _iter_low_memory_variants(plan)
        if _count_failures(variant) <= _count_failures(plan)
    ]
    ranking = VariantRanking()

    def list_candidates(fits: Callable[[ResolvedPlan], bool]) -> list[ResolvedPlan]:
        candidates = _select_fitting([_with_micro_batches(plan, n) for n in microbatch_sizes], fits)
        if variants and (not candidates or not _is_small(smallest_microbatch_plan)):
            for variant in variants:
                sized = [_with_micro_batches(variant, size) for size in microbatch_sizes]
                # Ruling a candidate out is cheaper than predicting its memory.
                if fits is _fits_safely:
                    sized = [each for each in sized if not ranking.is_ruled_out(each, candidates)]
                candidates += _select_fitting(sized, fits)
        return candidates

    if candidates := list_candidates(_fits_safely):
        return ranking.find_fastest(candidates)
    if candidates := list_candidates(_fits_with_margin):
        # These are safe only if their loss is fused, so leave room for one that is not.
        if unfused := [each for each in candidates if _fits_at_all(_with_unfused_loss(each))]:
            return ranking.find_cheapest(unfused, lambda v: _price_memory(_with_unfused_loss(v)))
        return ranking.find_fastest(candidates)
    if candidates := list_candidates(_fits_at_all):
        return ranking.find_cheapest(candidates, _price_memory)
    return _recompute_if_needed(smallest_microbatch_plan)


def _list_micro_batch_sizes(plan: ResolvedPlan) -> list[int]:
    """Return the candidate sizes, largest first, without those at which the job cannot launch."""
    sizes = list(iter_micro_batch_sizes(plan.batch, plan.parallelism, plan.parallelism.data))
    if not sizes or plan.training.optimizer_in_backward:  # which cannot accumulate
        return [plan.batch.micro]
    if plan.training.library is None:
        return sizes
    failures = {size: _count_failures(_with_micro_batches(plan, size)) for size in sizes}
    return [size for size in sizes if failures[size] == min(failures.values())]


def _count_failures(plan: ResolvedPlan) -> int:
    """Return the number of settings with which the plan's library cannot launch it."""
    return len(check_library_support(plan.source, is_extended=True))


def _price_memory(plan: ResolvedPlan) -> Ratio:
    return utilization_penalty(_find_trainer_utilization(plan))


def _iter_low_memory_variants(plan: ResolvedPlan) -> Iterator[ResolvedPlan]:
    """Yield the plan with recomputation or ZeRO sharding, where the user left those unset."""
    parallelism = plan.parallelism
    gpus_per_node = plan.cluster.gpus_per_node
    if _may_recompute(plan):
        with suppress(PlanError):
            yield _with_choice(plan, plan.source.with_recomputation())
    # In asynchronous and local-update schemes, each worker chooses its own sharding.
    is_asynchronous = plan.synchronization.spec.has_independent_workers
    if "parallelism.zero" not in plan.source.automatic_keys or is_asynchronous:
        return
    # Replicas with unequal batches cannot gather parameters together in every micro-batch.
    is_zero_1 = parallelism.pipeline > 1 or plan.batch.balance == "time"
    sharding_options: list[tuple[int, int | None]] = [(1 if is_zero_1 else 3, None)]
    if (
        parallelism.parallel_dims.ranks_per_stage * parallelism.pipeline
        == parallelism.data
        > gpus_per_node
        > 1
    ):
        sharding_options.insert(0, (3, gpus_per_node))
    if (site_replicas := count_replicas_per_site(plan) or 1) > 1:
        sharding_options.insert(-1, (sharding_options[-1][0], site_replicas))
    for zero_stage, shard_size in sharding_options:
        with suppress(PlanError):
            yield _with_choice(plan, plan.source.with_divided_states(zero_stage, shard_size))


def _select_fitting(
    plans: list[ResolvedPlan], fits: Callable[[ResolvedPlan], bool]
) -> list[ResolvedPlan]:
    """Return the plans that pass `fits`, given in order of decreasing micro-batch size.

    Memory grows with the size, so bisection finds the first one. A single micro-batch is tested
    separately: without accumulation, gradients may be unallocated at the peak.
    """
    single = [plan for plan in plans if plan.num_microbatches == 1]
    accumulating = plans[len(single) :]
    return [*filter(fits, single), *accumulating[bisect_left(accumulating, True, key=fits) :]]


def _recompute_if_needed(plan: ResolvedPlan) -> ResolvedPlan:
    """Enable full recomputation if the plan fits only with it."""
    if (
        not _may_recompute(plan)
        or all("fp8" in device.peak for device, _ in count_nodes_by_device(plan.cluster))
        or not _is_certain_oom(plan)
    ):
        return plan
    try:
        new_settings = plan.source.with_recomputation().with_micro_batches(plan.batch.micro)
    except PlanError:
        return plan
    recomputed = _with_choice(plan, new_settings)
    is_useless = _count_failures(recomputed) > _count_failures(plan) or _is_certain_oom(recomputed)
    return plan if is_useless else recomputed


def _may_recompute(plan: ResolvedPlan) -> bool:
    is_automatic = "parallelism.recompute" in plan.source.automatic_keys
    return is_automatic and plan.built_model.attention != "none"


def _is_small(plan: ResolvedPlan) -> bool:
    if plan.source.rollout:
        return find_rl_memory(plan).by_phase.update_bytes <= _SMALL_JOB_BYTES
    job = partition_plan(plan)
    limit = _SMALL_JOB_BYTES
    may_fit = min_required_bytes(job, ranks=(0,)) <= limit
    return may_fit and find_step_peak(job, limit).breakdown.total <= limit


def _is_certain_oom(plan: ResolvedPlan) -> bool:
    """Return whether a plan runs out of memory even if its peak is overestimated."""
    if plan.source.rollout:
        memory = find_rl_memory(plan)
        return fit_verdict(memory.trainer_peak.breakdown, memory.capacity) == "no"
    peak, device = find_worst_device(balance_work(plan))
    with_scheme = replace(peak.breakdown, buffers=peak.breakdown.buffers + plan.scheme_bytes)
    return fit_verdict(with_scheme, device.memory) == "no"


def needs_fused_loss(plan: ResolvedPlan) -> bool:
    """Return whether a plan's loss is only assumed to be fused, and an unfused one may not fit."""
    model = plan.model
    built = plan.built_model
    key = "model.fused_loss"
    is_compiled_capture = built.is_captured and model.kernels == "compiled"
    is_fused = built.shape.has_fused_loss if built.shape else is_compiled_capture
    backend = find_backend(plan.training.library, plan.training.tool)
    is_tool_default = backend and key in backend.defaults and model.fused_loss
    is_patched = model.kernels in get_args(PatchedKernels)  # these packages replace the loss too
    if not is_fused or plan.source.is_written(key) or is_tool_default or is_patched:
        return False
    if has_measured_fit(plan):
        return False
    return not _fits_with_margin(_with_unfused_loss(plan))


def _with_unfused_loss(plan: ResolvedPlan) -> ResolvedPlan:
    source = plan.source.model_copy(update={"model": plan.model.with_derived(fused_loss=False)})
    return replace(plan, source=source, built_model=source.build_model())


def _fits_safely(plan: ResolvedPlan) -> bool:
    return _fits_with_margin(plan) and not needs_fused_loss(plan)


def _fits_with_margin(plan: ResolvedPlan) -> bool:
    """Return whether a plan fits even if its peak is underestimated."""
    return _find_trainer_utilization(plan) * PEAK_ERROR[1] <= 1


def _fits_at_all(plan: ResolvedPlan) -> bool:
    return _find_trainer_utilization(plan) <= 1


def _find_trainer_utilization(plan: ResolvedPlan) -> Ratio:
    """Return the memory utilization without RL's generation, which no automatic key changes."""
    if plan.source.rollout:
        return find_rl_memory(plan).trainer_utilization
    return find_utilization(plan)


def find_rl_memory(plan: ResolvedPlan) -> RolloutMemory:
    """Return the memory of all phases of a plan with `[rollout]`."""
    from rehearsal.simulator.prediction.rollout.memory import find_rollout_memory  # noqa: PLC0415 - only RL needs it

    return find_rollout_memory(plan)


def find_utilization(plan: ResolvedPlan) -> Ratio:
    """Return the used fraction of the fullest GPU's memory; above 1, it is only a lower bound."""
    if plan.source.rollout:
        return find_rl_memory(plan).utilization
    peaks = find_device_peaks(balance_work(plan), stops_at_oom=True).values()
    return max(peak.utilization + plan.scheme_bytes / peak.device.memory for peak in peaks)


def fits_in_memory(plan: ResolvedPlan) -> bool:
    """Return whether the predicted peak fits on every GPU."""
    return find_utilization(plan) <= 1
