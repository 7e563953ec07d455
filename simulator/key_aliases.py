"""Aliases of plan keys: the names used by Megatron-LM, DeepSpeed and Hugging Face.

A few, such as `devices_per_node`, are instead the names in files that version 0.9 wrote.

An alias belongs to the same section as its key and has exactly the same meaning. Aliases are
resolved when a plan is read, so dumps and hashes contain only canonical keys.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Self

ALIASES: Mapping[str, tuple[str, ...]] = {
    "model.layers": ("num_layers", "num_hidden_layers"),
    "model.hidden": ("hidden_size",),
    "model.heads": ("num_attention_heads",),
    "model.kv_heads": ("num_key_value_heads", "num_query_groups"),
    "model.head_dim": ("kv_channels", "head_width"),
    "model.feed_forward": ("intermediate_size", "ffn_hidden_size"),
    "model.sequence_length": ("seq_len", "seq_length"),
    "model.vocabulary": ("vocab_size",),
    "model.experts": ("num_experts", "num_local_experts", "n_routed_experts"),
    "model.top_k": ("num_experts_per_tok", "moe_router_topk"),
    "model.expert_feed_forward": ("moe_intermediate_size", "moe_ffn_hidden_size"),
    "model.shared_experts": ("n_shared_experts",),
    "model.dense_layers": ("first_k_dense_replace",),
    "model.node_limit": ("topk_group", "moe_router_group_topk"),
    "model.capacity_factor": ("moe_expert_capacity_factor",),
    "model.q_lora_rank": ("query_rank",),
    "model.kv_lora_rank": ("kv_rank",),
    "model.qk_nope_head_dim": ("plain_width",),
    "model.qk_rope_head_dim": ("rotary_width",),
    "model.v_head_dim": ("value_width",),
    "model.lora_rank": ("adapter_rank",),
    "model.lora_targets": ("target_modules", "adapter_matrices"),
    "model.double_quantization": ("bnb_4bit_use_double_quant",),
    "model.quantize_experts": ("quantize_moe_experts",),
    "model.tied_embeddings": ("tie_word_embeddings",),
    "model.image": ("image_size",),
    "batch.global": ("global_batch_size", "train_batch_size", "gbs"),
    "batch.micro": ("micro_batch_size", "per_device_train_batch_size", "mbs"),
    "batch.evaluation": ("per_device_eval_batch_size", "eval_batch_size", "eval_micro_batch_size"),
    "parallelism.tensor": ("tensor_parallel_size", "tensor_model_parallel_size", "tp"),
    "parallelism.pipeline": ("pipeline_parallel_size", "pipeline_model_parallel_size", "pp"),
    "parallelism.context": ("context_parallel_size", "cp"),
    "parallelism.data": ("data_parallel_size", "dp"),
    "parallelism.expert": ("expert_parallel_size", "expert_model_parallel_size", "ep"),
    "parallelism.expert_tensor": ("expert_tensor_parallel_size", "etp"),
    "parallelism.zero": ("zero_stage",),
    "parallelism.shard": ("shard_group_size",),
    "parallelism.reshard": ("reshard_after_forward",),
    "parallelism.overlap_gather": ("overlap_param_gather",),
    "parallelism.sequence": ("sequence_parallel",),
    "parallelism.async_tensor": ("tp_comm_overlap", "async_tensor_parallel"),
    "parallelism.schedule": ("pipeline_schedule",),
    "parallelism.virtual_stages": ("virtual_pipeline_model_parallel_size", "vpp"),
    "parallelism.overlap_sends": ("overlap_p2p_comm",),
    "parallelism.overlap_passes": ("overlap_moe_expert_parallel_comm",),
    "parallelism.recompute": ("activation_checkpointing", "gradient_checkpointing"),
    "parallelism.distribute_saved_activations": ("partition_activations", "recompute_divided"),
    "training.precision": ("dtype",),
    "training.gradient_precision": ("reduce_dtype",),
    "training.amax_reduction_group": ("scale_group",),
    "training.permute_fusion": ("moe_permute_fusion",),
    "training.router_fusion": ("moe_router_fusion",),
    "training.cuda_graph_modules": ("cuda_graph_scope",),
    "training.offload": ("offload_optimizer",),
    "training.offload_fraction": ("optimizer_offload_fraction",),
    "training.shared_expert_overlap": ("moe_shared_expert_overlap",),
    "training.offload_parameters": ("offload_param",),
    "training.offload_activations": ("activation_offloading",),
    "training.precision_aware_optimizer": ("use_precision_aware_optimizer",),
    "training.fused_accumulation": ("gradient_accumulation_fusion",),
    "synchronization.overlap": ("overlap_grad_reduce", "overlap_comm"),
    "synchronization.bucket": ("bucket_size",),
    "cluster.device": ("gpu",),
    "cluster.nodes": ("num_nodes", "nnodes"),
    "cluster.gpus_per_node": ("nproc_per_node", "devices_per_node"),
    "cluster.nvls": ("switch_sums",),
    "cluster.peer_to_peer": ("p2p",),
    "cluster.groups.device": ("gpu",),
    "cluster.groups.nodes": ("num_nodes", "nnodes"),
    "cluster.node.nics_on": ("adapters_on",),
    "cluster.network.nics_per_node": ("adapters_per_node",),
    "run.tokens": ("train_tokens",),
    "run.samples": ("train_samples",),
    "run.steps": ("max_steps", "train_iters"),
    "run.epochs": ("num_train_epochs",),
}
"""Aliases by canonical dotted key."""

BOOLEAN_ALIASES: Mapping[str, Mapping[bool, str]] = {
    "parallelism.recompute": {True: "full", False: "none"}
}
"""Keys that also accept `true` and `false`, and the values that these stand for."""

UNSET_BY_NONE = "synchronization.compression"
"""The key that `"none"` unsets, so that a sweep can include the job without it."""

_KEY_BY_ALIAS = {
    f"{key.rpartition('.')[0]}.{alias}": key
    for key, aliases in ALIASES.items()
    for alias in aliases
}
_SECTIONS_WITH_ALIASES = frozenset(key.rpartition(".")[0] for key in ALIASES)
_INDEX = re.compile(r"\[-?\d+\]")


class WrittenKey(str):  # noqa: SLOT000 - it has an attribute
    """A canonical dotted key that remembers how the user spelled it.

    It equals the canonical key, so it passes through settings and rows to the table that shows it.
    """

    spelling: str

    def __new__(cls, key: str, spelling: str = "") -> Self:
        """Create the canonical `key`, which the user wrote as `spelling`."""
        written = super().__new__(cls, key)
        written.spelling = spelling or key
        return written


def display_key(key: str) -> str:
    """Return a key as the user wrote it or, if that is unknown, as it is.

    >>> display_key("model.lora_rank"), display_key(WrittenKey("cluster.device", "gpu"))
    ('model.lora_rank', 'gpu')
    """
    return key.spelling if isinstance(key, WrittenKey) else key


def shortest_name(key: str) -> str:
    """Return the end of `display_key(key)` that heads a column.

    >>> shortest_name("cluster.network.nics_per_node"), shortest_name("run.prices.h100")
    ('nics_per_node', 'prices.h100')
    """
    if "]." in key:  # the name alone would not say which table it is in
        return ".".join(key.split(".")[-2:])
    num_parts = (
        2
        if key.startswith(
            (
                "batch.balance",
                "run.prices.",
                "cluster.sites.",
                "rollout.tensor",
                "rollout.gpus",
                "rollout.expert",
                "rollout.offload",
                "rollout.quantization",
            )
        )
        else 1
    )
    return ".".join(display_key(key).split(".")[-num_parts:])


def canonical_key(key: str) -> str:
    """Return the dotted key that an alias stands for; other keys are unchanged.

    >>> canonical_key("cluster.nproc_per_node"), canonical_key("cluster.nodes")
    ('cluster.gpus_per_node', 'cluster.nodes')
    """
    if "[" in key and (canonical := _KEY_BY_ALIAS.get(_INDEX.sub("", key))):
        return f"{key.rpartition('.')[0]}.{canonical.rpartition('.')[2]}"
    return _KEY_BY_ALIAS.get(key, key)


def key_and_aliases(key: str) -> list[str]:
    """Return a canonical dotted key, followed by its dotted aliases."""
    section_name = key.rpartition(".")[0]
    aliases = ALIASES.get(_INDEX.sub("", key) if "[" in key else key, ())
    return [key, *(f"{section_name}.{alias}" for alias in aliases)]


def resolve_aliases(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return a plan's tables with aliases replaced by canonical keys.

    Call this once, where the tables enter. All later code expects canonical keys.

    >>> resolve_aliases({"parallelism": {"activation_checkpointing": True}})
    {'parallelism': {'recompute': 'full'}}
    """
    return {name: resolve_value(str(name), value) for name, value in tables.items()}


