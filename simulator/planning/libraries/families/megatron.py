"""Megatron-LM, and NeMo and Megatron-Bridge, which run Megatron-Core.

Source: Megatron-LM, `megatron/training/arguments.py`; Megatron-Bridge, `recipes/common.py`; NeMo,
`collections/llm/recipes`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from itertools import groupby

from rehearsal.simulator.planning.libraries.computed_defaults import (
    LibraryDefaults,
    SectionValues,
    lookup_devices,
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
from rehearsal.simulator.planning.libraries.memory_options import MemoryOptions
from rehearsal.simulator.planning.libraries.option_names import OptionNames
from rehearsal.simulator.planning.libraries.record import Library
from rehearsal.simulator.planning.libraries.traits import Traits
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.units import parse_quantity


def _default_scatter_sends(values: SectionValues) -> bool | None:
    """Return False (send unsharded activations), or None with sequence parallelism."""
    return None if values["parallelism"]["sequence"] else False


def _default_overlap_sends(values: SectionValues) -> bool | None:
    """Return True for the interleaved schedule, whose sends Megatron overlaps with compute."""
    return values["parallelism"]["schedule"] == "interleaved" or None


def _override_overlap_sends(values: SectionValues) -> bool | None:
    """Return False under 1F1B, where `validate_args` turns overlapped sends off; otherwise None."""
    layout = values["parallelism"]
    is_ignored = layout["overlap_sends"] and layout["pipeline"] > 1 and layout["schedule"] == "1f1b"
    return False if is_ignored else None


def _default_async_tp(values: SectionValues) -> bool | None:
    """Return True if TP with sequence parallelism can overlap collectives with GEMMs."""
    return (uses_tensor_parallelism(values) and values["parallelism"]["sequence"]) or None


def _default_gradient_precision(values: SectionValues) -> str:
    """Return fp32, which `--bf16` selects, unless the job runs with `--fp16`."""
    return "fp16" if values["training"]["precision"] == "fp16" else "fp32"


def _megatron_attention(values: SectionValues) -> str | None:
    """Select Transformer Engine's fused attention, which needs Ampere or later."""
    has_bf16 = {"bf16" in device.peak for device in lookup_devices(values)}
    return "flash" if has_bf16 == {True} else None


def _megatron_bucket_bytes(values: SectionValues) -> float:
    """Return Megatron-Core's bucket size, which keeps large rings bandwidth-bound.

    Source: megatron/core/distributed/distributed_data_parallel.py: 40 million
        parameters, or one million per data-parallel rank.
    """
    parallelism = values["parallelism"]
    cluster = values["cluster"]
    num_devices = cluster["nodes"] * cluster["gpus_per_node"]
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


def _recomputes_around_graph(plan: PlanSections, layout: ParallelismSection) -> bool:
    """Return whether recomputation encloses a module's CUDA graph, or a graph has its dropout."""
    training = plan.training
    graphs = plan.training.cuda_graph_modules or ()
    if layout.recompute != "selective":
        return bool(graphs) and (layout.recompute == "full" or bool(layout.layers))
    shape = build_model(plan.model).shape
    recomputed = layout.recompute_modules or ("core_attn",)
    graphs_dropout = any(
        name in recomputed and (training.cuda_graph or graph in graphs)
        for name, graph in (("core_attn", "attention"), ("mlp", "mlp"), ("moe", "moe"))
    )
    has_dropout = shape is not None and shape.traits.has_dropout
    return ("moe" in recomputed and "router" in graphs) or (graphs_dropout and has_dropout)


def _can_overlap_passes(plan: PlanSections) -> bool:
    training = plan.training
    graphs_mlp = {"mlp", "moe"} & {*(training.cuda_graph_modules or ())}
    return not (
        graphs_mlp or training.moe_dispatcher == "allgather" or training.precision == "fp32"
    )


