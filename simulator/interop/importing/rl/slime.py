"""Import a GRPO or PPO job of slime, which adds its own options to those of Megatron-LM.

Source: THUDM/slime @624b824a, `slime/utils/arguments.py`, `backends/megatron_utils/arguments.py`
and `ray/placement_group.py`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from math import prod
from typing import Any

from rehearsal.models.built_in.hf_model_ids import guess_catalogue_name
from rehearsal.simulator.interop.importing.cluster_inference import ClusterSize
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.megatron.fields import (
    to_megatron_options,
)
from rehearsal.simulator.interop.importing.megatron.importer import read_megatron_job
from rehearsal.simulator.interop.importing.megatron.model import read_model
from rehearsal.simulator.interop.importing.megatron.parallelism import read_parallel_sizes
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.rl import generators, plan_keys
from rehearsal.simulator.interop.importing.rl.ignored_settings import report_unused_setting
from rehearsal.simulator.interop.importing.rl.tool_options import ToolOptions, consume_with_flags
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.planning.libraries.tools.slime import FIXED_FIELDS, SLIME, SLIME_OPTIONS

_SLIME_OPTION = re.compile(
    r"rollout|sglang|^(actor|critic|ref|hf|rm|custom|router|update_weights?|debug|opd|tis)_|kl_"
    r"|_(key|path|tis|opd|replay|wandb|tokens_per_gpu|advantages|tolerance)$|^(no_)?offload($|_train)"
    r"|colocate|n_samples|advantage|eps_clip|entropy|over_sampling|dynamic_batch|prompt_data"
    r"|chat_template|balance_data|log_probs|^loss_type|train_backend|num_epoch|num_gpus_per_node"
    r"|^gradient_checkpointing|^(address|runtime_env.*|working_dir|no_wait)$"
)
"""The options of slime and of `ray job submit`. The others are Megatron-LM's."""
_FLAG = re.compile(r"^(colocate|use-|no-|sglang-(en|dis)able-|partial-rollout)")
_QUANTIZED_SUFFIX = re.compile(r"(?i)[-_](fp8|int4)\b")
"""Only the generators load the weights of such a checkpoint."""


def is_slime_job(command: CommandOptions) -> bool:
    """Return whether a command, or the arguments in a log, are those of slime or a fork."""
    keys = ("model.name", "rollout.max_response_length", "rollout.tensor", "colocate")
    has_own_option = command.mentions(*(SLIME_OPTIONS[key] for key in keys))
    return has_own_option and command.mentions(SLIME_OPTIONS["rollout.prompts"])


def read_slime(
    command: CommandOptions, files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder
) -> None:
    """Fill in a plan from slime's options."""
    values = consume_with_flags(command, _FLAG)
    own_values = {name: values.pop(name) for name in list(values) if _SLIME_OPTION.search(name)}
    settings = TrackedSettings(own_values, own_values if command.has_defaults else ())
    options = ToolOptions(settings, SLIME, builder)
    megatron = to_megatron_options(_apply_fixed_options(values), has_defaults=command.has_defaults)
    trainer = generators.read_size(options, "trainer")
    _read_trainer(options, megatron, trainer, files)
    builder.set("training.tool", SLIME.name)
    if settings.get_text("loss_type") != "sft_loss":
        _read_samples(options, megatron)
        _read_objective(options)
        _read_generators(options, trainer, launch)
    settings.report_unused(builder, report_unused_setting)
    command.warn_about_unknown(builder)


