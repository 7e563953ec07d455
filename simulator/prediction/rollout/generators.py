"""Choose the TP size and memory budget of the generators (inference engines, such as vLLM).

Source: vLLM 0.35, `v1/worker/gpu_worker.py`. It measures its memory from a snapshot that it takes
after CUDA, cuBLAS and NCCL have started, so they are not part of the budget. Early versions of that
worker counted them.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from math import ceil, inf
from typing import Any

from rehearsal.models.fine_tuning.quantization import find_dequantization
from rehearsal.models.model import Model
from rehearsal.simulator.engines.continuous_batching import (
    BatchingLimits,
    ContinuousBatchingGenerator,
)
from rehearsal.simulator.planning.libraries.registry import resolve_rl_traits
from rehearsal.simulator.planning.libraries.tool_record import RlTraits
from rehearsal.simulator.planning.network.sites import locate_sites
from rehearsal.simulator.planning.precision.dtype_sizes import get_dtype_bytes
from rehearsal.simulator.planning.precision.low_precision import high_precision_dtype
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.rules.rollout import count_generator_gpus, list_generator_tp_sizes
from rehearsal.simulator.planning.sections.rollout import RolloutSection
from rehearsal.simulator.planning.sections.training import TrainingSection
from rehearsal.simulator.prediction.freeze import build_plan_profile
from rehearsal.simulator.prediction.rollout.lengths import (
    select_representative_shares,
    split_among_generators,
)
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.generation import (
    EngineSettings,
    GeneratorCosts,
    build_generator_model,
    count_cache_bytes,
    count_weight_bytes,
    estimate_generator_costs,
)
from rehearsal.units import Bytes, Ratio

# Both are as in NeMo-RL's recipes.
COLOCATED_MEMORY_FRACTION = 0.6
_SEPARATE_MEMORY_FRACTION = 0.8

_MAX_MEMORY_FRACTION: Ratio = (
    0.9  # leaves room for CUDA graphs and the context, which vLLM does not count
)
_FRACTION_STEPS = 20  # suggested memory fractions are multiples of 0.05
_MIN_CACHE_FRACTION: Ratio = 0.05  # of the GPU, beyond the least with which a generator starts
_MAX_WEIGHT_FRACTION: Ratio = 0.5  # of a generator's memory, at the default TP size
_LOGIT_BYTES = 12.0  # the sampler holds three fp32 tensors
_MAX_SIMULATED_RESPONSES = 40_000  # with more, only a sample of the generators is simulated
_MIN_SIMULATED_GENERATORS = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class GeneratorMemory:
    """The generators of a plan, and the memory of one of their GPUs.

    Fields:
        reserve_bytes: The activations of a prefill chunk or of sampling.
        budget_bytes: `memory_fraction` of the GPU's memory, for weights, reserve and KV cache.
        min_cache_bytes: The cache of the longest sequence, without which vLLM refuses to start.
    """

    count: int
    engine: EngineSettings
    memory_fraction: Ratio
    weight_bytes: Bytes
    reserve_bytes: Bytes
    budget_bytes: Bytes
    min_cache_bytes: Bytes

    @property
    def tp_size(self) -> int:
        """The GPUs of each generator."""
        return self.engine.tp_size

    @property
    def allocated_bytes(self) -> Bytes:
        """The budget, which a generator fills, or what it would need in order to start."""
        return max(self.budget_bytes, self.required_bytes)

    @property
    def cache_bytes(self) -> Bytes:
        """The capacity of the KV cache."""
        return max(self.budget_bytes - self.weight_bytes - self.reserve_bytes, 0.0)

    @property
    def required_bytes(self) -> Bytes:
        """The least memory with which a generator starts."""
        return self.weight_bytes + self.reserve_bytes + self.min_cache_bytes

    @property
    def least_fraction(self) -> Ratio:
        """The smallest round memory fraction that leaves some room for the KV cache."""
        needed = self.memory_fraction * self.required_bytes / self.budget_bytes
        return ceil(_FRACTION_STEPS * (needed + _MIN_CACHE_FRACTION)) / _FRACTION_STEPS

    @property
    def fits(self) -> bool:
        """Whether the budget holds the weights and the longest sequence."""
        return self.required_bytes <= self.budget_bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class GeneratorLayout(GeneratorMemory):
    """The generators of a plan, with the costs of their iterations."""

    costs: GeneratorCosts


def get_rl_traits(plan: ResolvedPlan) -> RlTraits:
    """Return the traits of a plan's RL tool."""
    return resolve_rl_traits(plan.training.library, plan.training.tool)


def get_rollout(plan: ResolvedPlan) -> RolloutSection:
    """Return the `[rollout]` section of a plan that has one."""
    rollout = plan.source.rollout
    assert rollout is not None
    return rollout


def generator_dtype_bytes(plan: ResolvedPlan) -> Bytes:
    """Return the bytes per element of a generator's tensors, unless they are quantized."""
    return get_dtype_bytes(high_precision_dtype(plan.training.precision))


