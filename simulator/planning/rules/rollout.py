"""Validate `[rollout]` against the objective, the model, the batch and the cluster."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from math import gcd
from typing import Any

from rehearsal.models.attention_layers.kv_cache import block_shapes
from rehearsal.models.model import Model
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape
from rehearsal.parsing.toml_section import format_value
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.model_setup.model_builder import build_model
from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.post_training.objectives import is_reinforcement_learning
from rehearsal.simulator.planning.post_training.response_lengths_file import read_response_lengths
from rehearsal.simulator.planning.post_training.rollout_layout import (
    find_trainer_size,
    list_generator_gpu_counts,
)
from rehearsal.simulator.planning.rules.model import check_model
from rehearsal.simulator.planning.rules.parallel_sizes import nearest_divisor, sorted_divisors
from rehearsal.simulator.planning.sections.batch import BatchSection
from rehearsal.simulator.planning.sections.cluster import ClusterSection
from rehearsal.simulator.planning.sections.rollout import RolloutSection

MAX_GENERATED_SAMPLES = 524_288  # per step; the length of each is drawn


def check_rollout(sections: Mapping[str, Any]) -> Iterator[PlanIssue]:
    """Check `[rollout]`, if there is one, against those of the other sections that are valid."""
    rollout: RolloutSection | None = sections.get("rollout")
    yield from _check_token_budget(rollout, sections.get("batch"))
    if rollout is None:
        return
    training = sections.get("training")
    cluster = sections.get("cluster")
    if training and not is_reinforcement_learning(training):
        problem = f"{format_value(training.objective)} generates nothing, but there is a [rollout]"
        hint = 'use "grpo" or "ppo", or remove [rollout]'
        yield PlanIssue("training.objective", problem, hint, related_keys=("rollout",))
    yield from _check_lengths(rollout)
    yield from _check_samples(rollout, sections.get("batch"))
    yield from _check_scheme(rollout, cluster)
    yield from _check_unsupported(sections)
    section = sections.get("model")
    if section and not any(check_model(section)):
        yield from _check_model(rollout, build_model(section), cluster)


def count_generator_gpus(rollout: RolloutSection, cluster: ClusterSection) -> int:
    """Return the number of GPUs that generate."""
    return rollout.gpus or cluster.num_devices


def list_generator_tp_sizes(shape: TransformerShape, num_gpus: int, ep_size: int = 1) -> list[int]:
    """Return the TP sizes that divide the GPUs, EP groups and heads. KV heads may be replicated."""
    if num_gpus % ep_size:
        return []
    group_size = ep_size if ep_size > 1 else num_gpus
    blocks = [block for block, _ in block_shapes(shape)]
    return [
        size
        for size in sorted_divisors(gcd(group_size, *(block.heads for block in blocks)))
        if all(block.kv_heads % size == 0 or size % block.kv_heads == 0 for block in blocks)
    ]


def _check_token_budget(
    rollout: RolloutSection | None, batch: BatchSection | None
) -> Iterator[PlanIssue]:
    if batch is None or batch.max_tokens is None:
        return
    key = "batch.max_tokens"
    if rollout is None:
        hint = 'use padding = "packed", with the budget as model.sequence_length'
        yield PlanIssue(key, "requires [rollout]", hint)
    elif "micro" in batch.model_fields_set and batch.micro > 1:
        problem = f"cannot be combined with micro = {batch.micro}, which also sizes a micro-batch"
        yield PlanIssue(key, problem, "remove one of them", related_keys=("batch.micro",))
    elif batch.padding in {"longest", "max-length"}:
        problem = f"packs the samples, but padding is {format_value(batch.padding)}"
        yield PlanIssue(key, problem, "remove one of them", related_keys=("batch.padding",))


def _check_lengths(rollout: RolloutSection) -> Iterator[PlanIssue]:
    mean = rollout.response_length
    longest = rollout.max_response_length
    file_key = "rollout.lengths_file"
    if rollout.lengths_file is not None:
        for name in ("response_length", "length_spread"):
            if getattr(rollout, name) is not None:
                problem = "cannot be combined with lengths_file, which also sets the lengths"
                yield PlanIssue(
                    f"rollout.{name}", problem, "remove one of them", related_keys=(file_key,)
                )
        try:
            read_response_lengths(rollout.lengths_file)
        except ValueError as error:
            hint = "list one response length in tokens on each line, without thousands separators"
            yield PlanIssue(file_key, f"{rollout.lengths_file}: {error}", hint)
    elif mean is None:
        hint = "add response_length, the mean in tokens, or lengths_file"
        yield PlanIssue("rollout", "the length of the responses is not set", hint)
    elif mean > longest:
        yield PlanIssue(
            "rollout.response_length",
            f"{mean:g} exceeds the maximum of {longest} tokens",
            "lower it, or raise max_response_length",
            related_keys=("rollout.max_response_length",),
        )


def _check_samples(rollout: RolloutSection, batch: Any) -> Iterator[PlanIssue]:
    related_keys = ("rollout.prompts", "rollout.samples_per_prompt")
    num_generated = rollout.num_generated_prompts * rollout.samples_per_prompt
    if num_generated > MAX_GENERATED_SAMPLES:
        problem = f"a step would generate {num_generated:,} responses"
        hint = f"the limit is {MAX_GENERATED_SAMPLES:,}, so lower prompts or samples_per_prompt"
        yield PlanIssue("rollout.prompts", problem, hint, related_keys=related_keys)
    elif batch and rollout.num_samples % batch.global_:
        problem = (
            f"{batch.global_} samples per update do not divide the {rollout.prompts} x"
            f" {rollout.samples_per_prompt} = {rollout.num_samples} samples of an RL step"
        )
        nearest = nearest_divisor(rollout.num_samples, batch.global_)
        yield PlanIssue("batch.global", problem, f"try {nearest}", related_keys=related_keys)


def _check_scheme(rollout: RolloutSection, cluster: ClusterSection | None) -> Iterator[PlanIssue]:
    if rollout.max_staleness and not rollout.gpus and not rollout.in_flight_updates:
        problem = "colocated generation cannot run ahead of training"
        hint = "set rollout.gpus aside for generation, set in_flight_updates = true, or use 0"
        yield PlanIssue("rollout.max_staleness", problem, hint, related_keys=("rollout.gpus",))
    if cluster is None or find_trainer_size(cluster, rollout):
        return
    if rollout.gpus >= cluster.num_devices:
        problem = f"{rollout.gpus} leaves none of the {cluster.num_devices} GPUs for training"
        hint = "use fewer, or remove it to colocate generation and training"
    elif count_sites(cluster) > 1:
        problem = f"{rollout.gpus} GPUs are not whole sites"
        hint = f"the last sites have {' or '.join(map(str, list_generator_gpu_counts(cluster)))}"
    else:
        problem = f"{rollout.gpus} GPUs are neither whole nodes nor equally many on each node"
        hint = f"use a multiple of {cluster.gpus_per_node} or of {cluster.nodes}"
    related_keys = ("cluster.nodes", "cluster.gpus_per_node")
    yield PlanIssue("rollout.gpus", problem, hint, related_keys=related_keys)


def _check_unsupported(sections: Mapping[str, Any]) -> Iterator[PlanIssue]:
    """Reject what needs a trainer with independent workers or with measured times."""
    sync = sections.get("synchronization")
    cluster = sections.get("cluster")
    if sync and sync.scheme != "all-reduce":
        problem = f"{format_value(sync.scheme)} is not supported with [rollout]"
        hint = 'use "all-reduce"; rollout.max_staleness makes RL asynchronous'
        yield PlanIssue("synchronization.scheme", problem, hint, related_keys=("rollout",))
    keys = [name for name in ("stage_times", "device_step") if sections.get(name)]
    if cluster:
        names = ("stragglers", "jitter", "pauses")
        keys += [f"cluster.{name}" for name in names if getattr(cluster, name)]
        if cluster.has_unequal_nodes and not cluster.stragglers:
            keys.append("cluster.groups")
    if (batch := sections.get("batch")) and batch.balance == "time":
        keys.append("batch.balance")
    for key in keys:
        problem = "is not supported with [rollout]"
        yield PlanIssue(key, problem, "remove it", related_keys=("rollout",))


def _check_model(
    rollout: RolloutSection, model: Model, cluster: ClusterSection | None
) -> Iterator[PlanIssue]:
    shape = model.shape
    if shape is None or model.is_captured or shape.has_encoder or not shape.traits.is_causal:
        problem = f"cannot model generation with {model.name}"
        hint = "use a decoder-only transformer, by name, family or config.json"
        yield PlanIssue("rollout", problem, hint, related_keys=("model",))
        return
    if model.tokens_per_sample < rollout.max_sample_length:
        yield PlanIssue(
            "model.sequence_length",
            f"{model.tokens_per_sample} is shorter than a prompt with the longest response",
            f"use at least {rollout.max_sample_length}, or remove it",
            related_keys=("rollout.prompt_length", "rollout.max_response_length"),
        )
    if model.vision and rollout.prompt_length < model.vision.tokens:
        yield PlanIssue(
            "rollout.prompt_length",
            f"{rollout.prompt_length:g} is below the {model.vision.tokens:,} tokens of its images",
            "include them, or lower model.images_per_sample, image_pixels or image_tiles",
            related_keys=("model.images_per_sample",),
        )
    if cluster is None:
        return
    num_gpus = count_generator_gpus(rollout, cluster)
    yield from _check_expert_size(rollout, shape, num_gpus)
    sizes = list_generator_tp_sizes(shape, num_gpus)
    if rollout.tensor and rollout.tensor not in sizes:
        problem = (
            f"{rollout.tensor} does not divide both the {num_gpus} generator GPUs and the"
            f" {shape.heads} attention heads ({shape.kv_heads} KV heads)"
        )
        hint = f"allowed: {', '.join(map(str, sizes))}"
        yield PlanIssue("rollout.tensor", problem, hint, related_keys=("rollout.gpus",))


def _check_expert_size(
    rollout: RolloutSection, shape: TransformerShape, num_gpus: int
) -> Iterator[PlanIssue]:
    if rollout.expert == 1:
        return
    if shape.experts is None:
        yield PlanIssue("rollout.expert", "the model has no experts", "remove it")
        return
    tp_size = rollout.tensor or 1
    num_experts = shape.experts.experts
    sizes = [n for n in sorted_divisors(gcd(num_gpus, num_experts)) if n == 1 or n % tp_size == 0]
    if rollout.expert not in sizes:
        problem = (
            f"{rollout.expert} is not a multiple of TP {tp_size} that divides both the {num_gpus}"
            f" generator GPUs and the {num_experts} experts"
        )
        hint = f"allowed: {', '.join(map(str, sizes))}"
        related_keys = ("rollout.tensor", "rollout.gpus")
        yield PlanIssue("rollout.expert", problem, hint, related_keys=related_keys)