def _apply_fixed_options(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return Megatron-LM's options with those that slime sets itself."""
    fixed: dict[str, Any] = {**FIXED_FIELDS, "bf16": "fp16" not in values}
    if values.get("moe_token_dispatcher_type", "allgather") == "allgather":
        fixed["moe_token_dispatcher_type"] = "alltoall"
    return {"micro_batch_size": 1, **values, **fixed}


def _read_trainer(
    options: ToolOptions, megatron: CommandOptions, size: ClusterSize, files: JobFiles
) -> None:
    builder = options.builder
    builder.may_resize = False
    read_parallel_sizes(megatron, builder)
    checkpoint = _QUANTIZED_SUFFIX.sub("", str(options.get_raw("model.name")))
    # With a custom layer spec, the options describe only a part of the architecture.
    is_named_better = guess_catalogue_name(checkpoint) and megatron.has("spec")
    if megatron.mentions("num-layers") and not is_named_better:
        read_model(megatron, builder)
    else:
        read_model(megatron, PlanBuilder(builder.source))  # marks its options as read
        plan_keys.read_policy({"model_name_or_path": checkpoint}, files, builder)
    if options.settings.get_text("train_backend") != "fsdp":  # only earlier releases have it
        read_megatron_job(megatron, size, files, builder)
        builder.set_default("parallelism.recompute", "none", "")
        return
    plan_keys.set_fsdp_trainer(2, builder)
    builder.set("batch.micro", megatron.get_int("micro-batch-size"))
    builder.set("batch.global", megatron.get_int("global-batch-size"))
    is_checkpointed = options.settings.get_bool("gradient_checkpointing")
    builder.set("parallelism.recompute", "full" if is_checkpointed else "none")
    generators.set_cluster(size, builder)


def _read_samples(options: ToolOptions, megatron: CommandOptions) -> None:
    builder = options.builder
    builder.unset("model.sequence_length")  # slime ignores --seq-length
    num_prompts, group_size = plan_keys.read_step_size(options)
    num_updates = options.get_int("updates_per_step")
    if num_updates or not megatron.get_int("global-batch-size"):
        builder.set("batch.global", num_prompts * group_size // (num_updates or 1))
    plan_keys.read_lengths(options)
    builder.set("run.steps", options.get_int("run.steps"))
    if options.get_raw("dynamic_sampling") or options.get_int("generated_prompts"):
        plan_keys.guess_oversampling(
            (options.get_int("generated_prompts") or 0) / num_prompts, builder
        )
    if not plan_keys.read_token_budget(options, builder.get_int("parallelism.context")):
        builder.set("batch.padding", "none")


def _read_objective(options: ToolOptions) -> None:
    builder = options.builder
    estimator = options.get_text("estimator")
    objective = "ppo" if estimator == "ppo" else "grpo"
    builder.set("training.objective", objective, f"advantages by {estimator}")
    kl_terms = (options.get_bool("kl_loss"), options.get_float("kl_coefficient"))
    plan_keys.set_reference(options, has_kl_term=any(kl_terms))
    plan_keys.warn_about_passes(options)


def _read_generators(
    options: ToolOptions, trainer: ClusterSize, launch: LaunchCommand | None
) -> None:
    builder = options.builder
    settings = options.settings
    generators.read_engine(options)
    if suffix := _QUANTIZED_SUFFIX.search(options.get_text("model.name")):
        builder.guess("rollout.quantization", suffix[1], "from the name of the checkpoint")

    # The job states the GPUs per SGLang engine. That is its TP size, except with DP attention.
    engine_size = options.get_count("rollout.tensor")
    has_dp_attention = settings.get_bool("sglang_enable_dp_attention")
    if has_dp_attention:
        tp_size = max(engine_size // (options.get_int("engine_dp_size") or 1), 1)
        builder.set("rollout.tensor", tp_size, "of attention, which is data-parallel in an engine")
    if has_dp_attention or "rollout.expert" in builder.values:
        builder.set("rollout.expert", engine_size, "all GPUs of an engine share the experts")

    # Colocated generators take turns with the trainer, and both offload unless told otherwise.
    gpus_per_node = settings.get_int("num_gpus_per_node") or 0
    if options.get_bool("colocate"):
        if (options.get_int("rollout.gpus") or prod(trainer)) != prod(trainer):
            builder.warn(options.describe("rollout.gpus"), "the generators get the trainer's GPUs")
        generators.set_cluster(trainer, builder)
        if settings.get_bool("no_offload_rollout"):
            builder.set("rollout.sleep", False)
        if settings.get_bool("no_offload_train"):
            builder.set("rollout.offload", ["reference"])
        return

    # On separate GPUs, the choice of program decides whether generation runs ahead of training.
    size = ClusterSize.from_gpu_count(options.get_count("rollout.gpus"), gpus_per_node)
    generators.set_separate_gpus(trainer, size, launch, builder)
    if launch is None:
        builder.guess("rollout.max_staleness", 0, "it is 1 if the program is train_async.py")
    elif any("async" in program for program in launch.options.programs):
        builder.set("rollout.max_staleness", 1, "one step off")
        if "fully_async" in str(settings.values.get("rollout_function_path")):
            builder.set("rollout.in_flight_updates", True)
