"""Import the objective and the rollout settings of TRL's `GRPOTrainer`.

Source: huggingface/trl @f2cd5771, `trainer/grpo_config.py` and `grpo_trainer.py`; v0.18.0 to v1.0.0
for changed defaults.
"""

from __future__ import annotations

from math import gcd, prod
from typing import Any

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.interop.importing.cluster_inference import (
    DEFAULT_GPUS_PER_NODE,
    ClusterSize,
    add_default_network,
)
from rehearsal.simulator.interop.importing.finetuning.spellings import LENGTH_OPTIONS
from rehearsal.simulator.interop.importing.launch_command import LaunchCommand
from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.objective import detect_method
from rehearsal.simulator.interop.importing.plan_builder import REASON_CONVERGENCE, PlanBuilder
from rehearsal.simulator.interop.importing.rl import plan_keys
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.value_parsing import parse_float
from rehearsal.simulator.planning.libraries.families.huggingface import TRAINER_OPTIONS
from rehearsal.simulator.planning.libraries.tools.trl import TRL, TRL_OPTIONS

_SIZE_KEYS = ("cluster.nodes", "cluster.devices_per_node")
_SERVER_OPTIONS = ("vllm_server_host", "vllm_server_base_url", "vllm_server_port", "vllm_device")
_IGNORED_OPTIONS = {
    REASON_CONVERGENCE: (
        *("temperature", "top_p", "top_k", "min_p", "repetition_penalty", "epsilon"),
        *("epsilon_high", "loss_type", "scale_rewards", "mask_truncated_completions"),
        *("importance_sampling_level", "system_prompt", "num_completions_to_print"),
    ),
    "rewards are assumed to take no time": ("reward_funcs", "reward_weights"),
    "options of the vLLM engine that the plan does not need": (
        *_SERVER_OPTIONS,
        *("vllm_server_timeout", "vllm_max_model_len", "vllm_max_model_length"),
        "vllm_enable_sleep_mode",
    ),
}
_MIN_SAMPLES_WITH_FULL_LENGTH = 16  # per rank; the longest of so many is usually near the limit


def _get_default(key: str) -> Any:
    return TRL.option_defaults[TRL_OPTIONS[key]]


def is_trl_grpo(
    settings: TrackedSettings, launch: LaunchCommand | None, builder: PlanBuilder
) -> bool:
    """Return whether a Trainer job is GRPO, and the user has chosen no other objective."""
    method = detect_method(settings, launch, builder.source)
    is_grpo = method is not None and method.name in {"grpo", "gspo", "dapo"}
    return is_grpo and builder.values.get("training.objective", "grpo") == "grpo"


def read_grpo_objective(settings: TrackedSettings, builder: PlanBuilder) -> None:
    """Set the objective, the lengths and TRL's defaults. Call this before the other readers."""
    builder.set("training.objective", "grpo")
    beta = parse_float(settings.get_raw("beta"))
    if beta is None:
        remark = "TRL's default beta is 0 in recent versions; in 0.18, it was 0.04"
        builder.guess("training.reference_model", False, remark)
    elif beta == 0:
        builder.set("training.reference_model", False, "the job has no KL term")
    key = "rollout.max_response_length"
    builder.set(key, settings.get_int(TRL_OPTIONS[key]))
    builder.guess(key, _get_default(key), "TRL's default; older versions have 256")
    plan_keys.guess_prompt_length(settings.get_int(TRL_OPTIONS["prompt_limit"]), builder)
    plan_keys.guess_response_length(builder)
    settings.get_raw(*LENGTH_OPTIONS)  # mark as read: the two limits above replace it
    builder.guess("training.precision", "bf16", "the default of recent TRL versions")
    builder.guess("parallelism.recompute", "full", "the default of recent TRL versions")


