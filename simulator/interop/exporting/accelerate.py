"""Export an accelerate YAML config, with the arguments of Hugging Face's Trainer."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from rehearsal.simulator.interop.exporting import trainer_arguments
from rehearsal.simulator.interop.exporting.export_job import ExportJob, one_line
from rehearsal.simulator.interop.exporting.launch_script import format_option, format_trainer_option
from rehearsal.simulator.interop.exporting.objective import describe_script
from rehearsal.simulator.planning.libraries.families.huggingface import (
    ACCELERATE_OPTIONS,
    SYNC_EACH_BATCH,
)
from rehearsal.simulator.planning.libraries.families.pytorch import TORCH_CP_METHODS
from rehearsal.simulator.planning.libraries.registry import LIBRARIES
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.units import parse_quantity

SUPPORTED_KEYS = (
    *("parallelism.recompute_stops", "parallelism.gather"),
    *("model.modules_to_save", "model.fake_quantization"),
    *("model.lora_rank", "parallelism.reduce_each", "training.offload"),
    *("training.offload_parameters", "training.offload_activations"),
    *("synchronization.bucket", "parallelism.fsdp_version", "training.attention_kernel"),
    *("training.projection_rank", "training.optimizer_in_backward"),
)
"""Keys that this format expresses, in addition to the layout."""
_OPTIMIZERS = {
    "adam": ("adamw_torch_fused",),
    "adam-fp32": ("paged_adamw_32bit",),
    "adam-8bit": ("adamw_bnb_8bit",),
    "adam-4bit": ("adamw_torch_4bit",),
    "adafactor": ("adafactor",),
    "adagrad": ("adagrad",),
    "apollo": ("apollo_adamw",),
    "galore": ("galore_adamw",),
    "galore-8bit": ("galore_adamw_8bit",),
    "lion": ("lion_32bit",),
    "sgd": ("sgd",),
    "momentum": ("sgd",),
}
_BLOCK_MODULES = ".*[.][0-9]+[.].*"
"""Matches the modules of numbered layers, of which the Trainer takes the linear ones."""
_MIB = parse_quantity("1 MiB", "B")


def render(job: ExportJob) -> str:
    """Return the accelerate YAML config, with the launch command in a leading comment."""
    check_layout(job)
    config = dict(_launcher_settings(job))
    arguments = [one_line(argument) for argument in _trainer_arguments(job)]
    launcher = "accelerate launch --config_file THIS_FILE"
    if job.num_nodes > 1:
        launcher += ' --machine_rank "$NODE_RANK" --main_process_ip "$MASTER_ADDR"'
    command = job.add_environment(launcher)

    # The config holds only the distributed setup. The batch, optimizer and model are arguments of
    # the training script, so they appear in the commented command, one per line.
    comments = [*job.comments(), *describe_script(job, trainer_arguments.SCRIPT_NOTE)]
    lines = [f"# {comment}" for comment in comments]
    lines.append("#")
    lines.append(" \\\n#     ".join([f"#   {command} train.py", *arguments]))
    return "\n".join([*lines, *_yaml_lines(config), ""])


def check_layout(job: ExportJob) -> None:
    """Record an error for each part of the layout that accelerate cannot configure."""
    if trainer := job.library.trainer_library:  # plain PyTorch allows more
        job.issues.extend(LIBRARIES[trainer].support.check(job.plan.source, job.target))
    if job.plan.parallelism.pipeline > 1 and job.plan.parallelism.schedule == "naive":
        job.reject("parallelism.pipeline", "only a script's own device_map spreads the layers")
    if job.plan.training.optimizer in {"adam-fp32", "lion"} and _updates_dtensors(job.plan):
        job.reject("training.optimizer", "bitsandbytes cannot update DTensors")
    if job.plan.training.optimizer_in_backward and not job.plan.optimizer.projection:
        job.reject("training.optimizer_in_backward", "only GaLore and APOLLO update layer by layer")
    if job.plan.training.has_cpu_optimizer and not is_sharded(job):
        job.reject("training.offload", "it needs FSDP")
    has_cp = job.plan.parallelism.context > 1
    if has_cp and (name := trainer_arguments.attention_implementation(job)) != "sdpa":
        job.reject("parallelism.context", f"PyTorch shards only SDPA, but the attention is {name}")


def bucket_megabytes(job: ExportJob) -> int:
    """Return DDP's `bucket_cap_mb`, which counts MiB."""
    return max(1, round(job.plan.synchronization.bucket / _MIB))


