"""Choose the TP size and memory budget of the generators (inference engines, such as vLLM)."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import ceil, inf
from typing import Any

from rehearsal.models.model import Model
from rehearsal.simulator.engines.continuous_batching import (
    BatchingLimits,
    ContinuousBatchingGenerator,
)
from rehearsal.simulator.planning.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.low_precision import high_precision_dtype
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.rollout import count_generator_gpus, list_generator_tp_sizes
from rehearsal.simulator.planning.sites import locate_sites
from rehearsal.simulator.planning.tables.rollout import RolloutSection
from rehearsal.simulator.planning.tables.training import TrainingSection
from rehearsal.simulator.prediction.freeze import build_plan_profile
from rehearsal.simulator.prediction.rollout.lengths import (
    select_representative_shares,
    split_among_generators,
)
from rehearsal.simulator.pricing.cost_model import CostModel
from rehearsal.simulator.pricing.generation import (
    PREFILL_CHUNK_TOKENS,
    GeneratorCosts,
    build_generator_model,
    count_generator_params,
    estimate_generator_costs,
)
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.topologies.units import Bytes, Ratio

_COLOCATED_MEMORY_FRACTION, _SEPARATE_MEMORY_FRACTION = 0.6, 0.8  # as in NeMo-RL's recipes
_MAX_MEMORY_FRACTION: Ratio = 0.9  # vLLM's own default
_MAX_WEIGHT_FRACTION: Ratio = 0.5  # of a generator's memory, at the default TP size
_LOGIT_BYTES = 12.0  # the sampler holds three fp32 tensors
_MAX_SIMULATED_RESPONSES = 40_000  # with more, only a sample of the generators is simulated
_MIN_SIMULATED_GENERATORS = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class GeneratorLayout:
    """The generators of a plan, and the memory of one of their GPUs.

    Fields:
        reserve_bytes: The CUDA context, and the activations of a prefill chunk or of sampling.
        budget_bytes: `memory_fraction` of the GPU's memory, for weights, reserve and KV cache.
        min_cache_bytes: The cache of the longest sequence, without which vLLM refuses to start.
    """

    count: int
    tp_size: int
    memory_fraction: Ratio
    weight_bytes: Bytes
    reserve_bytes: Bytes
    budget_bytes: Bytes
    min_cache_bytes: Bytes
    costs: GeneratorCosts

    @property
    def cache_bytes(self) -> Bytes:
        """The capacity of the KV cache."""
        return max(self.budget_bytes - self.weight_bytes - self.reserve_bytes, 0.0)

    @property
    def required_bytes(self) -> Bytes:
        """The least memory with which a generator starts."""
        return self.weight_bytes + self.reserve_bytes + self.min_cache_bytes

    @property
    def fits(self) -> bool:
        """Whether the budget holds the weights and the longest sequence."""
        return self.required_bytes <= self.budget_bytes


def get_rollout(plan: ResolvedPlan) -> RolloutSection:
    """Return the `[rollout]` section of a plan that has one."""
    rollout = plan.source.rollout
    assert rollout is not None
    return rollout


def generator_dtype_bytes(plan: ResolvedPlan) -> Bytes:
    """Return the bytes per element of a generator's weights and KV cache; neither is quantized."""
    return get_dtype_bytes(high_precision_dtype(plan.training.precision))


