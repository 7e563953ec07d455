"""The parallel layouts that each training library can launch, read from its code.

Only the layout is covered: the keys of `[parallelism]`. A feature counts as supported
if the library's own configuration enables it, without changes to the library.
"""

from __future__ import annotations

import re
from dataclasses import replace

from rehearsal.simulator.planning.libraries.layout_support_check import (
    LayoutConflict,
    LibrarySupport,
    PlanSections,
    is_hybrid_sharded,
    only_recomputes,
)
from rehearsal.simulator.planning.model_builder import build_model, tp_sharded_dimensions
from rehearsal.simulator.planning.tables.section_registry import ParallelismSection


def _parse_checkpoint_rule(parallelism: ParallelismSection, key: str, pattern: str) -> int | None:
    """Parse a block count from field `key` of the plan's only layer rule, using `pattern`.

    Returns None unless that rule just turns on full recomputation.
    """
    if len(parallelism.layers) != 1 or parallelism.recompute != "none":
        return None
    (rule,) = parallelism.layers
    rule_values = rule.model_dump(exclude_none=True)
    match = re.fullmatch(pattern, rule_values.pop(key, "").strip())
    matches_all_blocks = rule_values.pop("match") in {"block", "block*", "*block", "*block*", "*"}
    return (
        int(match[1])
        if match and matches_all_blocks and rule_values == {"recompute": "full"}
        else None
    )


def checkpointed_blocks_per_stage(parallelism: ParallelismSection) -> int | None:
    """Return N if each stage recomputes its first N blocks (Megatron's `block`)."""
    selector_key = "stage_blocks"
    if (
        parallelism.num_stages == 1
        and parallelism.layers
        and parallelism.layers[0].stage_blocks is None
    ):
        selector_key = "blocks"
    return _parse_checkpoint_rule(parallelism, selector_key, r"0?:([1-9]\d*)")


def checkpoint_interval(parallelism: ParallelismSection) -> int | None:
    """Return N if every Nth block is recomputed (torchtitan's selective mode)."""
    return _parse_checkpoint_rule(parallelism, "blocks", r"0?::([1-9]\d*)")


def _overrides_only_recompute(parallelism: ParallelismSection) -> bool:
    return all(map(only_recomputes, parallelism.layers))


def _has_experts(plan: PlanSections) -> bool:
    return any(layer.expert_parameters for layer in set(build_model(plan.model).layers))


def _has_expert_biases(plan: PlanSections) -> bool:
    shape = build_model(plan.model).shape
    if shape is None or shape.experts is None:
        return False
    return shape.experts.has_bias or shape.traits.feed_forward_bias


def _has_tied_embeddings(plan: PlanSections) -> bool:
    shape = build_model(plan.model).shape
    return shape is not None and shape.tied


def _model_name_starts_with(plan: PlanSections, *prefixes: str) -> bool:
    name = build_model(plan.model).name
    return name.lower().replace("_", "-").startswith(prefixes)


def _sequence_length(plan: PlanSections) -> int:
    return build_model(plan.model).tokens_per_sample


def _recomputes_any(plan: PlanSections, *modules: str) -> bool:
    parallelism = plan.parallelism
    recomputed_modules = (
        parallelism.recompute_modules if parallelism.recompute == "selective" else None
    )
    return any(module in modules for module in recomputed_modules or ())


def _has_indivisible_kv_heads(plan: PlanSections) -> bool:
    parallelism = plan.parallelism
    if parallelism.context == 1 or parallelism.context_method != "ulysses":
        return False
    # MLA has no grouped heads to split.
    kv_heads = tp_sharded_dimensions(build_model(plan.model)).get("kv_heads", 0)
    return kv_heads % (parallelism.tensor * parallelism.context) > 0


def _num_microbatches(plan: PlanSections) -> int:
    return plan.batch.global_ // (plan.batch.micro * plan.parallelism.data)


def _is_model_parallel(parallelism: ParallelismSection) -> bool:
    return parallelism.tensor * parallelism.pipeline * parallelism.context * parallelism.expert > 1


