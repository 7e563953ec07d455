"""Import a DeepSpeed JSON config, which names neither the model nor the cluster."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from math import gcd
from typing import Any

from rehearsal.simulator.interop.conventions import DEEPSPEED_COMMENT_KEY
from rehearsal.simulator.interop.importing.cluster_inference import (
    DEFAULT_GPUS_PER_NODE,
    ClusterSize,
    infer_cluster,
)
from rehearsal.simulator.interop.importing.job_files import InputFile
from rehearsal.simulator.interop.importing.optimizer_names import set_optimizer
from rehearsal.simulator.interop.importing.plan_builder import (
    REASON_CONVERGENCE,
    REASON_NEGLIGIBLE,
    REASON_OUTSIDE_STEP,
    REASON_UNRECOGNIZED,
    PlanBuilder,
)
from rehearsal.simulator.interop.importing.questions import (
    ASK_LIBRARY,
    ASK_SHARD_GROUP,
    ASK_WEIGHT_FORMAT,
    Question,
)
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate
from rehearsal.simulator.interop.importing.unread_options import UnreadOptions
from rehearsal.simulator.interop.importing.value_parsing import parse_bool, parse_int
from rehearsal.simulator.planning.libraries.families.deepspeed import (
    DEEPSPEED_OPTIMIZERS,
    DEEPSPEED_OPTIONS,
)
from rehearsal.simulator.planning.libraries.option_names import to_plan_value

_BATCH_KEYS = (DEEPSPEED_OPTIONS["batch.global"], DEEPSPEED_OPTIONS["batch.micro"])
_ACCUMULATION_KEY = DEEPSPEED_OPTIONS["accumulation_steps"]

_ONE_BIT_OPTIMIZERS = {"onebitadam", "onebitlamb", "zerooneadam"}
_MODEL_BY_FILE_NAME = {
    "bert": "bert-large",
    "llama": "llama2-7b",
    "imagenet": "resnet50",
    "cifar": "resnet18",
    "gpt2-xl": "gpt2-xl",
}
"""The model to assume if the config's path contains a word."""
_IGNORED_REASONS: Mapping[str, str] = {
    **dict.fromkeys(
        ("optimizer", "scheduler", "gradient_clipping", "fp16", "bf16", "bfloat16"),
        REASON_CONVERGENCE,
    ),
    **dict.fromkeys(
        (
            *("steps_per_print", "wall_clock_breakdown", "dump_state", "tensorboard"),
            *("flops_profiler", "csv_monitor", "wandb", "comms_logger", "checkpoint"),
            *("memory_breakdown", "monitor_config", "autotuning", "elasticity"),
        ),
        REASON_OUTSIDE_STEP,
    ),
    "activation_checkpointing": (
        "activation checkpointing is enabled in the model's code, not in this file;"
        ' for full recomputation use --set parallelism.recompute="full"'
    ),
    **dict.fromkeys((*_BATCH_KEYS, _ACCUMULATION_KEY), "see [batch] above for the value used"),
    **dict.fromkeys(
        (
            *("prescale_gradients", "zero_allow_untested_optimizer", "aio", "amp"),
            *("zero_force_ds_cpu_optimizer", "gradient_predivide_factor"),
            *("torch_autocast", "sparse_gradients"),
        ),
        REASON_NEGLIGIBLE,
    ),
}
_UNMODELLED_REASONS: Mapping[str, str] = {
    "compression_training": "weight compression is not modelled",
    **dict.fromkeys(
        ("curriculum_learning", "data_efficiency"),
        "the full sequence length is assumed from the first step",
    ),
    "progressive_layer_drop": "layer dropping is not modelled",
    "communication_data_type": "gradients are assumed to be reduced in their own dtype",
}
"""Settings that change the job unless they are switched off."""
_ASK_SPARSE_ATTENTION = Question(
    "model.attention",
    "sparse attention is not modelled",
    "with flash, which stores as little, or materialized for an upper bound",
)
_ASK_STAGE = Question("parallelism.zero", "not a ZeRO stage", "with 0, 1, 2 or 3")
_ASK_MICS = ASK_LIBRARY._replace(
    problem="MiCS shards the optimizer state within a group, but DeepSpeed's plans over all GPUs",
    choices="with hf-fsdp, whose HSDP shards as MiCS does, or deepspeed for a lower bound",
)
_ASK_OFFLOADED_PARAMETERS = Question(
    "training.offload_parameters",
    "a plan offloads the parameters only together with the optimizer",
    "with false, which is the nearer, or true to offload both",
)
_UNREAD_ZERO_OPTIONS = UnreadOptions(
    decisive={ASK_WEIGHT_FORMAT: "zero_quantized_nontrainable_weights"},
    unmodelled={
        "ZeRO++'s quantization is not modelled": "zero_quantized_*",
        "DeepSpeed's default is assumed": "contiguous_gradients=false reduce_scatter=false"
        " *use_all_reduce_for_fetch_params *module_granularity_threshold",
    },
    harmless={
        "DeepSpeed's usual buffer sizes are assumed": "reduce_bucket_size allgather_bucket_size"
        " *prefetch_bucket_size sub_group_size *_persistence_threshold *max_live_parameters"
        " *max_reuse_distance",
        REASON_OUTSIDE_STEP: "*_weights_on_model_save load_from_fp32_weights elastic_checkpoint"
        " pipeline_loading_checkpoint log_trace_cache_warnings",
        "as the plan assumes": "contiguous_gradients reduce_scatter allgather_partitions"
        " memory_efficient_linear ignore_unused_parameters use_multi_rank_bucket_allreduce"
        " round_robin_gradients cpu_offload_use_pin_memory",
        "no effect with this value or ZeRO stage": "overlap_comm offload_param cpu_offload_param*"
        " zero_hpz_partition_size mics_*",
    },
)


