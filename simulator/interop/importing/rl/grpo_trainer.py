"""Import the objective and the rollout settings of the `GRPOTrainer` of TRL and ms-swift.

Source: huggingface/trl @f2cd5771, `trainer/grpo_config.py` and `grpo_trainer.py`; v0.18.0 to v1.0.0
for changed defaults. modelscope/ms-swift @3602360a, `arguments/rlhf_args.py`,
`rlhf_trainers/args_mixin.py` and `megatron/arguments/megatron_args.py`.
"""

from __future__ import annotations

from math import gcd, prod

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
from rehearsal.simulator.interop.importing.rl import generators, plan_keys
from rehearsal.simulator.interop.importing.rl.tool_options import ToolOptions
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.planning.libraries.tools.swift import SWIFT
from rehearsal.simulator.planning.libraries.tools.trl import (
    SERVER_MEMORY_FRACTION,
    TRL,
    TRL_OPTIONS,
    select_grpo_padding,
)

_SIZE_KEYS = ("cluster.nodes", "cluster.gpus_per_node")
_SERVER_OPTIONS = ("vllm_server_host", "vllm_server_base_url", "vllm_server_port", "vllm_device")
_IGNORED_OPTIONS = {
    REASON_CONVERGENCE: (
        *("temperature", "top_p", "top_k", "min_p", "repetition_penalty", "epsilon"),
        *("epsilon_high", "loss_type", "scale_rewards", "mask_truncated_completions"),
        *("importance_sampling_level", "system_prompt", "num_completions_to_print"),
        *("overlong_filter", "advantage_estimator", "kl_in_reward", "log_completions"),
        *("delta", "tau_pos", "tau_neg", "top_entropy_quantile", "stop_words"),
    ),
    "rewards are assumed to take no time": ("reward_funcs", "reward_weights", "external_plugins"),
    "options of the vLLM engine that the plan does not need": (
        *_SERVER_OPTIONS,
        *("vllm_server_timeout", "vllm_enable_prefix_caching", "vllm_enable_lora"),
        "move_model_batches",
    ),
}
# The releases in which TRL's defaults changed.
_NO_KL_TERM_SINCE = (0, 19)
_COLOCATED_SINCE = (1,)


def is_grpo_job(
    settings: TrackedSettings, launch: LaunchCommand | None, builder: PlanBuilder
) -> bool:
    """Return whether a Trainer job is GRPO, and the user has chosen no other objective."""
    method = detect_method(settings, launch, builder.source)
    is_grpo = method is not None and method.name in {"grpo", "gspo", "dapo"}
    return is_grpo and builder.values.get("training.objective", "grpo") == "grpo"


def read_grpo_objective(options: ToolOptions) -> None:
    """Set the objective, the lengths and TRL's defaults. Call this before the other readers."""
    builder = options.builder
    builder.set("training.objective", "grpo")
    if (beta := options.get_float("kl_coefficient")) is not None:
        plan_keys.set_reference(options, has_kl_term=beta != 0)
    if options.tool.family == TRL.family:
        _guess_trl_defaults(options)
    plan_keys.read_lengths(options)
    options.settings.get_raw(
        *LENGTH_OPTIONS
    )  # mark as read: the limits of the two parts replace it


def _guess_trl_defaults(options: ToolOptions) -> None:
    builder = options.builder
    key = "rollout.max_response_length"
    if options.get_float("kl_coefficient") is None and options.releases.end > _NO_KL_TERM_SINCE:
        remark = "TRL's default beta is 0 in recent versions; in 0.18, it was 0.04"
        builder.guess("training.reference_model", False, remark)
    builder.set_default("training.reference_model", True, "for the default KL term")
    if not options.is_stated(key):
        builder.guess(key, options.get_int(key), "TRL's default; older versions have 256")


