"""A DeepSpeed JSON configuration."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from rehearsal.simulator.interop.exporting.job import Job
from rehearsal.simulator.interop.names import DEEPSPEED, DEEPSPEED_COMMENT, DEEPSPEED_OPTIMIZERS

KEYS = (
    *("model.adapter_rank", "training.offload", "training.offload_parameters"),
    *("synchronization.overlap", "synchronization.bucket"),
)
"""Keys that this format expresses, in addition to the layout."""
_Settings = Iterator[tuple[str, Any]]


def write(job: Job) -> str:
    """The JSON text."""
    job.note(
        f"Launch with: deepspeed --num_nodes {job.nodes} --num_gpus {job.per_node}"
        " train.py --deepspeed_config THIS_FILE. Set the learning rate."
    )
    config: dict[str, Any] = {}
    for part in (_batch, _precision, _optimizer, _zero, _degrees, _recomputation):
        for path, value in part(job):
            *tables, name = path.split(".")
            table = config
            for each in tables:
                table = table.setdefault(each, {})
            table[name] = value
    return json.dumps({DEEPSPEED_COMMENT: job.comments(), **config}, indent=2) + "\n"


def _batch(job: Job) -> _Settings:
    for key in ("batch.global", "batch.micro"):
        yield DEEPSPEED[key], job.value(key)
    yield "gradient_accumulation_steps", job.plan.num_microbatches


def _precision(job: Job) -> _Settings:
    precision, gradients = (job.plan.training.precision, job.plan.training.gradient_precision)
    job.require("training.precision", "bf16", "fp16", "fp32")
    if precision in {"bf16", "fp16"}:
        job.require("training.gradient_precision", precision, "fp32")
        yield f"{precision}.enabled", True
        yield DEEPSPEED["training.gradient_precision"], gradients
        yield "communication_data_type", gradients


def _optimizer(job: Job) -> _Settings:
    key, optimizer = "training.optimizer", job.plan.training.optimizer
    names = {**DEEPSPEED_OPTIMIZERS, "sgd": DEEPSPEED_OPTIMIZERS["momentum"]}
    yield DEEPSPEED[key], job.named(key, names)
    yield "optimizer.params.lr", 0.0001
    if optimizer == "momentum":
        yield "optimizer.params.momentum", 0.9
    if optimizer in {"sgd", "momentum"}:
        yield "zero_allow_untested_optimizer", True


def _zero(job: Job) -> _Settings:
    zero = job.plan.parallelism.zero
    yield DEEPSPEED["parallelism.zero"], zero
    if zero:
        yield DEEPSPEED["synchronization.overlap"], job.plan.synchronization.overlap
    if zero and job.plan.parallelism.pipeline == 1:
        yield DEEPSPEED["synchronization.bucket"], job.bucket_elements
    on_host = {"device": "cpu", "pin_memory": True}
    if job.plan.training.offload_parameters:
        yield "zero_optimization.offload_param", on_host
    if job.plan.training.has_cpu_optimizer:
        if not zero:
            job.refuse("training.offload", "it needs parallelism.zero >= 1")
        yield DEEPSPEED["training.offload"], dict(on_host)


def _degrees(job: Job) -> _Settings:
    mesh = job.plan.parallelism
    for name in ("tensor", "pipeline", "context", "expert"):
        if getattr(mesh, name) > 1:
            yield DEEPSPEED[f"parallelism.{name}"], getattr(mesh, name)
    if mesh.context > 1:
        job.note("Register UlyssesSPAttentionHF and shard the batches in your code.")
    if mesh.expert > 1:
        yield "expert_parallel.enabled", True
    if mesh.pipeline > 1:
        job.note(
            "DeepSpeed takes the pipeline from your code: build a PipelineModule with"
            f" PipeModelDataParallelTopology(num_pp={mesh.pipeline},"
            f' num_mp={mesh.tensor}, num_dp={mesh.data}) and partition_method="type:"'
            " followed by the class name of your layers."
        )


def _recomputation(job: Job) -> _Settings:
    mesh = job.plan.parallelism
    is_full = mesh.recompute == "full"
    if mesh.pipeline > 1:
        yield DEEPSPEED["parallelism.recompute"], int(is_full)
    elif is_full:
        job.note(
            "Enable activation checkpointing of every layer in your model, for example"
            " with model.gradient_checkpointing_enable(). This file only configures it."
        )
    if is_full:
        yield DEEPSPEED["parallelism.recompute_divided"], mesh.recompute_divided