def read_deepspeed(config: InputFile, stated_size: ClusterSize, builder: PlanBuilder) -> None:
    """Fill in a plan from a DeepSpeed config and the cluster size that its launcher states."""
    config_json = config.content
    builder.set("training.library", "deepspeed")
    _guess_model(builder, str(config.path))
    precision = configured_precision(config_json)
    builder.set("training.precision", precision)
    for name in ("bf16", "fp16"):
        enabled = _get_section(config_json, name).get("enabled")
        if isinstance(enabled, str) and parse_bool(enabled) is None:
            remark = f'{name}.enabled is "{abbreviate(enabled)}"'
            builder.guess("training.precision", name, remark)
    builder.set_default("training.precision", "fp32", "")
    used_keys = _read_parallel_sizes(config_json, builder)
    used_keys |= _read_recomputation(config_json, builder)
    used_keys |= _read_batch(config_json, stated_size, builder)
    _read_engine_settings(config_json, builder, used_keys)


def apply_deepspeed_config(config: InputFile, builder: PlanBuilder) -> None:
    """Apply a DeepSpeed config to a plan whose model and batch size come from other files."""
    config_json = config.content
    global_batch_size, micro_batch_size, _ = configured_batch_sizes(config_json)
    if "batch.micro" in builder.values:  # Megatron-DeepSpeed has both
        for key, size in (("batch.global", global_batch_size), ("batch.micro", micro_batch_size)):
            if size and size != builder.get_int(key, size):
                setting_text = f"{DEEPSPEED_OPTIONS[key]} = {size}"
                builder.warn(setting_text, "the command line has another value")
            builder.set_default(key, size or None, "")
    _read_engine_settings(config_json, builder, _read_parallel_sizes(config_json, builder))


def configured_precision(content: Mapping[str, Any]) -> str | None:
    """Return the 16-bit dtype that a DeepSpeed config enables, if any."""
    for name, section_name in (("bf16", "bf16"), ("bf16", "bfloat16"), ("fp16", "fp16")):
        if parse_bool(_get_section(content, section_name).get("enabled")):
            return name
    autocast = _get_section(content, "torch_autocast")
    if parse_bool(autocast.get("enabled")):
        return "bf16" if "bf" in str(autocast.get("dtype")) else "fp16"
    return "fp16" if parse_bool(_get_section(content, "amp").get("enabled")) else None