_ZERO_WITH_PIPELINE = LayoutConflict(
    "zero",
    "ZeRO stage 2 or 3 with pipeline parallelism",
    "use zero = 1",
    lambda _, layout: layout.pipeline > 1 and layout.zero > 1,
)
_SHARD_GROUP_SPLITS_CP = LayoutConflict(
    "shard",
    "a shard group that does not contain whole context-parallel groups",
    "use a multiple of parallelism.context",
    lambda _, layout: layout.zero > 0 and layout.shard % layout.context > 0,
)
_ULYSSES_SPLITS_KV_HEADS = LayoutConflict(
    "context",
    "Ulysses with KV heads that are not divisible by tensor x context",
    "lower context, or use another context_method",
    lambda plan, _: _has_indivisible_kv_heads(plan),
)

MEGATRON = LibrarySupport(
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
        _ZERO_WITH_PIPELINE,
        LayoutConflict(
            "sequence",
            "MoE layers with tensor parallelism but without sequence parallelism",
            "set sequence = true",
            lambda plan, layout: layout.tensor > 1 and not layout.sequence and _has_experts(plan),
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
                layout.context > 1 and _sequence_length(plan) % (2 * layout.context) > 0
            ),
        ),
        _ULYSSES_SPLITS_KV_HEADS,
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

DEEPSPEED = LibrarySupport(
    version="DeepSpeed 0.20.3",
    source="deepspeed/runtime/: engine.py, pipe/engine.py, pipe/module.py,"
    " zero/config.py; module_inject/auto_ep_folding.py",
    zero_stages=(0, 1, 2, 3),
    features=(*("tensor", "pipeline", "context", "expert", "expert_tensor"), "recompute_divided"),
    schedules=("1f1b",),
    context_methods=("ulysses",),
    conflicts=(
        _ZERO_WITH_PIPELINE,
        LayoutConflict(
            "context",
            "Ulysses with tensor, pipeline or expert parallelism",
            "remove context",
            lambda _, layout: (
                layout.context > 1 and layout.tensor * layout.pipeline * layout.expert > 1
            ),
        ),
        LayoutConflict(
            "expert",
            "expert and tensor parallelism with sharded experts or a pipeline",
            "use tensor = 1, or expert_tensor = 1 without a pipeline",
            lambda _, layout: (
                min(layout.expert, layout.tensor) > 1
                and (not layout.has_unsharded_experts or layout.pipeline > 1)
            ),
        ),
    ),
)

