"""Validate context and expert parallelism."""

from __future__ import annotations

from collections.abc import Iterator
from math import gcd, lcm

from rehearsal.models.attention_layers.flash_attention import FlashAttention
from rehearsal.models.model import Model, find_experts
from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.model_setup.layer_settings import (
    balances_context,
    resolve_layer_settings,
)
from rehearsal.simulator.planning.model_setup.model_builder import (
    count_recurrent_heads,
    has_attention,
    tp_sharded_dimensions,
)
from rehearsal.simulator.planning.rules.parallel_sizes import (
    exact_quotient_or_zero,
    nearest_divisor,
)
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.sections.training import TrainingSection

_MODEL_SOURCE_KEYS = ("model.name", "model.family", "model.file")


def check_context_parallelism(
    parallelism: ParallelismSection, model: Model, num_devices: int | None
) -> Iterator[PlanIssue]:
    """Check that the model's sequences can be sharded across the CP ranks."""
    cp_size = parallelism.context
    key = "parallelism.context"
    if cp_size == 1:
        return
    if reason := model.unsupported_parallelism.get("context"):
        problem = f"context parallelism is not supported for {model.name}: {reason}"
        hint = "remove context, or set it to 1"
        yield PlanIssue(key, problem, hint, related_keys=_MODEL_SOURCE_KEYS)
        return
    if not has_flash_attention(model):
        if has_attention(model):
            problem = f"context parallelism (context = {cp_size}) requires FlashAttention"
            hint = 'set attention = "flash" in [model]'
        else:
            problem = (
                f"context parallelism (context = {cp_size}) requires attention layers,"
                f" and {model.name} has none"
            )
            hint = "remove context, or set it to 1"
        yield PlanIssue(key, problem, hint, related_keys=("model.attention", *_MODEL_SOURCE_KEYS))
        return
    yield from _check_recurrent_heads(parallelism, model)
    cp_methods = {
        resolve_layer_settings(parallelism, layer).context_method
        for layer in set(model.layers)
        if layer.role == "block"
    }
    if "ulysses" in cp_methods:
        yield from _check_ulysses(parallelism, model)

    # To balance a causal mask, each rank takes an early and a late chunk of the sequence.
    seq_len = model.tokens_per_sample
    chunks_per_rank = 2 if balances_context(parallelism, model) else 1
    chunks_text = f"2 x {cp_size} chunks" if chunks_per_rank == 2 else f"{cp_size} chunks"
    if parallelism.sequence:
        chunks_text += f" with sequence parallelism across {parallelism.tensor} TP ranks"
        chunks_per_rank = lcm(chunks_per_rank, parallelism.tensor)
    if seq_len % (chunks_per_rank * cp_size):
        # A valid size divides both the sequence's chunks and the ranks that are left for DP and CP.
        max_cp_size = gcd(
            seq_len // gcd(seq_len, chunks_per_rank), _num_replicas(parallelism, num_devices)
        )
        suggested_size = nearest_divisor(max_cp_size, cp_size)
        hint = f"try context = {suggested_size}"
        if seq_len % chunks_per_rank:
            hint = f"the sequence length must be a multiple of {chunks_per_rank * cp_size}"
        problem = f"sequence length {seq_len} does not split evenly into {chunks_text}"
        related_keys = ("model.sequence_length", *_MODEL_SOURCE_KEYS)
        yield PlanIssue(key, problem, hint, related_keys=related_keys)


def _check_ulysses(parallelism: ParallelismSection, model: Model) -> Iterator[PlanIssue]:
    """Check that Ulysses can give each CP rank whole attention heads."""
    num_heads = tp_sharded_dimensions(model).get("heads", 0)
    tp_size = parallelism.tensor
    cp_size = parallelism.context
    if num_heads % tp_size:
        return  # the rule for tensor parallelism reports this
    heads_per_tp_rank = num_heads // tp_size
    if heads_per_tp_rank % cp_size:
        problem = (
            f"Ulysses splits attention heads, but {num_heads} heads are not divisible by"
            f" TP {tp_size} x CP {cp_size}"
        )
        suggested_size = nearest_divisor(heads_per_tp_rank, cp_size)
        hint = f'try context = {suggested_size}, or context_method = "ring"'
        related_keys = ("parallelism.context_method", "parallelism.tensor")
        yield PlanIssue("parallelism.context", problem, hint, related_keys=related_keys)


def _check_recurrent_heads(parallelism: ParallelismSection, model: Model) -> Iterator[PlanIssue]:
    """Check that each CP rank gets whole heads of the state-space or linear-attention layers."""
    num_heads = count_recurrent_heads(model)
    tp_size = parallelism.tensor
    cp_size = parallelism.context
    names = (operator.name for layer in set(model.layers) for operator in layer.operators)
    if not num_heads and "state convolution" in names:
        problem = "context parallelism of Mamba-1 and short convolutions is not modelled"
        hint = "remove context, or set it to 1"
        yield PlanIssue("parallelism.context", problem, hint, related_keys=_MODEL_SOURCE_KEYS)
    if num_heads % (tp_size * cp_size):
        problem = (
            f"context parallelism splits the {num_heads} heads of the recurrent layers of"
            f" {model.name}, which are not divisible by TP {tp_size} x CP {cp_size}"
        )
        hint = f"try context = {nearest_divisor(max(num_heads // tp_size, 1), cp_size)}"
        related_keys = ("parallelism.tensor", *_MODEL_SOURCE_KEYS)
        yield PlanIssue("parallelism.context", problem, hint, related_keys=related_keys)


