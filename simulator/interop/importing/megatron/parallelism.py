"""Import Megatron-LM's parallelism and activation recomputation arguments."""

from __future__ import annotations

import re

from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.questions import (
    ASK_CHECKPOINTING,
    ASK_SHARD_GROUP,
    ASK_STAGES,
    Question,
)
from rehearsal.simulator.interop.importing.stage_partition import (
    MAX_BLOCKS,
    partition_blocks,
    set_end_stages,
)
from rehearsal.simulator.planning.libraries.families.megatron import (
    MEGATRON_CP_METHODS,
    MEGATRON_OPTIONS,
    MEGATRON_SHARDING_BY_ZERO_STAGE,
)
from rehearsal.simulator.planning.libraries.option_names import to_plan_value

_ASK_EXPERT_TP = Question(
    "parallelism.expert_tensor",
    "a plan shards each expert over all TP ranks or over none",
    "with the TP size or 1",
)
_ASK_CHECKPOINT_SIZE = ASK_CHECKPOINTING._replace(
    problem="a plan has one activation checkpoint per layer, and recomputes one layer at a time",
    choices="with full for that",
)


def read_parallel_sizes(options: CommandOptions, builder: PlanBuilder) -> None:
    """Fill in the TP, PP, CP and EP sizes."""
    for name in ("tensor", "pipeline", "context", "expert"):
        builder.set_parallel_size(
            name, options.get_int(*MEGATRON_OPTIONS.accepted(f"parallelism.{name}"))
        )
    if options.has("no-pipeline-parallel"):
        builder.values.pop("parallelism.pipeline", None)
    ulysses_size = options.get_int("ds-sequence-parallel-size")
    if ulysses_size and ulysses_size > 1:
        builder.set("parallelism.context", ulysses_size)
        builder.set("parallelism.context_method", "ulysses")
    etp_size = options.get_int(*MEGATRON_OPTIONS.accepted("parallelism.expert_tensor"))
    has_ep_and_tp = {"parallelism.expert", "parallelism.tensor"} <= builder.values.keys()
    if etp_size == 1 and has_ep_and_tp:
        builder.set("parallelism.expert_tensor", 1)
    elif "parallelism.expert" in builder.values and etp_size not in {
        None,
        builder.get_int("parallelism.tensor"),
    }:
        line = options.describe(MEGATRON_OPTIONS["parallelism.expert_tensor"])
        builder.ask(line, _ASK_EXPERT_TP)


def read_parallelism(options: CommandOptions, builder: PlanBuilder) -> None:
    """Fill in the pipeline schedule, ZeRO, sequence parallelism and recomputation."""
    _read_pipeline(options, builder)
    _read_zero_stage(options, builder)
    _read_recomputation(options, builder)
    has_tp = builder.get_int("parallelism.tensor") > 1
    if has_tp and options.has(*MEGATRON_OPTIONS.accepted("parallelism.sequence")):
        builder.set("parallelism.sequence", True)
        if options.has(*MEGATRON_OPTIONS.accepted("parallelism.async_tensor")):
            builder.set("parallelism.async_tensor", True)
    if builder.get_int("parallelism.context") > 1:
        option = MEGATRON_OPTIONS["parallelism.context_method"]
        comm_type = options.get_text(option)
        method = to_plan_value(MEGATRON_CP_METHODS, comm_type or "p2p")
        if method is None or len(set(options.get_list(option))) > 1:
            builder.warn(options.describe(option), "modelled as ring attention")
        elif method != "ring":
            builder.set("parallelism.context_method", method)
    can_overlap_passes = builder.get_int("parallelism.pipeline") == 1 or (
        builder.get_int("parallelism.virtual_stages") > 1
    )
    if can_overlap_passes and options.has(*MEGATRON_OPTIONS.accepted("parallelism.overlap_passes")):
        builder.set("parallelism.overlap_passes", True)
    if options.has("no-async-tensor-model-parallel-allreduce") and has_tp:
        builder.set("parallelism.overlap_tensor", False)
    if options.has(*MEGATRON_OPTIONS.accepted("parallelism.order")):
        builder.set("parallelism.order", "tensor-pipeline-data")


