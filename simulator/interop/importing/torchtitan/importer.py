"""Import a torchtitan config: TOML, a Python recipe, or one that a job printed."""

from __future__ import annotations

import re
from collections.abc import Mapping
from math import ceil, lcm
from typing import Any

from rehearsal.models.built_in.hf_model_ids import guess_catalogue_name
from rehearsal.simulator.interop.importing.cluster_inference import (
    DEFAULT_GPUS_PER_NODE,
    ClusterSize,
    infer_cluster,
)
from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.optimizer_names import set_optimizer
from rehearsal.simulator.interop.importing.plan_builder import (
    REASON_DENSE_LAYERS_FIRST,
    REASON_UNRECOGNIZED,
    PlanBuilder,
)
from rehearsal.simulator.interop.importing.questions import (
    ASK_CHECKPOINTING,
    ASK_SHARD_GROUP,
    Question,
)
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate
from rehearsal.simulator.interop.importing.stage_partition import partition_blocks
from rehearsal.simulator.interop.importing.torchtitan.printed_config import read_printed_config
from rehearsal.simulator.interop.importing.torchtitan.recipe import read_recipe
from rehearsal.simulator.interop.importing.torchtitan.recipe_source import CALLEE
from rehearsal.simulator.interop.importing.torchtitan.settings import TorchtitanSettings
from rehearsal.simulator.interop.importing.value_parsing import parse_int
from rehearsal.simulator.interop.torchtitan_models import (
    CATALOGUE_FLAVORS,
    CUSTOM_FLAVORS,
    DEBUG_FLAVORS,
    LATER_FLAVORS,
)
from rehearsal.simulator.planning.libraries.families.pytorch import TORCH_CP_METHODS
from rehearsal.simulator.planning.libraries.families.torchtitan import (
    TORCHTITAN_0_4_OPTIONS,
    TORCHTITAN_OPTIONS,
    TORCHTITAN_SCHEDULES,
)
from rehearsal.simulator.planning.libraries.option_names import to_plan_value
from rehearsal.simulator.profiles.moe_software import DEEPEP_DISPATCHERS

_GPU_COUNT_PATTERN = re.compile(r"\b(\d{1,6})\s*x?\s*(?:[A-Z]{1,2}\d{3}\w*\s+)?GPUs?\b")
_ASK_SCHEDULE = Question(
    "parallelism.schedule",
    "this pipeline schedule is not modelled",
    "with the nearest one, such as gpipe, 1f1b or interleaved",
)
_DEFAULT_VIRTUAL_STAGES = 2  # per rank, in the interleaved schedule
_PRECISION_BY_CONVERTER = {"float8": "fp8", "mx": "mxfp8", "mxfp8": "mxfp8", "nvfp4": "nvfp4"}