_MEGATRON: LibraryDefaults = {
    "training.framework": "megatron",
    "training.fused_accumulation": True,
    "training.precision_aware_optimizer": lambda values: (
        values["training"]["optimizer"] == "adam-bf16" or None
    ),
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

MEGATRON_SUPPORT = LibrarySupport(
    version="Megatron-LM 0.20.0 (d98e8a64)",
    source="megatron/training/arguments.py, core/transformer/transformer_config.py,"
    " core/transformer/moe/moe_layer.py",
    zero_stages=(0, 1, 2, 3),
    features=(
        *("tensor", "pipeline", "context", "expert", "sequence", "async_tensor", "expert_tensor"),
        *("expert_neighbours", "shard", "overlap_gather", "stages", "balance", "order"),
        *("overlap_passes", "distribute_saved_activations", "recompute_modules"),
    ),
    schedules=("1f1b", "interleaved"),
    context_methods=("ring", "all-gather", "ulysses"),
    sharded_scans=("decay", "delta"),
    extensions=("recompute=feed-forward",),  # nearly `recompute_modules` with "mlp" or "moe"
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
            "recompute",
            "CUDA graphs inside recomputed modules, or of recomputed dropout",
            "recompute less, or remove the CUDA graphs",
            _recomputes_around_graph,
        ),
        LayoutConflict(
            "overlap_passes",
            "overlapping passes in fp32, with the all-gather dispatcher or CUDA graphs of MLPs",
            "remove the key",
            lambda plan, layout: bool(layout.overlap_passes) and not _can_overlap_passes(plan),
        ),
        LayoutConflict(
            "recompute_modules",
            "recomputing moe_act without a grouped GEMM",
            "remove moe_act, or training.grouped_gemm",
            lambda plan, _: (
                plan.training.grouped_gemm == "loop" and _recomputes_any(plan, "moe_act")
            ),
        ),
        LayoutConflict(
            "zero",
            "the precision-aware optimizer without the distributed optimizer",
            "set zero = 1",
            lambda plan, layout: (
                plan.training.precision_aware_optimizer
                and layout.num_replicas > 1
                and not layout.zero
            ),
        ),
        LayoutConflict(
            "distribute_saved_activations",
            "sharding checkpointed activations with sequence parallelism",
            "remove the key",
            lambda _, layout: layout.distribute_saved_activations and layout.sequence,
        ),
        LayoutConflict(
            "overlap_gather",
            "overlapping the parameter all-gather but not the gradient reduction",
            "set synchronization.overlap = true, or overlap_gather = false",
            lambda plan, layout: layout.overlap_gather and not plan.synchronization.overlap,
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
            "overlap_passes",
            "overlapping both passes and shared experts",
            "remove the key, or training.shared_expert_overlap",
            lambda plan, layout: (
                bool(layout.overlap_passes) and plan.training.shared_expert_overlap
            ),
        ),
        LayoutConflict(
            "recompute_modules",
            "recomputing shared experts that overlap with the dispatch",
            "remove shared_experts, or training.shared_expert_overlap",
            lambda plan, _: (
                plan.training.shared_expert_overlap and _recomputes_any(plan, "shared_experts")
            ),
        ),
        LayoutConflict(
            "recompute_modules",
            "recomputing moe_act or layernorm with delayed FP8 scaling",
            "remove them, or training.amax_reduction_group",
            lambda plan, _: (
                plan.training.amax_reduction_group != "none"
                and _recomputes_any(plan, "moe_act", "layernorm")
            ),
        ),
    ),
)

