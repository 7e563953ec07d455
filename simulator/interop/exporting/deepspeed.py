"""Export a DeepSpeed JSON config."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from rehearsal.simulator.interop.conventions import DEEPSPEED_COMMENT_KEY
from rehearsal.simulator.interop.exporting import trainer_arguments
from rehearsal.simulator.interop.exporting.export_job import ExportJob
from rehearsal.simulator.interop.exporting.launch_script import format_trainer_option
from rehearsal.simulator.interop.exporting.objective import describe_script
from rehearsal.simulator.planning.libraries.families.deepspeed import (
    DEEPSPEED_OPTIMIZERS,
    DEEPSPEED_OPTIONS,
    get_hpz_size,
)

SUPPORTED_KEYS = (
    "parallelism.recompute_stops",
    *("model.modules_to_save", "model.fake_quantization"),
    *("model.lora_rank", "training.offload", "training.offload_parameters"),
    *("synchronization.overlap", "synchronization.bucket", "training.attention_kernel"),
    *("training.offload_activations", "training.offload_fraction"),
)
"""Keys that this format expresses, in addition to the layout."""
_TRAINER_OPTIMIZERS = {
    "adam-fp32": "paged_adamw_32bit",
    "adam-8bit": "adamw_bnb_8bit",
    "adam-4bit": "adamw_torch_4bit",
    "adafactor": "adafactor",
}
"""Optimizers that DeepSpeed lacks, and that the Trainer passes to it."""
_Settings = Iterator[tuple[str, Any]]


def render(job: ExportJob) -> str:
    """Return the text of the DeepSpeed JSON config for the exported plan."""
    # A config cannot start a job, and JSON has no comments, so the commands go under an extra key.
    launcher = f"deepspeed --num_nodes {job.num_nodes} --num_gpus {job.gpus_per_node} train.py"
    launcher = job.add_environment(launcher)
    job.add_note(f"Launch with: {launcher} --deepspeed_config THIS_FILE. Set the learning rate.")
    if _uses_trainer(job):
        arguments = _list_trainer_arguments(job)
        script_note = " ".join(describe_script(job, trainer_arguments.SCRIPT_NOTE))
        job.add_note(
            f"Or with the Trainer, where {script_note}",
            " ".join([launcher, "--deepspeed THIS_FILE", *arguments]),
        )
    elif job.plan.training.attention_kernel:
        job.add_note(f"Use the {job.plan.training.attention_kernel} attention kernel in your code.")
    if job.plan.training.offload_activations and not _uses_trainer(job):
        job.reject("training.offload_activations", "it needs the Trainer, with only DP")
    config = build_config(job)  # adds notes, so it comes before the comments
    return json.dumps({DEEPSPEED_COMMENT_KEY: job.comments(), **config}, indent=2) + "\n"


def _list_trainer_arguments(job: ExportJob) -> list[str]:
    """Return the arguments with which Hugging Face's Trainer runs the job under this config."""
    arguments = list(trainer_arguments.common_arguments(job))
    is_checkpointed = job.plan.parallelism.recompute == "full"
    arguments.append(format_trainer_option("parallelism.recompute", json.dumps(is_checkpointed)))
    if optimizer := _TRAINER_OPTIMIZERS.get(job.plan.training.optimizer):
        arguments.append(format_trainer_option("training.optimizer", optimizer))
    arguments.extend(trainer_arguments.model_arguments(job))
    return arguments


def _uses_trainer(job: ExportJob) -> bool:
    """Return whether the config comes with arguments for Hugging Face's Trainer."""
    parallelism = job.plan.parallelism
    is_data_parallel = parallelism.data == job.plan.world_size and parallelism.expert == 1
    return job.target == "deepspeed" and job.model.shape is not None and is_data_parallel


def is_optimizer_passed(job: ExportJob) -> bool:
    """Return whether the Trainer or the exported script builds the optimizer for DeepSpeed."""
    has_builder = job.target == "transformers" or _uses_trainer(job)
    return has_builder and job.plan.training.optimizer in _TRAINER_OPTIMIZERS


def build_config(job: ExportJob) -> dict[str, Any]:
    """Return the contents of the DeepSpeed config."""
    config: dict[str, Any] = {}
    for generate_settings in (
        _batch_settings,
        _precision_settings,
        _optimizer_settings,
        _zero_settings,
        _parallelism_settings,
        _checkpointing_settings,
    ):
        # A dotted path, such as "bf16.enabled", names a value in nested JSON objects.
        for path, value in generate_settings(job):
            *section_path, name = path.split(".")
            section = config
            for section_name in section_path:
                section = section.setdefault(section_name, {})
            section[name] = value
    return config


def _batch_settings(job: ExportJob) -> _Settings:
    if job.plan.parallelism.tensor == 1:  # its check of this size counts AutoTP's ranks as replicas
        yield DEEPSPEED_OPTIONS["batch.global"], job.plan.batch.global_
    yield DEEPSPEED_OPTIONS["batch.micro"], job.plan.batch.micro
    yield DEEPSPEED_OPTIONS["accumulation_steps"], job.plan.num_microbatches


