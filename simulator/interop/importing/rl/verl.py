"""Import a GRPO or PPO job of verl from its Hydra overrides, its config or its log.

Source: volcengine/verl @b178a3cd, `trainer/config/_generated_ppo_*trainer.yaml` and the configs in
`experimental/one_step_off_policy` and `fully_async_policy`; v0.5.0 to v0.7.0 for changed defaults.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from math import ceil, prod
from pathlib import Path
from typing import Any

from rehearsal.simulator.interop.importing.cluster_inference import ClusterSize
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.interop.importing.plan_builder import REASON_UNKNOWN_VALUE, PlanBuilder
from rehearsal.simulator.interop.importing.rl import plan_keys
from rehearsal.simulator.interop.importing.rl.omegaconf_settings import OmegaConfSettings
from rehearsal.simulator.interop.importing.shell.expansion import display_text, is_unknown
from rehearsal.simulator.interop.importing.tracked_settings import flatten_config
from rehearsal.simulator.planning.libraries.tools.verl import (
    ACTOR,
    ROLLOUT,
    VERL,
    VERL_OPTIONS,
)

_TRANSFORMER = f"{ACTOR}megatron.override_transformer_config."
_OPTIMIZER = f"{ACTOR}optim.override_optimizer_config."
_BUILTIN_CONFIG = re.compile(r"(one_step_off_|fully_async_)?(ppo|dapo)(_megatron)?_trainer")
_TOTAL_GPUS_NOTE = "the trainer's and the generators' GPUs together"


def is_verl_job(files: JobFiles, launch: LaunchCommand | None) -> bool:
    """Return whether a job's command, config or log is that of verl's RL trainers."""
    return bool(files.printed.verl or files.get("verl") or (launch and launch.is_verl))


def read_verl(files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder) -> None:
    """Fill in a plan from the files of a verl job. Its log takes precedence over its command."""
    stated, entry_point = _read_command(files, launch, builder)
    printed = files.printed.verl
    settings = OmegaConfSettings(printed, {} if printed else stated)
    _read_samples(settings, entry_point, files, builder)
    _read_objective(settings, builder)
    _read_model(settings, files, builder)
    _read_generators(settings, builder)
    _read_placement(settings, entry_point, builder)
    strategy = settings.get_text(f"{ACTOR}strategy", "model_engine")
    is_megatron = strategy == "megatron" or (not strategy and "megatron" in entry_point)
    if is_megatron:
        _read_megatron(settings, builder)
    else:
        _read_fsdp(settings, strategy, builder)
    builder.set("training.tool", VERL.name)
    _read_micro_batches(settings, builder, is_megatron=is_megatron)
    settings.report(builder)


def _get_default(key: str) -> Any:
    return VERL.option_defaults[VERL_OPTIONS[key]]


def _get_count(settings: OmegaConfSettings, key: str, builder: PlanBuilder) -> int:
    return settings.get_count(VERL_OPTIONS[key], builder, _get_default(key))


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
    names = [name, str(content.get("defaults")), *(options.programs if options else ())]
    if launch:
        values |= launch.overrides
        for word in launch.words[1:]:
            if is_unknown(word[:1]):  # it may hold any overrides
                builder.warn(display_text(word), REASON_UNKNOWN_VALUE)
    return values, " ".join(names)


def _is_fully_async(settings: OmegaConfSettings, entry_point: str) -> bool:
    has_async_options = any(name.startswith("async_training.") for name in settings.values)
    return "fully_async" in entry_point or has_async_options


def _read_samples(
    settings: OmegaConfSettings, entry_point: str, files: JobFiles, builder: PlanBuilder
) -> None:
    group_size = _get_count(settings, "rollout.samples_per_prompt", builder)
    mini_batch = _get_count(settings, "prompts_per_update", builder)
    if _is_fully_async(settings, entry_point):
        num_prompts = mini_batch * _get_count(settings, "batches_per_update", builder)
        num_prompts *= _get_count(settings, "updates_per_sync", builder)
        builder.set("rollout.prompts", num_prompts, "between two weight synchronizations")
        num_steps = (settings.get_int("rollout.total_rollout_steps") or 0) // num_prompts
    else:
        num_prompts = _get_count(settings, "rollout.prompts", builder)
        builder.set("rollout.prompts", num_prompts)
        num_steps = settings.get_int(VERL_OPTIONS["run.steps"]) or 0
    builder.set("run.steps", num_steps or None)
    builder.set("rollout.samples_per_prompt", group_size)
    note = f"mini-batch of {mini_batch} prompts x {group_size} responses"
    builder.set("batch.global", mini_batch * group_size, note)
    limit = _get_count(settings, "rollout.max_response_length", builder)
    builder.set("rollout.max_response_length", limit)
    for key, value in files.printed.rollout_lengths.items():
        if key == "prompt_length" or "rollout.lengths_file" not in builder.values:
            builder.set(f"rollout.{key}", value, "from the steps in the log")
    plan_keys.guess_prompt_length(
        settings.get_int(VERL_OPTIONS["prompt_limit"]) or _get_default("prompt_limit"), builder
    )
    plan_keys.guess_response_length(builder)
    if settings.get_bool("algorithm.filter_groups.enable"):
        ratio = max((settings.get_int("data.gen_batch_size") or 0) / num_prompts, 1.0)
        remark = "one generation batch per step; dynamic sampling may need several"
        builder.guess("rollout.oversampling", ratio, remark)


def _read_objective(settings: OmegaConfSettings, builder: PlanBuilder) -> None:
    estimator = settings.get_text("algorithm.adv_estimator") or "gae"
    has_critic = settings.get_bool("critic.enable")
    has_critic = estimator == "gae" if has_critic is None else has_critic
    builder.set("training.objective", "ppo" if has_critic else "grpo", f"advantages by {estimator}")
    names = (f"{ACTOR}use_kl_loss", "algorithm.use_kl_in_reward")
    kl_terms = [settings.get_bool(name) for name in names]  # a list, so that both are marked read
    if not any(kl_terms):
        builder.set("training.reference_model", False, "the job has no KL term")
    plan_keys.warn_if_above_one(settings, (f"{ACTOR}ppo_epochs",), plan_keys.REASON_EPOCHS, builder)
    if estimator == "remax":
        builder.warn("adv_estimator = remax", "its greedy baseline responses are not counted")
    critic = settings.get_raw("critic.model.path")
    if has_critic and critic and critic != settings.values.get(VERL_OPTIONS["model.name"]):
        builder.warn(settings.describe("critic.model.path"), "the critic gets the policy's size")
    is_actor_unpadded = settings.get_bool(VERL_OPTIONS["batch.padding=none"])
    if (
        has_critic
        and is_actor_unpadded
        and not settings.get_bool("critic.model.use_remove_padding")
    ):
        reason = "the plan removes its padding too, so the critic may take several times as long"
        builder.warn("the critic keeps its padding", reason)


def _read_model(settings: OmegaConfSettings, files: JobFiles, builder: PlanBuilder) -> None:
    ranks = [settings.get_int(name) for name in VERL_OPTIONS.accepted("model.adapter_rank")]
    options = {
        "model_name_or_path": settings.get_raw(VERL_OPTIONS["model.name"]),
        "lora_rank": next(filter(None, ranks), None),
        "target_modules": settings.get_raw(VERL_OPTIONS["model.adapter_matrices"])
        or _get_default("model.adapter_matrices"),
        "use_liger": settings.get_bool(VERL_OPTIONS["model.kernels=liger"]),
    }
    plan_keys.read_policy(options, files, builder)
    # verl computes log-probabilities from the logits, so Liger's fused loss does not apply.
    is_fused = bool(settings.get_bool(VERL_OPTIONS["model.fused_loss"]))
    builder.set("model.fused_loss", is_fused if is_fused or options["use_liger"] else None)


def _read_generators(settings: OmegaConfSettings, builder: PlanBuilder) -> None:
    tp_size = _get_count(settings, "rollout.tensor", builder)
    builder.set("rollout.tensor", tp_size)
    fraction = settings.get_float(VERL_OPTIONS["rollout.memory_fraction"])
    builder.set(
        "rollout.memory_fraction",
        _get_default("rollout.memory_fraction") if fraction is None else fraction,
    )
    if (is_eager := settings.get_bool(VERL_OPTIONS["rollout.cuda_graph=false"])) is not None:
        builder.set("rollout.cuda_graph", not is_eager)
    builder.guess("rollout.cuda_graph", True, "verl's default since 0.6; before, it was false")
    builder.set("rollout.max_sequences", settings.get_int(VERL_OPTIONS["rollout.max_sequences"]))
    remark = "verl's default after 0.7.0; before, it was 1024"
    builder.guess("rollout.max_sequences", _get_default("rollout.max_sequences"), remark)
    names = (f"{ROLLOUT}expert_parallel_size", f"{ROLLOUT}pipeline_model_parallel_size")
    plan_keys.warn_if_above_one(settings, names, plan_keys.REASON_GENERATOR_LAYOUT, builder)


def _read_size(settings: OmegaConfSettings, role: str, builder: PlanBuilder) -> ClusterSize:
    num_nodes = _get_count(settings, f"{role}_nodes", builder)
    return ClusterSize(num_nodes, _get_count(settings, f"{role}_gpus_per_node", builder))


def _read_placement(settings: OmegaConfSettings, entry_point: str, builder: PlanBuilder) -> None:
    """Read whether generators are colocated with the trainer, and the staleness bound if not."""
    trainer = _read_size(settings, "trainer", builder)
    is_async = _is_fully_async(settings, entry_point)
    is_separate = (
        is_async
        or "one_step_off" in entry_point
        or VERL_OPTIONS["rollout_nodes"] in settings.values
    )
    # This option reuses the generators' log-probabilities instead of computing the old policy's.
    skip_option = (
        "async_training.use_rollout_log_probs"
        if is_async
        else "algorithm.rollout_correction.bypass_mode"
    )
    is_skipped = settings.get_bool(skip_option)
    is_recomputed = settings.get_bool("async_training.compute_prox_log_prob")
    if (is_separate if is_skipped is None else is_skipped) and not is_recomputed:
        builder.warn(skip_option, plan_keys.REASON_NO_OLD_POLICY)
    if not is_separate:
        plan_keys.set_cluster(trainer, builder)
        return
    generators = _read_size(settings, "rollout", builder)
    plan_keys.set_cluster(
        plan_keys.add_generator_gpus(trainer, generators, builder), builder, _TOTAL_GPUS_NOTE
    )
    builder.set("rollout.gpus", prod(generators))
    if not is_async:
        builder.set("rollout.max_staleness", 1, "one step off")
        return
    threshold = settings.get_float(VERL_OPTIONS["rollout.max_staleness"])
    threshold = _get_default("rollout.max_staleness") if threshold is None else threshold
    if threshold % 1:
        remark = f"staleness_threshold = {threshold:g} is rounded up, so the plan overlaps more"
        builder.guess("rollout.max_staleness", ceil(threshold), remark)
    builder.set_default("rollout.max_staleness", ceil(threshold), "")
    is_partial = settings.get_bool(VERL_OPTIONS["rollout.in_flight_updates"]) is not False
    builder.set("rollout.in_flight_updates", is_partial)


def _read_fsdp(settings: OmegaConfSettings, strategy: str, builder: PlanBuilder) -> None:
    prefix = f"{ACTOR}fsdp_config."
    if strategy not in {"", "dp", "fsdp", "fsdp2"}:
        builder.warn(f"strategy = {strategy}", "modelled as FSDP")
    is_fsdp2 = "fsdp2" in {strategy, settings.get_text(f"{prefix}strategy")}
    is_fp32 = settings.get_text(f"{prefix}model_dtype") in {"", "fp32", "float32"}
    plan_keys.set_fsdp_trainer(2 if is_fsdp2 else 1, builder, has_fp32_weights=is_fp32)
    dtype = settings.get_text(f"{prefix}dtype")
    builder.set("training.precision", plan_keys.PRECISIONS.get(dtype, "bf16"))
    names = (f"{table}ulysses_sequence_parallel_size" for table in (ACTOR, prefix))
    if (sp_size := max(settings.get_int(name) or 1 for name in names)) > 1:
        builder.set("parallelism.context", sp_size)
        builder.set("parallelism.context_method", "ulysses")
    shard_size = settings.get_int(VERL_OPTIONS["parallelism.shard"])
    if shard_size and shard_size < _count_trainer_gpus(builder):
        builder.set("parallelism.shard", shard_size)
    if settings.get_bool(VERL_OPTIONS["parallelism.reshard"]) is False:
        builder.set("parallelism.reshard", False)
    if settings.get_bool(VERL_OPTIONS["training.offload_parameters"]) and is_fsdp2:
        builder.set("training.offload", True)
        builder.set("training.offload_parameters", True)
    if settings.get_bool(VERL_OPTIONS["training.offload_activations"]):
        builder.set("training.offload_activations", True)
    is_checkpointed = settings.get_bool(VERL_OPTIONS["parallelism.recompute"]) is not False
    builder.set("parallelism.recompute", "full" if is_checkpointed else "none")


def _read_megatron(settings: OmegaConfSettings, builder: PlanBuilder) -> None:
    prefix = f"{ACTOR}megatron."
    builder.set("training.library", "megatron-lm")
    dtype = settings.get_text(f"{prefix}dtype")
    builder.set("training.precision", plan_keys.PRECISIONS.get(dtype, "bf16"))
    plan_keys.read_megatron_layout(settings, prefix, builder)
    plan_keys.read_end_stages(settings, _TRANSFORMER, builder)
    is_replicated = settings.get_bool(f"{prefix}use_distributed_optimizer") is False
    builder.set("parallelism.zero", 0 if is_replicated else 1)
    granularity = settings.get_text(f"{_TRANSFORMER}recompute_granularity")
    # Older versions have this switch in place of Megatron-Core's options.
    is_checkpointed = settings.get_bool(VERL_OPTIONS["parallelism.recompute"])
    builder.set("parallelism.recompute", granularity or None)
    if is_checkpointed and not granularity:
        remark = "enable_gradient_checkpointing is set, but recompute_granularity is not"
        builder.guess("parallelism.recompute", "none", remark)
    builder.set_default("parallelism.recompute", "none", "")
    if settings.get_bool(f"{_OPTIMIZER}optimizer_cpu_offload"):
        builder.set("training.offload", True)
    if settings.get_bool(f"{_TRANSFORMER}moe_enable_deepep"):
        builder.set("training.moe_dispatcher", "deepep")


def _count_trainer_gpus(builder: PlanBuilder) -> int:
    return builder.num_gpus - builder.get_int("rollout.gpus", 0)


def _read_micro_batches(
    settings: OmegaConfSettings, builder: PlanBuilder, *, is_megatron: bool
) -> None:
    dp_size = max(_count_trainer_gpus(builder) // builder.gpus_per_replica, 1)
    budget = _get_count(settings, "token_budget", builder)
    per_gpu = settings.get_int(VERL_OPTIONS["batch.micro"])
    size = per_gpu or (settings.get_int(f"{ACTOR}ppo_micro_batch_size") or 0) // dp_size
    is_unpadded = settings.get_bool(VERL_OPTIONS["batch.padding=none"])
    if is_megatron:
        is_unpadded = settings.get_bool(f"{ACTOR}megatron.use_remove_padding") is not False
    if settings.get_bool(f"{ACTOR}use_dynamic_bsz"):
        plan_keys.set_token_budget(budget * builder.get_int("parallelism.context"), builder)
        if is_unpadded is False:
            builder.warn("use_remove_padding is off", "dynamic batches are modelled as packed")
        return
    builder.set("batch.micro", size or None)
    builder.guess("batch.micro", 1, "the job sets no micro-batch size")
    if is_unpadded is False:
        builder.set("batch.padding", "max-length")
        length = settings.get_int(VERL_OPTIONS["prompt_limit"]) or _get_default("prompt_limit")
        length += builder.get_int("rollout.max_response_length")
        builder.set("model.sequence_length", length, "prompts and responses are both padded")
    elif is_unpadded:
        builder.set("batch.padding", "none")
    builder.guess("batch.padding", "none", "verl's default since 0.7; before, it kept the padding")