def lay_out_generators(plan: ResolvedPlan) -> GeneratorLayout:
    """Choose the unset TP size and memory fraction, and estimate the generators' costs."""
    rollout, shape = get_rollout(plan), plan.built_model.shape
    assert shape is not None
    model = build_generator_model(plan.built_model.name, shape)
    dtype_bytes = generator_dtype_bytes(plan)
    num_gpus = count_generator_gpus(rollout, plan.cluster)
    fraction = rollout.memory_fraction or (
        _SEPARATE_MEMORY_FRACTION if rollout.gpus else _COLOCATED_MEMORY_FRACTION
    )
    budget = fraction * plan.built_cluster.device.memory
    sizes = [rollout.tensor] if rollout.tensor else list_generator_tp_sizes(shape, num_gpus)
    weights_by_size = {size: dtype_bytes * count_generator_params(model, size) for size in sizes}
    sizes_with_cache_space = (
        s for s in sizes if weights_by_size[s] <= _MAX_WEIGHT_FRACTION * budget
    )
    tp_size = next(sizes_with_cache_space, sizes[-1])
    count = num_gpus // tp_size
    responses_per_generator = ceil(
        rollout.num_generated_prompts * rollout.samples_per_prompt / count
    )
    costs = estimate_generator_costs(
        model,
        _build_cost_model(plan, model, ParallelDims(tp_size, count, 1)),
        dtype_bytes,
        max_sequences=min(
            rollout.max_sequences, responses_per_generator * (rollout.max_staleness + 1)
        ),
        has_cuda_graph=rollout.cuda_graph,
    )
    chunk_features = 4 * shape.hidden + 3 * shape.feed_forward / tp_size
    activation_bytes = max(
        dtype_bytes * PREFILL_CHUNK_TOKENS * chunk_features,
        _LOGIT_BYTES * min(rollout.max_sequences, PREFILL_CHUNK_TOKENS) * shape.vocabulary,
    )
    return GeneratorLayout(
        count=count,
        tp_size=tp_size,
        memory_fraction=fraction,
        weight_bytes=weights_by_size[tp_size],
        reserve_bytes=plan.profile.device_overhead + activation_bytes,
        budget_bytes=budget,
        min_cache_bytes=costs.sequence_bytes(rollout.max_sample_length),
        costs=costs,
    )


def suggest_generator_fix(plan: ResolvedPlan) -> tuple[dict[str, Any], Bytes] | None:
    """Return overrides for the smallest TP size at which generators fit, and their budget."""
    rollout, shape, current = get_rollout(plan), plan.built_model.shape, lay_out_generators(plan)
    assert shape is not None
    sizes = list_generator_tp_sizes(shape, count_generator_gpus(rollout, plan.cluster))
    for tp_size in sizes[sizes.index(current.tp_size) :]:
        resized = {"rollout.tensor": tp_size} if tp_size > current.tp_size else {}
        for changes in (resized, {**resized, "rollout.memory_fraction": _MAX_MEMORY_FRACTION}):
            layout = lay_out_generators(replace(plan, source=plan.source.replace(changes)))
            if layout.fits:
                return changes, layout.budget_bytes
    return None


def _build_cost_model(plan: ResolvedPlan, model: Model, dims: ParallelDims) -> CostModel:
    """Build a cost model for inference: the plan's hardware, with compiled kernels."""
    precision = high_precision_dtype(plan.training.precision)
    software = {
        "training": TrainingSection.model_validate({"precision": precision}),
        "model": plan.model.with_derived(kernels="compiled"),
    }
    engine_plan = replace(plan, source=plan.source.model_copy(update=software), built_model=model)
    profile = plan.explicit_profile or build_plan_profile(engine_plan, {})
    cluster, sites = plan.built_cluster, locate_sites(plan, profile)
    return CostModel(
        cluster=cluster,
        profile=profile,
        peak_flops=cluster.device.peak[precision],
        dims=dims,
        dp_algorithm="auto",
        kernel_table=None if plan.cluster.cores else profile.kernels.get(precision),
        sites=sites and sites.select_last(int(dims.ranks_per_stage)),
    )


def build_generators(
    rollout: RolloutSection,
    layout: GeneratorLayout,
    lengths_by_step: Sequence[Sequence[int]],
    num_steps: int,
    max_generators: int | None = None,
) -> list[ContinuousBatchingGenerator]:
    """Build the generators to simulate for `num_steps` steps, cycling through `lengths_by_step`."""
    responses_per_step = len(lengths_by_step[0])
    num_busy = min(layout.count, responses_per_step)
    num_within_limit = num_busy * _MAX_SIMULATED_RESPONSES // (num_steps * responses_per_step)
    num_simulated = max_generators or max(num_within_limit, _MIN_SIMULATED_GENERATORS)
    shares_by_step = [
        select_representative_shares(split_among_generators(lengths, num_busy), num_simulated)
        for lengths in lengths_by_step
    ]
    limits = BatchingLimits(
        rollout.max_sequences,
        layout.cache_bytes if layout.fits else inf,  # after an OOM, report the time if it fit
        round(rollout.prompt_length),
        prompt_share=1 / min(rollout.samples_per_prompt, responses_per_step // num_busy),
    )
    return [
        ContinuousBatchingGenerator(layout.costs, limits, shares)
        for shares in zip(*shares_by_step, strict=True)
    ]