def _yaml_lines(config: Mapping[str, Any], indent: str = "") -> Iterator[str]:
    for name, value in config.items():
        if isinstance(value, Mapping):
            yield f"{indent}{name}:"
            yield from _yaml_lines(value, f"{indent}  ")
        else:
            yield f"{indent}{name}: {json.dumps(value)}"  # JSON scalars are valid YAML


def needs_torchao_adam(plan: ResolvedPlan) -> bool:
    """Return whether a plan's 8-bit Adam updates DTensors, on which that of bitsandbytes fails."""
    return plan.training.optimizer == "adam-8bit" and _updates_dtensors(plan)


def _updates_dtensors(plan: ResolvedPlan) -> bool:
    is_split = plan.parallelism.zero > 0 or plan.parallelism.tensor > 1
    return plan.has_dtensor_parameters and is_split


def is_sharded(job: ExportJob) -> bool:
    """Return whether the job runs under FSDP."""
    # On one GPU, FSDP still offloads parameters and casts them to the compute dtype.
    is_single_rank = job.plan.world_size == 1 and job.target == "accelerate"
    parallelism = job.plan.parallelism
    return parallelism.zero > 0 and (parallelism.num_replicas > 1 or is_single_rank)


def _launcher_settings(job: ExportJob) -> Iterator[tuple[str, Any]]:
    plan = job.plan
    precision = job.plan.training.precision
    job.require("training.precision", "bf16", "fp16", "fp32", "tf32")
    if is_sharded(job):
        distributed_type = "FSDP"
    elif plan.world_size > 1:
        # MULTI_GPU selects torchrun, also for CPUs: MULTI_CPU needs MPI to start processes.
        distributed_type = "MULTI_GPU"
    else:
        distributed_type = "NO"
    yield "compute_environment", "LOCAL_MACHINE"
    yield ACCELERATE_OPTIONS["backend"], distributed_type
    yield "mixed_precision", precision if precision in {"bf16", "fp16"} else "no"
    yield "num_machines", job.num_nodes
    yield "num_processes", plan.world_size
    if job.num_nodes > 1:
        yield "main_process_port", 29500

    if is_sharded(job):
        # `mixed_precision` also sets FSDP's reduce dtype, which has no key of its own.
        if plan.training.gradient_precision == "fp32" and precision in {"bf16", "fp16"}:
            job.add_note(
                f"This config reduces gradients in {precision}: half the predicted bytes.",
                "The script of `--to transformers` reduces them in fp32.",
            )
        yield "fsdp_config", fsdp_settings(job)
    if mesh := mesh_settings(job):
        yield "parallelism_config", mesh
        if plan.parallelism.tensor > 1:
            job.add_note("Load the model for tensor parallelism, on the device mesh of accelerate.")
        if plan.parallelism.tensor > 1 and is_sharded(job):
            reason = "with FSDP, accelerate 1.16 imports a class that Transformers 5.27 lacks"
            job.reject("parallelism.tensor", f"{reason}: use --to transformers")


def fsdp_settings(job: ExportJob) -> dict[str, Any]:
    """Return the contents of `fsdp_config`."""
    parallelism = job.plan.parallelism
    if job.plan.model.lora_rank:  # the Trainer wraps the layers of such a model in any case
        job.require("parallelism.gather", "layer")
    else:
        job.require("parallelism.gather", "layer", "model")
    policy = "NO_WRAP" if parallelism.gather == "model" else "TRANSFORMER_BASED_WRAP"

    strategy = _select_fsdp1_strategy(job)
    settings: dict[str, Any] = {
        ACCELERATE_OPTIONS["parallelism.fsdp_version"]: 1 if strategy else 2
    }
    if strategy:
        settings[ACCELERATE_OPTIONS["parallelism.zero"]] = strategy
    return settings | {
        # This key takes the strategy's name under FSDP1, and a boolean under FSDP2.
        ACCELERATE_OPTIONS["parallelism.reshard"]: strategy or parallelism.reshard,
        "fsdp_auto_wrap_policy": policy,
        "fsdp_state_dict_type": "SHARDED_STATE_DICT",
        ACCELERATE_OPTIONS["parallelism.recompute"]: parallelism.recompute == "full",
        # FSDP offloads parameters, gradients and the optimizer step together.
        ACCELERATE_OPTIONS["training.offload_parameters"]: job.plan.training.has_cpu_optimizer,
    }


