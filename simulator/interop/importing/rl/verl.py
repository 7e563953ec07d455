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

_ACTOR, _MODEL, _ROLLOUT = (f"actor_rollout_ref.{name}." for name in ("actor", "model", "rollout"))
_TRANSFORMER = f"{_ACTOR}megatron.override_transformer_config."
_OPTIMIZER = f"{_ACTOR}optim.override_optimizer_config."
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
    strategy = settings.get_text(f"{_ACTOR}strategy", "model_engine")
    is_megatron = strategy == "megatron" or (not strategy and "megatron" in entry_point)
    if is_megatron:
        _read_megatron(settings, builder)
    else:
        _read_fsdp(settings, strategy, builder)
    _read_micro_batches(settings, builder, is_megatron=is_megatron)
    settings.report(builder)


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
    group_size = settings.get_count(f"{_ROLLOUT}n", 1, builder)
    mini_batch = settings.get_count(f"{_ACTOR}ppo_mini_batch_size", 256, builder)
    if _is_fully_async(settings, entry_point):
        num_prompts = mini_batch * settings.get_count("async_training.require_batches", 1, builder)
        num_prompts *= settings.get_count("async_training.trigger_parameter_sync_step", 4, builder)
        builder.set("rollout.prompts", num_prompts, "between two weight synchronizations")
        num_steps = (settings.get_int("rollout.total_rollout_steps") or 0) // num_prompts
    else:
        num_prompts = settings.get_count("data.train_batch_size", 1024, builder)
        builder.set("rollout.prompts", num_prompts)
        num_steps = settings.get_int("trainer.total_training_steps") or 0
    builder.set("run.steps", num_steps or None)
    builder.set("rollout.samples_per_prompt", group_size)
    note = f"mini-batch of {mini_batch} prompts x {group_size} responses"
    builder.set("batch.global", mini_batch * group_size, note)
    limit = settings.get_count("data.max_response_length", 512, builder)
    builder.set("rollout.max_response_length", limit)
    for key, value in files.printed.rollout_lengths.items():
        if key == "prompt_length" or "rollout.lengths_file" not in builder.values:
            builder.set(f"rollout.{key}", value, "from the steps in the log")
    plan_keys.guess_prompt_length(settings.get_int("data.max_prompt_length") or 512, builder)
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
    names = (f"{_ACTOR}use_kl_loss", "algorithm.use_kl_in_reward")
    kl_terms = [settings.get_bool(name) for name in names]  # a list, so that both are marked read
    if not any(kl_terms):
        builder.set("training.reference_model", False, "the job has no KL term")
    plan_keys.warn_if_above_one(
        settings, (f"{_ACTOR}ppo_epochs",), plan_keys.REASON_EPOCHS, builder
    )
    if estimator == "remax":
        builder.warn("adv_estimator = remax", "its greedy baseline responses are not counted")
    critic = settings.get_raw("critic.model.path")
    if has_critic and critic and critic != settings.values.get(f"{_MODEL}path"):
        builder.warn(settings.describe("critic.model.path"), "the critic gets the policy's size")
    is_actor_unpadded = settings.get_bool(f"{_MODEL}use_remove_padding")
    if (
        has_critic
        and is_actor_unpadded
        and not settings.get_bool("critic.model.use_remove_padding")
    ):
        reason = "the plan removes its padding too, so the critic may take several times as long"
        builder.warn("the critic keeps its padding", reason)


def _read_model(settings: OmegaConfSettings, files: JobFiles, builder: PlanBuilder) -> None:
    ranks = [settings.get_int(_MODEL + name) for name in ("lora_rank", "lora.rank")]
    options = {
        "model_name_or_path": settings.get_raw(f"{_MODEL}path"),
        "lora_rank": next(filter(None, ranks), None),
        "target_modules": settings.get_raw(f"{_MODEL}target_modules") or "all-linear",
        "use_liger": settings.get_bool(f"{_MODEL}use_liger"),
    }
    plan_keys.read_policy(options, files, builder)
    # verl computes log-probabilities from the logits, so Liger's fused loss does not apply.
    is_fused = bool(settings.get_bool(f"{_MODEL}use_fused_kernels"))
    builder.set("model.fused_loss", is_fused if is_fused or options["use_liger"] else None)


def _read_generators(settings: OmegaConfSettings, builder: PlanBuilder) -> None:
    tp_size = settings.get_count(f"{_ROLLOUT}tensor_model_parallel_size", 2, builder)
    builder.set("rollout.tensor", tp_size)
    fraction = settings.get_float(f"{_ROLLOUT}gpu_memory_utilization")
    builder.set("rollout.memory_fraction", 0.5 if fraction is None else fraction)
    if (is_eager := settings.get_bool(f"{_ROLLOUT}enforce_eager")) is not None:
        builder.set("rollout.cuda_graph", not is_eager)
    builder.guess("rollout.cuda_graph", True, "verl's default since 0.6; before, it was false")
    builder.set("rollout.max_sequences", settings.get_int(f"{_ROLLOUT}max_num_seqs"))
    builder.guess("rollout.max_sequences", 256, "verl's default after 0.7.0; before, it was 1024")
    names = (f"{_ROLLOUT}expert_parallel_size", f"{_ROLLOUT}pipeline_model_parallel_size")
    plan_keys.warn_if_above_one(settings, names, plan_keys.REASON_GENERATOR_LAYOUT, builder)


