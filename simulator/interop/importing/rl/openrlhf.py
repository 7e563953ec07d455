"""Import a GRPO or PPO job of OpenRLHF's `train_ppo_ray`.

Source: OpenRLHF/OpenRLHF @3c3be623 and v0.8.9, `cli/train_ppo_ray.py`,
`trainer/ppo_utils/replay_buffer.py` and `utils/deepspeed/deepspeed_utils.py`.
"""

from __future__ import annotations

import re
from math import prod
from pathlib import Path
from typing import Any

from rehearsal.simulator.interop.importing.cluster_inference import ClusterSize
from rehearsal.simulator.interop.importing.deepspeed import apply_deepspeed_config, read_hpz_size
from rehearsal.simulator.interop.importing.job_files import InputFile, JobFiles
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand, infer_launch_size
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.questions import Question
from rehearsal.simulator.interop.importing.rl import generators, plan_keys
from rehearsal.simulator.interop.importing.rl.ignored_settings import report_unused_setting
from rehearsal.simulator.interop.importing.rl.tool_options import ToolOptions, consume_with_flags
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.planning.libraries.tools.openrlhf import (
    FLAT_OPENRLHF,
    FLAT_RL_DEFAULTS,
    GROUPED_RL_DEFAULTS,
    OPENRLHF,
)

_PROGRAM = re.compile(r"openrlhf[./]cli[./]train_ppo")
_FLAG = re.compile(r"colocate|enable|offload|packing|checkpointing|async-train|use-dynamic")
_POLICY_OPTIONS = {
    "model_name_or_path": "model.name",
    "lora_rank": "model.lora_rank",
    "target_modules": "model.lora_targets",
    "load_in_4bit": "model.quantization=nf4",
    "use_liger": "model.kernels=liger",
    "attn_implementation": "training.attention_kernel",
}
"""The key of OpenRLHF's option for each of the Trainer's."""
_ASK_CRITIC = Question(
    "training.objective",
    "the job's critic has its own GPUs, but that of a plan shares the actor's",
    "with grpo for the actor's GPUs alone, or ppo to add the critic to them",
)


def is_openrlhf_job(launch: LaunchCommand) -> bool:
    """Return whether a command starts the RL trainer of OpenRLHF or of a fork."""
    is_fork = all(map(launch.options.mentions, ("pretrain", "rollout-batch-size")))
    return is_fork or any(map(_PROGRAM.search, launch.words))


def read_openrlhf(files: JobFiles, launch: LaunchCommand, builder: PlanBuilder) -> None:
    """Fill in a plan from OpenRLHF's command."""
    # Early releases could also run all models in the processes of DeepSpeed's launcher.
    launch_size = infer_launch_size(launch, builder) if "deepspeed" in launch.launchers else None
    values = consume_with_flags(launch.options, _FLAG)
    is_flat = "pretrain" in values
    defaults = FLAT_RL_DEFAULTS if is_flat else GROUPED_RL_DEFAULTS
    settings = TrackedSettings({**defaults, **values}, defaults.keys() - values.keys())
    options = ToolOptions(settings, OPENRLHF, builder)
    plan_keys.read_step_size(options)
    plan_keys.read_lengths(options)
    builder.set("batch.global", options.get_count("batch.global"))
    if options.get_bool("dynamic_sampling"):
        plan_keys.guess_oversampling(1.0, builder)
    policy = {name: options.get_raw(key) for name, key in _POLICY_OPTIONS.items()}
    plan_keys.read_policy(policy, files, builder)
    _read_objective(options, shares_gpus=bool(options.get_bool("colocate") or launch_size))
    _read_trainer(options)
    trainer = generators.read_size(options, "trainer")
    _read_generators(options, launch_size if launch_size and all(launch_size) else trainer, launch)
    builder.set("training.tool", (FLAT_OPENRLHF if is_flat else OPENRLHF).name)
    settings.report_unused(builder, report_unused_setting)
    launch.options.warn_about_unknown(builder)


def _read_objective(options: ToolOptions, *, shares_gpus: bool) -> None:
    builder = options.builder
    estimator = options.get_text("estimator")
    has_critic = estimator == "gae"
    builder.set("training.objective", "ppo" if has_critic else "grpo", f"advantages by {estimator}")
    if has_critic and not shares_gpus:
        builder.ask("PPO without colocated models", _ASK_CRITIC)
    has_local_reference = options.get_bool("colocate_reference") or shares_gpus
    if not options.get_float("kl_coefficient"):
        builder.set("training.reference_model", False, plan_keys.NOTE_NO_KL_TERM)
    elif not has_local_reference:
        builder.set("training.reference_model", False, "it runs on other GPUs")
        reason = "they are not in the plan or its cost, and are assumed to keep up with the actor"
        builder.warn("the reference model has its own GPUs", reason)
    plan_keys.warn_about_passes(options)


def _read_trainer(options: ToolOptions) -> None:
    builder = options.builder
    builder.set("training.library", "deepspeed")
    builder.set("training.precision", options.get_text("training.precision"))
    options.settings.get_raw("bf16")  # mark as read: the flag of earlier releases
    zero: dict[str, Any] = {"stage": options.get_raw("parallelism.zero")}
    if options.get_bool("training.offload"):
        zero["offload_optimizer"] = {"device": "cpu"}
    apply_deepspeed_config(InputFile("deepspeed", Path(), "", {"zero_optimization": zero}), builder)
    read_hpz_size(options.get_raw("parallelism.shard"), builder)
    is_checkpointed = options.get_bool("parallelism.recompute")
    builder.set("parallelism.recompute", "full" if is_checkpointed else "none")
    for axis in ("tensor", "context"):
        builder.set_parallel_size(axis, options.get_int(f"parallelism.{axis}"))
    builder.set("batch.micro", options.get_count("batch.micro"))
    is_unpadded = options.get_bool("batch.padding=none") or "parallelism.context" in builder.values
    if not plan_keys.read_token_budget(options, builder.gpus_per_replica):
        builder.set("batch.padding", "none" if is_unpadded else "longest")
    plan_keys.read_offload(options)


def _read_generators(options: ToolOptions, trainer: ClusterSize, launch: LaunchCommand) -> None:
    builder = options.builder
    generators.read_engine(options)
    num_gpus = (options.get_int("engines") or 0) * options.get_count("rollout.tensor")
    is_async = options.get_bool("asynchronous")
    sleeps = options.get_bool("rollout.sleep")
    if num_gpus and (is_async or not options.get_bool("colocate")):
        generators.set_separate_gpus(trainer, ClusterSize.from_gpu_count(num_gpus), launch, builder)
        if is_async:
            builder.set("rollout.max_staleness", options.get_count("rollout.max_staleness"))
            key = "rollout.in_flight_updates"
            builder.set(key, bool(options.get_bool(key)))
        return
    generators.set_cluster(trainer, builder)
    builder.set("rollout.sleep", sleeps)
    if not num_gpus:
        generators.set_eager_generation("the job has no known number of vLLM engines", builder)
    elif num_gpus != prod(trainer):
        builder.warn(options.describe("engines"), "the generators get the trainer's GPUs")
