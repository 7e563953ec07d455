"""Import a torchtitan config: TOML, as used until February 2026, or one that a job printed."""

from __future__ import annotations

import re
from collections.abc import Mapping
from math import ceil
from typing import Any

from rehearsal.models import catalogue
from rehearsal.models.hf_model_ids import guess_catalogue_name
from rehearsal.simulator.interop.importing.cluster_inference import (
    DEFAULT_GPUS_PER_NODE,
    ClusterSize,
    infer_cluster,
)
from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.plan_builder import (
    REASON_CONVERGENCE,
    REASON_DATA_LOADING,
    REASON_DENSE_LAYERS_FIRST,
    REASON_LAUNCHER,
    REASON_OUTSIDE_STEP,
    REASON_UNRECOGNIZED,
    PlanBuilder,
)
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate
from rehearsal.simulator.interop.importing.stage_partition import partition_blocks
from rehearsal.simulator.interop.importing.torchtitan_recipe import (
    count_layers,
    is_recipe_config,
    read_recipe_config,
)
from rehearsal.simulator.interop.importing.tracked_settings import flatten_config
from rehearsal.simulator.interop.importing.value_parsing import parse_bool, parse_int
from rehearsal.simulator.interop.torchtitan_models import (
    CATALOGUE_FLAVORS,
    CUSTOM_FLAVORS,
    DEBUG_MODEL,
    DEBUG_MOE_MODEL,
)
from rehearsal.simulator.planning.libraries.families.pytorch import TORCH_CP_METHODS
from rehearsal.simulator.planning.libraries.families.torchtitan import (
    TORCHTITAN_OPTIONS,
    TORCHTITAN_SCHEDULES,
)
from rehearsal.simulator.planning.libraries.option_names import to_plan_value
from rehearsal.simulator.planning.text.toml_writer import toml_value
from rehearsal.topologies.moe_software import DEEPEP_DISPATCHERS

_GPU_COUNT_PATTERN = re.compile(r"\b(\d{1,6})\s*x?\s*(?:[A-Z]{1,2}\d{3}\w*\s+)?GPUs?\b")
_DEFAULT_VIRTUAL_STAGES = 2  # per rank, in the interleaved schedule
_IGNORED_REASONS: Mapping[str, str] = {
    **dict.fromkeys(
        (
            *("optimizer", "lr_scheduler", "training.max_norm", "training.warmup_steps"),
            *("training.seed", "training.deterministic", "debug"),
        ),
        REASON_CONVERGENCE,
    ),
    **dict.fromkeys(
        (
            *("job", "profiling", "metrics", "checkpoint", "validation", "comm"),
            *("experimental.custom_import", "fault_tolerance", "memory_estimation"),
            *("training.gc_freq", "model.print_after_conversion"),
        ),
        REASON_OUTSIDE_STEP,
    ),
    **dict.fromkeys(
        (
            *("training.dataset", "training.dataset_path", "training.dataloader"),
            *("model.tokenizer_path", "model.hf_assets_path", "training.data"),
        ),
        REASON_DATA_LOADING,
    ),
    **dict.fromkeys(("float8", "quantize", "mx"), "details of the FP8 recipe are not modelled"),
    "model.norm_type": "the library's default normalization kernel is assumed",
    "compile": "the default torch.compile settings are assumed",
    "activation_checkpoint": (
        "the default options of selective activation checkpointing are assumed"
    ),
    **dict.fromkeys(
        (
            *("rdzv_backend", "rdzv_endpoint", "rdzv_id", "local_ranks_filter", "role"),
            *("tee", "node_rank", "master_addr", "master_port", "standalone"),
        ),
        REASON_LAUNCHER,
    ),
}
_STRUCTURAL_SWITCH = re.compile(
    r"disable_loss_parallel|in_backward|^fault_tolerance\.enable$|defer"
)
_PRECISION_BY_CONVERTER = {"float8": "fp8", "mx": "mxfp8"}

_DEBUG_MODEL_BY_FAMILY = {
    **dict.fromkeys(("llama2", "llama3", "qwen3"), DEBUG_MODEL),
    **dict.fromkeys(("deepseek_v3", "llama4", "gpt_oss"), DEBUG_MOE_MODEL),
}