def read_grpo_rollout(
    options: ToolOptions, launch: LaunchCommand | None, *, has_global_batch: bool = False
) -> None:
    """Fill in `[rollout]`, given the trainer's GPUs and batch.

    Args:
        has_global_batch: Whether the job states its batch, and counts its steps per generation, by
            optimizer updates instead of micro-batches.
    """
    settings = options.settings
    builder = options.builder
    has_vllm = options.get_bool("vllm")
    group_key = "rollout.samples_per_prompt"
    group_size = options.get_count(group_key)

    # Placing the generators can change the number of trainer ranks, and with it the global batch.
    old_dp_size = builder.dp_size
    _fit_guessed_gpus(group_size, builder)
    if has_vllm:
        _read_vllm(options, launch)
    else:
        generators.set_eager_generation("use_vllm is off", builder)
    _read_offload(options)
    num_ranks = max(_add_server_gpus(launch, builder) // builder.gpus_per_replica, 1)
    if num_ranks != old_dp_size and not has_global_batch:
        _rescale_batch(old_dp_size, num_ranks, builder)

    # An RL step is one generation batch. By default, it has the samples of one optimizer update.
    update_size = max(builder.get_int("batch.global"), 1)
    micro_size = max(builder.get_int("batch.micro"), 1)
    step_size = update_size if has_global_batch else micro_size * num_ranks
    num_samples = (
        options.get_int("samples_per_generation")
        or (options.get_int("steps_per_generation") or 0) * step_size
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
    _read_padding(options, num_samples // num_ranks)
    if options.get_bool("dynamic_sampling"):
        plan_keys.guess_oversampling(1.0, builder)
    if num_steps := builder.get_int("run.steps", 0):  # the job counts updates, the plan RL steps
        builder.set("run.steps", max(num_steps * update_size // max(num_samples, update_size), 1))
    plan_keys.warn_about_passes(options)

    # With one update per generation batch, the old log-probabilities are needed only to correct
    # for vLLM's sampling.
    is_corrected = settings.get_bool("vllm_importance_sampling_correction") is not False
    if num_samples <= update_size and not (has_vllm and is_corrected):
        builder.warn("training is on-policy", plan_keys.REASON_NO_OLD_POLICY)
    _ignore_harmless_options(settings, builder)


def _read_padding(options: ToolOptions, samples_per_rank: int) -> None:
    padding = "none" if options.get_bool("batch.padding=none") else "longest"
    note = ""
    if options.tool.family == TRL.family and select_grpo_padding(samples_per_rank) == "max-length":
        padding = "max-length"
        note = "each rank pads all its responses to their longest"
    options.builder.set("batch.padding", padding, note)


def _read_offload(options: ToolOptions) -> None:
    """Read what leaves the GPU between phases. The options only apply to a colocated vLLM."""
    builder = options.builder
    sleep = options.get_text("rollout.sleep")
    if options.get_bool("rollout.offload=weights"):  # this option also moves the reference model
        plan_keys.read_offload(options, "reference")
    else:
        plan_keys.read_offload(options)
    if builder.get_int("rollout.gpus", 0) or not options.get_bool("vllm"):
        builder.set("rollout.offload", [])
    elif sleep:
        builder.set("rollout.sleep", sleep not in {"0", "false"})


def _ignore_harmless_options(settings: TrackedSettings, builder: PlanBuilder) -> None:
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
    key = "cluster.gpus_per_node"
    num_gpus = prod(_get_cluster_size(builder))
    min_gpus = group_size // gcd(group_size, builder.get_int("batch.global"))
    if builder.is_guess(key) and num_gpus == 1 and min_gpus > 1:
        remark = f"the fewest GPUs whose batch holds groups of {group_size}"
        builder.replace_with_guess(key, min_gpus, remark)


def _read_vllm(options: ToolOptions, launch: LaunchCommand | None) -> None:
    builder = options.builder
    mode = options.get_text("vllm_mode")
    servers = launch.vllm_servers if launch else []
    names_server = any(name in options.settings.values for name in _SERVER_OPTIONS)
    has_server = servers or names_server or options.releases.end <= _COLOCATED_SINCE
    if mode == "colocate" or not (mode or has_server):
        if not mode and options.releases.first < _COLOCATED_SINCE:
            remark = "the job sets no vllm_mode, and earlier versions use a server"
            builder.guess("rollout.gpus", 0, remark)
        generators.read_engine(options)
        return
    for key in ("rollout.tensor", "rollout.memory_fraction", "rollout.max_context_length"):
        options.get_raw(key)  # mark as read: the server has its own
    if options.get_bool("asynchronous"):
        builder.set("rollout.max_staleness", 1, "one step off")
    if servers:
        num_gpus = sum(_read_server(server, builder) for server in servers)
        builder.set("rollout.gpus", num_gpus, "those of the vLLM server")
        return
    size = _get_cluster_size(builder)
    is_node_size_set = "cluster.gpus_per_node" in builder.user_keys
    needs_node = prod(size) >= DEFAULT_GPUS_PER_NODE and not is_node_size_set
    num_gpus = size.gpus_per_node if needs_node or size.num_nodes > 1 else 1
    builder.guess("rollout.gpus", num_gpus, "the job does not show the command of its vLLM server")
    builder.set("rollout.memory_fraction", SERVER_MEMORY_FRACTION)


def _read_server(server: CommandOptions, builder: PlanBuilder) -> int:
    """Read the command of a vLLM server, and return its number of GPUs."""
    # Both tools' servers have the same options and defaults, except for ms-swift's prefix.
    values = {f"vllm_{k.removeprefix('vllm_')}": v for k, v in server.consume_unread().items()}
    options = ToolOptions(TrackedSettings(values), SWIFT, builder)
    generators.read_engine(options)
    sizes = ("rollout.tensor", "engine_dp_size", "engine_pp_size")
    return prod(options.get_int(key) or 1 for key in sizes)


def _add_server_gpus(launch: LaunchCommand | None, builder: PlanBuilder) -> int:
    """Add the vLLM server's GPUs to the cluster, and return the number of trainer GPUs.

    If the user has set the cluster size, the server takes its GPUs from the trainer instead.
    """
    size = _get_cluster_size(builder)
    num_gpus = builder.get_int("rollout.gpus", 0)
    if num_gpus < 1:
        return prod(size)
    if builder.user_keys.intersection(_SIZE_KEYS):
        return max(prod(size) - num_gpus, 1)
    server_size = ClusterSize.from_gpu_count(num_gpus)
    total_size = generators.add_generator_gpus(size, server_size, launch, builder)
    for key, count in zip(_SIZE_KEYS, total_size, strict=True):
        if builder.is_guess(key):
            builder.update(key, count)
        else:
            builder.set(key, count, "with the server's GPUs")
    add_default_network(builder)
    return prod(size)