def _read_pipeline(options: CommandOptions, builder: PlanBuilder) -> None:
    pp_size = builder.get_int("parallelism.pipeline")
    num_layers = builder.count_layers()
    layers_per_virtual_stage = options.get_int("num-layers-per-virtual-pipeline-stage")
    num_virtual_stages = options.get_int(*MEGATRON_OPTIONS.accepted("parallelism.virtual_stages"))
    counts_embedding_and_loss = tuple(
        options.has(f"account-for-{component}-in-pipeline-split")
        for component in ("embedding", "loss")
    )
    sends_whole_tensors = options.has("no-scatter-gather-tensors-in-pipeline")
    # Return only now: reading the options above keeps them from being reported as unused.
    if pp_size <= 1:
        return
    if sends_whole_tensors:
        builder.set("parallelism.scatter_sends", False)
    # The embedding and the loss may count as layers.
    num_effective_layers = num_layers + sum(counts_embedding_and_loss)
    if (
        layers_per_virtual_stage
        and num_effective_layers % (pp_size * layers_per_virtual_stage) == 0
    ):
        num_virtual_stages = num_effective_layers // (pp_size * layers_per_virtual_stage)
    elif layers_per_virtual_stage and not num_virtual_stages:
        builder.ask(options.describe("num-layers-per-virtual-pipeline-stage"), ASK_STAGES)
    layout = options.get_text(*MEGATRON_OPTIONS.accepted("parallelism.stages"))
    layers_per_stage = _parse_pipeline_layout(layout or "")
    if (
        layers_per_stage
        and sum(layers_per_stage) == num_layers
        and len(layers_per_stage) % pp_size == 0
    ):
        num_virtual_stages = len(layers_per_stage) // pp_size
        builder.set("parallelism.stages", layers_per_stage)
    elif layout:
        builder.ask(options.describe(*MEGATRON_OPTIONS.accepted("parallelism.stages")), ASK_STAGES)
    if num_virtual_stages and num_virtual_stages > 1:
        builder.set("parallelism.schedule", "interleaved")
        builder.set("parallelism.virtual_stages", num_virtual_stages)
        # Megatron-LM overlaps the sends by default, and its option turns that off.
        if options.has(*MEGATRON_OPTIONS.accepted("parallelism.overlap_sends")):
            builder.set("parallelism.overlap_sends", False)
    first_rank_layers = options.get_int("decoder-first-pipeline-num-layers")
    last_rank_layers = options.get_int("decoder-last-pipeline-num-layers")
    if first_rank_layers or last_rank_layers:
        end_layers = (first_rank_layers or 0, last_rank_layers or 0)
        names = "--decoder-first/last-pipeline-num-layers"
        set_end_stages(builder, num_layers, end_layers, names)
    # In Megatron-DeepSpeed, the output layer at the other end is an embedding too.
    if "embedding" in (options.get_text("pp-partition-method") or ""):
        counts_embedding_and_loss = (True, True)
    partition_blocks(builder, num_layers, counts_embedding_and_loss)


def _parse_pipeline_layout(layout: str) -> list[int]:
    """Return the layers per stage of a Megatron pipeline layout string; empty if invalid.

    >>> _parse_pipeline_layout("Et*3|(tt|)*2,mL")
    [3, 2, 2, 0]
    """
    text = layout.replace(",", "").replace("\\", "")
    for pattern in (r"\(([^()]+)\)\*(\d{1,6})", r"(.)\*(\d{1,6})"):
        expanded_length = sum(len(part) * int(count) for part, count in re.findall(pattern, text))
        # Check before expanding, because nested repeat counts multiply.
        if expanded_length > 2 * MAX_BLOCKS:
            return []
        text = re.sub(pattern, lambda match: match[1] * int(match[2]), text)
    is_valid = re.fullmatch(r"[EtmL|]+", text)
    return [stage.count("t") for stage in text.split("|")] if is_valid else []


