"""Import a fine-tuning job from its configs and command line."""

from __future__ import annotations

import re
from dataclasses import replace
from math import ceil

from rehearsal.simulator.interop.importing.cluster_inference import (
    ClusterSize,
    add_default_network,
    guess_device,
    split_gpus,
)
from rehearsal.simulator.interop.importing.deepspeed import (
    configured_batch_sizes,
    configured_precision,
)
from rehearsal.simulator.interop.importing.finetuning.adapters import read_stacked_experts
from rehearsal.simulator.interop.importing.finetuning.device_map import (
    ASK_USE_OF_GPUS,
    check_launcher,
    read_device_map,
)
from rehearsal.simulator.interop.importing.finetuning.ignored_settings import report_unused_setting
from rehearsal.simulator.interop.importing.finetuning.job_settings import collect_settings
from rehearsal.simulator.interop.importing.finetuning.model import (
    read_model,
    refuse_diffusion,
)
from rehearsal.simulator.interop.importing.finetuning.optimizers import read_optimizer
from rehearsal.simulator.interop.importing.finetuning.sharding import (
    find_deepspeed_config,
    read_data_parallel_backend,
    read_host_loading,
    read_parallel_sizes,
)
from rehearsal.simulator.interop.importing.finetuning.spellings import (
    ACCUMULATION_OPTION,
    CHECKPOINTING_OPTIONS,
    GLOBAL_BATCH_OPTIONS,
    MICRO_BATCH_OPTIONS,
    STEP_OPTIONS,
    note_spellings,
)
from rehearsal.simulator.interop.importing.finetuning.tool_detection import (
    guess_trl_defaults,
    read_tool,
)
from rehearsal.simulator.interop.importing.finetuning.variants import (
    guess_documents,
    read_evaluation,
    read_variants,
)
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.launch_command import (
    LaunchCommand,
    infer_launch_size,
)
from rehearsal.simulator.interop.importing.objective import read_objective
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.questions import ASK_CHECKPOINTING, Question
from rehearsal.simulator.interop.importing.rl.grpo_trainer import (
    is_grpo_job,
    read_grpo_objective,
    read_grpo_rollout,
)
from rehearsal.simulator.interop.importing.rl.tool_options import ToolOptions
from rehearsal.simulator.interop.importing.shell.expansion import display_text
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.value_parsing import parse_bool, parse_int
from rehearsal.simulator.interop.importing.versions import (
    STACKED_EXPERTS_SINCE,
    find_releases,
    find_tool_releases,
)
from rehearsal.simulator.interop.logs.printed_job import PrintedJob
from rehearsal.simulator.planning.libraries.families.huggingface import (
    ACCELERATE_OPTIONS,
    TRAINER_OPTIONS,
)
from rehearsal.simulator.planning.libraries.tool_record import FinetuningDefaults
from rehearsal.simulator.planning.libraries.tools.axolotl import AXOLOTL
from rehearsal.simulator.planning.libraries.tools.hf_trainer import HF_TRAINER
from rehearsal.simulator.planning.libraries.tools.llama_factory import LLAMA_FACTORY
from rehearsal.simulator.planning.libraries.tools.swift import SWIFT
from rehearsal.simulator.planning.libraries.tools.trl import TRL

_DTYPES = {
    **dict.fromkeys(("bf16", "bfloat16"), "bf16"),
    **dict.fromkeys(("fp16", "float16"), "fp16"),
    **dict.fromkeys(("fp32", "float32", "no", "false"), "fp32"),
    "fp8": "fp8",
}
_BATCH_DIVISION_PATTERN = re.compile(r"\(\([\s(]*\$?\{?(\w*(?:batch|bs)\w*)\}?\s*/", re.IGNORECASE)
_ASK_PRECISION = Question("training.precision", "not a known precision", "with bf16, fp16 or fp32")
_MAX_FILLED_SAMPLES = 4096  # bounds the search for a micro-batch size
_GROUPED_GEMMS = {
    "eager": "loop",
    "grouped_mm": "torch",
    "scattermoe": "triton",
    "sonicmoe": "triton",
}


