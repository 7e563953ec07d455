"""Megatron-LM, and NeMo and Megatron-Bridge, which run Megatron-Core.

Source: Megatron-LM, `megatron/training/arguments.py`; Megatron-Bridge, `recipes/common.py`; NeMo,
`collections/llm/recipes`.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.simulator.planning.libraries.computed_defaults import (
    LibraryDefaults,
    SectionValues,
    lookup_device,
    uses_tensor_parallelism,
)
from rehearsal.simulator.planning.libraries.layout_rules import (
    ULYSSES_SPLITS_KV_HEADS,
    ZERO_WITH_PIPELINE,
    checkpointed_blocks_per_stage,
    has_experts,
    sequence_length,
)
from rehearsal.simulator.planning.libraries.layout_support_check import (
    LayoutConflict,
    LibrarySupport,
    PlanSections,
)
from rehearsal.simulator.planning.libraries.memory_options import (
    MemoryOptions,
)
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.traits import Traits
from rehearsal.simulator.planning.model_builder import build_model
from rehearsal.topologies.units import parse_quantity


def _default_scatter_sends(values: SectionValues) -> bool | None:
    """Return False (send unsharded activations), or None with sequence parallelism."""
    return None if values["parallelism"]["sequence"] else False


def _default_overlap_sends(values: SectionValues) -> bool | None:
    """Return True for the interleaved schedule, whose sends Megatron overlaps with compute."""
    return values["parallelism"]["schedule"] == "interleaved" or None


def _default_async_tp(values: SectionValues) -> bool | None:
    """Return True if TP with sequence parallelism can overlap collectives with GEMMs."""
    return (uses_tensor_parallelism(values) and values["parallelism"]["sequence"]) or None


def _megatron_attention(values: SectionValues) -> str | None:
    """Select Transformer Engine's fused attention, which needs Ampere or later."""
    device = lookup_device(values)
    return "flash" if device is not None and "bf16" in device.peak else None


def _megatron_bucket_bytes(values: SectionValues) -> float:
    """Return Megatron-Core's bucket size, which keeps large rings bandwidth-bound.

    Source: megatron/core/distributed/distributed_data_parallel.py: 40 million
        parameters, or one million per data-parallel rank.
    """
    parallelism, cluster = values["parallelism"], values["cluster"]
    num_devices = cluster["nodes"] * cluster["devices_per_node"]
    dp_size: int = num_devices // (parallelism["tensor"] * parallelism["pipeline"])
    dtype_bytes = 4 if values["training"]["gradient_precision"] == "fp32" else 2
    return dtype_bytes * max(40, dp_size) * parse_quantity("1 MB", "B")


def _overlapped_bucket_bytes(values: SectionValues) -> float | None:
    """Return Megatron-LM's gradient bucket size, or None without overlapped reduction."""
    return _megatron_bucket_bytes(values) if values["synchronization"]["overlap"] else None


def _has_expert_biases(plan: PlanSections) -> bool:
    shape = build_model(plan.model).shape
    if shape is None or shape.experts is None:
        return False
    return shape.experts.has_bias or shape.traits.feed_forward_bias


def _recomputes_any(plan: PlanSections, *modules: str) -> bool:
    parallelism = plan.parallelism
    recomputed_modules = (
        parallelism.recompute_modules if parallelism.recompute == "selective" else None
    )
    return any(module in modules for module in recomputed_modules or ())


_MEGATRON: LibraryDefaults = {
    "training.framework": "megatron",
    "training.fused_accumulation": True,
    "model.attention": _megatron_attention,
    "model.kernels": "engine",
    "model.fused_loss": False,
    "parallelism.overlap_tensor": True,
    "parallelism.overlap_sends": _default_overlap_sends,
    "parallelism.scatter_sends": _default_scatter_sends,
}
_MEGATRON_RECIPE: LibraryDefaults = {
    **_MEGATRON,
    "parallelism.zero": 1,
    "parallelism.overlap_gather": True,
    "synchronization.bucket": _megatron_bucket_bytes,
}
_NEMO: LibraryDefaults = {
    "parallelism.sequence": uses_tensor_parallelism,
    "training.gradient_precision": "fp32",
    **_MEGATRON_RECIPE,
    "model.attention": "flash",
}
_NEMO_PERFORMANCE: LibraryDefaults = {
    "parallelism.sequence": uses_tensor_parallelism,
    "parallelism.async_tensor": _default_async_tp,
    **_MEGATRON_RECIPE,
    "model.attention": "flash",
    "synchronization.bucket": 268e6,
}

