"""Import a GRPO or PPO job of verl from its Hydra overrides, its config or its log.

Source: verl 0.1 to 0.9.1, `trainer/config/`, `trainer/ppo/v1/`, `workers/`, and the configs in
`experimental/one_step_off_policy` and `fully_async_policy`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import pairwise
from math import ceil
from pathlib import Path
from typing import Any

from rehearsal.models.built_in.hf_model_ids import guess_catalogue_name
from rehearsal.simulator.interop.importing.cluster_inference import ClusterSize
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.interop.importing.plan_builder import REASON_UNKNOWN_VALUE, PlanBuilder
from rehearsal.simulator.interop.importing.questions import ASK_LIBRARY, Question
from rehearsal.simulator.interop.importing.rl import generators, plan_keys
from rehearsal.simulator.interop.importing.rl.ignored_settings import report_unused_setting
from rehearsal.simulator.interop.importing.rl.megatron_core import read_megatron_core
from rehearsal.simulator.interop.importing.rl.omegaconf_settings import OmegaConfSettings
from rehearsal.simulator.interop.importing.rl.tool_options import ToolOptions
from rehearsal.simulator.interop.importing.rl.verl_releases import narrow_releases
from rehearsal.simulator.interop.importing.shell.expansion import display_text, is_unknown
from rehearsal.simulator.interop.importing.tracked_settings import flatten_config
from rehearsal.simulator.interop.importing.versions import find_tool_releases
from rehearsal.simulator.planning.libraries.tools.verl import (
    ACTOR,
    FSDP,
    FSDP_LIBRARY,
    MEGATRON,
    MEGATRON_DEFAULTS,
    MEGATRON_LIBRARY,
    MEGATRON_TABLES,
    VERL,
    VERL_OPTIONS,
)

_BUILTIN_CONFIG = re.compile(r"(one_step_off_|fully_async_)?(ppo|dapo)(_megatron)?_trainer")
_ASK_CRITIC = Question(
    "training.objective",
    "the critic of a plan has the policy's size",
    "with ppo for such a critic, or grpo for none",
)
_SLEEP_OPTION_SINCE = (0, 5)  # before, vLLM slept whatever `free_cache_engine` said
_MODEL_ENGINE_SINCE = (0, 8)  # it pads to a micro-batch's longest sample, and runs the critic too


def is_verl_job(files: JobFiles, launch: LaunchCommand | None) -> bool:
    """Return whether a job's command, config or log is that of verl's RL trainers."""
    return bool(files.printed.verl or files.get("verl") or (launch and launch.is_verl))


def read_verl(files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder) -> None:
    """Fill in a plan from the files of a verl job. Its log takes precedence over its command."""
    stated, entry_point = _read_command(files, launch, builder)
    printed = files.printed.verl
    settings = OmegaConfSettings(printed, {} if printed else stated)
    releases = narrow_releases(find_tool_releases(VERL, files, launch, builder), printed or stated)
    options = ToolOptions(settings, VERL, builder, releases)
    mode = _find_mode(options, entry_point)
    strategy = options.get_text("strategy")
    is_megatron = strategy == "megatron" or (not strategy and "megatron" in entry_point)
    _read_samples(options, mode, files)
    _read_objective(options)
    _read_model(options, files)
    generators.read_engine(options)
    _read_placement(options, mode, launch)
    _read_staleness(options, mode)
    builder.set(
        "training.precision",
        plan_keys.PRECISIONS.get(options.get_text("training.precision"), "bf16"),
    )
    if is_megatron:
        _read_megatron(options)
    else:
        _read_fsdp(options, strategy)
    builder.set_default("training.tool", options.tool.name, "")
    _read_micro_batches(options, is_megatron=is_megatron)
    settings.report_unused(builder, report_unused_setting)


def _read_command(
    files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder
) -> tuple[dict[str, Any], str]:
    """Return the user's settings, and the names of the program and of the configs it extends."""
    options = launch.options if launch else None
    name = options.get_raw("config-name").strip("'\"") if options else ""
    if options and name and not _BUILTIN_CONFIG.fullmatch(Path(name).stem):
        path = Path(options.get_raw("config-path"), name.removesuffix(".yaml") + ".yaml")
        if not files.add(str(path), "verl") and not files.printed.verl:
            builder.warn(display_text(name), "this config was not found; pass it with --with FILE")
    config = files.get("verl")
    content: Mapping[str, Any] = config.content if config else {}
    values = dict(flatten_config({k: v for k, v in content.items() if k != "defaults"}))
    names = [name, str(content.get("defaults"))]
    if options:
        names += options.programs
    if launch:
        values |= launch.overrides
        for previous, word in pairwise(launch.words):
            if is_unknown(word[:1]) and previous != "--address":  # it may hold any overrides
                builder.warn(display_text(word), REASON_UNKNOWN_VALUE)
    return values, " ".join(names)