def configured_batch_sizes(content: Mapping[str, Any]) -> tuple[int, int, int]:
    """Return a DeepSpeed config's global batch, micro-batch and accumulation steps, or 0s."""
    global_batch_size, micro_batch_size, accumulation_steps = (
        _positive_int_or_zero(content.get(name)) for name in (*_BATCH_KEYS, _ACCUMULATION_KEY)
    )
    return global_batch_size, micro_batch_size, accumulation_steps


def _read_engine_settings(
    config_json: Mapping[str, Any], builder: PlanBuilder, used_keys: set[str]
) -> None:
    """Read the gradient dtype, ZeRO and the optimizer, then report unused keys."""
    used_keys = used_keys | {DEEPSPEED_COMMENT_KEY} | _read_dtypes(config_json, builder)
    used_keys |= _read_zero(config_json, builder) | _read_optimizer(config_json, builder)
    used_keys |= _read_cpu_checkpointing(config_json, builder)
    for key, value in _iter_leaves(config_json):
        section_name = key.partition(".")[0]
        is_off = value.lower() in {"false", "0", "1", "none", "{}"} or (
            parse_bool(_get_section(config_json, section_name).get("enabled")) is False
        )
        unmodelled_reason = _UNMODELLED_REASONS.get(key) or _UNMODELLED_REASONS.get(section_name)
        setting_text = f"{key} = {value}"
        if key in used_keys or (key.endswith(".enabled") and is_off):
            continue
        if key.startswith("zero_optimization."):
            name = key.partition(".")[2]
            _UNREAD_ZERO_OPTIONS.report(name, setting_text, builder, is_printed=value == "None")
        elif section_name == "sparse_attention" and not is_off:
            builder.ask(section_name, _ASK_SPARSE_ATTENTION)
        elif unmodelled_reason and not is_off:
            builder.warn(setting_text, unmodelled_reason)
        elif section_name in _IGNORED_REASONS or is_off:
            builder.ignore(setting_text, _IGNORED_REASONS.get(section_name, "switched off"))
        else:
            builder.warn(setting_text, REASON_UNRECOGNIZED)


def _read_cpu_checkpointing(config_json: Mapping[str, Any], builder: PlanBuilder) -> set[str]:
    """Offload the checkpoints, unless transformers takes them without asking DeepSpeed."""
    section = _get_section(config_json, "activation_checkpointing")
    is_checkpointed = builder.values.get("parallelism.recompute") == "full"
    is_trainer = "batch.micro" not in builder.values  # the other readers have set it by now
    if parse_bool(section.get("cpu_checkpointing")) and is_checkpointed and not is_trainer:
        builder.set("training.offload_activations", True, "cpu_checkpointing")
        return {"activation_checkpointing.cpu_checkpointing"}
    return set()