def _read_size(settings: OmegaConfSettings, table: str, builder: PlanBuilder) -> ClusterSize:
    num_nodes = settings.get_count(f"{table}.nnodes", 1, builder)
    return ClusterSize(num_nodes, settings.get_count(f"{table}.n_gpus_per_node", 8, builder))


def _read_placement(settings: OmegaConfSettings, entry_point: str, builder: PlanBuilder) -> None:
    """Read whether generators are colocated with the trainer, and the staleness bound if not."""
    trainer = _read_size(settings, "trainer", builder)
    is_async = _is_fully_async(settings, entry_point)
    is_separate = is_async or "one_step_off" in entry_point or "rollout.nnodes" in settings.values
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
    threshold = settings.get_float("async_training.staleness_threshold")
    threshold = 0.1 if threshold is None else threshold
    if threshold % 1:
        remark = f"staleness_threshold = {threshold:g} is rounded up, so the plan overlaps more"
        builder.guess("rollout.max_staleness", ceil(threshold), remark)
    builder.set_default("rollout.max_staleness", ceil(threshold), "")
    is_partial = settings.get_bool("async_training.partial_rollout") is not False
    builder.set("rollout.in_flight_updates", is_partial)


def _read_fsdp(settings: OmegaConfSettings, strategy: str, builder: PlanBuilder) -> None:
    prefix = f"{_ACTOR}fsdp_config."
    if strategy not in {"", "dp", "fsdp", "fsdp2"}:
        builder.warn(f"strategy = {strategy}", "modelled as FSDP")
    is_fsdp2 = "fsdp2" in {strategy, settings.get_text(f"{prefix}strategy")}
    is_fp32 = settings.get_text(f"{prefix}model_dtype") in {"", "fp32", "float32"}
    plan_keys.set_fsdp_trainer(2 if is_fsdp2 else 1, builder, has_fp32_weights=is_fp32)
    dtype = settings.get_text(f"{prefix}dtype")
    builder.set("training.precision", plan_keys.PRECISIONS.get(dtype, "bf16"))
    names = (f"{table}ulysses_sequence_parallel_size" for table in (_ACTOR, prefix))
    if (sp_size := max(settings.get_int(name) or 1 for name in names)) > 1:
        builder.set("parallelism.context", sp_size)
        builder.set("parallelism.context_method", "ulysses")
    shard_size = settings.get_int(f"{prefix}fsdp_size")
    if shard_size and shard_size < _count_trainer_gpus(builder):
        builder.set("parallelism.shard", shard_size)
    if settings.get_bool(f"{prefix}reshard_after_forward") is False:
        builder.set("parallelism.reshard", False)
    if settings.get_bool(f"{prefix}offload_policy") and is_fsdp2:
        builder.set("training.offload", True)
        builder.set("training.offload_parameters", True)
    if settings.get_bool(f"{_MODEL}enable_activation_offload"):
        builder.set("training.offload_activations", True)
    is_checkpointed = settings.get_bool(f"{_MODEL}enable_gradient_checkpointing") is not False
    builder.set("parallelism.recompute", "full" if is_checkpointed else "none")


def _read_megatron(settings: OmegaConfSettings, builder: PlanBuilder) -> None:
    prefix = f"{_ACTOR}megatron."
    builder.set("training.library", "megatron-lm")
    dtype = settings.get_text(f"{prefix}dtype")
    builder.set("training.precision", plan_keys.PRECISIONS.get(dtype, "bf16"))
    plan_keys.read_megatron_layout(settings, prefix, builder)
    plan_keys.read_end_stages(settings, _TRANSFORMER, builder)
    is_replicated = settings.get_bool(f"{prefix}use_distributed_optimizer") is False
    builder.set("parallelism.zero", 0 if is_replicated else 1)
    granularity = settings.get_text(f"{_TRANSFORMER}recompute_granularity")
    # Older versions have this switch in place of Megatron-Core's options.
    is_checkpointed = settings.get_bool(f"{_MODEL}enable_gradient_checkpointing")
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
    budget = settings.get_count(f"{_ACTOR}ppo_max_token_len_per_gpu", 16384, builder)
    per_gpu = settings.get_int(f"{_ACTOR}ppo_micro_batch_size_per_gpu")
    size = per_gpu or (settings.get_int(f"{_ACTOR}ppo_micro_batch_size") or 0) // dp_size
    is_unpadded = settings.get_bool(f"{_MODEL}use_remove_padding")
    if is_megatron:
        is_unpadded = settings.get_bool(f"{_ACTOR}megatron.use_remove_padding") is not False
    if settings.get_bool(f"{_ACTOR}use_dynamic_bsz"):
        plan_keys.set_token_budget(budget * builder.get_int("parallelism.context"), builder)
        if is_unpadded is False:
            builder.warn("use_remove_padding is off", "dynamic batches are modelled as packed")
        return
    builder.set("batch.micro", size or None)
    builder.guess("batch.micro", 1, "the job sets no micro-batch size")
    if is_unpadded is False:
        builder.set("batch.padding", "max-length")
        length = settings.get_int("data.max_prompt_length") or 512
        length += builder.get_int("rollout.max_response_length")
        builder.set("model.sequence_length", length, "prompts and responses are both padded")
    elif is_unpadded:
        builder.set("batch.padding", "none")
    builder.guess("batch.padding", "none", "verl's default since 0.7; before, it kept the padding")