def check_expert_parallelism(
    parallelism: ParallelismSection, model: Model, num_devices: int | None
) -> Iterator[PlanIssue]:
    """Check the EP size and the expert load imbalance against the model."""
    ep_size = parallelism.expert
    imbalance = parallelism.expert_imbalance or 1.0
    if ep_size > 1 and (reason := model.unsupported_parallelism.get("expert")):
        problem = f"expert parallelism is not supported for {model.name}: {reason}"
        hint = "remove expert"
        yield PlanIssue("parallelism.expert", problem, hint, related_keys=_MODEL_SOURCE_KEYS)
        return
    if imbalance > ep_size:
        problem = (
            f"with EP size {ep_size}, a rank can receive at most {ep_size} times the mean"
            " token load"
        )
        hint = f"use at most {ep_size}, or increase expert"
        related_keys = ("parallelism.expert",)
        key = "parallelism.expert_imbalance"
        yield PlanIssue(key, f"{problem}, got {imbalance:g}", hint, related_keys=related_keys)
    yield from _check_hierarchical_dispatch(parallelism)
    yield from _check_expert_tensor_size(parallelism)
    if ep_size == 1:
        return
    key = "parallelism.expert"
    expert_count = num_experts(model)
    if not expert_count:
        problem = (
            f"expert parallelism (expert = {ep_size}) requires an MoE model, and"
            f" {model.name} has no experts"
        )
        hint = "remove expert, or set it to 1"
        yield PlanIssue(key, problem, hint, related_keys=("model.experts", *_MODEL_SOURCE_KEYS))
    elif expert_count % ep_size:
        problem = (
            f"the {expert_count} experts of {model.name} are not divisible by EP size {ep_size}"
        )
        common_divisor = gcd(expert_count, _num_replicas(parallelism, num_devices))
        hint = f"try expert = {nearest_divisor(common_divisor, ep_size)}"
        yield PlanIssue(key, problem, hint, related_keys=("model.experts", *_MODEL_SOURCE_KEYS))


def check_expert_dispatch(
    parallelism: ParallelismSection, model: Model, training: TrainingSection | None
) -> Iterator[PlanIssue]:
    """Check that the code which runs the experts routes tokens, as EP requires."""
    shape = model.shape
    if not (shape and shape.modeling and shape.modeling.runs_all_experts):
        return
    is_transformers = shape.hf_implementation or (training and training.traits.runs_hf_trainer)
    if is_transformers and parallelism.expert > 1:
        problem = f"Transformers gives every expert of {model.name} all tokens, so it has no EP"
        hint = "remove expert, or use a library with its own MoE layer, such as torchtitan"
        yield PlanIssue("parallelism.expert", problem, hint, related_keys=("model.kernels",))


def _check_expert_tensor_size(parallelism: ParallelismSection) -> Iterator[PlanIssue]:
    """Check the expert TP size, and what `expert_tensor = 1` requires."""
    key = "parallelism.expert_tensor"
    etp_size = parallelism.expert_tensor
    tp_size = parallelism.tensor
    if etp_size not in {None, 1, tp_size}:
        problem = f"the expert TP size must be 1 or equal to TP size {tp_size}, got {etp_size}"
        hint = f"use 1 or {tp_size} (the default)"
        yield PlanIssue(key, problem, hint, related_keys=("parallelism.tensor",))
    if not parallelism.has_unsharded_experts:
        return
    if not parallelism.sequence:
        problem = (
            "expert_tensor = 1 requires sequence parallelism, or every TP rank would"
            " dispatch the same tokens"
        )
        hint = "set sequence = true, or remove expert_tensor"
        yield PlanIssue(key, problem, hint, related_keys=("parallelism.sequence",))
    if parallelism.expert % tp_size:
        problem = (
            f"with expert_tensor = 1, EP size {parallelism.expert} must be"
            f" divisible by TP size {tp_size}"
        )
        hint = f"set expert to a multiple of {tp_size}"
        yield PlanIssue(key, problem, hint, related_keys=("parallelism.expert",))
    for index, rule in enumerate(parallelism.layers):
        if rule.expert:
            problem = "per-layer expert = 1 cannot be combined with expert_tensor = 1"
            yield PlanIssue(f"parallelism.layers[{index}].expert", problem, "remove one of them")


def _check_hierarchical_dispatch(parallelism: ParallelismSection) -> Iterator[PlanIssue]:
    ep_size = parallelism.expert
    group_size = parallelism.expert_neighbours
    if ep_size % group_size:
        key = "parallelism.expert_neighbours"
        problem = f"EP size {ep_size} is not divisible by the dispatch group size {group_size}"
        hint = f"try expert_neighbours = {nearest_divisor(ep_size, group_size)}"
        yield PlanIssue(key, problem, hint, related_keys=("parallelism.expert",))
    if parallelism.expert_nodes is not None and group_size == 1:
        yield PlanIssue(
            "parallelism.expert_nodes",
            "node-limited routing requires hierarchical dispatch, but expert_neighbours = 1",
            "set expert_neighbours, usually to the GPUs per node, or remove expert_nodes",
            related_keys=("parallelism.expert_neighbours",),
        )


def _num_replicas(parallelism: ParallelismSection, num_devices: int | None) -> int:
    """Return DP x CP, or 0 if it is unknown or not an integer."""
    return exact_quotient_or_zero(num_devices, parallelism.tensor * parallelism.pipeline)


def has_flash_attention(model: Model) -> bool:
    """Return whether the model uses FlashAttention, which CP requires."""
    return any(
        isinstance(operator, FlashAttention)
        for layer in set(model.layers)
        for operator in layer.operators
    )


def num_experts(model: Model) -> int:
    """Return the number of experts per MoE block, or 0 for a dense model."""
    experts = find_experts(model)
    return experts.num_experts if experts else 0