MEGATRON_GRAPH_MODULES: Mapping[str, tuple[str, ...]] = {
    "attention": ("attn", "mamba"),
    "mlp": ("mlp",),
    "router": ("moe_router",),
    "preprocess": ("moe_preprocess",),
    "moe": ("moe",),
}
MEGATRON_OPTIONS = OptionNames(
    "--{name} {value}",
    {
        "model.layers": "num-layers",
        "model.hidden": "hidden-size",
        "model.feed_forward": "ffn-hidden-size",
        "model.heads": "num-attention-heads",
        "model.kv_heads": "num-query-groups",
        "model.head_dim": "kv-channels",
        "model.sequence_length": ("seq-length", "encoder-seq-length"),
        "model.vocabulary": "vocab-size",
        "model.q_lora_rank": "q-lora-rank",
        "model.kv_lora_rank": "kv-lora-rank",
        "model.qk_nope_head_dim": "qk-head-dim",
        "model.qk_rope_head_dim": "qk-pos-emb-head-dim",
        "model.v_head_dim": "v-head-dim",
        "model.experts": "num-experts",
        "model.top_k": ("moe-router-topk", "topk"),
        "model.expert_feed_forward": "moe-ffn-hidden-size",
        "model.shared_experts": "moe-shared-expert-intermediate-size",
        "model.dense_layers": ("moe-layer-freq", "expert-interval"),
        "model.capacity_factor": "moe-expert-capacity-factor",
        "model.mtp_layers": "mtp-num-layers",
        "batch.global": ("global-batch-size", "train-batch-size"),
        "batch.micro": ("micro-batch-size", "batch-size"),
        "parallelism.tensor": ("tensor-model-parallel-size", "model-parallel-size"),
        "parallelism.pipeline": "pipeline-model-parallel-size",
        "parallelism.context": "context-parallel-size",
        "parallelism.expert": ("expert-model-parallel-size", "moe-expert-parallel-size"),
        "parallelism.expert_imbalance=1": "moe-router-force-load-balancing",
        "training.moe_dispatcher": "moe-token-dispatcher-type",
        "training.permute_fusion": "moe-permute-fusion",
        "training.router_fusion": "moe-router-fusion",
        "training.shared_expert_overlap": "moe-shared-expert-overlap",
        "training.fp8_param_gather": "fp8-param-gather",
        "training.offload_fraction": "optimizer-offload-fraction",
        "training.cuda_graph_modules": ("cuda-graph-scope", "cuda-graph-modules"),
        "parallelism.expert_tensor": "expert-tensor-parallel-size",
        "parallelism.expert_neighbours": ("moe-flex-dispatcher-backend", "moe-enable-deepep"),
        "parallelism.sequence": "sequence-parallel",
        "parallelism.async_tensor": "tp-comm-overlap",
        "parallelism.context_method": "cp-comm-type",
        "parallelism.order": "use-tp-pp-dp-mapping",
        "parallelism.virtual_stages": "num-virtual-stages-per-pipeline-rank",
        "parallelism.stages": "pipeline-model-parallel-layout",
        "parallelism.overlap_sends": "no-overlap-p2p-communication",
        "parallelism.overlap_passes": "overlap-moe-expert-parallel-comm",
        "parallelism.zero": "data-parallel-sharding-strategy",
        "parallelism.shard": "num-distributed-optimizer-instances",
        "parallelism.overlap_gather": "overlap-param-gather",
        "parallelism.recompute": ("recompute-granularity", "activations-checkpoint-granularity"),
        "parallelism.recompute_modules": "recompute-modules",
        "parallelism.distribute_saved_activations": (
            "distribute-saved-activations",
            "distribute-checkpointed-activations",
        ),
        "training.optimizer": "optimizer",
        "training.offload": ("optimizer-cpu-offload", "cpu-optimizer"),
        "training.cuda_graph": ("cuda-graph-impl", "enable-cuda-graph"),
        "training.fused_accumulation": "no-gradient-accumulation-fusion",
        "synchronization.overlap": "overlap-grad-reduce",
        "synchronization.bucket": "ddp-bucket-size",
        "run.steps": "train-iters",
        "model.tied_embeddings=false": "untie-embeddings-and-output-weights",
        "model.attention=flash": ("use-flash-attn", "use-flash-attn-v2", "use-flash-attn-triton"),
        "parallelism.zero=1": "use-distributed-optimizer",
        "parallelism.recompute=full": "checkpoint-activations",  # only in old versions and forks
        "training.attention_kernel": "attention-backend",
        "training.grouped_gemm": "moe-grouped-gemm",
        "training.grouped_gemm=loop": ("no-moe-grouped-gemm", "disable-moe-grouped-gemm"),
        "training.gradient_precision=bf16": "grad-reduce-in-bf16",
        "training.gradient_precision=fp32": (
            "accumulate-allreduce-grads-in-fp32",
            "accumulate-all-reduce-grads-in-fp32",
        ),
        "fsdp": ("use-megatron-fsdp", "use-custom-fsdp"),
        "recompute_method": ("recompute-method", "activations-checkpoint-method"),
        "recomputed_layers": ("recompute-num-layers", "activations-checkpoint-num-layers"),
        "training.precision_aware_optimizer": "use-precision-aware-optimizer",
        "fp8_format": ("fp8-format", "fp8-hybrid", "fp8-e4m3"),
        "fp8_recipe": "fp8-recipe",
        "fp4_format": "fp4-format",
    },
)
"""NeMo and Megatron-Bridge have the same names, as fields of their configs."""