def read_grpo_rollout(
    settings: TrackedSettings, launch: LaunchCommand | None, builder: PlanBuilder
) -> None:
    """Fill in `[rollout]`, given the trainer's GPUs and batch."""
    has_vllm, group_key = settings.get_bool("use_vllm"), "rollout.samples_per_prompt"
    group_size = settings.get_int(TRL_OPTIONS[group_key]) or _get_default(group_key)
    _fit_guessed_gpus(group_size, builder)
    if has_vllm:
        _read_vllm(settings, launch, builder)
    else:
        builder.set("rollout.tensor", 1)
        builder.set("rollout.cuda_graph", False)
        reason = "transformers' generate is modelled as vLLM without CUDA graphs, which is faster"
        builder.warn("use_vllm is off", reason)
    num_ranks = _add_server_gpus(builder)
    update_size, micro_size = (max(builder.get_int(f"batch.{n}"), 1) for n in ("global", "micro"))
    num_samples = (
        settings.get_int("generation_batch_size")
        or (settings.get_int("steps_per_generation") or 0) * micro_size * num_ranks
        or update_size
    )
    if num_samples < update_size:
        builder.set("batch.global", num_samples, "the job accumulates gradients over RL steps")
    if num_samples % group_size:
        problem = f"{group_size} does not divide the {num_samples} samples of a generation batch"
        hint = "check the GPU count; set it with --set cluster.gpus_per_node=…"
        builder.issues.append(PlanIssue(TRL_OPTIONS[group_key], problem, hint))
    builder.set("rollout.prompts", max(num_samples // group_size, 1))
    builder.set(group_key, group_size)
    reaches_max_length = num_samples >= _MIN_SAMPLES_WITH_FULL_LENGTH * num_ranks
    note = "each rank pads its responses to their longest"
    builder.set("batch.padding", "max-length" if reaches_max_length else "longest", note)
    if num_steps := settings.get_int(TRAINER_OPTIONS["run.steps"]):
        builder.set("run.steps", max(num_steps * update_size // max(num_samples, update_size), 1))
    plan_keys.warn_if_above_one(settings, ("num_iterations",), plan_keys.REASON_EPOCHS, builder)
    is_corrected = settings.get_bool("vllm_importance_sampling_correction") is not False
    if num_samples <= update_size and not (has_vllm and is_corrected):
        builder.warn("training is on-policy", plan_keys.REASON_NO_OLD_POLICY)
    for reason, names in _IGNORED_OPTIONS.items():
        for name in names:
            if settings.get_raw(name) is not None and name not in settings.printed_names:
                builder.ignore(settings.describe(name), reason)


def _get_cluster_size(builder: PlanBuilder) -> ClusterSize:
    return ClusterSize(*(max(builder.get_int(key), 1) for key in _SIZE_KEYS))


def _rescale_batch(old_ranks: int, new_ranks: int, builder: PlanBuilder) -> None:
    per_rank = builder.get_int("batch.global") // old_ranks
    builder.set("batch.global", per_rank * new_ranks, f"{per_rank} samples x {new_ranks} replicas")


def _fit_guessed_gpus(group_size: int, builder: PlanBuilder) -> None:
    """Raise a guess of one GPU until `num_generations` divides the batch, as TRL requires."""
    key, num_gpus = "cluster.devices_per_node", prod(_get_cluster_size(builder))
    min_gpus = group_size // gcd(group_size, builder.get_int("batch.global"))
    if builder.is_guess(key) and num_gpus == 1 and min_gpus > 1:
        remark = f"the fewest GPUs whose batch holds groups of {group_size}"
        builder.replace_with_guess(key, min_gpus, remark)
        _rescale_batch(1, min_gpus, builder)


def _read_vllm(
    settings: TrackedSettings, launch: LaunchCommand | None, builder: PlanBuilder
) -> None:
    server = launch.vllm_server if launch else None
    mode = settings.get_text("vllm_mode")
    fraction = parse_float(settings.get_raw(TRL_OPTIONS["rollout.memory_fraction"]))
    tp_size = settings.get_int(TRL_OPTIONS["rollout.tensor"]) or _get_default("rollout.tensor")
    has_server = server is not None or any(name in settings.values for name in _SERVER_OPTIONS)
    if mode == "colocate" or not (mode or has_server):
        if not mode:
            builder.guess(
                "rollout.gpus", 0, "TRL colocates vLLM since 1.0; before, it used a server"
            )
        builder.set("rollout.tensor", tp_size)
        builder.set("rollout.memory_fraction", fraction or _get_default("rollout.memory_fraction"))
        return
    options = server or CommandOptions([])
    tp_size = options.get_int("tensor-parallel-size") or 1
    num_gpus = tp_size * (options.get_int("data-parallel-size") or 1)
    if server is None:
        size = _get_cluster_size(builder)
        is_node_size_set = "cluster.devices_per_node" in builder.user_keys
        needs_node = prod(size) >= DEFAULT_GPUS_PER_NODE and not is_node_size_set
        num_gpus = size.gpus_per_node if needs_node or size.num_nodes > 1 else 1
        builder.guess(
            "rollout.gpus", num_gpus, "the job does not show its `trl vllm-serve` command"
        )
    else:
        builder.set("rollout.tensor", tp_size)
    builder.set_default("rollout.gpus", num_gpus, "those of `trl vllm-serve`")
    builder.set("rollout.memory_fraction", options.get_float("gpu-memory-utilization") or 0.9)
    is_eager = options.has("enforce-eager") and options.peek("enforce-eager").lower() != "false"
    builder.set("rollout.cuda_graph", not is_eager)


def _add_server_gpus(builder: PlanBuilder) -> int:
    """Add the vLLM server's GPUs to the cluster, and return the number of trainer GPUs.

    If the user has set the cluster size, the server takes its GPUs from the trainer instead.
    """
    size, num_gpus = _get_cluster_size(builder), builder.get_int("rollout.gpus", 0)
    if num_gpus < 1:
        return prod(size)
    if builder.user_keys.intersection(_SIZE_KEYS):
        num_ranks = max(prod(size) - num_gpus, 1)
        _rescale_batch(prod(size), num_ranks, builder)
        return num_ranks
    total_size = plan_keys.add_generator_gpus(size, ClusterSize.from_gpu_count(num_gpus), builder)
    for key, count in zip(_SIZE_KEYS, total_size, strict=True):
        note = builder.notes[key] if builder.is_guess(key) else "with the server's GPUs"
        builder.set(key, count, note)
    add_default_network(builder)
    return prod(size)