_TORCHTITAN_CONFLICTS = (
    _SHARD_GROUP_SPLITS_CP,
    LayoutConflict(
        "shard",
        "a shard group that does not contain whole expert-parallel groups",
        "use a multiple of parallelism.expert",
        lambda _, layout: (
            layout.zero > 0
            and layout.shard
            * (layout.tensor if layout.has_unsharded_experts else 1)
            % layout.expert
            > 0
        ),
    ),
    LayoutConflict(
        "zero",
        "DDP combined with another kind of parallelism",
        "use zero = 3",
        lambda _, layout: (
            layout.zero == 0 and layout.num_replicas > 1 and _is_model_parallel(layout)
        ),
    ),
    LayoutConflict(
        "context",
        "a sequence length that is not a multiple of 2 x tensor x context",
        "lower tensor or context",
        lambda plan, layout: (
            layout.tensor * layout.context > 1
            and _sequence_length(plan) % (2 * layout.tensor * layout.context) > 0
        ),
    ),
    LayoutConflict(
        "schedule",
        "the 1f1b schedule with fewer micro-batches than stages",
        'lower batch.micro, or use "gpipe"',
        lambda plan, layout: (
            layout.schedule == "1f1b" and _num_microbatches(plan) < layout.pipeline
        ),
    ),
)
_TORCHTITAN_0_2_CONFLICTS = (
    LayoutConflict(
        "sequence",
        "tensor parallelism without sequence parallelism",
        "set sequence = true",
        lambda _, layout: layout.tensor > 1 and not layout.sequence,
    ),
    LayoutConflict(
        "expert_neighbours",
        "DeepEP with expert tensor parallelism",
        "set expert_tensor = 1",
        lambda _, layout: (
            layout.expert_neighbours > 1 and layout.tensor > 1 and not layout.has_unsharded_experts
        ),
    ),
    LayoutConflict(
        "pipeline",
        "pipeline parallelism for Qwen3 and gpt-oss",
        "remove the key",
        lambda plan, layout: (
            layout.pipeline > 1 and _model_name_starts_with(plan, "qwen3", "gpt-oss")
        ),
    ),
    LayoutConflict(
        "context",
        "context parallelism for DeepSeek and gpt-oss, which use FlexAttention",
        "remove the key",
        lambda plan, layout: (
            layout.context > 1 and _model_name_starts_with(plan, "deepseek", "gpt-oss")
        ),
    ),
)
TORCHTITAN = LibrarySupport(
    version="torchtitan 0.2.2, torch 2.13",
    source="torchtitan/: config/job_config.py, distributed/, models/*/infra/;"
    " torch/distributed/pipelining/schedules.py",
    zero_stages=(0, 3),
    features=(
        *("tensor", "pipeline", "context", "expert", "sequence", "expert_tensor"),
        *("expert_neighbours", "context_balanced", "shard", "reshard", "stages", "balance"),
    ),
    schedules=("1f1b", "gpipe", "interleaved", "zb-v", "dualpipe-v"),
    recompute_modes=("none", "operators", "full"),
    allows_overrides=lambda parallelism: checkpoint_interval(parallelism) is not None,
    conflicts=(*_TORCHTITAN_CONFLICTS, *_TORCHTITAN_0_2_CONFLICTS),
)
TORCHTITAN_COMPILED = replace(
    TORCHTITAN,
    features=(*TORCHTITAN.features, "async_tensor"),
    recompute_modes=("none", "operators", "compiled-operators", "full"),
)
TORCHTITAN_2026_08 = replace(
    TORCHTITAN,
    version="torchtitan (b5bcd76c)",
    source="torchtitan/: config/configs.py, distributed/activation_checkpoint.py,"
    " models/common/decoder.py",
    allows_overrides=lambda _: False,
    conflicts=(
        *_TORCHTITAN_CONFLICTS,
        LayoutConflict(
            "expert_tensor",
            "sharding experts over both expert and tensor ranks",
            "set expert_tensor = 1",
            lambda _, layout: (
                min(layout.expert, layout.tensor) > 1 and not layout.has_unsharded_experts
            ),
        ),
    ),
)
TORCHTITAN_0_4 = replace(
    TORCHTITAN_2026_08,
    version="torchtitan 0.4.0",
    source="torchtitan/: config/validation.py, config/parallelism.py, config/transform/,"
    " distributed/activation_remat.py",
    features=(*TORCHTITAN.features, "async_tensor"),
    context_methods=("all-gather", "ulysses"),
    shards_recurrence=True,
    recompute_modes=("none", "elementwise", "full"),
    conflicts=(
        *TORCHTITAN_2026_08.conflicts,
        _ULYSSES_SPLITS_KV_HEADS,
        LayoutConflict(
            "expert",
            "MoE layers with fewer expert-parallel than tensor-parallel ranks",
            "use a multiple of parallelism.tensor",
            lambda plan, layout: layout.expert < layout.tensor and _has_experts(plan),
        ),
        LayoutConflict(
            "pipeline",
            "pipeline parallelism with tied embeddings or MTP layers",
            "remove the key",
            lambda plan, layout: (
                layout.pipeline > 1 and (bool(plan.model.mtp_layers) or _has_tied_embeddings(plan))
            ),
        ),
        LayoutConflict(
            "context_method",
            "Ulysses for gpt-oss",
            'use "all-gather"',
            lambda plan, layout: (
                layout.context > 1
                and layout.context_method == "ulysses"
                and _model_name_starts_with(plan, "gpt-oss")
            ),
        ),
    ),
)