MEGATRON_SHARDING_BY_ZERO_STAGE: Mapping[int, tuple[str, ...]] = {
    0: ("no_shard",),
    1: ("optim",),
    2: ("optim_grads",),
    3: ("optim_grads_params",),
}
MEGATRON_CP_METHODS: Mapping[str, tuple[str, ...]] = {
    "ring": ("p2p",),
    "all-gather": ("all_gather", "allgather"),
    "ulysses": ("a2a",),
}
MEGATRON_FP8_RECIPES: Mapping[str, tuple[str, ...]] = {
    "fp8": ("tensorwise", "delayed"),
    "fp8-block": ("blockwise",),
    "mxfp8": ("mxfp8",),
}
MEGATRON_OPTIMIZERS: Mapping[str, tuple[str, ...]] = {
    "adam": ("adam", "adamw", "fusedadam", "lamb"),
    "momentum": ("sgd", "momentum"),
    "muon": ("muon", "dist_muon"),
}
MEGATRON_MOMENT_OPTIONS = ("exp-avg-dtype", "exp-avg-sq-dtype")
"""The dtypes of Adam's moments under `--use-precision-aware-optimizer`."""


def format_pipeline_layout(layers_per_stage: tuple[int, ...], num_mtp_layers: int = 0) -> str:
    """Format Megatron's pipeline layout: E embedding, t layer, m MTP, L loss, | stage end.

    >>> format_pipeline_layout((3, 4, 4, 0))
    'Et*3|(t*4|)*2L'
    """
    *earlier_stages, last_stage = (f"t*{count}" if count else "" for count in layers_per_stage)
    equal_stage_runs = [(stage, len(list(group))) for stage, group in groupby(earlier_stages)]
    text = "".join(
        f"({stage}|)*{repeats}" if repeats > 1 else f"{stage}|"
        for stage, repeats in equal_stage_runs
    )
    return f"E{text}{last_stage}{'m' * num_mtp_layers}L"


_option = MEGATRON_OPTIONS.format
_PRECISION_AWARE = _option("training.precision_aware_optimizer", "")
_MEMORY_OPTIONS = MemoryOptions(
    {
        **{
            key: _option(key)
            for key in (
                *("batch.micro", "model.sequence_length", "parallelism.tensor"),
                *("parallelism.pipeline", "parallelism.context", "parallelism.expert"),
            )
        },
        "parallelism.recompute": {
            "selective": _option("parallelism.recompute"),
            "full": f"{_option('parallelism.recompute')} {_option('recompute_method', 'uniform')}"
            f" {_option('recomputed_layers', 1)}",
        },
        "parallelism.zero": {
            1: _option("parallelism.zero=1", ""),
            **{
                stage: f"{_option('fsdp', '')} {_option('parallelism.zero', strategy)}"
                for stage, (strategy,) in MEGATRON_SHARDING_BY_ZERO_STAGE.items()
                if stage > 1
            },
        },
        "parallelism.shard": _option("parallelism.shard", "{shard_groups}"),
        "parallelism.balance": _option("parallelism.stages", "from `simulate export`"),
        "parallelism.sequence": _option("parallelism.sequence", ""),
        "model.attention": _option("training.attention_kernel", "flash"),
        "training.offload": f"{_option('training.offload', '')} {_PRECISION_AWARE}",
        "training.offload_fraction": _option("training.offload_fraction"),
        "training.optimizer": {
            "adam-bf16": " ".join(
                [_PRECISION_AWARE, *(f"--{name} bf16" for name in MEGATRON_MOMENT_OPTIONS)]
            )
        },
    }
)

_RECIPE = Library(
    name="megatron-recipe",
    defaults=_MEGATRON_RECIPE,
    traits=Traits(
        defers_hsdp_all_reduce=True,  # `is_last_microbatch` in `megatron_fsdp.py`
        moe_router="megatron",
        moe_dispatchers=("hybridep", "deepep", "nccl", "allgather"),
    ),
    overrides={"parallelism.overlap_sends": _override_overlap_sends},
    support=MEGATRON_SUPPORT,
    option_names=(MEGATRON_OPTIONS,),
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
            "training.gradient_precision": _default_gradient_precision,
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
