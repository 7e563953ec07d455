"""An accelerate YAML configuration, with the arguments of Hugging Face's Trainer."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from rehearsal.simulator.interop.exporting.job import Job
from rehearsal.simulator.interop.exporting.script import option
from rehearsal.simulator.interop.names import TORCH_CONTEXT
from rehearsal.simulator.planning.libraries.supported import HF_DDP, HF_FSDP
from rehearsal.topologies.units import parse_quantity

KEYS = (
    *("model.adapter_rank", "parallelism.reduce_each", "training.offload"),
    *("training.offload_parameters", "training.offload_activations"),
    *("synchronization.bucket", "parallelism.fsdp_version"),
)
"""Keys that this format expresses, in addition to the layout."""
_OPTIMIZERS = {
    "adam": ("adamw_torch_fused",),
    "adam-8bit": ("adamw_bnb_8bit",),
    "adafactor": ("adafactor",),
    "adagrad": ("adagrad",),
    "sgd": ("sgd",),
    "momentum": ("sgd",),
}
_MIB = parse_quantity("1 MiB", "B")


def write(job: Job) -> str:
    """The YAML text. Its leading comment holds the launch command."""
    if job.plan.training.library in {"ddp", "fsdp"}:
        # Plain PyTorch allows more than accelerate can configure.
        support = HF_DDP if job.plan.training.library == "ddp" else HF_FSDP
        job.faults.extend(support.faults(job.plan, job.target))
    config = dict(_launcher(job))
    arguments = list(_trainer_arguments(job))
    nodes = ' --machine_rank "$NODE_RANK" --main_process_ip "$MASTER_ADDR"'
    command = f"accelerate launch --config_file THIS_FILE{nodes * (job.nodes > 1)} train.py"
    lines = [f"# {comment}" for comment in job.comments()]
    lines += ["# train.py is your script, which parses TrainingArguments:", "#"]
    lines += [" \\\n#     ".join([f"#   {command}", *arguments])]
    return "\n".join([*lines, *_yaml(config), ""])


def _yaml(table: Mapping[str, Any], indent: str = "") -> Iterator[str]:
    for name, value in table.items():
        if isinstance(value, Mapping):
            yield f"{indent}{name}:"
            yield from _yaml(value, f"{indent}  ")
        else:
            yield f"{indent}{name}: {json.dumps(value)}"  # JSON scalars are valid YAML


def _is_sharded(job: Job) -> bool:
    return job.plan.parallelism.zero > 0 and job.plan.parallelism.replicas > 1


def _launcher(job: Job) -> Iterator[tuple[str, Any]]:
    plan, precision = job.plan, job.plan.training.precision
    job.require("training.precision", "bf16", "fp16", "fp32", "tf32")
    # MULTI_GPU selects torchrun, also for CPUs: MULTI_CPU needs MPI to start processes.
    kind = "FSDP" if _is_sharded(job) else "MULTI_GPU" if plan.world_size > 1 else "NO"
    yield "compute_environment", "LOCAL_MACHINE"
    yield "distributed_type", kind
    yield "mixed_precision", precision if precision in {"bf16", "fp16"} else "no"
    yield "num_machines", job.nodes
    yield "num_processes", plan.world_size
    if job.nodes > 1:
        yield "main_process_port", 29500
    if _is_sharded(job):
        yield "fsdp_config", {f"fsdp_{name}": value for name, value in _fsdp(job)}
    elif plan.training.has_cpu_optimizer:
        job.refuse("training.offload", "it needs FSDP")
    if plan.training.offload_activations:
        job.note("Offload activations in your code: activation_offloading in TRL.")
    if mesh := dict(_mesh(job)):
        prefixed = {f"parallelism_config_{name}": mesh[name] for name in mesh}
        yield "parallelism_config", prefixed


def _fsdp(job: Job) -> Iterator[tuple[str, Any]]:
    mesh = job.plan.parallelism
    if mesh.zero == 2:
        yield "version", 1
        yield "sharding_strategy", "SHARD_GRAD_OP"
        yield "reshard_after_forward", "SHARD_GRAD_OP"
    elif mesh.fsdp_version == 1:
        if any(_mesh(job)):
            job.refuse("parallelism.fsdp_version", "a device mesh needs FSDP2")
        strategy = "FULL_SHARD" if mesh.reshard else "SHARD_GRAD_OP"
        if _is_fsdp1_hybrid(job):
            strategy = "HYBRID_SHARD" if mesh.reshard else "HYBRID_SHARD_ZERO2"
        yield "version", 1
        yield "sharding_strategy", strategy
        yield "reshard_after_forward", strategy
    else:
        yield "version", 2
        yield "reshard_after_forward", mesh.reshard
    yield "auto_wrap_policy", "TRANSFORMER_BASED_WRAP"
    yield "state_dict_type", "SHARDED_STATE_DICT"
    yield "activation_checkpointing", mesh.recompute == "full"
    yield "offload_params", job.plan.training.has_cpu_optimizer


def _is_fsdp1_hybrid(job: Job) -> bool:
    """Whether FSDP1 shards within each node, which needs no device mesh."""
    mesh, per_node = job.plan.parallelism, job.plan.cluster.devices_per_node
    return (
        mesh.fsdp_version == 1
        and mesh.tensor * mesh.context == 1
        and 1 < mesh.shard == per_node < mesh.data
    )


def _mesh(job: Job) -> Iterator[tuple[str, Any]]:
    """Degrees of the device mesh; nothing for plain DDP or FSDP."""
    mesh = job.plan.parallelism
    # accelerate's shard size does not count the context-parallel ranks.
    shards = max(1, mesh.shard // mesh.context) if _is_sharded(job) else 1
    if mesh.tensor * mesh.context == 1 and shards in {1, mesh.data}:
        return
    if _is_fsdp1_hybrid(job):
        return
    yield "dp_replicate_size", mesh.data // shards
    yield "dp_shard_size", shards
    yield "tp_size", mesh.tensor
    yield "cp_size", mesh.context
    if mesh.context > 1:
        yield "cp_comm_strategy", job.named("parallelism.context_method", TORCH_CONTEXT)
    if mesh.tensor > 1:
        job.note("Load the model for tensor parallelism, on the device mesh of accelerate.")


def _trainer_arguments(job: Job) -> Iterator[str]:
    plan, mesh, training = job.plan, job.plan.parallelism, job.plan.training
    yield option("per_device_train_batch_size", plan.batch.micro)
    yield option("gradient_accumulation_steps", plan.num_microbatches)
    yield option("max_steps", job.steps)
    yield option("optim", job.named("training.optimizer", _OPTIMIZERS))
    if training.optimizer == "momentum":
        yield option("optim_args", "momentum=0.9")
    if training.precision != "fp32":
        yield option(training.precision, "true")
    if plan.build_cluster().device.is_processor:
        yield option("use_cpu", "true")
    if _is_sharded(job):
        if mesh.reduce_each is not False and plan.num_microbatches > 1:
            each = {"gradient_accumulation_kwargs": {"sync_each_batch": True}}
            yield option("accelerator_config", json.dumps(each))
        return
    if mesh.recompute == "full":
        yield option("gradient_checkpointing", "true")
    if mesh.data > 1:
        megabytes = max(1, round(plan.synchronization.bucket / _MIB))
        yield option("ddp_bucket_cap_mb", megabytes)
        yield option("ddp_find_unused_parameters", "false")
