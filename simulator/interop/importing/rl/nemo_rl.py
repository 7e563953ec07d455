"""Import a GRPO or PPO job of NeMo-RL from its YAML config, the config's parents and overrides.

Source: NVIDIA-NeMo/RL @7ea279ab, `nemo_rl/utils/config.py` (inheritance), `algorithms/grpo.py`
(the split of the GPUs, the reference model) and `examples/configs/grpo_math_1B.yaml`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rehearsal.simulator.interop.importing.cluster_inference import ClusterSize
from rehearsal.simulator.interop.importing.job_files import (
    InputFile,
    JobFiles,
    load_input_file,
)
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.rl import plan_keys
from rehearsal.simulator.interop.importing.rl.omegaconf_settings import OmegaConfSettings
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate
from rehearsal.simulator.interop.importing.tracked_settings import flatten_config
from rehearsal.simulator.planning.libraries.families.megatron import MEGATRON_FP8_RECIPES
from rehearsal.simulator.planning.libraries.option_names import to_plan_value
from rehearsal.simulator.planning.libraries.tools.nemo_rl import (
    DTENSOR,
    GENERATION,
    MEGATRON,
    NEMO_RL,
    NEMO_RL_OPTIONS,
)
from rehearsal.simulator.planning.text.file_reader import file_error

_PROGRAM = re.compile(r"examples/run_(grpo|ppo)(_math)?\.py$")
_MAX_CONFIGS = 32  # per job, so that cyclic inheritance terminates
_REPLACE_KEY = "_override_"


def find_nemo_rl_config(files: JobFiles, launch: LaunchCommand | None) -> InputFile | None:
    """Return a job's NeMo-RL config. Without `--config`, the example scripts load their own."""
    for word in launch.words if launch and not launch.configs else ():
        if program := _PROGRAM.search(word):
            files.add(f"examples/configs/{program[1]}_math_1B.yaml", "nemo-rl")
    return files.get("nemo-rl")


def read_nemo_rl(
    config: InputFile, files: JobFiles, launch: LaunchCommand | None, builder: PlanBuilder
) -> None:
    """Fill in a plan from the files of a NeMo-RL job.

    Raises:
        PlanError: A parent config is missing, or the job is neither GRPO nor PPO.
    """
    content = _merge_parents(config, files, [])
    objective = next((name for name in ("grpo", "ppo") if name in content), None)
    if objective is None:
        problem = "is a NeMo-RL config without a `grpo` or `ppo` section"
        raise file_error(config.path, problem, "only these two algorithms are imported")
    settings = OmegaConfSettings(dict(flatten_config(content)), launch.overrides if launch else {})
    builder.set("training.objective", objective)
    _read_samples(settings, objective, builder)
    _read_reference(settings, builder)
    is_megatron = bool(settings.get_bool(f"{MEGATRON}enabled"))
    settings.get_bool(f"{DTENSOR}enabled")  # mark as read: DTensor is the only other backend
    _read_model(
        settings, f"{MEGATRON}peft." if is_megatron else f"{DTENSOR}lora_cfg.", files, builder
    )
    builder.set(
        "training.precision",
        plan_keys.PRECISIONS.get(settings.get_text(NEMO_RL_OPTIONS["training.precision"])),
    )
    if is_megatron:
        _read_megatron(settings, builder)
    else:
        _read_dtensor(settings, builder)
    builder.set("training.tool", NEMO_RL.name)
    _read_micro_batches(settings, builder)
    _read_generators(settings, builder)
    _read_placement(settings, objective, builder)
    settings.report(builder)


def _merge_parents(config: InputFile, files: JobFiles, visited: list[Path]) -> dict[str, Any]:
    """Merge a config with the parents in its `defaults`. It overrides them; later parents win."""
    visited.append(config.path)
    if len(visited) > _MAX_CONFIGS:
        problem = f"inherits from itself, or from more than {_MAX_CONFIGS} configs"
        raise file_error(visited[0], problem, "check its `defaults`")
    content, merged = dict(config.content), dict[str, Any]()
    names = content.pop("defaults", None) or []
    for name in map(str, names if isinstance(names, list) else [names]):
        sibling = config.path.parent / name
        path = sibling if os.path.isfile(sibling) else files.find(name)  # noqa: PTH113 - Path raises on long names
        if path is None:
            problem = f"inherits from {abbreviate(name)}, which was not found"
            raise file_error(config.path, problem, "pass it with --with FILE")
        merged = _merge(merged, _merge_parents(load_input_file(path, "nemo-rl"), files, visited))
    return _merge(merged, content)