_SUPPORT = LibrarySupport(
    version="Megatron-LM 0.20.0 (d98e8a64)",
    source="megatron/training/arguments.py, core/transformer/transformer_config.py,"
    " core/transformer/moe/moe_layer.py",
    zero_stages=(0, 1, 2, 3),
    features=(
        *("tensor", "pipeline", "context", "expert", "sequence", "async_tensor", "expert_tensor"),
        *("expert_neighbours", "shard", "overlap_gather", "stages", "balance", "order"),
        *("overlap_passes", "recompute_divided", "recompute_modules"),
    ),
    schedules=("1f1b", "interleaved"),
    context_methods=("ring", "all-gather", "ulysses"),
    shards_recurrence=True,
    recompute_modes=("none", "selective", "full"),
    allows_overrides=lambda parallelism: checkpointed_blocks_per_stage(parallelism) is not None,
    conflicts=(
        # Torch FSDP2 and Megatron-FSDP v2 reject pipelines, and v1 has no test of one.
        ZERO_WITH_PIPELINE,
        LayoutConflict(
            "sequence",
            "MoE layers with tensor parallelism but without sequence parallelism",
            "set sequence = true",
            lambda plan, layout: layout.tensor > 1 and not layout.sequence and has_experts(plan),
        ),
        LayoutConflict(
            "expert_tensor",
            "sharding experts that have biases over the tensor-parallel ranks",
            "set expert_tensor = 1",
            lambda plan, layout: (
                layout.tensor > 1 and not layout.has_unsharded_experts and _has_expert_biases(plan)
            ),
        ),
        LayoutConflict(
            "context",
            "a sequence length that is not a multiple of 2 x context",
            "lower context",
            lambda plan, layout: (
                layout.context > 1 and sequence_length(plan) % (2 * layout.context) > 0
            ),
        ),
        ULYSSES_SPLITS_KV_HEADS,
        LayoutConflict(
            "recompute_divided",
            "sharding checkpointed activations with sequence parallelism",
            "remove the key",
            lambda _, layout: layout.recompute_divided and layout.sequence,
        ),
        LayoutConflict(
            "overlap_gather",
            "overlapping the parameter all-gather but not the gradient reduction",
            "set synchronization.overlap = true, or overlap_gather = false",
            lambda plan, layout: layout.overlap_gather and not plan.synchronization.overlap,
        ),
        LayoutConflict(
            "overlap_sends",
            "overlapped pipeline sends without the interleaved schedule",
            "remove the key",
            lambda _, layout: (
                bool(layout.overlap_sends) and layout.pipeline > 1 and layout.schedule == "1f1b"
            ),
        ),
        LayoutConflict(
            "overlap_sends",
            "blocking sends in an interleaved pipeline of 2 ranks",
            "remove the key",
            lambda _, layout: (
                layout.overlap_sends is False
                and layout.pipeline == 2
                and layout.schedule == "interleaved"
            ),
        ),
        LayoutConflict(
            "overlap_passes",
            "overlapping passes without expert parallelism or with full recomputation",
            "remove the key",
            lambda _, layout: (
                bool(layout.overlap_passes)
                and (layout.expert == 1 or layout.recompute == "full" or bool(layout.layers))
            ),
        ),
        LayoutConflict(
            "overlap_passes",
            "overlapping passes with recomputed MoE layers or several MTP layers",
            "remove the key",
            lambda plan, layout: (
                bool(layout.overlap_passes)
                and (_recomputes_any(plan, "moe") or (plan.model.mtp_layers or 0) > 1)
            ),
        ),
        LayoutConflict(
            "recompute_modules",
            "recomputing moe_act or layernorm with delayed FP8 scaling",
            "remove them, or training.scale_group",
            lambda plan, _: (
                plan.training.scale_group != "none"
                and _recomputes_any(plan, "moe_act", "layernorm")
            ),
        ),
    ),
)
_MEMORY_OPTIONS = MemoryOptions(
    {
        "batch.micro": "--micro-batch-size {value}",
        "parallelism.recompute": {
            "selective": "--recompute-granularity selective",
            "full": "--recompute-granularity full --recompute-method uniform"
            " --recompute-num-layers 1",
        },
        "parallelism.zero": {
            1: "--use-distributed-optimizer",
            2: "--use-megatron-fsdp --data-parallel-sharding-strategy optim_grads",
            3: "--use-megatron-fsdp --data-parallel-sharding-strategy optim_grads_params",
        },
        "parallelism.shard": "--num-distributed-optimizer-instances 1",
        "parallelism.balance": "--pipeline-model-parallel-layout from `simulate export`",
        "parallelism.sequence": "--sequence-parallel",
        "parallelism.tensor": "--tensor-model-parallel-size {value}",
        "parallelism.pipeline": "--pipeline-model-parallel-size {value}",
        "parallelism.context": "--context-parallel-size {value}",
        "parallelism.expert": "--expert-model-parallel-size {value}",
        "model.attention": "--attention-backend flash",
        "model.sequence_length": "--seq-length {value}",
        "training.offload": "--optimizer-cpu-offload --use-precision-aware-optimizer",
        "training.optimizer": {
            "adam-bf16": "--use-precision-aware-optimizer --exp-avg-dtype bf16"
            " --exp-avg-sq-dtype bf16"
        },
    }
)
"""NeMo and Megatron-Bridge have the same names, as fields of their configs."""

_RECIPE = Library(
    name="megatron-recipe",
    defaults=_MEGATRON_RECIPE,
    traits=Traits(moe_router="megatron"),
    support=_SUPPORT,
    memory_options=_MEMORY_OPTIONS,
    export_formats=("megatron-lm",),
    has_tuning_flags=True,
)
LIBRARIES = (
    replace(
        _RECIPE,
        name="megatron-lm",
        defaults={
            **_MEGATRON,
            "training.gradient_precision": "fp32",
            "synchronization.overlap": False,
            "synchronization.bucket": _overlapped_bucket_bytes,
        },
        sharded_recipe=_RECIPE.name,
    ),
    _RECIPE,
    replace(_RECIPE, name="megatron-bridge", defaults={**_NEMO, "model.fused_loss": True}),
    replace(
        _RECIPE,
        name="megatron-bridge-performance",
        defaults={**_NEMO_PERFORMANCE, "model.fused_loss": True},
    ),
    replace(_RECIPE, name="nemo", defaults=_NEMO),
    replace(_RECIPE, name="nemo-performance", defaults=_NEMO_PERFORMANCE),
)
