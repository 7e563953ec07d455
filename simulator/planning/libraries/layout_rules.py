"""Restrictions on parallel layouts that several families of libraries share."""

from __future__ import annotations

import re
from dataclasses import replace

from rehearsal.models.fine_tuning.quantization import WeightFormat, find_dequantization
from rehearsal.models.model import Model
from rehearsal.simulator.planning.libraries.layout_support_check import (
    LayoutConflict,
    LibrarySupport,
    PlanSections,
    attends_to_own_chunks,
    is_hybrid_sharded,
    only_recomputes,
)
from rehearsal.simulator.planning.model_setup.model_builder import (
    build_model,
    tp_sharded_dimensions,
)
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection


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


def overrides_only_recompute(parallelism: ParallelismSection) -> bool:
    """Return whether all per-layer overrides just turn full recomputation on or off."""
    return all(map(only_recomputes, parallelism.layers))


def has_experts(plan: PlanSections) -> bool:
    """Return whether the model has trainable routed experts."""
    return any(layer.expert_parameters for layer in set(build_model(plan.model).layers))


def sequence_length(plan: PlanSections) -> int:
    """Return the tokens per sample."""
    return build_model(plan.model).tokens_per_sample


def _has_indivisible_kv_heads(plan: PlanSections) -> bool:
    parallelism = plan.parallelism
    if parallelism.context == 1 or parallelism.context_method != "ulysses":
        return False
    # MLA has no grouped heads to split.
    kv_heads = tp_sharded_dimensions(build_model(plan.model)).get("kv_heads", 0)
    return kv_heads % (parallelism.tensor * parallelism.context) > 0


def splits_kv_head(model: Model, tp_size: int) -> bool:
    """Return whether DTensor's TP would split a KV head, which Megatron-LM replicates instead."""
    return tp_size > 1 and tp_sharded_dimensions(model).get("kv_heads", tp_size) < tp_size


def find_weight_format(plan: PlanSections) -> WeightFormat:
    """Return the format of the frozen weights under LoRA, which a checkpoint may decide."""
    if not plan.model.lora_rank:
        return "none"
    dequantize = find_dequantization(build_model(plan.model))
    return dequantize.format if dequantize else "none"


def is_model_parallel(parallelism: ParallelismSection) -> bool:
    """Return whether any parallel size other than DP exceeds 1."""
    return parallelism.tensor * parallelism.pipeline * parallelism.context * parallelism.expert > 1


ZERO_WITH_PIPELINE = LayoutConflict(
    "zero",
    "ZeRO stage 2 or 3 with pipeline parallelism",
    "use zero = 1",
    lambda _, layout: layout.pipeline > 1 and layout.zero > 1,
)
SHARD_GROUP_SPLITS_CP = LayoutConflict(
    "shard",
    "a shard group that does not contain whole context-parallel groups",
    "use a multiple of parallelism.context",
    lambda _, layout: layout.zero > 0 and layout.shard % layout.context > 0,
)
ULYSSES_SPLITS_KV_HEADS = LayoutConflict(
    "context",
    "Ulysses with KV heads that are not divisible by tensor x context",
    "lower context, or use another context_method",
    lambda plan, _: _has_indivisible_kv_heads(plan),
)
ZERO_2_WITH_OTHER_PARALLELISM = LayoutConflict(
    "zero",
    "ZeRO stage 2 (SHARD_GRAD_OP) with HSDP, tensor or context parallelism",
    "use zero = 3",
    lambda _, layout: layout.zero == 2 and (is_hybrid_sharded(layout) or is_model_parallel(layout)),
)
# FSDP1 cannot flatten integer tensors, and FSDP2's shards lose the attributes of `Int8Params`.
# Source: torch 2.16 and bitsandbytes 0.50 on the mock GPU.
FSDP_WITH_INT8 = LayoutConflict(
    "zero",
    "sharding bitsandbytes' int8 weights",
    'use model.quantization = "nf4", or DDP',
    lambda plan, layout: (
        layout.zero > 1 and layout.num_replicas > 1 and find_weight_format(plan) == "int8"
    ),
)
TP_WITH_LORA = LayoutConflict(
    "tensor",
    "tensor parallelism with LoRA",
    "remove the key",
    lambda plan, layout: layout.tensor > 1 and bool(plan.model.lora_rank),
)
TP_WITH_EXPERTS = LayoutConflict(
    "tensor",
    "tensor parallelism of MoE layers, whose experts Transformers replicates",
    "remove the key",
    lambda plan, layout: layout.tensor > 1 and has_experts(plan),
)
_BALANCED_CP = LayoutConflict(
    "context_balanced",
    "load-balanced context parallelism",
    "remove the key",
    lambda _, layout: attends_to_own_chunks(layout) and layout.context_balanced,
    is_fatal=False,  # ring-flash-attn has zigzag kernels
)


def with_only_contiguous_cp(support: LibrarySupport) -> LibrarySupport:
    """Return the support of a library that has `CONTIGUOUS_CP`, and no other cut."""
    return replace(
        support,
        features=(*support.features, "context_balanced"),
        conflicts=(*support.conflicts, _BALANCED_CP),
    )