def resolve_value(key: str, value: Any) -> Any:
    """Return the value of a canonical key, which may be a table, without aliases.

    >>> resolve_value("cluster.groups[0]", {"gpu": "h100"}), resolve_value(UNSET_BY_NONE, "none")
    ({'device': 'h100'}, None)
    """
    if "[" in key:
        key = _INDEX.sub("", key)
    if key in _SECTIONS_WITH_ALIASES and isinstance(value, Mapping):
        return _resolve_table(key, value)
    if key in _SECTIONS_WITH_ALIASES and isinstance(value, list | tuple):
        return [_resolve_table(key, item) if isinstance(item, Mapping) else item for item in value]
    if key in BOOLEAN_ALIASES and isinstance(value, bool):
        return BOOLEAN_ALIASES[key][value]
    if key == UNSET_BY_NONE and value == "none":
        return None
    return value


def _resolve_table(table_key: str, table: Mapping[str, Any]) -> dict[str, Any]:
    resolved: dict[str, Any] = {}
    for written_name, written_value in table.items():
        written_key = f"{table_key}.{written_name}"
        key = canonical_key(written_key)
        name = written_name if key == written_key else key.rpartition(".")[2]
        if name != written_name and (name in table or name in resolved):
            # The key is set twice. The alias stays, so that validation reports it.
            resolved[written_name] = written_value
            continue
        value = resolve_value(key, written_value)
        is_unset = value is None and written_value is not None
        if not is_unset:
            resolved[name] = value
    return resolved