def _read_model_flavor(name: str, flavor: str, builder: PlanBuilder) -> int:
    """Fill in `[model]` from a model name and flavor; return its number of layers."""
    family = name.lower().partition("_ft")[0]
    name_and_flavor = f"{family} {flavor.lower()}"
    name_and_flavor = (
        name_and_flavor.removesuffix("_irope").removesuffix("_flex").removesuffix("_varlen")
    )
    if builder.has_user_model:
        return builder.get_int("model.layers", 0)
    if name_and_flavor in CATALOGUE_FLAVORS:
        model_name, num_layers = CATALOGUE_FLAVORS[name_and_flavor]
        builder.set("model.name", model_name)
        return num_layers
    setting_text = f'model.name = "{abbreviate(name)}", flavor = "{abbreviate(flavor)}"'
    shape = CUSTOM_FLAVORS.get(name_and_flavor)
    if shape is None and flavor.startswith("debugmodel") and family in _DEBUG_MODEL_BY_FAMILY:
        shape = DEBUG_MOE_MODEL if "moe" in flavor else _DEBUG_MODEL_BY_FAMILY[family]
        builder.warn(setting_text, "debug models change between releases; check the dimensions")
    is_size_flavor = shape is None and flavor[:1].isdigit()
    if is_size_flavor and (similar_name := guess_catalogue_name(name_and_flavor.replace(" ", "-"))):
        builder.guess("model.name", similar_name, f"torchtitan itself has no {setting_text}")
        return catalogue.describe_model(similar_name).layers
    if shape is None:
        builder.report_unknown_model(f"{setting_text} is not a known architecture")
        return 0
    for dimension, value in shape.items():
        builder.set(f"model.{dimension}", value)
    if name_and_flavor == "llama4 17bx128e":
        builder.set("model.dense_layers", shape["layers"] // 2)
        builder.warn(setting_text, REASON_DENSE_LAYERS_FIRST)
    return int(shape["layers"])


class _TorchtitanSettings:
    """A torchtitan config's values by dotted key, with a record of those that were read."""

    def __init__(self, config: Mapping[str, Any]) -> None:
        self.values = {key: value for key, value in flatten_config(config) if value is not None}
        self.used: set[str] = set()
        self.unreadable: dict[str, Any] = {}  # maps a key to the default that was used

    def get_by_name(self, name: str, default: Any) -> Any:
        """Return a torchtitan option from whichever config section holds it, or `default`."""
        for section_name in ("parallelism", "training", "experimental"):
            key = f"{section_name}.{name}"
            if key in self.values:
                return self.get_by_path(key, default)
        return default

    def get_option(self, key: str, default: Any) -> Any:
        """Return the option that `TORCHTITAN_OPTIONS` lists under a key, or `default`."""
        return self.get_by_name(TORCHTITAN_OPTIONS[key].partition(".")[2], default)

    def get_by_path(self, key: str, default: Any) -> Any:
        """Return the value of a dotted key as the type of `default`, or `default`."""
        self.used.add(key)
        value = self.values.get(key, default)
        # Command-line values are strings. `bool` is a subclass of `int`, so it is handled here.
        if isinstance(default, int):
            value = parse_bool(value) if isinstance(default, bool) else parse_int(value)
        elif isinstance(default, list) and isinstance(value, str):
            value = value.split(",")
        if isinstance(value, type(default)):
            return value
        self.unreadable[key] = default
        return default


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
    is_recipe = is_recipe_config(tables)
    settings = _TorchtitanSettings(read_recipe_config(tables, builder) if is_recipe else tables)
    for name, value in options.consume_unread().items():
        is_negated = ".no_" in name and value is True
        key = name.replace(".no_", ".") if is_negated else name
        settings.values[key] = False if is_negated else value
    builder.title = settings.get_by_path("job.description", "")[:200]
    name = settings.get_by_path("model.name", "llama3")
    flavor = settings.get_by_path("model.flavor", "debugmodel")
    num_layers = count_layers(tables) if is_recipe else _read_model_flavor(name, flavor, builder)
    builder.set("model.sequence_length", settings.get_option("model.sequence_length", 2048))
    _read_library(settings, builder)
    _read_parallel_degrees(settings, builder)
    _read_schedule(settings, builder, num_layers)
    if not is_recipe:
        _read_recomputation(settings, builder)
    _read_batch(settings, builder, stated_size)
    _read_token_dispatch(settings, builder)
    num_steps = settings.get_option("run.steps", 0)
    builder.set("run.steps", num_steps if num_steps > 0 else None)
    for key, value in settings.values.items():
        if key in settings.unreadable:
            default = toml_value(settings.unreadable[key])
            reason = f"wrong type; the default {default} is used"
            builder.warn(f"{key} = {abbreviate(value)}", reason)
        elif has_defaults:
            if key not in settings.used and value is True and _STRUCTURAL_SWITCH.search(key):
                builder.warn(f"{key} = true", REASON_UNRECOGNIZED)
        elif key not in settings.used:
            reason = _ignored_reason(key)
            needs_warning = reason == REASON_UNRECOGNIZED and value not in (False, [], "")
            record_setting = builder.warn if needs_warning else builder.ignore
            record_setting(f"{key} = {abbreviate(value)}", reason)


def _read_library(settings: _TorchtitanSettings, builder: PlanBuilder) -> None:
    compiled_components = settings.get_by_path(
        TORCHTITAN_OPTIONS["compiled_components"], ["model", "loss"]
    )
    is_enabled = settings.get_by_path(TORCHTITAN_OPTIONS["compile"], default=False)
    is_compiled = is_enabled and "model" in compiled_components
    is_compiled = settings.get_by_name("compile", default=False) or is_compiled
    builder.set_default(
        "training.library", "torchtitan-compiled" if is_compiled else "torchtitan", ""
    )
    if is_compiled and "loss" not in compiled_components:
        builder.set("model.fused_loss", False)
    elif is_enabled and not is_compiled and "loss" in compiled_components:
        builder.set("model.fused_loss", True)
    _read_precision(settings, builder)
    optimizer = settings.get_by_path("optimizer.name", "AdamW")
    if optimizer.lower() not in {"adam", "adamw"}:
        reason = "unsupported optimizer, modelled as Adam"
        builder.warn(f"optimizer.name = {abbreviate(optimizer)}", reason)
    elif settings.get_by_path("optimizer.implementation", "fused") == "fused_opt_states_bf16":
        builder.set("training.optimizer", "adam-bf16")
    if settings.get_option("training.offload", default=False):
        builder.set("training.offload_parameters", True)


def _read_precision(settings: _TorchtitanSettings, builder: PlanBuilder) -> None:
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
    if quantized_gemm_kinds == {"experts"}:
        builder.set("training.quantized", "experts")
    elif quantized_gemm_kinds == {"dense"} and _has_experts(builder):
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


def _has_experts(builder: PlanBuilder) -> bool:
    name = str(builder.values.get("model.name"))
    shape = catalogue.create_model(name).shape if catalogue.is_builtin_model(name) else None
    return "model.experts" in builder.values or bool(shape and shape.experts)


def _read_parallel_degrees(settings: _TorchtitanSettings, builder: PlanBuilder) -> None:
    for dimension in ("tensor", "pipeline", "context", "expert"):
        builder.set_parallel_size(dimension, settings.get_option(f"parallelism.{dimension}", 1))
    has_ep_and_tp = {"parallelism.expert", "parallelism.tensor"} <= builder.values.keys()
    if settings.get_option("parallelism.expert_tensor", 1) == 1 and has_ep_and_tp:
        builder.set("parallelism.expert_tensor", 1)
    has_async_tp = settings.get_option("parallelism.async_tensor", default=False)
    if has_async_tp and builder.get_int("parallelism.tensor") > 1:
        builder.set("parallelism.async_tensor", True)
    if settings.get_option("parallelism.reshard", "default") == "never":
        builder.set("parallelism.reshard", False)
    rotation = settings.get_option("parallelism.context_method", "allgather")
    method = to_plan_value(TORCH_CP_METHODS, rotation)
    if method == "all-gather" and builder.get_int("parallelism.context") > 1:
        builder.set("parallelism.context_method", "all-gather")
    balancer = settings.get_option("parallelism.context_balanced", "headtail")
    if balancer.lower() == "none" and builder.get_int("parallelism.context") > 1:
        builder.set("parallelism.context_balanced", False)


def _read_token_dispatch(settings: _TorchtitanSettings, builder: PlanBuilder) -> None:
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


def _read_schedule(settings: _TorchtitanSettings, builder: PlanBuilder, num_layers: int) -> None:
    name = settings.get_option("parallelism.schedule", "1F1B")
    if builder.get_int("parallelism.pipeline") == 1:
        return
    schedule = to_plan_value(TORCHTITAN_SCHEDULES, name)
    if schedule is None:
        reason = "unsupported pipeline schedule, modelled as 1F1B"
        builder.warn(f"pipeline_parallel_schedule = {abbreviate(name)}", reason)
    builder.set("parallelism.schedule", schedule or "1f1b")
    if schedule == "interleaved":
        layers_per_stage = settings.get_by_name("pipeline_parallel_layers_per_stage", 0)
        # torchtitan counts the embedding and the output head as one layer each.
        num_stages = ceil((num_layers + 2) / layers_per_stage) if layers_per_stage > 0 else 0
        num_virtual_stages = num_stages // builder.get_int("parallelism.pipeline")
        builder.set("parallelism.virtual_stages", num_virtual_stages or _DEFAULT_VIRTUAL_STAGES)
    if schedule in {"1f1b", "gpipe", "interleaved", None}:
        partition_blocks(builder, num_layers, (True, True))


def _read_recomputation(settings: _TorchtitanSettings, builder: PlanBuilder) -> None:
    mode = settings.get_by_path(TORCHTITAN_OPTIONS["parallelism.recompute"], "selective")
    interval = parse_int(settings.values.get(TORCHTITAN_OPTIONS["parallelism.layers"], 2))
    settings.used.add(TORCHTITAN_OPTIONS["parallelism.layers"])
    if mode in {"none", "full"}:
        builder.set("parallelism.recompute", mode)
    elif mode == "selective" and interval is not None and interval > 0:
        builder.set("parallelism.recompute", "none")
        layer_rule = {"match": "block", "blocks": f"::{interval}", "recompute": "full"}
        builder.set("parallelism.layers", [layer_rule])
    elif mode != "selective":
        reason = "unknown mode, modelled as selective activation checkpointing"
        builder.warn(f"activation_checkpoint.mode = {abbreviate(mode)}", reason)


def _read_batch(
    settings: _TorchtitanSettings, builder: PlanBuilder, stated_size: ClusterSize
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
    gpus_per_node = builder.get_int("cluster.devices_per_node", stated_size.gpus_per_node)
    if num_nodes:
        num_gpus = num_nodes * (gpus_per_node or DEFAULT_GPUS_PER_NODE)
    elif dp_shard > 0:
        num_gpus = dp_replicate * dp_shard * gpus_per_replica
    elif num_gpus % (gpus_per_replica * dp_replicate):
        num_gpus = 0
    if not num_gpus:
        min_gpus = gpus_per_replica * dp_replicate
        num_gpus = min_gpus * max(1, (gpus_per_node or DEFAULT_GPUS_PER_NODE) // min_gpus)
    dp_size = max(1, num_gpus // gpus_per_replica)
    # FSDP shards over the context-parallel ranks too.
    shard_size = max(1, dp_size // dp_replicate) * builder.get_int("parallelism.context")
    if shard_size == 1 and (dp_shard == 1 or dp_replicate > 1):
        builder.set("parallelism.zero", 0)
    elif dp_replicate > 1:
        builder.set("parallelism.shard", shard_size)
    builder.set("batch.micro", _read_micro_batch_size(settings, builder, local_batch_size))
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


def _read_micro_batch_size(
    settings: _TorchtitanSettings, builder: PlanBuilder, local_size: int
) -> int:
    """Return the micro-batch size; only a pipeline splits the local batch."""
    if builder.get_int("parallelism.pipeline") <= 1:
        return local_size
    stated_size: int = settings.get_option("batch.micro", 1)
    num_microbatches: int = settings.get_by_name("pipeline_parallel_microbatches", 0)
    return max(1, local_size // num_microbatches if num_microbatches else stated_size)


def _ignored_reason(key: str) -> str:
    key_parts = key.split(".")
    prefixes = (".".join(key_parts[:count]) for count in range(len(key_parts), 0, -1))
    reasons = (_IGNORED_REASONS[prefix] for prefix in prefixes if prefix in _IGNORED_REASONS)
    return next(reasons, REASON_UNRECOGNIZED)