def _precision_settings(job: ExportJob) -> _Settings:
    precision = job.plan.training.precision
    gradient_dtype = job.plan.training.gradient_precision
    job.require("training.precision", "bf16", "fp16", "fp32")
    if precision in {"bf16", "fp16"}:
        job.require("training.gradient_precision", precision, "fp32")
        if gradient_dtype != precision and not job.plan.parallelism.zero:
            job.reject("training.gradient_precision", "it needs parallelism.zero >= 1")
        yield f"{precision}.enabled", True
        # DeepSpeed has one dtype for accumulating gradients, and another for reducing them.
        yield DEEPSPEED_OPTIONS["training.gradient_precision"], gradient_dtype
        yield "communication_data_type", gradient_dtype


def _optimizer_settings(job: ExportJob) -> _Settings:
    key = "training.optimizer"
    optimizer = job.plan.training.optimizer
    if is_optimizer_passed(job):
        if _uses_trainer(job):
            job.add_note(f"This file sets no optimizer: pass {optimizer} to deepspeed.initialize.")
        # ZeRO refuses an optimizer that is not on its tested list, and under offload any but
        # DeepSpeed's CPU Adam, unless these two settings allow it.
        yield "zero_allow_untested_optimizer", True
        if job.plan.training.has_cpu_optimizer:
            yield "zero_force_ds_cpu_optimizer", False
        return

    # Both kinds of SGD are torch's SGD, which is not on that list either.
    optimizer_names = {**DEEPSPEED_OPTIMIZERS, "sgd": DEEPSPEED_OPTIMIZERS["momentum"]}
    yield DEEPSPEED_OPTIONS[key], job.library_value(key, optimizer_names)
    yield "optimizer.params.lr", 0.0001
    if optimizer == "momentum":
        yield "optimizer.params.momentum", 0.9
    if optimizer == "muon" and job.plan.parallelism.zero == 3:
        yield "zero_optimization.reduce_scatter", False  # Muon needs whole gradients
        job.add_note("Muon under ZeRO-3 all-reduces the gradients: twice the predicted bytes.")
    if optimizer in {"sgd", "momentum"}:
        yield "zero_allow_untested_optimizer", True


def _zero_settings(job: ExportJob) -> _Settings:
    zero_stage = job.plan.parallelism.zero
    yield DEEPSPEED_OPTIONS["parallelism.zero"], zero_stage
    if zero_stage:
        yield DEEPSPEED_OPTIONS["synchronization.overlap"], job.plan.synchronization.overlap
    if zero_stage and job.plan.parallelism.pipeline == 1:
        yield DEEPSPEED_OPTIONS["synchronization.bucket"], job.bucket_elements
    if (hpz_size := get_hpz_size(job.plan.source)) > 1:
        yield DEEPSPEED_OPTIONS["parallelism.shard"], hpz_size

    # Parameters and optimizer state each have their own offload section.
    cpu_offload = {"device": "cpu", "pin_memory": True}
    if job.plan.training.offload_parameters:
        yield DEEPSPEED_OPTIONS["training.offload_parameters"], cpu_offload
    if job.plan.training.has_cpu_optimizer:
        if not zero_stage:
            job.reject("training.offload", "it needs parallelism.zero >= 1")
        yield DEEPSPEED_OPTIONS["training.offload"], dict(cpu_offload)
        if (fraction := job.plan.training.offload_fraction) < 1:
            if job.plan.training.optimizer != "adam":
                job.reject("training.offload_fraction", "it needs Adam")
            yield DEEPSPEED_OPTIONS["training.offload_fraction"], fraction
            job.add_note("DeepSpeed offloads whole sub-groups: lower sub_group_size to match.")


def _parallelism_settings(job: ExportJob) -> _Settings:
    parallelism = job.plan.parallelism
    for name in ("tensor", "pipeline", "context", "expert"):
        if getattr(parallelism, name) > 1:
            yield DEEPSPEED_OPTIONS[f"parallelism.{name}"], getattr(parallelism, name)
    if parallelism.context > 1:
        job.add_note("Register UlyssesSPAttentionHF and shard the batches in your code.")
    if parallelism.expert > 1:
        yield DEEPSPEED_OPTIONS["expert_parallelism"], True
    if parallelism.pipeline > 1:
        job.add_note(
            "DeepSpeed takes the pipeline from your code: build a PipelineModule with"
            f" PipeModelDataParallelTopology(num_pp={parallelism.pipeline},"
            f' num_mp={parallelism.tensor}, num_dp={parallelism.data}) and partition_method="type:"'
            " followed by the class name of your layers."
        )


def _checkpointing_settings(job: ExportJob) -> _Settings:
    parallelism = job.plan.parallelism
    is_full = parallelism.recompute == "full"
    if parallelism.pipeline > 1:
        # The pipeline engine checkpoints layers itself, at an interval where 0 means never.
        yield DEEPSPEED_OPTIONS["parallelism.recompute"], 1 if is_full else 0
    elif is_full:
        job.add_note(
            "Enable activation checkpointing of every layer in your model, for example"
            " with model.gradient_checkpointing_enable(). This file only configures it."
        )
    if is_full:
        yield (
            DEEPSPEED_OPTIONS["parallelism.distribute_saved_activations"],
            parallelism.distribute_saved_activations,
        )