def _merge(base: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    merged = dict(base)
    for name, value in changes.items():
        if isinstance(value, Mapping):
            is_extended = isinstance(base.get(name), Mapping) and not value.get(_REPLACE_KEY)
            merged[name] = _merge(base[name] if is_extended else {}, value)
        elif name != _REPLACE_KEY:
            merged[name] = value
    return merged


def _read_samples(settings: OmegaConfSettings, table: str, builder: PlanBuilder) -> None:
    for key, name in (
        ("rollout.prompts", f"{table}.num_prompts_per_step"),
        ("rollout.samples_per_prompt", f"{table}.num_generations_per_prompt"),
        ("batch.global", NEMO_RL_OPTIONS["batch.global"]),
    ):
        builder.set(key, settings.get_count(name, builder))
    max_length = settings.get_count(NEMO_RL_OPTIONS["sample_limit"], builder)
    max_prompt_length = settings.get_int(NEMO_RL_OPTIONS["prompt_limit"]) or max_length
    prompt_length = plan_keys.guess_prompt_length(
        max_prompt_length if max_prompt_length < max_length or max_length < 512 else None, builder
    )
    limit = min(
        settings.get_int(NEMO_RL_OPTIONS["rollout.max_response_length"]) or max_length,
        max_length - prompt_length,
    )
    builder.set("rollout.max_response_length", limit, f"a sample has at most {max_length} tokens")
    plan_keys.guess_response_length(builder)
    # Use only a limit from the command line: the example configs stop by epochs long before theirs.
    if f"{table}.max_num_steps" not in settings.printed_names:
        builder.set("run.steps", settings.get_int(f"{table}.max_num_steps"))
    if settings.get_bool(f"{table}.use_dynamic_sampling"):
        multiplier = settings.get_float(f"{table}.batch_multiplier") or 1.0
        remark = "one generation batch per step; dynamic sampling may need several"
        builder.guess("rollout.oversampling", multiplier, remark)
    plan_keys.warn_if_above_one(settings, ("ppo.ppo_epochs",), plan_keys.REASON_EPOCHS, builder)
    turns = (f"{table}.max_rollout_turns",)
    plan_keys.warn_if_above_one(settings, turns, "each sample is modelled as one turn", builder)


def _read_reference(settings: OmegaConfSettings, builder: PlanBuilder) -> None:
    if settings.get_float("loss_fn.reference_policy_kl_penalty") == 0:
        builder.set("training.reference_model", False, "the job has no KL term")
    if settings.get_bool(name := "loss_fn.force_on_policy_ratio"):
        builder.warn(settings.describe(name), plan_keys.REASON_NO_OLD_POLICY)


def _read_model(
    settings: OmegaConfSettings, lora_prefix: str, files: JobFiles, builder: PlanBuilder
) -> None:
    options = {"model_name_or_path": settings.get_raw(NEMO_RL_OPTIONS["model.name"])}
    if settings.get_bool(f"{lora_prefix}enabled"):
        options["lora_rank"] = settings.get_int(f"{lora_prefix}dim")
        options["target_modules"] = settings.get_raw(f"{lora_prefix}target_modules") or "all-linear"
    plan_keys.read_policy(options, files, builder)


def _read_dtensor(settings: OmegaConfSettings, builder: PlanBuilder) -> None:
    plan_keys.set_fsdp_trainer(2, builder, has_fp32_weights=True)
    for key in ("tensor", "context", "expert"):
        builder.set_parallel_size(key, settings.get_int(f"{DTENSOR}{key}_parallel_size"))
    has_sequence_parallelism = settings.get_bool(NEMO_RL_OPTIONS["parallelism.sequence"])
    if builder.get_int("parallelism.tensor") > 1:
        builder.set("parallelism.sequence", has_sequence_parallelism)
    is_checkpointed = settings.get_bool(NEMO_RL_OPTIONS["parallelism.recompute"])
    builder.set("parallelism.recompute", "full" if is_checkpointed else "none")
    if settings.get_bool(NEMO_RL_OPTIONS["training.offload_parameters"]):
        builder.set("training.offload", True)
        builder.set("training.offload_parameters", True)


def _read_megatron(settings: OmegaConfSettings, builder: PlanBuilder) -> None:
    builder.set("training.library", "nemo")
    plan_keys.read_megatron_layout(settings, MEGATRON, builder)
    plan_keys.read_end_stages(settings, MEGATRON, builder)
    is_replicated = settings.get_bool(f"{MEGATRON}optimizer.use_distributed_optimizer") is False
    builder.set("parallelism.zero", 0 if is_replicated else 1)
    granularity = settings.get_text(f"{MEGATRON}recompute_granularity") or "full"
    is_checkpointed = settings.get_bool(f"{MEGATRON}activation_checkpointing")
    builder.set("parallelism.recompute", granularity if is_checkpointed else "none")
    is_fp32 = settings.get_bool(f"{MEGATRON}distributed_data_parallel_config.grad_reduce_in_fp32")
    builder.set("training.gradient_precision", "fp32" if is_fp32 else "bf16")
    if settings.get_bool(f"{MEGATRON}fp8_cfg.enabled"):
        recipe = settings.get_text(f"{MEGATRON}fp8_cfg.fp8_recipe")
        builder.set("training.precision", to_plan_value(MEGATRON_FP8_RECIPES, recipe) or "fp8")
    for name, key, value in (
        ("optimizer.optimizer_cpu_offload", "training.offload", True),
        ("moe_enable_deepep", "training.moe_dispatcher", "deepep"),
        ("use_fused_linear_logprobs", "model.fused_loss", True),
    ):
        if settings.get_bool(MEGATRON + name):
            builder.set(key, value)


def _read_micro_batches(settings: OmegaConfSettings, builder: PlanBuilder) -> None:
    size = settings.get_count(NEMO_RL_OPTIONS["batch.micro"], builder)
    tables = ("policy.sequence_packing", "policy.dynamic_batching")
    # Dynamic batches hold samples of similar length, so they have little padding too.
    if enabled := [table for table in tables if settings.get_bool(f"{table}.enabled")]:
        budget = settings.get_count(f"{enabled[0]}.train_mb_tokens", builder)
        plan_keys.set_token_budget(budget, builder)
    else:
        builder.set("batch.micro", size)
        builder.set("batch.padding", "max-length", "padded to the longest sample of the step")


def _read_generators(settings: OmegaConfSettings, builder: PlanBuilder) -> None:
    prefix = f"{GENERATION}vllm_cfg."
    if settings.get_text(f"{GENERATION}backend") not in {"", "vllm"}:
        reason = "modelled as vLLM, with the plan's default TP and memory"
        builder.warn(settings.describe(f"{GENERATION}backend"), reason, "rollout.tensor")
        return
    builder.set("rollout.tensor", settings.get_int(NEMO_RL_OPTIONS["rollout.tensor"]))
    builder.set(
        "rollout.memory_fraction", settings.get_float(NEMO_RL_OPTIONS["rollout.memory_fraction"])
    )
    builder.set(
        "rollout.cuda_graph", not settings.get_bool(NEMO_RL_OPTIONS["rollout.cuda_graph=false"])
    )
    builder.set("rollout.max_sequences", settings.get_int(NEMO_RL_OPTIONS["rollout.max_sequences"]))
    names = (f"{prefix}expert_parallel_size", f"{prefix}pipeline_parallel_size")
    plan_keys.warn_if_above_one(settings, names, plan_keys.REASON_GENERATOR_LAYOUT, builder)
    for name in (f"{prefix}precision", f"{prefix}kv_cache_dtype"):
        if "fp8" in settings.get_text(name):
            builder.warn(settings.describe(name), "generation is modelled in 16 bits")


def _read_placement(settings: OmegaConfSettings, table: str, builder: PlanBuilder) -> None:
    counts = (
        settings.get_count(NEMO_RL_OPTIONS[key], builder)
        for key in ("cluster.nodes", "cluster.devices_per_node")
    )
    size = ClusterSize(*counts)
    plan_keys.set_cluster(size, builder)
    if settings.get_bool(f"{GENERATION}colocated.enabled") is not False:
        return
    prefix = f"{GENERATION}colocated.resources."
    num_nodes = settings.get_int(f"{prefix}num_nodes") or 1
    gpus_per_node = settings.get_int(f"{prefix}gpus_per_node") or size.gpus_per_node
    builder.set("rollout.gpus", num_nodes * gpus_per_node)
    prefix = f"{table}.async_{table}."
    if settings.get_bool(f"{prefix}enabled"):
        bound = settings.get_count(f"{prefix}max_trajectory_age_steps", builder, 1)
        builder.set("rollout.max_staleness", bound)
        is_in_flight = bool(settings.get_bool(f"{prefix}in_flight_weight_updates"))
        builder.set("rollout.in_flight_updates", is_in_flight)