def size_generators(plan: ResolvedPlan) -> GeneratorMemory:
    """Choose the unset TP size and memory fraction, and return the generators' memory."""
    rollout = get_rollout(plan)
    shape = plan.built_model.shape
    assert shape is not None
    model = build_generator_model(plan.built_model)
    num_gpus = count_generator_gpus(rollout, plan.cluster)
    fraction = rollout.memory_fraction or (
        _SEPARATE_MEMORY_FRACTION if rollout.gpus else COLOCATED_MEMORY_FRACTION
    )
    budget = fraction * plan.built_cluster.device.memory
    sizes = list_generator_tp_sizes(shape, num_gpus, rollout.expert)
    engines = [_select_engine_settings(plan, n) for n in sizes if rollout.tensor in {None, n}]
    max_weight_bytes = _MAX_WEIGHT_FRACTION * budget
    with_cache_space = (e for e in engines if count_weight_bytes(model, e) <= max_weight_bytes)
    engine = next(with_cache_space, engines[-1])
    chunk_features = 4 * shape.hidden + 3 * shape.feed_forward / engine.tp_size
    context_length = max(rollout.max_sample_length, rollout.max_context_length or 0)
    return GeneratorMemory(
        count=num_gpus // engine.tp_size,
        engine=engine,
        memory_fraction=fraction,
        weight_bytes=count_weight_bytes(model, engine),
        reserve_bytes=max(
            engine.dtype_bytes * engine.chunk_tokens * chunk_features,
            _LOGIT_BYTES * min(rollout.max_sequences, engine.chunk_tokens) * shape.vocabulary,
        ),
        budget_bytes=budget,
        min_cache_bytes=count_cache_bytes(shape, engine, context_length),
    )


def _select_engine_settings(plan: ResolvedPlan, tp_size: int) -> EngineSettings:
    rollout = get_rollout(plan)
    dtype_bytes = generator_dtype_bytes(plan)
    # The built model also has the format that a checkpoint's config.json states.
    trained = find_dequantization(plan.built_model)
    return EngineSettings(
        tp_size=tp_size,
        ep_size=rollout.expert,
        dtype_bytes=dtype_bytes,
        cache_dtype_bytes=1.0 if rollout.fp8_cache else dtype_bytes,
        weight_format=rollout.quantization or (trained.format if trained else "none"),
        chunk_tokens=rollout.max_batched_tokens,
    )


def lay_out_generators(plan: ResolvedPlan) -> GeneratorLayout:
    """Size the generators, and estimate their costs."""
    rollout = get_rollout(plan)
    memory = size_generators(plan)
    model = build_generator_model(plan.built_model)
    num_responses = ceil(rollout.num_generated_prompts * rollout.samples_per_prompt / memory.count)
    num_sharing = max(rollout.expert // memory.tp_size, 1)
    dims = ParallelDims(memory.tp_size, memory.count, 1, expert=num_sharing)
    costs = estimate_generator_costs(
        model,
        _build_cost_model(plan, model, dims),
        memory.engine,
        max_sequences=min(rollout.max_sequences, num_responses * (rollout.max_staleness + 1)),
        has_cuda_graph=rollout.cuda_graph,
    )
    sizes = {field.name: getattr(memory, field.name) for field in fields(memory)}
    return GeneratorLayout(**sizes, costs=costs)


def suggest_generator_fix(plan: ResolvedPlan) -> tuple[dict[str, Any], Bytes] | None:
    """Return overrides with which generators fit, and their budget.

    They are a shorter context, or else the smallest TP size and memory fraction.
    """
    rollout = get_rollout(plan)
    shape = plan.built_model.shape
    current = size_generators(plan)
    assert shape is not None
    length = rollout.max_context_length or 0
    while (length := length // 2) >= rollout.max_sample_length:
        if size_generators(with_rollout(plan, max_context_length=length)).fits:
            return {"rollout.max_context_length": length}, current.budget_bytes
    num_gpus = count_generator_gpus(rollout, plan.cluster)
    sizes = list_generator_tp_sizes(shape, num_gpus, rollout.expert)
    for tp_size in sizes[sizes.index(current.tp_size) :]:
        generators = size_generators(with_rollout(plan, tensor=tp_size))
        resized = {"rollout.tensor": tp_size} if tp_size > current.tp_size else {}
        if generators.fits:
            return resized, generators.budget_bytes
        fraction = min(generators.least_fraction, _MAX_MEMORY_FRACTION)
        if (budget := fraction * plan.built_cluster.device.memory) >= generators.required_bytes:
            return {**resized, "rollout.memory_fraction": fraction}, budget
    return None


def with_rollout(plan: ResolvedPlan, **changes: float) -> ResolvedPlan:
    """Return `plan` with other `[rollout]` values, without validating it."""
    rollout = get_rollout(plan).with_derived(**changes)
    return replace(plan, source=plan.source.model_copy(update={"rollout": rollout}))


def _build_cost_model(plan: ResolvedPlan, model: Model, dims: ParallelDims) -> CostModel:
    """Build a cost model for inference: the plan's hardware, with compiled kernels."""
    precision = high_precision_dtype(plan.training.precision)
    software = {
        "training": TrainingSection.model_validate({"precision": precision}),
        "model": plan.model.with_derived(kernels="compiled"),
    }
    engine_plan = replace(plan, source=plan.source.model_copy(update=software), built_model=model)
    profile = plan.explicit_profile or build_plan_profile(engine_plan, {})
    cluster = plan.built_cluster
    sites = locate_sites(plan, profile)
    return CostModel(
        cluster=cluster,
        profile=profile,
        peak_flops=cluster.device.peak[precision],
        low_precision_peak_flops=cluster.device.peak.get("fp8", 0.0),
        dims=dims,
        dp_algorithm="library",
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
        min(rollout.max_sequences, rollout.max_batched_tokens),
        layout.cache_bytes if layout.fits else inf,  # after an OOM, report the time if it fit
        round(rollout.prompt_length),
        prompt_share=1 / min(rollout.samples_per_prompt, responses_per_step // num_busy),
    )
    return [
        ContinuousBatchingGenerator(layout.costs, limits, shares)
        for shares in zip(*shares_by_step, strict=True)
    ]
