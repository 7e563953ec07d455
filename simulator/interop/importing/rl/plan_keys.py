"""Set the plan keys that the RL libraries share: lengths, GPUs, token budget and trainer."""

from __future__ import annotations

from collections.abc import Mapping
from math import gcd, prod
from typing import Any

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.interop.importing.cluster_inference import (
    DEFAULT_GPUS_PER_NODE,
    ClusterSize,
    add_default_network,
    guess_device,
)
from rehearsal.simulator.interop.importing.finetuning.model import read_model
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.stage_partition import partition_blocks, set_end_stages
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.value_parsing import parse_float
from rehearsal.simulator.planning.libraries.families.megatron import MEGATRON_OPTIONS
from rehearsal.simulator.planning.libraries.tool_record import FinetuningDefaults
from rehearsal.simulator.planning.model_builder import build_model
from rehearsal.simulator.planning.rules.model import check_model
from rehearsal.simulator.planning.tables.model import ModelSection

REASON_EPOCHS = "the plan trains on each sample once, so it underestimates the update phase"
REASON_GENERATOR_LAYOUT = "generators are modelled with TP alone"
REASON_NO_OLD_POLICY = "the job skips the old policy's log-probabilities, but the plan counts them"
PRECISIONS = {"bfloat16": "bf16", "float16": "fp16", "float32": "fp32"}
_DEFAULT_PROMPT_LENGTH = 128  # tokens, as in the common data sets of math problems
_MAX_TO_MEAN_RATIO = 4