def read_group_sizes(options: CommandOptions, builder: PlanBuilder) -> None:
    """Fill in the size of the ZeRO shard group, which needs the cluster size."""
    tp_size = builder.get_int("parallelism.tensor")
    pp_size = builder.get_int("parallelism.pipeline")
    num_replicas = builder.num_gpus // (tp_size * pp_size)
    if builder.get_int("parallelism.zero", 0):
        num_optimizer_instances = (
            options.get_int(*MEGATRON_OPTIONS.accepted("parallelism.shard")) or 1
        )
        if num_optimizer_instances > 1 and num_replicas % num_optimizer_instances == 0:
            builder.set("parallelism.shard", num_replicas // num_optimizer_instances)
        elif num_optimizer_instances > 1:
            line = options.describe(*MEGATRON_OPTIONS.accepted("parallelism.shard"))
            builder.ask(line, ASK_SHARD_GROUP)


def _read_zero_stage(options: CommandOptions, builder: PlanBuilder) -> None:
    """Read the ZeRO stage of the distributed optimizer, FSDP or DeepSpeed."""
    stage = options.get_int("zero-stage") if options.has("deepspeed") else None
    if options.has(MEGATRON_OPTIONS["parallelism.zero=1"]):
        stage = 1
    if options.has("use-torch-fsdp2"):
        stage = 3
        if options.has("torch-fsdp2-no-reshard-after-forward"):
            builder.set("parallelism.reshard", False)
    elif options.has(*MEGATRON_OPTIONS.accepted("fsdp")):
        strategy = options.get_text(*MEGATRON_OPTIONS.accepted("parallelism.zero"))
        strategy_stage = to_plan_value(MEGATRON_SHARDING_BY_ZERO_STAGE, strategy or "")
        stage = 3 if strategy_stage is None else strategy_stage
    if not stage and options.has("deepspeed") and options.has("bf16"):
        note = "DeepSpeed's BF16 optimizer shards its state even at ZeRO stage 0"
        builder.set("parallelism.zero", 1, note)
        return
    if stage:
        builder.set("parallelism.zero", min(stage, 3))
    if stage in {1, 2} and options.has(*MEGATRON_OPTIONS.accepted("parallelism.overlap_gather")):
        builder.set("parallelism.overlap_gather", True)


def _read_recomputation(options: CommandOptions, builder: PlanBuilder) -> None:
    granularity = options.get_text(*MEGATRON_OPTIONS.accepted("parallelism.recompute"))
    method = options.get_text(*MEGATRON_OPTIONS.accepted("recompute_method"))
    num_blocks = options.get_int(*MEGATRON_OPTIONS.accepted("recomputed_layers"))
    num_blocks = num_blocks or options.get_int("checkpoint-num-layers")
    if options.has("recompute-activations"):
        granularity = "selective"
    if options.has(MEGATRON_OPTIONS["parallelism.recompute=full"]) or (method and not granularity):
        granularity = "full"
    recomputes_moe = options.has("moe-layer-recompute") and granularity != "full"
    recomputes_moe = recomputes_moe and builder.has_experts()
    if recomputes_moe:  # the deprecated spelling of one more recomputed module
        granularity = "selective"
    if granularity not in {"full", "selective"}:
        return
    if granularity == "full" and method == "block" and num_blocks:
        layer_rule = {"match": "block", "stage_blocks": f":{num_blocks}", "recompute": "full"}
        builder.set("parallelism.layers", [layer_rule])
        return
    builder.set("parallelism.recompute", granularity)
    if granularity == "selective":
        modules = options.get_list(MEGATRON_OPTIONS["parallelism.recompute_modules"])
        if recomputes_moe and "moe" not in modules:
            modules = [*(modules or ["core_attn"]), "moe"]
        builder.set("parallelism.recompute_modules", modules or None)
    if granularity == "full" and (num_blocks or 1) > 1:
        names = (*MEGATRON_OPTIONS.accepted("recomputed_layers"), "checkpoint-num-layers")
        builder.ask(options.describe(next(filter(options.mentions, names))), _ASK_CHECKPOINT_SIZE)
    if granularity == "full" and options.has("checkpoint-in-cpu"):
        builder.set("training.offload_activations", True)
    distribute_options = MEGATRON_OPTIONS.accepted("parallelism.distribute_saved_activations")
    if options.mentions("deepspeed-activation-checkpointing"):
        distribute_options = (*distribute_options, "partition-activations")
    if builder.get_int("parallelism.tensor") > 1 and options.has(*distribute_options):
        builder.set("parallelism.distribute_saved_activations", True)
