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
from rehearsal.simulator.interop.importing.rl import generators, plan_keys
from rehearsal.simulator.interop.importing.rl.ignored_settings import report_unused_setting
from rehearsal.simulator.interop.importing.rl.megatron_core import read_megatron_core
from rehearsal.simulator.interop.importing.rl.omegaconf_settings import OmegaConfSettings
from rehearsal.simulator.interop.importing.rl.tool_options import ToolOptions
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings, flatten_config
from rehearsal.simulator.planning.libraries.tools.nemo_rl import (
    DTENSOR,
    GENERATION,
    MEGATRON,
    MEGATRON_DEFAULTS,
    NEMO_RL,
    NEMO_RL_OPTIONS,
)
from rehearsal.simulator.planning.text.file_reader import file_error

_PROGRAM = re.compile(r"examples/run_(grpo|ppo)(_math)?\.py$")
_MAX_CONFIGS = 32  # per job, so that cyclic inheritance terminates
_REPLACE_KEY = "_override_"


def find_nemo_rl_config(files: JobFiles, launch: LaunchCommand | None) -> InputFile | None:
    """Return a job's NeMo-RL config. Without `--config`, the example scripts load their own."""
    if launch and not launch.configs:
        for word in launch.words:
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
    options = ToolOptions(settings, NEMO_RL, builder)
    _read_samples(options, objective)
    if options.get_float("kl_coefficient") == 0:
        builder.set("training.reference_model", False, plan_keys.NOTE_NO_KL_TERM)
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
    _read_micro_batches(options)
    _read_engine(options)
    _read_placement(options, objective)
    if not is_megatron:
        _read_shard_group(options)
    settings.report_unused(builder, report_unused_setting)


def _merge_parents(config: InputFile, files: JobFiles, visited: list[Path]) -> dict[str, Any]:
    """Merge a config with the parents in its `defaults`. It overrides them; later parents win."""
    visited.append(config.path)
    if len(visited) > _MAX_CONFIGS:
        problem = f"inherits from itself, or from more than {_MAX_CONFIGS} configs"
        raise file_error(visited[0], problem, "check its `defaults`")
    content = dict(config.content)
    merged = dict[str, Any]()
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


def _read_samples(options: ToolOptions, table: str) -> None:
    settings = options.settings
    builder = options.builder
    plan_keys.read_step_size(options)
    builder.set("batch.global", options.get_count("batch.global"))
    plan_keys.read_lengths(options)
    # Use only a limit from the command line: the example configs stop by epochs long before theirs.
    if f"{table}.max_num_steps" not in settings.printed_names:
        builder.set("run.steps", settings.get_int(f"{table}.max_num_steps"))
    if settings.get_bool(f"{table}.use_dynamic_sampling"):
        plan_keys.guess_oversampling(settings.get_float(f"{table}.batch_multiplier") or 1, builder)
    plan_keys.warn_about_passes(options)


def _read_model(
    settings: OmegaConfSettings, lora_prefix: str, files: JobFiles, builder: PlanBuilder
) -> None:
    options = {"model_name_or_path": settings.get_raw(NEMO_RL_OPTIONS["model.name"])}
    if settings.get_bool(f"{lora_prefix}enabled"):
        options["lora_rank"] = settings.get_int(f"{lora_prefix}dim")
        options["target_modules"] = settings.get_raw(f"{lora_prefix}target_modules") or "all-linear"
    plan_keys.read_policy(options, files, builder)


def _read_dtensor(settings: OmegaConfSettings, builder: PlanBuilder) -> None:
    plan_keys.set_fsdp_trainer(2, builder)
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
    _read_dtensor_optimizer(settings, builder)