def _get_section(config_json: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    value = config_json.get(name)
    return value if isinstance(value, Mapping) else {}


def _get_setting(config_json: Mapping[str, Any], key: str) -> Any:
    """Return the DeepSpeed config value that corresponds to a plan key, or None."""
    section_name, _, name = DEEPSPEED_OPTIONS[key].partition(".")
    return (
        _get_section(config_json, section_name).get(name) if name else config_json.get(section_name)
    )


def _iter_leaves(config_json: Mapping[str, Any], depth: int = 2) -> Iterator[tuple[str, str]]:
    """Yield a nested config's dotted keys and values as text, flattening `depth` levels."""
    for name, value in config_json.items():
        if isinstance(value, Mapping) and value and depth > 1:
            for key, leaf_value in _iter_leaves(value, depth - 1):
                yield f"{name}.{key}", leaf_value
        else:
            yield str(name), abbreviate(value)


def _guess_model(builder: PlanBuilder, file_name: str) -> None:
    """Guess the model from the config's file name."""
    if builder.has_user_architecture:
        return
    match = re.search("|".join(_MODEL_BY_FILE_NAME), file_name.lower())
    model = _MODEL_BY_FILE_NAME[match[0]] if match else "gpt2-medium"
    builder.guess("model.name", model, "a DeepSpeed config names no model")


def _read_zero(config_json: Mapping[str, Any], builder: PlanBuilder) -> set[str]:
    """Read the ZeRO stage, offloading and bucket size; return the keys used."""
    zero_config = _get_section(config_json, "zero_optimization")
    used_keys = {DEEPSPEED_OPTIONS["parallelism.zero"]}
    raw_stage = _get_setting(config_json, "parallelism.zero") or 0
    stage = parse_int(raw_stage)
    if stage is None or stage not in range(4):
        stage = builder.get_int("parallelism.zero", 0)
        setting_text = f"{DEEPSPEED_OPTIONS['parallelism.zero']} = {abbreviate(raw_stage)}"
        builder.ask(setting_text, _ASK_STAGE)
    if stage or "parallelism.zero" not in builder.notes:  # keep the BF16 optimizer's stage
        builder.set("parallelism.zero", stage)
    used_keys |= _read_offload(zero_config, stage, builder)
    if read_hpz_size(_get_setting(config_json, "parallelism.shard"), builder):
        used_keys.add(DEEPSPEED_OPTIONS["parallelism.shard"])
    if read_hpz_size(zero_config.get("mics_shard_size"), builder):
        builder.ask(f"mics_shard_size = {abbreviate(zero_config['mics_shard_size'])}", _ASK_MICS)
        used_keys.add("zero_optimization.mics_shard_size")
    overlap_comm = parse_bool(_get_setting(config_json, "synchronization.overlap"))
    if stage and overlap_comm is not None:
        # Stage 3 overlaps by default, and stages 1 and 2 do not.
        if overlap_comm != (stage == 3):
            builder.set("synchronization.overlap", overlap_comm)
        used_keys.add(DEEPSPEED_OPTIONS["synchronization.overlap"])
    bucket_numel = _positive_int_or_zero(_get_setting(config_json, "synchronization.bucket"))
    if stage in {1, 2} and bucket_numel:
        builder.set_bucket(bucket_numel)
        used_keys.add(DEEPSPEED_OPTIONS["synchronization.bucket"])
    return used_keys


def read_hpz_size(value: object, builder: PlanBuilder) -> bool:
    """Read the size of ZeRO-3's secondary partition (hpZ); return whether the job has one."""
    size = _positive_int_or_zero(value)
    if size < 2 or builder.get_int("parallelism.zero", 0) != 3:
        return False
    has_cluster = {"cluster.nodes", "cluster.gpus_per_node"} <= builder.values.keys()
    if has_cluster and builder.num_gpus % size:
        builder.ask(f"zero_hpz_partition_size = {size}", ASK_SHARD_GROUP)
    else:
        builder.set("parallelism.shard", size, "hpZ")
    return True


def _read_offload(zero_config: Mapping[str, Any], stage: int, builder: PlanBuilder) -> set[str]:
    """Read optimizer and ZeRO-3 parameter offloading; return the config keys used."""
    used_keys = set()
    legacy_names = {"training.offload": "cpu_offload"}
    if stage == 3:
        legacy_names["training.offload_parameters"] = "cpu_offload_params"
    for key, legacy_name in legacy_names.items():
        option = DEEPSPEED_OPTIONS[key]
        offload_config = _get_section(zero_config, option.partition(".")[2])
        device = str(offload_config.get("device")).lower()
        setting_text = f"{option} = {abbreviate(offload_config)}"
        if device in {"cpu", "nvme"} or parse_bool(zero_config.get(legacy_name)):
            builder.set(key, True)
        ratio = offload_config.get("ratio", 1)
        if (key, device, stage) == ("training.offload", "cpu", 3) and ratio not in (0, 1):
            builder.set("training.offload_fraction", ratio)
            builder.warn(
                setting_text, "DeepSpeed rounds the ratio to whole sub-groups; the plan does not"
            )
        elif device == "nvme" or ratio != 1:
            builder.warn(setting_text, "modelled as full offload to host RAM")
        elif device not in {"cpu", "none"}:
            problem = "not a device (cpu, nvme or none)"
            builder.ask(setting_text, Question(key, problem, "with true or false"))
        used_keys |= {option, f"zero_optimization.{legacy_name}"}
    values = builder.values
    if values.get("training.offload_parameters") and not values.get("training.offload"):
        builder.ask("offload_param", _ASK_OFFLOADED_PARAMETERS)
    return used_keys


def _read_parallel_sizes(config_json: Mapping[str, Any], builder: PlanBuilder) -> set[str]:
    """Read AutoTP, AutoEP, Ulysses and the pipeline size; return the keys used."""
    used_keys = {DEEPSPEED_OPTIONS["expert_parallelism"]}
    axes = ["tensor", "pipeline", "context"]
    if parse_bool(_get_setting(config_json, "expert_parallelism")):
        axes.append("expert")
    for name in axes:
        key = f"parallelism.{name}"
        if size := _positive_int_or_zero(_get_setting(config_json, key)):
            used_keys.add(DEEPSPEED_OPTIONS[key])
        if size > 1:
            builder.set_default(key, size, "")
    if _positive_int_or_zero(_get_setting(config_json, "parallelism.context")) > 1:
        builder.set("parallelism.context_method", "ulysses")
    return used_keys


def _read_recomputation(config_json: Mapping[str, Any], builder: PlanBuilder) -> set[str]:
    key = "parallelism.recompute"
    partition_key = "parallelism.distribute_saved_activations"
    interval = parse_int(_get_setting(config_json, key))
    used_keys = set()
    is_sharded = parse_bool(_get_setting(config_json, partition_key))
    if interval is not None and builder.get_int("parallelism.pipeline") > 1:
        builder.set(key, "full" if interval > 0 else "none")
        used_keys.add(DEEPSPEED_OPTIONS[key])
    elif is_sharded is not None:
        builder.guess(key, "full", "the file configures checkpointing")
    elif _positive_int_or_zero(_get_setting(config_json, "parallelism.tensor")) > 1:
        builder.guess(key, "none", "the file configures no checkpointing")
    if is_sharded is not None and builder.values.get(key) == "full":
        used_keys.add(DEEPSPEED_OPTIONS[partition_key])
        if is_sharded and builder.get_int("parallelism.tensor") > 1:
            builder.set(partition_key, True)
    return used_keys


def _read_dtypes(config_json: Mapping[str, Any], builder: PlanBuilder) -> set[str]:
    precision = builder.values.get("training.precision")
    used_keys = {f"{name}.enabled" for name in ("fp16", "bf16", "bfloat16", "amp")}
    if parse_bool(_get_section(config_json, "torch_autocast").get("enabled")):
        used_keys |= {"torch_autocast.enabled", "torch_autocast.dtype"}
        enabled_flags = (
            _get_section(config_json, name).get("enabled") for name in ("bf16", "fp16")
        )
        if not any(map(parse_bool, enabled_flags)):
            builder.set("training.autocast", True)
            builder.set("training.parameter_precision", "fp32")
            builder.set("training.gradient_precision", "fp32")
    if parse_bool(_get_section(config_json, "bf16").get("bf16_optimizer_states")):
        builder.set("training.master_weights", False)  # it requires bf16 master weights too
        used_keys |= {"bf16.bf16_optimizer_states", "bf16.bf16_master_weights_and_grads"}
    gradient_dtype = _get_setting(config_json, "training.gradient_precision")
    if gradient_dtype in (precision, "fp32"):
        builder.set("training.gradient_precision", gradient_dtype)
        used_keys.add(DEEPSPEED_OPTIONS["training.gradient_precision"])
    return used_keys


def _read_optimizer(config_json: Mapping[str, Any], builder: PlanBuilder) -> set[str]:
    name = _get_setting(config_json, "training.optimizer")
    if not isinstance(name, str):
        return set()
    normalized = name.lower().replace("_", "")
    optimizer = to_plan_value(DEEPSPEED_OPTIMIZERS, normalized)
    parameters = _get_section(_get_section(config_json, "optimizer"), "params")
    if normalized == "sgd" and not parameters.get("momentum"):  # torch.optim.SGD's default
        optimizer = "sgd"
    builder.set("training.optimizer", optimizer)
    if optimizer is None:
        set_optimizer(name, f"optimizer.type = {abbreviate(name)}", builder)
    if normalized in _ONE_BIT_OPTIMIZERS:
        note = "1-bit optimizer, modelled after its warm-up phase"
        builder.set("synchronization.compression", "one-bit", note)
    return {DEEPSPEED_OPTIONS["training.optimizer"]}


def _read_batch(
    config_json: Mapping[str, Any], stated_size: ClusterSize, builder: PlanBuilder
) -> set[str]:
    """Read the batch sizes and infer the number of GPUs; return the keys used."""
    global_batch_size, micro_batch_size, accumulation_steps = configured_batch_sizes(config_json)
    dp_size = 0
    if global_batch_size and micro_batch_size and global_batch_size % micro_batch_size == 0:
        total_microbatches = global_batch_size // micro_batch_size
        # A missing key means one step; a present one without a number ("auto") means unknown.
        steps_per_rank = accumulation_steps or int(_ACCUMULATION_KEY not in config_json)
        if steps_per_rank and total_microbatches % steps_per_rank == 0:
            dp_size = total_microbatches // steps_per_rank
        else:
            dp_size = gcd(total_microbatches, DEFAULT_GPUS_PER_NODE)
    elif global_batch_size and not micro_batch_size:
        dp_size = gcd(global_batch_size, DEFAULT_GPUS_PER_NODE)
    gpus_per_replica = builder.gpus_per_replica
    likely_size = ClusterSize.from_gpu_count(
        dp_size * gpus_per_replica or max(gpus_per_replica, DEFAULT_GPUS_PER_NODE)
    )
    # All three batch sizes together fix the number of GPUs.
    fixes_num_gpus = global_batch_size == micro_batch_size * accumulation_steps * dp_size > 0
    if fixes_num_gpus and not any(stated_size):
        is_single_gpu = likely_size == (1, 1)
        stated_size = likely_size if is_single_gpu else ClusterSize(likely_size.num_nodes)
    num_nodes = builder.get_int("cluster.nodes", stated_size.num_nodes or likely_size.num_nodes)
    gpus_per_node = builder.get_int(
        "cluster.gpus_per_node", stated_size.gpus_per_node or likely_size.gpus_per_node
    )
    dp_size = max(1, num_nodes * gpus_per_node // gpus_per_replica)
    builder.set("batch.micro", micro_batch_size or None)
    guessed_micro_batch = max(1, global_batch_size // (dp_size * (accumulation_steps or 1)))
    builder.guess("batch.micro", guessed_micro_batch, "the file has no fixed micro-batch size")
    if global_batch_size and global_batch_size % max(1, builder.get_int("batch.micro")) == 0:
        builder.set("batch.global", global_batch_size)
    builder.is_batch_local = "batch.global" not in builder.values
    derived_global_batch = builder.get_int("batch.micro") * (accumulation_steps or 1) * dp_size
    note = "micro-batch size x accumulation steps x replicas"
    if global_batch_size or (_ACCUMULATION_KEY in config_json and not accumulation_steps):
        builder.guess("batch.global", derived_global_batch, note)
    # Otherwise the config determines the value, so it needs no warning.
    builder.set_default("batch.global", derived_global_batch, note)
    infer_cluster(builder, stated_size, [ClusterSize(num_nodes, gpus_per_node)])
    names = (*_BATCH_KEYS, _ACCUMULATION_KEY)
    return {name for name in names if _positive_int_or_zero(config_json.get(name))}


def _positive_int_or_zero(value: object) -> int:
    """Return a positive integer, or 0 for anything else, such as `"auto"`."""
    return max(parse_int(value) or 0, 0)