DDP = LibrarySupport(
    version="torch 2.13",
    source="torch/nn/parallel/distributed.py",
    zero_stages=(0,),
    allows_overrides=_overrides_only_recompute,
)
_ZERO_2_WITH_OTHER_PARALLELISM = LayoutConflict(
    "zero",
    "ZeRO stage 2 (SHARD_GRAD_OP) with HSDP, tensor or context parallelism",
    "use zero = 3",
    lambda _, layout: (
        layout.zero == 2 and (is_hybrid_sharded(layout) or _is_model_parallel(layout))
    ),
)
FSDP = LibrarySupport(
    version="torch 2.13",
    source="torch/distributed/fsdp/",
    zero_stages=(2, 3),
    features=("shard", "reshard"),
    allows_overrides=_overrides_only_recompute,
    conflicts=(_ZERO_2_WITH_OTHER_PARALLELISM,),
)
HF_DDP = LibrarySupport(
    version="accelerate 1.16.0, transformers 5.27.1",
    source="accelerate/: parallelism_config.py, utils/dataclasses.py;"
    " transformers/training_args.py",
    zero_stages=(0,),
)
UNSLOTH = replace(HF_DDP, version="Unsloth (015bdef0)", source="unsloth/models/llama.py")
HF_FSDP = replace(
    HF_DDP,
    zero_stages=(2, 3),
    features=("tensor", "context", "shard", "reshard"),
    conflicts=(
        _ZERO_2_WITH_OTHER_PARALLELISM,
        _SHARD_GROUP_SPLITS_CP,
        LayoutConflict(
            "tensor",
            "tensor parallelism of MoE layers, whose experts Transformers replicates",
            "remove the key",
            lambda plan, layout: layout.tensor > 1 and _has_experts(plan),
        ),
        LayoutConflict(
            "shard",
            "replicating over all data-parallel ranks under FSDP",
            "use a shard group larger than parallelism.context",
            lambda _, layout: layout.data > 1 and layout.shard == layout.context,
        ),
    ),
)

LLM_FOUNDRY = LibrarySupport(
    version="Composer (008dac70)",
    source="composer/utils/parallelism.py",
    zero_stages=(0, 2, 3),
    features=("tensor", "shard", "reshard"),
    allows_overrides=_overrides_only_recompute,
)
MAXTEXT = LibrarySupport(
    version="MaxText (000b810b)",
    source="src/maxtext/configs/base.yml",
    zero_stages=(0, 1, 3),
    features=("tensor", "pipeline", "context", "expert", "sequence", "context_balanced", "shard"),
    schedules=("gpipe",),
    recompute_modes=("none", "feed-forward", "all-but-qkv", "full"),
)
INTERNEVO = LibrarySupport(
    version="InternEvo (00de6134)",
    source="configs/7B_sft.py",
    zero_stages=(0, 1, 3),
    features=("tensor", "pipeline", "sequence", "shard", "overlap_gather"),
    schedules=("1f1b", "interleaved"),
    allows_overrides=lambda parallelism: checkpointed_blocks_per_stage(parallelism) is not None,
)
NANOTRON = LibrarySupport(
    version="nanotron (2411b022)",
    source="src/nanotron/: config/parallelism_config.py, helpers.py",
    zero_stages=(0, 1),
    features=("tensor", "pipeline", "context", "expert", "sequence"),
    schedules=("1f1b", "gpipe"),
)
FMS_FSDP = LibrarySupport(
    version="fms-fsdp (00f20d5e)",
    source="fms_fsdp/config/training.py",
    zero_stages=(0, 3),
    features=("shard",),
    allows_overrides=lambda parallelism: checkpoint_interval(parallelism) is not None,
    conflicts=(
        LayoutConflict(
            "shard",
            "shard groups other than one node or all GPUs",
            "use cluster.devices_per_node",
            lambda plan, layout: (
                is_hybrid_sharded(layout) and layout.shard != plan.cluster.devices_per_node
            ),
        ),
    ),
)
HOROVOD = replace(DDP, version="Horovod (2626dc87)", source="horovod/common/operations.cc")
TENSORFLOW = replace(
    DDP, version="TensorFlow (07ca5807)", source="tensorflow/python/training/device_setter.py"
)
MXNET = replace(DDP, version="MXNet (b84609d3)", source="src/kvstore/kvstore_dist.h")