def _find_mode(options: ToolOptions, entry_point: str) -> str:
    """Return the V1 trainer's mode, or the experimental `fully_async` or `one_step_off`."""
    names = options.settings.values
    if "fully_async" in entry_point or any(name.startswith("async_training.") for name in names):
        return "fully_async"
    if "one_step_off" in entry_point or options.is_stated("rollout_nodes"):
        return "one_step_off"
    mode = options.get_text("mode") if options.get_bool("v1_trainer") else "sync"
    if mode not in {"sync", "colocate_async", "separate_async"}:
        options.builder.warn(options.describe("mode"), "modelled as the synchronous trainer")
        return "sync"
    return mode


def _read_samples(options: ToolOptions, mode: str, files: JobFiles) -> None:
    builder = options.builder
    mini_batch = options.get_count("prompts_per_update")
    if mode == "fully_async":
        group_size = options.get_count("rollout.samples_per_prompt")
        num_updates = options.get_count("batches_per_update") * options.get_count(
            "updates_per_sync"
        )
        num_prompts = mini_batch * num_updates
        builder.set("rollout.prompts", num_prompts, "between two weight synchronizations")
        builder.set("rollout.samples_per_prompt", group_size)
        builder.set("run.steps", (options.get_int("total_prompts") or 0) // num_prompts or None)
    else:
        num_prompts, group_size = plan_keys.read_step_size(options)
        builder.set("run.steps", options.get_int("run.steps"))
    if mode == "separate_async" and num_prompts != mini_batch * options.get_count(
        "updates_per_step"
    ):
        reason = "verl requires train_batch_size = parameter_sync_step x ppo_mini_batch_size"
        builder.warn(options.describe("mode"), reason)
    note = f"mini-batch of {mini_batch} prompts x {group_size} responses"
    builder.set("batch.global", mini_batch * group_size, note)
    # The metrics of the fully asynchronous trainer are those of one mini-batch.
    num_samples = group_size * (mini_batch if mode == "fully_async" else num_prompts)
    log = files.printed.verl_log
    for key, value in (log.estimate_lengths(num_samples) if log else {}).items():
        if key == "prompt_length" or "rollout.lengths_file" not in builder.values:
            builder.set(f"rollout.{key}", value, "from the steps in the log")
    plan_keys.read_lengths(options)
    if options.get_bool("dynamic_sampling"):
        ratio = (options.get_int("generated_prompts") or 0) / num_prompts
        plan_keys.guess_oversampling(ratio, builder)


def _read_objective(options: ToolOptions) -> None:
    builder = options.builder
    estimator = options.get_text("estimator")
    has_critic = options.settings.get_bool("critic.enable")
    has_critic = estimator == "gae" if has_critic is None else has_critic
    builder.set("training.objective", "ppo" if has_critic else "grpo", f"advantages by {estimator}")
    kl_terms = [options.get_bool(key) for key in ("kl_loss", "kl_reward")]
    if any(kl_terms) or options.tool.always_has_reference:
        plan_keys.set_reference(options, has_kl_term=True)
    else:
        if earlier := options.find_earlier(lambda record: record.always_has_reference):
            remark = f"{plan_keys.NOTE_NO_KL_TERM}, but verl up to {earlier.version} always has one"
            builder.guess("training.reference_model", False, remark)
        builder.set_default("training.reference_model", False, plan_keys.NOTE_NO_KL_TERM)
    plan_keys.warn_about_passes(options)
    if estimator == "remax":
        builder.warn("adv_estimator = remax", "its greedy baseline responses are not counted")
    if has_critic:
        _check_critic(options)


def _check_critic(options: ToolOptions) -> None:
    settings = options.settings
    builder = options.builder
    if settings.get_raw("critic.model.path") not in (None, options.get_raw("model.name")):
        names = (settings.get_raw("critic.model.path"), options.get_raw("model.name"))
        critic, policy = (guess_catalogue_name(str(name)) for name in names)
        if critic is None or critic != policy:
            builder.ask(settings.describe("critic.model.path"), _ASK_CRITIC)
    is_unpadded = settings.get_bool("critic.model.use_remove_padding")
    if is_unpadded is None:
        is_unpadded = options.releases.end > _MODEL_ENGINE_SINCE
    if options.get_bool("batch.padding=none") and not is_unpadded:
        reason = "the plan removes its padding too, so the critic may take several times as long"
        builder.warn("the critic keeps its padding", reason)


def _read_model(options: ToolOptions, files: JobFiles) -> None:
    ranks = [options.settings.get_int(name) for name in VERL_OPTIONS.accepted("model.lora_rank")]
    policy = {
        "model_name_or_path": options.get_raw("model.name"),
        "lora_rank": next(filter(None, ranks), None),
        "target_modules": options.get_raw("model.lora_targets"),
        "use_liger": options.get_bool("model.kernels=liger"),
        "attn_implementation": options.get_raw("training.attention_kernel"),
    }
    plan_keys.read_policy(policy, files, options.builder)
    options.builder.set("model.fused_loss", options.get_bool("model.fused_loss") or None)


def _read_placement(options: ToolOptions, mode: str, launch: LaunchCommand | None) -> None:
    builder = options.builder
    trainer = generators.read_size(options, "trainer")
    sleeps = options.get_bool("rollout.sleep") or options.releases.end <= _SLEEP_OPTION_SINCE
    if mode == "separate_async":
        gpus_per_node = options.get_int("standalone_gpus_per_node") or trainer.gpus_per_node
        size = ClusterSize(options.get_count("standalone_nodes"), gpus_per_node)
        generators.set_separate_gpus(trainer, size, launch, builder)
    elif mode in {"one_step_off", "fully_async"}:
        size = generators.read_size(options, "rollout")
        generators.set_separate_gpus(trainer, size, launch, builder)
        is_recomputed = options.settings.get_bool("async_training.compute_prox_log_prob")
        if not options.is_stated("skips_old_policy") and not is_recomputed:
            builder.warn(VERL_OPTIONS["skips_old_policy"], plan_keys.REASON_NO_OLD_POLICY)
    else:
        generators.set_cluster(trainer, builder)
        if not sleeps and options.releases.first < _SLEEP_OPTION_SINCE:
            builder.guess("rollout.sleep", False, "before verl 0.5, vLLM slept despite this option")
        elif not sleeps:
            builder.set("rollout.sleep", False)


def _read_staleness(options: ToolOptions, mode: str) -> None:
    builder = options.builder
    key = "rollout.max_staleness"
    if mode == "one_step_off":
        builder.set(key, 1, "one step off")
    elif mode != "sync":
        is_experimental = mode == "fully_async"
        lead = options.get_float(key if is_experimental else f"{mode}_lead") or 0
        if lead % 1:
            builder.guess(
                key, ceil(lead), f"{lead:g} steps are rounded up, so the plan overlaps more"
            )
        builder.set_default(key, ceil(lead), "")
        key = "rollout.in_flight_updates"
        builder.set(key, options.get_bool(key) or not is_experimental)


def _read_fsdp(options: ToolOptions, strategy: str) -> None:
    settings = options.settings
    builder = options.builder
    if strategy not in {"", "dp", "fsdp", "fsdp2"}:
        builder.ask(f"strategy = {strategy}", ASK_LIBRARY)
    is_fsdp2 = "fsdp2" in {strategy, settings.get_text(f"{FSDP}strategy")}
    plan_keys.set_fsdp_trainer(2 if is_fsdp2 else 1, builder)
    _read_fsdp_precision(options)

    # The layout. The Ulysses size may be set in the actor's table or in the engine's.
    names = VERL_OPTIONS.accepted("parallelism.context")
    if (sp_size := max(settings.get_int(name) or 1 for name in names)) > 1:
        builder.set("parallelism.context", sp_size)
        builder.set("parallelism.context_method", "ulysses")
    shard_size = options.get_int("parallelism.shard")
    if shard_size and shard_size < _count_trainer_gpus(builder):
        builder.set("parallelism.shard", shard_size)
    if options.get_bool("parallelism.reshard") is False:
        builder.set("parallelism.reshard", False)

    # Memory savings. Only FSDP2 has the offload policy, which also moves the optimizer step.
    if options.get_bool("training.offload_parameters") and is_fsdp2:
        builder.set("training.offload", True)
        builder.set("training.offload_parameters", True)
    if options.get_bool("training.offload_activations"):
        builder.set("training.offload_activations", True)
    key = "parallelism.recompute"
    options.set(key, "full" if options.get_bool(key) else "none")

    if options.get_float("entropy_coefficient"):
        is_compiled = options.get_bool("compiles_entropy")
        builder.set("training.entropy_bonus", "compiled" if is_compiled else "eager")
    elif options.tool.get_default("entropy_coefficient"):  # old releases have a bonus by default
        builder.set("training.entropy_bonus", "none")
    _read_reduction(options)
    # Most releases offload the reference model, whatever the job's options say.
    if options.tool.backends[FSDP_LIBRARY].rl_defaults["rollout.offload"]:
        plan_keys.read_offload(options, "reference")
    else:
        plan_keys.read_offload(options)


def _read_fsdp_precision(options: ToolOptions) -> None:
    builder = options.builder
    key = "training.gradient_precision"
    dtype = options.get_text(key)
    builder.set(key, plan_keys.PRECISIONS.get(dtype, dtype or None))
    if dtype := options.settings.get_text(f"{FSDP}mixed_precision.param_dtype"):
        builder.set("training.precision", plan_keys.PRECISIONS.get(dtype, dtype))
    builder.set("training.foreach", not options.get_bool("training.foreach=false"))
    if options.get_text("training.parameter_precision").endswith("16"):
        if "model.lora_rank" in builder.values:
            builder.set("training.parameter_precision", builder.values["training.precision"])
        else:
            builder.unset("training.parameter_precision")
            builder.set("training.master_weights", False, "Adam updates the 16-bit weights")


def _read_reduction(options: ToolOptions) -> None:
    """Read when FSDP reduces gradients, or guess if that depends on the unknown release."""
    key = "parallelism.reduce_each=false"
    if options.is_stated(key):
        options.set(key, not options.get_bool(key))
    elif options.find_earlier(lambda record: record.get_default(key)):
        remark = "the job names no version; only verl-0.9.0 keeps whole gradients on each GPU"
        options.builder.guess("parallelism.reduce_each", True, remark)


def _read_megatron(options: ToolOptions) -> None:
    builder = options.builder
    key = "parallelism.recompute"
    builder.set("training.library", MEGATRON_LIBRARY)
    # Older versions have this switch in place of Megatron-Core's options.
    if options.is_stated(key) and options.get_bool(key):
        remark = "enable_gradient_checkpointing is set, but recompute_granularity is not"
        builder.guess(key, "none", remark)
    read_megatron_core(options.settings, MEGATRON_TABLES, MEGATRON_DEFAULTS, builder)
    follows_actor = not options.is_stated("rollout.offload=reference")
    if follows_actor and options.get_bool("rollout.offload=weights"):
        plan_keys.read_offload(options, "reference")
    else:
        plan_keys.read_offload(options)


def _count_trainer_gpus(builder: PlanBuilder) -> int:
    return builder.num_gpus - builder.get_int("rollout.gpus", 0)


def _read_micro_batches(options: ToolOptions, *, is_megatron: bool) -> None:
    settings = options.settings
    builder = options.builder
    dp_size = max(_count_trainer_gpus(builder) // builder.gpus_per_replica, 1)
    total_size = settings.get_int(f"{ACTOR}ppo_micro_batch_size") or 0
    builder.set("batch.micro", options.get_int("batch.micro") or total_size // dp_size or None)
    is_unpadded = options.get_bool("batch.padding=none")
    if is_megatron:
        is_unpadded = settings.get_bool(f"{MEGATRON}use_remove_padding") is not False
    if plan_keys.read_token_budget(options, builder.get_int("parallelism.context")):
        if not is_unpadded:
            builder.warn("use_remove_padding is off", "dynamic batches are modelled as packed")
        return
    builder.guess("batch.micro", 1, "the job sets no micro-batch size")
    if is_unpadded and is_megatron:
        builder.set("batch.padding", "none")
    elif is_unpadded:
        options.set("batch.padding=none", "none")
    elif options.releases.first >= _MODEL_ENGINE_SINCE:
        builder.set("batch.padding", "longest")
    else:
        if options.releases.end > _MODEL_ENGINE_SINCE:
            remark = "the job names no version, and verl pads to the longest sample since 0.8"
            builder.guess("batch.padding", "max-length", remark)
        builder.set_default("batch.padding", "max-length", "")
        length = options.get_count("prompt_limit") + builder.get_int("rollout.max_response_length")
        builder.set("model.sequence_length", length, "prompts and responses are both padded")