def read_finetuning(files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder) -> None:
    """Fill in a plan from the files of a fine-tuning job."""
    # Read the launcher's options first, because merging consumes all unread ones.
    stated_size = _infer_launch_size(files, launch, builder)
    settings, tool, renamed = collect_settings(files, launch)
    refuse_diffusion(settings.values, launch, builder)
    check_launcher(settings, None if files.get("accelerate") else launch, stated_size, builder)
    defaults = tool.finetuning if tool else FinetuningDefaults()
    builder.may_resize = False
    grpo = None
    if (tool is SWIFT or not defaults.is_config_driven) and is_grpo_job(settings, launch, builder):
        tool = SWIFT if tool is SWIFT else TRL
        defaults = replace(defaults, global_batch_size=None)  # no accumulation by default
        releases = find_tool_releases(tool, files, launch, builder)
        grpo = ToolOptions(settings, tool, builder, releases)
        read_grpo_objective(grpo)
    read_model(settings, defaults, files, builder, tool)
    _read_grouped_gemm(settings, builder)
    if (transformers := find_releases("transformers", files, launch)).end > STACKED_EXPERTS_SINCE:
        read_stacked_experts(settings, defaults, builder)
    if tool is TRL:
        guess_trl_defaults(find_tool_releases(tool, files, launch, builder), settings, builder)
        defaults = replace(defaults, has_checkpointing=None)  # guessed, since releases differ
    read_objective(settings, defaults, launch, files, builder)
    _read_precision(settings, defaults, files, builder)
    read_optimizer(settings, builder)
    _read_checkpointing(settings, defaults, builder)
    read_parallel_sizes(settings, builder)
    # The backend depends on the precision and LoRA, and the default GPU count on the backend.
    is_hybrid = read_data_parallel_backend(settings, defaults, files, builder, transformers)
    read_host_loading(settings, builder, tool, transformers)
    _read_checkpointing_arguments(settings, builder)
    read_variants(settings, launch, builder)
    if tool:
        read_tool(tool, find_tool_releases(tool, files, launch, builder), settings, builder)
    elif not files.get("accelerate") or len(list(files)) > 1:
        builder.set_default("training.tool", HF_TRAINER.name, "")
    stated_size = read_device_map(settings, defaults, launch, stated_size, builder)
    stated_size = _read_printed_size(files.printed, settings, stated_size, builder)
    _infer_cluster(settings, files.printed, stated_size, defaults, builder)
    if is_hybrid and builder.get_int("cluster.nodes") > 1:
        builder.set("parallelism.shard", builder.get_int("cluster.gpus_per_node"))
    _read_batch(settings, defaults, files, builder)
    read_evaluation(settings, defaults, builder)
    _guess_global_batch(launch, builder)
    _check_printed_job(files, builder)
    note_spellings(renamed, builder)
    builder.set("run.steps", settings.get_int(*STEP_OPTIONS))
    if grpo:
        read_grpo_rollout(grpo, launch)
    settings.report_unused(builder, report_unused_setting)
    if launch:
        launch.options.warn_about_unknown(builder)