def _read_model_flavor(settings: TorchtitanSettings, builder: PlanBuilder) -> None:
    """Fill in `[model]` from a model name and flavor."""
    name = settings.get_by_path("model.name", "llama3")
    flavor = settings.get_by_path("model.flavor", "debugmodel")
    key = f"{name.partition('_ft')[0]} {flavor}".lower()
    key = re.sub("_(irope|(flex|varlen)(_attn)?|non_fused_qkv)$", "", key)
    if builder.has_user_architecture:
        return
    setting_text = f'model.name = "{abbreviate(name)}", flavor = "{abbreviate(flavor)}"'
    if model_name := CATALOGUE_FLAVORS.get(key) or LATER_FLAVORS.get(key):
        builder.set("model.name", model_name)
    elif shape := CUSTOM_FLAVORS.get(key) or DEBUG_FLAVORS.get(key):
        for dimension, value in shape.items():
            builder.set(f"model.{dimension}", value)
        if key in DEBUG_FLAVORS and not settings.counts_tokens:
            builder.warn(setting_text, "debug models change between releases; check the dimensions")
        if key == "llama4 17bx128e":
            builder.set("model.dense_layers", shape["layers"] // 2)
            builder.warn(setting_text, REASON_DENSE_LAYERS_FIRST)
    elif flavor[:1].isdigit() and (similar_name := guess_catalogue_name(key.replace(" ", "-"))):
        builder.guess("model.name", similar_name, f"torchtitan itself has no {setting_text}")
    else:
        builder.report_unknown_model(f"{setting_text} is not a known architecture")


def read_torchtitan(
    tables: Mapping[str, Any],
    options: CommandOptions,
    stated_size: ClusterSize,
    builder: PlanBuilder,
    *,
    has_defaults: bool = False,
) -> None:
    """Fill in a plan from a torchtitan config and its command-line overrides.

    Args:
        has_defaults: Whether the job wrote the config, which then lists every default.
    """
    settings = TorchtitanSettings(tables)
    _apply_overrides(options, settings)
    builder.title = settings.get_by_path("job.description", "")[:200]
    if has_defaults and settings.counts_tokens:
        read_printed_config(settings.values, builder)
    else:
        if CALLEE in tables:
            read_recipe(settings, builder)
        _read_model_flavor(settings, builder)
        _read_recomputation(settings, builder)
    if settings.counts_tokens:
        _convert_token_counts(settings, builder)
    builder.set("model.sequence_length", settings.get_option("model.sequence_length", 2048))
    _read_images(settings, builder)
    _read_library(settings, builder)
    _read_parallel_degrees(settings, builder)
    _read_schedule(settings, builder, builder.count_layers())
    _read_batch(settings, builder, stated_size)
    _read_token_dispatch(settings, builder)
    num_steps = settings.get_option("run.steps", 0)
    builder.set("run.steps", num_steps if num_steps > 0 else None)
    settings.report_unused(builder, is_printed=has_defaults)


def _read_images(settings: TorchtitanSettings, builder: PlanBuilder) -> None:
    is_multimodal = "MultiModal" in settings.get_by_path(f"tokenizer.{CALLEE}", "")
    if is_multimodal and (shape := builder.build_shape()) and shape.vision:
        builder.guess("model.images_per_sample", 1, "the data set decides it; 0 means text alone")


def _apply_overrides(options: CommandOptions, settings: TorchtitanSettings) -> None:
    for name, stated in options.consume_unread().items():
        # A subcommand, which `load_recipe` reads, looks like a value of the option before it.
        words = stated if isinstance(stated, list) else [stated]
        words = [word for word in words if "checkpoint:" not in str(word)] or [True]
        if ".no_" in name and words == [True]:
            settings.values[name.replace(".no_", ".")] = False
        else:
            settings.values[name] = words if len(words) > 1 else words[0]


def _convert_token_counts(settings: TorchtitanSettings, builder: PlanBuilder) -> None:
    """Restate batch sizes in tokens as the options of earlier versions, which count sequences."""
    names = TORCHTITAN_0_4_OPTIONS
    length = max(1, settings.get_by_path(names["model.sequence_length"], 2048))
    micro_tokens = settings.get_by_path(names["micro_batch_tokens"], 16384)
    if micro_tokens % length:
        builder.warn(f"micro-batches of {micro_tokens} tokens", "rounded to whole sequences")
    micro_batch_size = max(1, micro_tokens // length)
    num_microbatches = settings.get_by_path(names["num_microbatches"], 1)
    has_pipeline = settings.get_option("parallelism.pipeline", 1) > 1
    for label, value in {
        "model.sequence_length": length,
        "local_batch_size": micro_batch_size * (num_microbatches if has_pipeline else 1),
        "batch.global": settings.get_by_path(names["step_tokens"], -1) // length,
        "batch.micro": micro_batch_size,
    }.items():
        settings.values[TORCHTITAN_OPTIONS[label]] = value


def _read_library(settings: TorchtitanSettings, builder: PlanBuilder) -> None:
    compiled_components = settings.get_by_path(
        TORCHTITAN_OPTIONS["compiled_components"], ["model", "loss"]
    )
    is_enabled = settings.get_by_path(TORCHTITAN_OPTIONS["compile"], default=False)
    is_compiled = is_enabled and "model" in compiled_components
    is_compiled = settings.get_by_name("compile", default=False) or is_compiled
    builder.set_default(
        "training.library", "torchtitan-compiled" if is_compiled else "torchtitan", ""
    )
    if is_compiled and settings.counts_tokens:  # this version has no record of a compiled variant
        builder.set("model.kernels", "compiled")
        builder.set_default("parallelism.recompute", "compiled-operators", "")
    if is_compiled and "loss" not in compiled_components:
        builder.set("model.fused_loss", False)
    elif is_enabled and "loss" in compiled_components:
        builder.set("model.fused_loss", True)
    if settings.get_by_path(TORCHTITAN_0_4_OPTIONS["training.cuda_graph=false"], default=False):
        builder.set("training.cuda_graph", False)
    _read_precision(settings, builder)
    _read_optimizer(settings, builder)


def _read_optimizer(settings: TorchtitanSettings, builder: PlanBuilder) -> None:
    implementation = settings.get_by_path("optimizer.implementation", "fused")
    optimizer = settings.get_by_path("optimizer.name", "AdamW")
    if optimizer.endswith("Muon"):
        builder.set("training.optimizer", "muon")
    elif optimizer.lower() not in {"adam", "adamw"}:
        set_optimizer(optimizer, f"optimizer.name = {abbreviate(optimizer)}", builder)
    elif implementation == "fused_opt_states_bf16":
        builder.set("training.optimizer", "adam-bf16")
    elif implementation == "foreach" or not settings.get_by_path("optimizer.fused", default=True):
        builder.set("training.foreach", True)
    elif implementation != "fused":
        builder.warn(
            f"optimizer.implementation = {abbreviate(implementation)}", "modelled as fused"
        )
    if settings.get_by_path("optimizer.early_step_in_backward", default=False):
        builder.set("training.optimizer_in_backward", True)
    if settings.get_option("training.offload", default=False):
        builder.set("training.offload_parameters", True)


def _read_precision(settings: TorchtitanSettings, builder: PlanBuilder) -> None:
    converters = [str(name) for name in settings.get_by_path(TORCHTITAN_OPTIONS["converters"], [])]
    if settings.get_by_path("float8.enable_float8_linear", default=False):
        converters.append("float8")
    quantized_gemm_kinds = set()
    for name in converters:
        if precision := _PRECISION_BY_CONVERTER.get(name.rpartition(".")[2]):
            builder.set("training.precision", precision)
            quantized_gemm_kinds.add("experts" if "grouped_mm" in name else "dense")
        else:
            builder.warn(f"model.converters: {abbreviate(name)}", REASON_UNRECOGNIZED)
    if not quantized_gemm_kinds:  # these sections only configure the converters
        settings.used.update(filter(re.compile(r"(quantize|float8|mx)\.").match, settings.values))
    elif quantized_gemm_kinds == {"experts"}:
        builder.set("training.quantized", "experts")
    elif quantized_gemm_kinds == {"dense"} and builder.has_experts():
        builder.set("training.quantized", "dense")
    if (
        settings.get_option("training.precision", "bfloat16") == "float32"
        and not quantized_gemm_kinds
    ):
        builder.set("training.precision", "fp32")
    if settings.get_by_path("training.mixed_precision_reduce", "float32") == "bfloat16":
        builder.set("training.gradient_precision", "bf16")
    if settings.get_by_path("training.dtype", "float32") == "bfloat16":
        builder.set("training.master_weights", False)
        builder.set("training.parameter_precision", "bf16")


def _read_parallel_degrees(settings: TorchtitanSettings, builder: PlanBuilder) -> None:
    for dimension in ("tensor", "pipeline", "context", "expert"):
        builder.set_parallel_size(dimension, settings.get_option(f"parallelism.{dimension}", 1))
    has_ep_and_tp = {"parallelism.expert", "parallelism.tensor"} <= builder.values.keys()
    etp_size = settings.get_option("parallelism.expert_tensor", 1)
    if has_ep_and_tp:
        tp_size = builder.get_int("parallelism.tensor")
        builder.set("parallelism.expert_tensor", 1 if etp_size == 1 else tp_size)
    has_async_tp = settings.get_option("parallelism.async_tensor", default=False)
    if has_async_tp and builder.get_int("parallelism.tensor") > 1:
        builder.set("parallelism.async_tensor", True)
    if not settings.get_by_path(TORCHTITAN_0_4_OPTIONS["parallelism.sequence"], default=True):
        builder.set("parallelism.sequence", False)
    if settings.get_by_name("disable_loss_parallel", default=False):
        builder.set("training.loss_parallel", False)
    reshard_policy = settings.get_option("parallelism.reshard", "default")
    if reshard_policy in {"always", "never"}:  # the library's record has the default
        builder.set("parallelism.reshard", reshard_policy == "always")
    rotation = settings.get_option("parallelism.context_method", "allgather")
    method = to_plan_value(TORCH_CP_METHODS, rotation)
    if builder.get_int("parallelism.context") > 1:
        builder.set("parallelism.context_method", method)
    balancer = settings.get_option("parallelism.context_balanced", "headtail")
    if balancer.lower() == "none" and builder.get_int("parallelism.context") > 1:
        builder.set("parallelism.context_balanced", False)


def _read_token_dispatch(settings: TorchtitanSettings, builder: PlanBuilder) -> None:
    """Read whether DeepEP dispatches the tokens, and whether balance is forced."""
    backend = settings.get_option("parallelism.expert_neighbours", "standard")
    has_ep = builder.get_int("parallelism.expert") > 1
    if settings.get_by_path(TORCHTITAN_OPTIONS["parallelism.expert_imbalance=1"], False) and has_ep:
        builder.set("parallelism.expert_imbalance", 1.0, "balance is forced")
    if backend not in {"standard", *DEEPEP_DISPATCHERS}:
        option = TORCHTITAN_OPTIONS["parallelism.expert_neighbours"]
        builder.warn(f"{option} = {abbreviate(backend)}", REASON_UNRECOGNIZED)
    elif backend != "standard" and has_ep:
        builder.set("training.moe_dispatcher", backend)


def _read_schedule(settings: TorchtitanSettings, builder: PlanBuilder, num_layers: int) -> None:
    name = settings.get_option("parallelism.schedule", "1F1B")
    if builder.get_int("parallelism.pipeline") == 1:
        return
    schedule = to_plan_value(TORCHTITAN_SCHEDULES, name)
    if schedule is None:
        builder.ask(f"pipeline_parallel_schedule = {abbreviate(name)}", _ASK_SCHEDULE)
    builder.set("parallelism.schedule", schedule or "1f1b")
    if stages := _read_stage_modules(settings):
        builder.set("parallelism.stages", stages)
        if schedule == "interleaved":
            num_ranks = builder.get_int("parallelism.pipeline")
            builder.set("parallelism.virtual_stages", len(stages) // num_ranks)
    elif schedule == "interleaved":
        layers_per_stage = settings.get_by_name("pipeline_parallel_layers_per_stage", 0)
        # torchtitan counts the embedding and the output head as one layer each.
        num_stages = ceil((num_layers + 2) / layers_per_stage) if layers_per_stage > 0 else 0
        num_virtual_stages = num_stages // builder.get_int("parallelism.pipeline")
        builder.set("parallelism.virtual_stages", num_virtual_stages or _DEFAULT_VIRTUAL_STAGES)
    if schedule in {"1f1b", "gpipe", "interleaved", None}:
        partition_blocks(builder, num_layers, (True, True))


def _read_stage_modules(settings: TorchtitanSettings) -> list[int]:
    """Return the number of layers in each stage's list of modules, if the job has such lists."""
    for options in (TORCHTITAN_OPTIONS, TORCHTITAN_0_4_OPTIONS):
        key = options["stage_modules"]
        stages = settings.values.get(key)
        if isinstance(stages, str):  # on a command line, each stage is one word
            stages = stages.split()
        if isinstance(stages, list):
            settings.used.add(key)
            return [len(re.findall(r"\blayers\.\d", str(modules))) for modules in stages]
    return []


def _read_recomputation(settings: TorchtitanSettings, builder: PlanBuilder) -> None:
    mode = settings.get_by_path(TORCHTITAN_OPTIONS["parallelism.recompute"], "selective")
    interval = parse_int(settings.values.get(TORCHTITAN_OPTIONS["parallelism.layers"], 2))
    settings.used.add(TORCHTITAN_OPTIONS["parallelism.layers"])
    if settings.get_by_path("activation_checkpoint.early_stop", default=False):
        builder.set("parallelism.recompute_stops", True)
    if mode in {"none", "full"}:
        builder.set("parallelism.recompute", mode)
    elif mode == "selective" and interval is not None and interval > 0:
        builder.set("parallelism.recompute", "none")
        layer_rule = {"match": "block", "blocks": f"::{interval}", "recompute": "full"}
        builder.set("parallelism.layers", [layer_rule])
    elif mode != "selective":
        builder.ask(f"activation_checkpoint.mode = {abbreviate(mode)}", ASK_CHECKPOINTING)


def _read_batch(
    settings: TorchtitanSettings, builder: PlanBuilder, stated_size: ClusterSize
) -> None:
    """Read the batch sizes and DP degrees, and infer the number of GPUs."""
    local_batch_size = max(
        1, settings.get_by_name("batch_size", 0) or settings.get_option("local_batch_size", 8)
    )
    dp_replicate = max(1, settings.get_option("parallelism.data", 1))
    # -1 means that FSDP takes all remaining GPUs.
    dp_shard = settings.get_option("parallelism.shard", -1)
    dp_shard = settings.get_by_name("data_parallel_degree", dp_shard)
    gpus_per_replica = builder.gpus_per_replica
    gpu_count_match = _GPU_COUNT_PATTERN.search(builder.source_text)
    num_gpus = int(gpu_count_match[1]) if gpu_count_match else 0
    num_nodes = builder.get_int("cluster.nodes", stated_size.num_nodes)
    gpus_per_node = builder.get_int("cluster.gpus_per_node", stated_size.gpus_per_node)
    if num_nodes:
        num_gpus = num_nodes * (gpus_per_node or DEFAULT_GPUS_PER_NODE)
    elif dp_shard > 0:
        num_gpus = dp_replicate * dp_shard * gpus_per_replica
    elif num_gpus % (gpus_per_replica * dp_replicate):
        num_gpus = 0
    min_gpus = lcm(gpus_per_replica, _count_expert_gpus(builder)) * dp_replicate
    if not num_gpus or (num_gpus < min_gpus and "cluster.nodes" not in builder.user_keys):
        num_gpus = min_gpus * max(1, (gpus_per_node or DEFAULT_GPUS_PER_NODE) // min_gpus)
    dp_size = max(1, num_gpus // gpus_per_replica)
    if dp_shard > 0 and dp_shard * dp_replicate != dp_size:
        builder.ask(TORCHTITAN_OPTIONS.format("parallelism.shard", dp_shard), ASK_SHARD_GROUP)
    # FSDP shards over the context-parallel ranks too.
    shard_size = max(1, dp_size // dp_replicate) * builder.get_int("parallelism.context")
    if shard_size == 1 and (dp_shard == 1 or dp_replicate > 1):
        builder.set("parallelism.zero", 0)
    elif dp_replicate > 1:
        builder.set("parallelism.shard", shard_size)
    builder.set("batch.micro", _read_micro_batch_size(settings, builder, local_batch_size))
    is_validated = any(
        settings.get_by_path(f"validation.{n}", False) for n in ("enable", "enabled")
    )
    if is_validated and builder.get_int("parallelism.pipeline") == 1:  # else in micro-batches
        # Its samples have their own length.
        tokens = settings.get_by_path("validation.local_batch_size", 8)
        tokens *= settings.get_by_path("validation.seq_len", 2048)
        builder.set("batch.evaluation", -(-tokens // builder.get_int("model.sequence_length")))
    stated_global_batch = settings.get_option("batch.global", -1)
    accumulation_steps = max(1, settings.get_by_name("gradient_accumulation_steps", 1))  # in forks
    if stated_global_batch > 0:
        builder.set("batch.global", stated_global_batch)
    else:
        steps_text = f" x {accumulation_steps} accumulation steps" if accumulation_steps > 1 else ""
        note = f"local batch size {local_batch_size}{steps_text} x data-parallel size"
        builder.set("batch.global", local_batch_size * accumulation_steps * dp_size, note)
    builder.is_batch_local = stated_global_batch <= 0
    infer_cluster(builder, stated_size, [ClusterSize.from_gpu_count(num_gpus, gpus_per_node)])


def _count_expert_gpus(builder: PlanBuilder) -> int:
    """Return the number of GPUs that hold one copy of all experts."""
    etp_size = builder.get_int("parallelism.expert_tensor", builder.get_int("parallelism.tensor"))
    ep_size = builder.get_int("parallelism.expert")
    pp_size = builder.get_int("parallelism.pipeline")
    return max(1, etp_size * ep_size * pp_size)


def _read_micro_batch_size(
    settings: TorchtitanSettings, builder: PlanBuilder, local_size: int
) -> int:
    """Return the micro-batch size; only a pipeline splits the local batch."""
    stated_size: int = settings.get_option("batch.micro", 1)
    if builder.get_int("parallelism.pipeline") <= 1:
        return local_size
    num_microbatches: int = settings.get_by_name("pipeline_parallel_microbatches", 0)
    return max(1, local_size // num_microbatches if num_microbatches else stated_size)