def _select_fsdp1_strategy(job: ExportJob) -> str | None:
    """Return the name of FSDP1's `ShardingStrategy`, or None if the job runs under FSDP2."""
    parallelism = job.plan.parallelism
    if parallelism.zero == 2:
        return "SHARD_GRAD_OP"
    if _is_fsdp1_hybrid(job):
        return "HYBRID_SHARD" if parallelism.reshard else "HYBRID_SHARD_ZERO2"
    if parallelism.fsdp_version != 1:
        return None
    if mesh_settings(job):
        job.reject("parallelism.fsdp_version", "a device mesh needs FSDP2")
    return "FULL_SHARD" if parallelism.reshard else "SHARD_GRAD_OP"


def _is_fsdp1_hybrid(job: ExportJob) -> bool:
    """Return whether FSDP1 shards within each node, which needs no device mesh."""
    parallelism = job.plan.parallelism
    gpus_per_node = job.plan.cluster.gpus_per_node
    return (
        parallelism.fsdp_version == 1
        and parallelism.tensor * parallelism.context == 1
        and 1 < parallelism.shard == gpus_per_node < parallelism.data
    )


def mesh_settings(job: ExportJob) -> dict[str, Any]:
    """Return the contents of `parallelism_config`; empty for pure DDP or FSDP."""
    parallelism = job.plan.parallelism
    # accelerate's shard size does not count the context-parallel ranks.
    dp_shard_size = max(1, parallelism.shard // parallelism.context) if is_sharded(job) else 1
    is_pure_dp = parallelism.tensor * parallelism.context == 1
    is_flat = is_pure_dp and dp_shard_size in {1, parallelism.data}
    if is_flat or _is_fsdp1_hybrid(job):
        return {}
    # The sizes multiply to the world size, so the DP size here counts only the shard groups.
    mesh: dict[str, Any] = {
        "parallelism.data": parallelism.data // dp_shard_size,
        "parallelism.shard": dp_shard_size,
        "parallelism.tensor": parallelism.tensor,
        "parallelism.context": parallelism.context,
    }
    if parallelism.context > 1:
        key = "parallelism.context_method"
        mesh[key] = job.library_value(key, TORCH_CP_METHODS)
    return {ACCELERATE_OPTIONS[key]: value for key, value in mesh.items()}


def _trainer_arguments(job: ExportJob) -> Iterator[str]:
    plan = job.plan
    parallelism = job.plan.parallelism
    training = job.plan.training
    yield from trainer_arguments.common_arguments(job)
    optimizer = job.library_value("training.optimizer", _OPTIMIZERS)
    if needs_torchao_adam(job.plan):
        optimizer = "adamw_torch_8bit"
    if training.foreach:  # on GPUs, torch's AdamW uses the foreach kernels unless it is fused
        optimizer = optimizer.removesuffix("_fused")
    if training.optimizer_in_backward:
        optimizer += "_layerwise"
    yield format_trainer_option("training.optimizer", optimizer)
    if job.plan.optimizer.projection:
        if is_sharded(job):
            job.reject("training.optimizer", "it needs whole gradients, which FSDP shards")
        yield format_option("optim_target_modules", _BLOCK_MODULES)
        yield format_option("optim_args", f"rank={training.projection_rank}")
    if training.optimizer == "momentum":
        yield format_option("optim_args", "momentum=0.9")
    # Under FSDP, accelerate checkpoints the layers instead.
    is_checkpointed = parallelism.recompute == "full" and not is_sharded(job)
    yield format_trainer_option("parallelism.recompute", json.dumps(is_checkpointed))
    if is_sharded(job):
        # By default the Trainer accumulates under `no_sync`, where FSDP keeps unsharded gradients.
        if parallelism.reduce_each is not False and plan.num_microbatches > 1:
            yield format_trainer_option("parallelism.reduce_each", SYNC_EACH_BATCH)
    elif parallelism.data > 1:
        yield format_option("ddp_bucket_cap_mb", bucket_megabytes(job))
        # The search for unused parameters would traverse the autograd graph in every iteration.
        yield format_option("ddp_find_unused_parameters", "false")
    yield from trainer_arguments.model_arguments(job)