def _infer_launch_size(
    files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder
) -> ClusterSize:
    config_size = None
    if accelerate_config := files.get("accelerate"):
        num_nodes = max(1, parse_int(accelerate_config.content.get("num_machines")) or 1)
        world_size = max(0, parse_int(accelerate_config.content.get("num_processes")) or 0)
        config_size = ClusterSize(num_nodes, world_size // num_nodes)
        if world_size % num_nodes:
            reason = f"not a multiple of num_machines = {num_nodes}"
            builder.warn(f"num_processes = {world_size}", reason)
    if launch is None:
        return config_size or ClusterSize()
    stated_size = infer_launch_size(launch, builder, config_size)
    if launch.launchers or launch.slurm.tasks_per_node > 1 or config_size:
        return stated_size
    if not any(stated_size) and re.search(r"python[\d.]*$", "".join(launch.words[:1])):
        return ClusterSize(1, 1)
    return stated_size


def _read_printed_size(
    printed: PrintedJob, settings: TrackedSettings, stated_size: ClusterSize, builder: PlanBuilder
) -> ClusterSize:
    """Return the cluster size from the job's log, or else `stated_size`."""
    num_gpus = printed.world_size or printed.dp_size * builder.gpus_per_replica
    if (num_local_gpus := settings.get_int("_n_gpu") or 1) > 1:
        if "parallelism.pipeline" not in builder.values:
            builder.ask(settings.describe("_n_gpu"), ASK_USE_OF_GPUS)
        num_gpus = num_gpus or num_local_gpus
        if not any(stated_size):  # one process drives them all
            stated_size = ClusterSize(1, num_local_gpus)
    if not num_gpus and not any(stated_size) and printed.num_node_gpus:
        remark = "the node has that many; the job may use fewer"
        builder.guess("cluster.gpus_per_node", printed.num_node_gpus, remark)
    return split_gpus(num_gpus, stated_size, printed, builder) if num_gpus else stated_size


def _check_printed_job(files: JobFiles, builder: PlanBuilder) -> None:
    """Derive the mean sample length from a job's log, and warn if its log omits sharding."""
    printed = files.printed
    mean_length = round(printed.tokens_per_step / max(1, builder.get_int("batch.global")))
    is_padded = builder.values.get("batch.padding") in {"packed", "max-length"}
    if 0 < mean_length <= builder.get_int("model.sequence_length") and not is_padded:
        builder.set("batch.mean_length", mean_length, "from the tokens that the job counted")
    is_ddp = str(builder.values.get("training.library")).startswith("hf-ddp")
    if printed.settings and is_ddp and builder.dp_size > 1 and not files.get("script"):
        reason = "DDP is assumed, but `accelerate launch` can add FSDP or DeepSpeed unseen"
        builder.warn("the job printed no sharding", reason, key="parallelism.zero")


def _read_grouped_gemm(settings: TrackedSettings, builder: PlanBuilder) -> None:
    options = ("experts_implementation", "experts_impl", "expert_backend")
    name = settings.get_text(*options)
    if grouped_gemm := _GROUPED_GEMMS.get(name):
        builder.set("training.grouped_gemm", grouped_gemm)
    elif name not in {"", "auto"}:
        builder.warn(settings.describe(*options), "the library's default grouped GEMM is assumed")


def _read_precision(
    settings: TrackedSettings, defaults: FinetuningDefaults, files: JobFiles, builder: PlanBuilder
) -> None:
    is_auto = str(settings.values.get("bf16")).lower() in {"auto", "full"}
    has_bf16 = bool(settings.get_raw("bf16")) if is_auto else settings.get_bool("bf16")
    # Read these even if bf16 decides, so that they are not reported as unused.
    has_fp16 = settings.get_bool("fp16")
    has_tf32 = settings.get_bool("tf32")
    launcher_dtype = _DTYPES.get(settings.get_text("mixed_precision").removesuffix("-mixed"))
    if launcher_dtype is None and settings.get_text("mixed_precision"):
        builder.ask(settings.describe("mixed_precision"), _ASK_PRECISION)
    dtype = _DTYPES.get(settings.get_text("torch_dtype", "dtype"))
    config = find_deepspeed_config(settings, files)
    deepspeed_dtype = configured_precision(config.content) if config else None
    precision = launcher_dtype if launcher_dtype != "fp32" else None
    if settings.get_bool("fp8", "enable_fp8_training") or launcher_dtype == "fp8":
        precision = "fp8"
    elif any([has_bf16, settings.get_bool("pure_bf16"), settings.get_bool("bfloat16")]):
        precision = "bf16"
    elif has_fp16 or settings.get_bool("float16"):
        precision = "fp16"
    elif defaults.enables_bf16 and has_bf16 is None:
        precision = "bf16"
    # Weights loaded in fp32 may still run under autocast, so they do not set the precision.
    precision = precision or deepspeed_dtype or (dtype if dtype != "fp32" else None)
    if precision is None and (defaults.defaults_to_fp32 or has_bf16 is False):
        precision = launcher_dtype or "fp32"
    fp32_mode = "tf32" if has_tf32 else "fp32"
    builder.set("training.precision", fp32_mode if precision == "fp32" else precision)
    default_precision = defaults.likely_precision or fp32_mode
    builder.guess("training.precision", default_precision, "the job sets neither bf16 nor fp16")


def _read_checkpointing(
    settings: TrackedSettings, defaults: FinetuningDefaults, builder: PlanBuilder
) -> None:
    mode = settings.get_text(*CHECKPOINTING_OPTIONS)
    offload = settings.get_text(TRAINER_OPTIONS["training.offload_activations"])
    is_checkpointing_enabled = (
        (parse_bool(mode) is not False) if mode else defaults.has_checkpointing
    )
    if settings.get_bool(LLAMA_FACTORY.option_names["parallelism.recompute=none"]):
        is_checkpointing_enabled = False
    if settings.get_bool(ACCELERATE_OPTIONS["parallelism.recompute"]):
        is_checkpointing_enabled = True
    if is_checkpointing_enabled is not None:
        builder.set("parallelism.recompute", "full" if is_checkpointing_enabled else "none")
    builder.guess("parallelism.recompute", "none", "gradient_checkpointing is not set")
    is_offloaded = "offload" in mode or mode == "unsloth"
    has_unsloth = settings.get_bool(LLAMA_FACTORY.option_names["training.offload_activations"])
    has_fsdp_offload = settings.get_bool("fsdp_activation_cpu_offload")  # ms-swift
    if is_offloaded or has_unsloth or has_fsdp_offload or offload not in {"", "false"}:
        builder.set("training.offload_activations", True)


def _read_checkpointing_arguments(settings: TrackedSettings, builder: PlanBuilder) -> None:
    """Read which layers are checkpointed, where their inputs stay, and how they are recomputed."""
    options = ("gradient_checkpointing_kwargs", "activation_checkpointing_kwargs")
    text = settings.get_text(*options)
    values = builder.values
    if values.get("parallelism.recompute") == "full":
        if re.search(r"offload\W+true", text):
            builder.set("training.offload_activations", True)
        if re.search(r"every_n_layers\W+(?!1\b)\d", text):
            builder.ask(settings.describe(*options), ASK_CHECKPOINTING)
    is_reentrant = settings.get_bool("use_reentrant", "use_reentrant_gc")
    if match := re.search(r"use_reentrant\W+(true|false)", text):
        is_reentrant = match[1] == "true"
    if builder.traits.has_zero_3_hooks and values.get("parallelism.zero") == 3:
        return  # ZeRO-3 is always modelled as recomputing whole layers
    if is_reentrant is not None and values.get("parallelism.recompute") == "full":
        builder.set("parallelism.recompute_stops", not is_reentrant)


def _infer_cluster(
    settings: TrackedSettings,
    printed: PrintedJob,
    stated_size: ClusterSize,
    defaults: FinetuningDefaults,
    builder: PlanBuilder,
) -> None:
    """Set the node and GPU counts from the launcher, or guess them from the parallel sizes."""
    gpus_per_replica = builder.gpus_per_replica
    dp_shard_size = settings.get_int(
        AXOLOTL.option_names["parallelism.shard"], ACCELERATE_OPTIONS["parallelism.shard"]
    )
    dp_replicate_size = settings.get_int(
        AXOLOTL.option_names["parallelism.data"], ACCELERATE_OPTIONS["parallelism.data"]
    )

    # If the launcher states no GPU count, it follows from the first of these that the job has:
    # its device mesh, its Ray workers, or the ratio of its global and per-rank batch sizes.
    if dp_shard_size and not stated_size.gpus_per_node:
        num_gpus = dp_shard_size * (dp_replicate_size or 1) * gpus_per_replica
        stated_size = split_gpus(num_gpus, stated_size, printed, builder)
    if (num_workers := settings.get_int("ray_num_workers")) and not stated_size.gpus_per_node:
        stated_size = split_gpus(num_workers, stated_size, printed, builder)
    global_batch_size = settings.get_int(*GLOBAL_BATCH_OPTIONS)
    micro_batch_size = settings.get_int(*MICRO_BATCH_OPTIONS) or 0
    samples_per_rank = micro_batch_size * (settings.get_int(ACCUMULATION_OPTION) or 0)
    if global_batch_size and samples_per_rank and not stated_size.gpus_per_node:
        dp_size, remainder = divmod(global_batch_size, samples_per_rank)
        if not remainder:
            stated_size = split_gpus(dp_size * gpus_per_replica, stated_size, printed, builder)
    guess_device(builder)
    builder.set("cluster.nodes", stated_size.num_nodes or None)
    if not builder.is_guess("cluster.gpus_per_node"):
        builder.set("cluster.gpus_per_node", stated_size.gpus_per_node or None)

    # Sizes that are still unset are guessed. The layout must fit, and a sharded job gets 8 GPUs.
    is_sharded = builder.get_int("parallelism.zero", 0) > 0
    default_gpus_per_node = max(
        gpus_per_replica, builder.get_int("parallelism.expert"), 8 if is_sharded else 1
    )
    remark = "the job sets no GPU count"
    if defaults.has_command_in_comments:
        if match := re.search(r"--nproc.per.node[ =](\d{1,3})\b", builder.source_text):
            default_gpus_per_node = int(match[1])
            remark = "from the command in the config's comments"
        elif "single_device" in builder.source_text:
            default_gpus_per_node = 1
            remark = "the config is for a single device"
    if "cluster.gpus_per_node" in builder.user_keys and defaults.is_config_driven:
        builder.set_default("cluster.nodes", 1, "")
    num_nodes = ceil(builder.get_int("parallelism.shard") / max(1, default_gpus_per_node))
    builder.guess("cluster.nodes", max(1, num_nodes), "the job sets no node count")
    builder.guess("cluster.gpus_per_node", default_gpus_per_node, remark)
    add_default_network(builder)

    # The size of HSDP's shard group depends on the GPU count, so it is set last.
    if dp_replicate_size and dp_replicate_size > 1 and is_sharded:
        num_ranks = builder.dp_size * builder.get_int("parallelism.context")
        builder.set("parallelism.shard", max(1, num_ranks // dp_replicate_size))
    if (shard_size := settings.get_int("engine.fsdp_size")) and shard_size < builder.num_gpus:
        builder.set("parallelism.shard", shard_size)


def _read_batch(
    settings: TrackedSettings, defaults: FinetuningDefaults, files: JobFiles, builder: PlanBuilder
) -> None:
    # The job's own options take precedence over those in its DeepSpeed config.
    config = find_deepspeed_config(settings, files)
    content = config.content if config else {}
    _, deepspeed_micro_batch, deepspeed_accumulation = configured_batch_sizes(content)
    stated_micro_batch = settings.get_int(*MICRO_BATCH_OPTIONS)
    if limit := settings.get_int("max_micro_batch_size"):  # from a token budget
        num_samples = max(1, (settings.get_int(*GLOBAL_BATCH_OPTIONS) or 1) // builder.dp_size)
        sizes = range(1, min(limit, num_samples, _MAX_FILLED_SAMPLES) + 1)
        stated_micro_batch = max(size for size in sizes if num_samples % size == 0)
    builder.set("batch.micro", stated_micro_batch or deepspeed_micro_batch or None)
    remark = f"the job sets no micro-batch size, and this is {defaults.owner}'s default"
    builder.guess("batch.micro", defaults.micro_batch_size, remark)
    micro_batch_size = builder.get_int("batch.micro")

    # Unless the accumulation steps are stated, they follow from the job's global batch, its batch
    # per rank, or the tool's default global batch, in that order.
    accumulation_steps = settings.get_int(ACCUMULATION_OPTION) or deepspeed_accumulation
    global_batch_size = settings.get_int(*GLOBAL_BATCH_OPTIONS)
    dp_size = builder.dp_size
    if global_batch_size and not accumulation_steps:
        accumulation_steps = global_batch_size // max(1, micro_batch_size * dp_size)
    if defaults.local_batch_option and not accumulation_steps:
        local_batch_size = settings.get_int(defaults.local_batch_option) or 0
        accumulation_steps = local_batch_size // max(1, micro_batch_size)
    if defaults.global_batch_size and not accumulation_steps:
        accumulation_steps = ceil(defaults.global_batch_size / max(1, micro_batch_size * dp_size))
    accumulation_steps = accumulation_steps or 1

    if global_batch_size and global_batch_size != micro_batch_size * accumulation_steps * dp_size:
        reason = "the other batch settings give another size"
        builder.warn(settings.describe(*GLOBAL_BATCH_OPTIONS), reason)
    note = (
        f"micro-batch {micro_batch_size} x {accumulation_steps} accumulation steps"
        f" x {dp_size} replicas"
    )
    builder.set("batch.global", micro_batch_size * accumulation_steps * dp_size, note)
    guess_documents(settings, builder)


def _guess_global_batch(launch: LaunchCommand | None, builder: PlanBuilder) -> None:
    """Guess `batch.global` from the script variable behind `gradient_accumulation_steps`."""
    if launch is None:
        return
    expression = display_text(launch.options.get_raw(ACCUMULATION_OPTION.replace("_", "-")))
    match = _BATCH_DIVISION_PATTERN.search(expression)
    global_batch_size = parse_int(launch.environment.get(match[1])) if match else None
    samples_per_micro_step = max(1, builder.get_int("batch.micro") * builder.dp_size)
    if (
        match
        and global_batch_size
        and global_batch_size >= samples_per_micro_step
        and "batch.global" not in builder.user_keys
    ):
        remark = f"the script derives the accumulation steps from {match[1]} = {global_batch_size}"
        rounded_size = global_batch_size // samples_per_micro_step * samples_per_micro_step
        builder.replace_with_guess("batch.global", rounded_size, remark)