def _read_shard_group(options: ToolOptions) -> None:
    builder = options.builder
    num_groups = options.get_int("shard_groups") or 1
    if num_groups > 1:
        num_gpus = builder.num_gpus - builder.get_int("rollout.gpus", 0)
        num_replicas = num_gpus // builder.get_int("parallelism.tensor")
        builder.set("parallelism.shard", num_replicas // num_groups)


def _read_dtensor_optimizer(settings: OmegaConfSettings, builder: PlanBuilder) -> None:
    prefix = "policy.optimizer.kwargs."
    is_fused_class = settings.get_text("policy.optimizer.name").endswith("fusedadam")
    is_fused = settings.get_bool(f"{prefix}fused") or is_fused_class
    if settings.get_bool(f"{prefix}foreach") is False or is_fused:
        builder.set("training.foreach", False)
    dtypes = [settings.get_text(f"{prefix}{name}_dtype") for name in ("exp_avg", "exp_avg_sq")]
    if all(dtype.endswith("16") for dtype in dtypes):
        builder.set("training.optimizer", "adam-bf16")


def _read_megatron(settings: OmegaConfSettings, builder: PlanBuilder) -> None:
    builder.set("training.library", "nemo")
    defaults: dict[str, Any] = dict(MEGATRON_DEFAULTS)
    if settings.get_bool(f"{MEGATRON}activation_checkpointing"):
        defaults["recompute_granularity"] = "full"
    else:
        settings.values.pop(f"{MEGATRON}recompute_granularity", None)
    tables = [MEGATRON, f"{MEGATRON}optimizer.", f"{MEGATRON}distributed_data_parallel_config."]
    if settings.get_bool(f"{MEGATRON}fp8_cfg.enabled"):
        tables.append(f"{MEGATRON}fp8_cfg.")
        defaults["fp8"] = "e4m3"
    read_megatron_core(settings, tables, defaults, builder)
    # The example config, and so the record, differs from Megatron-Core in these two.
    builder.set_default("training.precision_aware_optimizer", False, "")
    builder.set_default("training.fused_accumulation", True, "")
    if settings.get_bool(f"{MEGATRON}use_fused_linear_logprobs"):
        builder.set("model.fused_loss", True)


def _read_micro_batches(options: ToolOptions) -> None:
    builder = options.builder
    size = options.get_count("batch.micro")
    if options.get_bool("sorted_batches") and "batch.micro" not in builder.user_keys:
        # These hold samples of similar length, so they have little padding too.
        builder.set("batch.max_tokens", options.get_count("sorted_batch_tokens"))
    if not plan_keys.read_token_budget(options, 1):
        builder.set("batch.micro", size)
        builder.set("batch.padding", "max-length", "padded to the longest sample of the step")


def _read_engine(options: ToolOptions) -> None:
    settings = options.settings
    name = f"{GENERATION}backend"
    backend = settings.get_text(name) or "vllm"
    if backend != "vllm":
        options.builder.warn(settings.describe(name), "modelled as vLLM")
        # The config still inherits vLLM's settings, which then have no effect.
        values = {k: v for k, v in settings.values.items() if k.startswith(GENERATION + backend)}
        if backend == "megatron":
            values |= _read_megatron_engine_layout(settings)
        options = ToolOptions(TrackedSettings(values), NEMO_RL, options.builder)
    generators.read_engine(options)


def _read_megatron_engine_layout(settings: TrackedSettings) -> dict[str, int | None]:
    """Return the parallel sizes of Megatron's engine as vLLM's. They default to the trainer's."""
    keys = {"tensor": "rollout.tensor", "expert": "rollout.expert", "pipeline": "engine_pp_size"}
    sizes = {}
    for axis, key in keys.items():
        field = f"{axis}_model_parallel_size"
        own_size = settings.get_int(f"{GENERATION}mcore_generation_config.{field}")
        sizes[NEMO_RL_OPTIONS[key]] = own_size or settings.get_int(MEGATRON + field)
    return sizes


def _read_placement(options: ToolOptions, table: str) -> None:
    settings = options.settings
    builder = options.builder
    size = ClusterSize(*map(options.get_count, ("cluster.nodes", "cluster.gpus_per_node")))
    generators.set_cluster(size, builder)
    if settings.get_bool(f"{GENERATION}colocated.enabled") is not False:
        return
    prefix = f"{GENERATION}colocated.resources."
    num_nodes = settings.get_int(f"{prefix}num_nodes") or 1
    gpus_per_node = settings.get_int(f"{prefix}gpus_per_node") or size.gpus_per_node
    builder.set("rollout.gpus", num_nodes * gpus_per_node)
    prefix = f"{table}.async_{table}."
    if settings.get_bool(f"{prefix}enabled"):
        bound = settings.get_int(f"{prefix}max_trajectory_age_steps") or 1
        builder.set("rollout.max_staleness", bound)
        is_in_flight = bool(settings.get_bool(f"{prefix}in_flight_weight_updates"))
        builder.set("rollout.in_flight_updates", is_in_flight)
