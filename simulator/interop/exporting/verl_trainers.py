"""Write the options of verl's FSDP and Megatron engines, which train the actor and the critic.

Source: verl 0.9.1, `trainer/config/engine/` and `workers/engine/`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from rehearsal.simulator.interop.exporting.export_job import ExportJob, differs_from_default
from rehearsal.simulator.interop.exporting.megatron import list_recompute_options
from rehearsal.simulator.interop.exporting.trainer_arguments import (
    DTYPES,
    attention_implementation,
    lora_targets,
)
from rehearsal.simulator.planning.libraries.families.megatron import (
    MEGATRON_CP_METHODS,
    MEGATRON_FP8_RECIPES,
    MEGATRON_MOMENT_OPTIONS,
    MEGATRON_OPTIONS,
)
from rehearsal.simulator.planning.libraries.tools.verl import (
    ACTOR,
    DDP,
    FSDP,
    MEGATRON,
    OPTIMIZER,
    REFERENCE,
    TRANSFORMER,
    VERL_OPTIONS,
)
from rehearsal.simulator.planning.model_setup.moe_implementation import has_experts
from rehearsal.simulator.planning.precision.low_precision import high_precision_dtype
from rehearsal.simulator.profiles.moe_software import DEEPEP_DISPATCHERS

Settings = Iterator[tuple[str, Any]]
"""Values by the key of an option in `VERL_OPTIONS`, or else by its own name."""

FSDP_KEYS = (
    *("parallelism.fsdp_version", "parallelism.reduce_each", "training.attention_kernel"),
    *("training.parameter_precision", "training.master_weights", "training.entropy_bonus"),
    *("training.offload_parameters", "training.offload_activations"),
)
MEGATRON_KEYS = (
    *("training.offload_fraction", "training.shared_expert_overlap"),
    *("training.moe_dispatcher", "training.permute_fusion", "training.router_fusion"),
    *("training.fused_accumulation", "training.precision_aware_optimizer"),
    *("parallelism.overlap_sends", "synchronization.overlap", "synchronization.bucket"),
)
"""The keys that only one of the two engines expresses, in addition to its layout."""


def list_fsdp_settings(job: ExportJob) -> Settings:
    """Yield the options of the FSDP engine, and record what it cannot run."""
    parallelism = job.plan.parallelism
    training = job.plan.training
    _reject_changed(job, MEGATRON_KEYS, "only verl's Megatron engine has it")
    job.require("training.optimizer", "adam")
    # The optimizer runs on the CPU only under FSDP2's offload policy, which also moves parameters.
    is_fsdp2 = parallelism.fsdp_version != 1
    if training.has_cpu_optimizer and not (training.offload_parameters and is_fsdp2):
        key = "training.offload" if is_fsdp2 else "parallelism.fsdp_version"
        job.reject(key, "verl's CPU optimizer needs FSDP2 and training.offload_parameters")
    yield "strategy", "fsdp2" if is_fsdp2 else "fsdp"
    yield from _list_fsdp_precisions(job)

    # The layout. The reference model has an FSDP config of its own, which needs the same group.
    if parallelism.shard < parallelism.num_replicas:
        yield "parallelism.shard", parallelism.shard
        yield f"{REFERENCE}fsdp_config.fsdp_size", parallelism.shard
    if parallelism.context > 1:
        # verl has this size both in the engine's table and in the actor's.
        yield f"{FSDP}ulysses_sequence_parallel_size", parallelism.context
        yield "parallelism.context", parallelism.context
    yield "parallelism.reshard", parallelism.reshard
    yield "parallelism.reduce_each=false", parallelism.reduce_each is False

    # Memory savings and kernels. A key such as "training.foreach=false" names the option that
    # gives the plan key that value when it is true; here it is the optimizer's `fused`.
    yield "parallelism.recompute", parallelism.recompute == "full"
    for key in ("training.offload_parameters", "training.offload_activations"):
        if job.get_value(key):
            yield key, True
    if not training.foreach:
        yield "training.foreach=false", True
    if training.attention_kernel:
        yield "training.attention_kernel", attention_implementation(job)
    if job.plan.model.kernels == "liger":
        yield "model.kernels=liger", True
    if rank := job.plan.model.lora_rank:
        targets = lora_targets(job)
        yield "model.lora_rank", rank
        # PEFT recognizes "all-linear" only as a string, not within a list.
        yield "model.lora_targets", targets[0] if targets == ["all-linear"] else targets


def _list_fsdp_precisions(job: ExportJob) -> Settings:
    training = job.plan.training
    job.require("training.precision", "bf16", "fp16")
    # FSDP keeps its shards in the dtype in which the model is loaded, so master weights need an
    # fp32 model. Under LoRA, that dtype applies to the frozen weights.
    if job.plan.model.lora_rank:
        is_fp32 = job.plan.frozen_dtype_bytes > job.plan.dtype_bytes
    else:
        is_fp32 = training.master_weights or training.parameter_precision == "fp32"
    yield "training.parameter_precision", "fp32" if is_fp32 else training.precision
    # By default, the engine computes in bf16 and reduces gradients in fp32.
    if training.precision == "fp16":
        yield "training.precision", DTYPES["fp16"]
        yield f"{FSDP}mixed_precision.param_dtype", "fp16"
    if training.gradient_precision != "fp32":
        yield "training.gradient_precision", training.gradient_precision


def list_megatron_settings(job: ExportJob) -> Settings:
    """Yield the options of the Megatron engine, and record what it cannot run."""
    fsdp_keys: tuple[str, ...] = FSDP_KEYS
    if job.plan.training.attention_kernel == "flash-2":  # this engine's default needs no option
        fsdp_keys = tuple(key for key in FSDP_KEYS if key != "training.attention_kernel")
    _reject_changed(job, fsdp_keys, "only verl's FSDP engine has it")
    yield "model_engine", "megatron"
    yield from _list_megatron_layout(job)
    # Megatron-LM's checkpointing flags have the names of the config fields that verl overrides.
    for option, *values in map(str.split, list_recompute_options(job)):
        field = TRANSFORMER + option.removeprefix("--").replace("-", "_")
        yield field, values if field.endswith("_modules") else "".join(values)
    yield from _list_megatron_training(job)
    if has_experts(job.model):
        yield from _list_moe_software(job)
    if rank := job.plan.model.lora_rank:
        if lora_targets(job) != ["all-linear"]:
            job.reject("model.lora_targets", 'use "all"')
        yield VERL_OPTIONS.accepted("model.lora_rank")[1], rank


def _reject_changed(job: ExportJob, keys: tuple[str, ...], hint: str) -> None:
    for key in keys:
        if job.plan.source.is_written(key) and differs_from_default(job.plan.source, key):
            job.reject(key, hint)


def _get_field(key: str, table: str = TRANSFORMER) -> str:
    """Return verl's option for the Megatron-Core field that sets a plan key."""
    return table + MEGATRON_OPTIONS[key].replace("-", "_")