def guess_prompt_length(max_length: int | None, builder: PlanBuilder) -> int:
    """Guess the mean prompt length unless it is set, and return it."""
    if max_length:
        remark = f"a quarter of the limit of {max_length}; the mean depends on the data"
        builder.guess("rollout.prompt_length", max(max_length // _MAX_TO_MEAN_RATIO, 1), remark)
    builder.guess("rollout.prompt_length", _DEFAULT_PROMPT_LENGTH, "the job does not state it")
    return round(parse_float(builder.values["rollout.prompt_length"]) or 1)


def guess_response_length(builder: PlanBuilder) -> None:
    """Guess the mean response length from its limit, unless lengths are set."""
    if "rollout.lengths_file" not in builder.values:
        limit = builder.get_int("rollout.max_response_length")
        remark = (
            f"a quarter of the limit of {limit}; only a run shows the mean, which sets the time"
        )
        builder.guess("rollout.response_length", max(limit // _MAX_TO_MEAN_RATIO, 1), remark)


def set_token_budget(num_tokens: int, builder: PlanBuilder) -> None:
    """Set packed micro-batches of `num_tokens`, or of the longest sample's length if larger."""
    builder.set("batch.micro", 1)
    builder.set("batch.padding", "packed")
    longest = guess_prompt_length(None, builder) + builder.get_int("rollout.max_response_length")
    if num_tokens > longest:
        builder.set("model.sequence_length", num_tokens, "the token budget of a micro-batch")


def set_cluster(size: ClusterSize, builder: PlanBuilder, note: str = "") -> None:
    """Set the plan's GPUs and network. The size includes the GPUs that only generate."""
    guess_device(builder)
    builder.set("cluster.nodes", size.num_nodes or None, note)
    builder.set("cluster.devices_per_node", size.gpus_per_node or None, note)
    builder.guess("cluster.nodes", 1, "the job sets no node count")
    builder.guess("cluster.devices_per_node", DEFAULT_GPUS_PER_NODE, "the job sets no GPU count")
    add_default_network(builder)


def add_generator_gpus(
    trainer: ClusterSize, generators: ClusterSize, builder: PlanBuilder
) -> ClusterSize:
    """Return the cluster size for trainer and generators. They share nodes if 8 GPUs suffice."""
    num_gpus = prod(generators)
    combined_per_node = trainer.gpus_per_node + num_gpus // trainer.num_nodes
    if trainer.num_nodes == generators.num_nodes and combined_per_node <= DEFAULT_GPUS_PER_NODE:
        return ClusterSize(trainer.num_nodes, combined_per_node)
    if num_gpus % trainer.gpus_per_node:
        reason = "all nodes of a plan have the same size, so the plan's differ from the job's"
        builder.warn(
            f"{num_gpus} generator GPUs with trainer nodes of {trainer.gpus_per_node}", reason
        )
        if num_gpus % trainer.num_nodes == 0:
            return ClusterSize(trainer.num_nodes, combined_per_node)
    gpus_per_node = gcd(num_gpus, trainer.gpus_per_node)
    return ClusterSize((prod(trainer) + num_gpus) // gpus_per_node, gpus_per_node)


def read_policy(options: Mapping[str, Any], files: JobFiles, builder: PlanBuilder) -> None:
    """Fill in `[model]` from options with Hugging Face Trainer's names."""
    builder.may_resize = False
    settings = TrackedSettings({**options, "use_lora": bool(options.get("lora_rank"))})
    read_model(settings, FinetuningDefaults(), files, builder)


def set_fsdp_trainer(version: int, builder: PlanBuilder, *, has_fp32_weights: bool) -> None:
    """Set the keys of a trainer that runs a Hugging Face model under FSDP's mixed precision."""
    builder.set("training.library", "hf-fsdp")
    builder.set("parallelism.zero", 3)
    builder.set("parallelism.fsdp_version", version)
    builder.set("training.gradient_precision", "fp32")
    builder.set("training.foreach", True)
    if has_fp32_weights:
        builder.set("training.parameter_precision", "fp32")


def read_megatron_layout(settings: TrackedSettings, prefix: str, builder: PlanBuilder) -> None:
    """Read the parallel sizes that have Megatron-Core's names after `prefix`."""

    def field(axis: str) -> str:
        return prefix + MEGATRON_OPTIONS[f"parallelism.{axis}"].replace("-", "_")

    for axis in ("tensor", "pipeline", "context", "expert"):
        builder.set_parallel_size(axis, settings.get_int(field(axis)))
    expert_tp_size = settings.get_int(field("expert_tensor"))
    if builder.get_int("parallelism.expert") > 1:
        builder.set("parallelism.expert_tensor", expert_tp_size)
    has_sequence_parallelism = settings.get_bool(field("sequence")) is not False
    if builder.get_int("parallelism.tensor") > 1:
        builder.set("parallelism.sequence", has_sequence_parallelism)
    num_chunks = settings.get_int(f"{prefix}virtual_pipeline_model_parallel_size") or 1
    if num_chunks > 1 and builder.get_int("parallelism.pipeline") > 1:
        builder.set("parallelism.schedule", "interleaved")
        builder.set("parallelism.virtual_stages", num_chunks)


def read_end_stages(settings: TrackedSettings, prefix: str, builder: PlanBuilder) -> None:
    """Read the layers of a pipeline's first and last rank, if they differ from the others'."""
    name = f"{prefix}num_layers_in_{{}}_pipeline_stage"
    first, last = (settings.get_int(name.format(end)) or 0 for end in ("first", "last"))
    names = (f"account_for_{part}_in_pipeline_split" for part in ("embedding", "loss"))
    counts_embedding_and_loss = [bool(settings.get_bool(prefix + name)) for name in names]
    if builder.get_int("parallelism.pipeline") == 1 or not (
        first or last or any(counts_embedding_and_loss)
    ):
        return
    try:
        section = ModelSection(**builder.to_mapping().get("model", {}))
        shape = None if any(check_model(section)) else build_model(section).shape
    except (ValueError, RehearsalError):  # validation explains it
        return
    if shape and (first or last):
        set_end_stages(builder, shape.layers, (first, last), name.format("first/last"))
    if shape:
        partition_blocks(builder, shape.layers, counts_embedding_and_loss)


def warn_if_above_one(
    settings: TrackedSettings, names: tuple[str, ...], reason: str, builder: PlanBuilder
) -> None:
    """Warn about each of these settings that exceeds 1."""
    for name in names:
        if (settings.get_int(name) or 1) > 1:
            builder.warn(settings.describe(name), reason)