def _list_megatron_layout(job: ExportJob) -> Settings:
    parallelism = job.plan.parallelism
    for axis in ("tensor", "pipeline", "context", "expert", "sequence"):
        yield _get_field(f"parallelism.{axis}", MEGATRON), getattr(parallelism, axis)
    # The reference model has its own copy of this setting.
    yield f"{REFERENCE}megatron.sequence_parallel", parallelism.sequence
    if parallelism.has_unsharded_experts:
        yield _get_field("parallelism.expert_tensor", MEGATRON), 1
    if parallelism.context > 1:
        key = "parallelism.context_method"
        yield _get_field(key), job.library_value(key, MEGATRON_CP_METHODS)
    if parallelism.virtual_stages > 1:
        yield f"{MEGATRON}virtual_pipeline_model_parallel_size", parallelism.virtual_stages
        yield f"{TRANSFORMER}overlap_p2p_comm", parallelism.overlap_sends is not False
    if len(set(job.layers_per_stage)) > 1:
        # In Megatron's layout string, E is the embedding, t a layer, L the loss, and | a boundary.
        stages = "|".join(f"t*{count}" if count else "" for count in job.layers_per_stage)
        yield _get_field("parallelism.stages"), f"E{stages}L"
    yield _get_field("parallelism.zero=1", MEGATRON), parallelism.zero > 0
    for key in ("synchronization.overlap", "parallelism.overlap_gather"):
        if job.get_value(key):
            yield _get_field(key, DDP), True
    if job.plan.synchronization.overlap:
        yield f"{DDP}bucket_size", job.bucket_elements


def _list_megatron_training(job: ExportJob) -> Settings:
    training = job.plan.training
    job.require("training.precision", "bf16", "fp16", *MEGATRON_FP8_RECIPES)
    job.require("training.optimizer", "adam", "adam-bf16")
    yield f"{MEGATRON}dtype", DTYPES.get(high_precision_dtype(training.precision))
    if recipes := MEGATRON_FP8_RECIPES.get(training.precision):
        # Block scales keep gradients within the range of E4M3.
        yield f"{TRANSFORMER}fp8", "hybrid" if training.precision == "fp8" else "e4m3"
        yield _get_field("fp8_recipe"), recipes[0]
    if training.gradient_precision != "fp32":
        yield f"{DDP}grad_reduce_in_fp32", False
    if not training.fused_accumulation:
        yield f"{TRANSFORMER}gradient_accumulation_fusion", False

    # CPU offload and bf16 moments are both features of the precision-aware optimizer, which needs
    # the distributed optimizer. The moments' dtypes are set in verl's own optimizer table.
    is_precision_aware = training.precision_aware_optimizer or training.optimizer == "adam-bf16"
    if training.offload or is_precision_aware:
        job.require("parallelism.zero", 1)
    if training.offload:
        yield _get_field("training.offload", OPTIMIZER), True
        yield _get_field("training.offload_fraction", OPTIMIZER), training.offload_fraction
    if training.offload or (is_precision_aware and training.optimizer == "adam"):
        yield _get_field("training.precision_aware_optimizer", OPTIMIZER), True
    if training.optimizer == "adam-bf16":
        table = f"{ACTOR}optim."
        yield _get_field("training.precision_aware_optimizer", table), True
        yield from ((table + name.replace("-", "_"), "bf16") for name in MEGATRON_MOMENT_OPTIONS)


def _list_moe_software(job: ExportJob) -> Settings:
    training = job.plan.training
    dispatcher = job.plan.moe_dispatcher
    if dispatcher == "allgather":
        job.reject("training.moe_dispatcher", "it needs sequences of equal length")
    elif dispatcher in DEEPEP_DISPATCHERS and job.plan.parallelism.expert > 1:
        yield _get_field("training.moe_dispatcher"), "flex"
        yield _get_field("parallelism.expert_neighbours"), dispatcher
        yield f"{TRANSFORMER}moe_router_dtype", "fp32"  # DeepEP sends fp32 probabilities
    yield _get_field("training.grouped_gemm"), training.grouped_gemm != "loop"
    yield _get_field("training.permute_fusion"), training.permute_fusion is not False
    if training.router_fusion:
        yield _get_field("training.router_fusion"), True
    if training.shared_expert_overlap:
        yield _get_field("training.shared_expert_overlap"), True
