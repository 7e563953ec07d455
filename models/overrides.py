"""Validate the keys with which a plan overrides a model, and apply them to a transformer.

Every `ValueError` message starts with the plan key.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from math import ceil
from typing import Any, get_args

from rehearsal.models.built_in.published_transformers import gpt_shape, llama_shape
from rehearsal.models.transformer_layers.transformer_shape import (
    Kernels,
    MlaShape,
    MoeShape,
    PatchedKernels,
    Task,
    TransformerShape,
)


def check_allowed_keys(
    name: str, overrides: Mapping[str, object], *, allowed: Sequence[str]
) -> None:
    """Raise `ValueError` if `overrides` has a key that the model does not accept."""
    for key in overrides:
        if key not in allowed:
            hint = f"accepts {', '.join(allowed)}" if allowed else "has fixed dimensions"
            raise ValueError(f"{key}: does not apply to this model; {name} {hint}")


def check_required_keys(name: str, overrides: Mapping[str, object], keys: Sequence[str]) -> None:
    """Raise `ValueError` if `overrides` lacks one of `keys`."""
    missing = [key for key in keys if key not in overrides]
    if missing:
        raise ValueError(f"{missing[0]}: missing; {name} needs {', '.join(keys)}")


def check_integer(key: str, value: object, *, minimum: int = 1) -> int:
    """Return `value` if it is an integer of at least `minimum`, else raise."""
    # bool is a subclass of int, so it must be rejected explicitly.
    if isinstance(value, bool) or not isinstance(value, int):
        raise ValueError(f"{key}: {value!r} is not an integer")  # noqa: TRY004
    if value < minimum:
        raise ValueError(f"{key}: {value} is below {minimum}")
    return value


def check_number(key: str, value: object) -> float:
    """Return `value` as a float if it is a number, else raise `ValueError`."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise ValueError(f"{key}: {value!r} is not a number")  # noqa: TRY004
    return float(value)


def check_boolean(key: str, value: object) -> bool:
    """Return `value` if it is a bool, else raise `ValueError`."""
    if not isinstance(value, bool):
        raise ValueError(f"{key}: {value!r} is neither true nor false")  # noqa: TRY004
    return value


_DIMENSION_KEYS = (
    "layers",
    "hidden",
    "heads",
    "kv_heads",
    "head_dim",
    "feed_forward",
    "sequence_length",
    "decoder_length",
    "vocabulary",
)
_EXPERT_KEYS = (
    "experts",
    "top_k",
    "expert_feed_forward",
    "shared_experts",
    "dense_layers",
    "capacity_factor",
    "node_limit",
)
_MLA_KEYS = tuple(key.name for key in fields(MlaShape))
TRANSFORMER_KEYS = (
    *_DIMENSION_KEYS,
    *_EXPERT_KEYS,
    *_MLA_KEYS,
    "attention",
    "kernels",
    "fused_loss",
    "loss_precision",
    "loss_chunks",
    "loss_metrics",
    "dropout",
    "padding_mask",
    "tied_embeddings",
    "task",
    "num_labels",
)
_REQUIRED_KEYS = ("layers", "hidden", "heads", "sequence_length", "vocabulary")
_KEYS_ALLOWING_ZERO = (
    "loss_metrics",
    "shared_experts",
    "dense_layers",
    "node_limit",
    "q_lora_rank",
)


def required_keys(family: str) -> tuple[str, ...]:
    """Return the dimensions that a plan must set for a custom transformer of `family`."""
    return (*_REQUIRED_KEYS, "feed_forward") if family == "llama" else _REQUIRED_KEYS


def build_custom_shape(family: str, overrides: Mapping[str, object]) -> TransformerShape:
    """Return the dimensions of a custom GPT, BERT or Llama model from the plan's overrides."""
    check_allowed_keys(family, overrides, allowed=TRANSFORMER_KEYS)
    check_required_keys(family, overrides, required_keys(family))
    dims = _validate_overrides(overrides)
    layers = dims["layers"]
    hidden = dims["hidden"]
    heads = dims["heads"]
    seq_len = dims["sequence_length"]
    vocabulary = dims["vocabulary"]
    # One head is valid for any hidden size. The overrides set the real number.
    if family == "llama":
        ffn_hidden = dims["feed_forward"]
        base_shape = llama_shape(layers, hidden, 1, 1, ffn_hidden, seq_len, vocabulary)
    else:
        base_shape = gpt_shape(layers, hidden, 1, seq_len, vocabulary, family=family)
    kv_heads = dims.get("kv_heads", heads)
    return _apply_overrides(base_shape, {**dims, "kv_heads": kv_heads})


def override_shape(
    name: str, shape: TransformerShape, overrides: Mapping[str, object]
) -> TransformerShape:
    """Return a transformer's dimensions with `overrides` applied and dependent ones updated.

    For GPT and BERT, `feed_forward` follows 4 x `hidden`. Without GQA, `kv_heads` follows `heads`.
    A longer sequence extends the learned position table. Experts as wide as the dense MLP stay so.
    """
    check_allowed_keys(name, overrides, allowed=TRANSFORMER_KEYS)
    dims = _validate_overrides(overrides)
    if shape.has_encoder and dims.get("layers", shape.layers) != shape.layers:
        raise ValueError(
            f"layers: the {shape.layers} layers are split between an encoder and a"
            " decoder; change both counts in the config file"
        )
    if "hidden" in dims and "feed_forward" not in dims:
        if shape.family == "llama" and dims["hidden"] != shape.hidden:
            raise ValueError(
                f"feed_forward: {shape.feed_forward} was chosen for hidden size"
                f" {shape.hidden}; also set feed_forward when you change hidden to"
                f" {dims['hidden']}"
            )
        if shape.family != "llama":
            dims["feed_forward"] = 4 * dims["hidden"]
    if shape.kv_heads == shape.heads:
        dims.setdefault("kv_heads", dims.get("heads", shape.heads))
    seq_len = dims.get("sequence_length", shape.sequence_length)
    seq_len = max(seq_len, dims.get("decoder_length", 0))
    dims["positions"] = max(shape.positions, seq_len) if shape.positions else 0
    _propagate_ffn_to_experts(shape, dims)
    return _apply_overrides(shape, dims)


def _propagate_ffn_to_experts(shape: TransformerShape, dims: dict[str, Any]) -> None:
    """Apply an override of `feed_forward` to experts of the same width."""
    experts = shape.experts
    if experts is None or "feed_forward" not in dims:
        return
    if experts.expert_feed_forward == shape.feed_forward:
        dims.setdefault("expert_feed_forward", dims["feed_forward"])
    elif not dims.get("dense_layers", experts.dense_layers) and "hidden" not in dims:
        raise ValueError(
            "feed_forward: has no effect, because every layer is an MoE layer; set"
            " expert_feed_forward instead"
        )


def _validate_overrides(overrides: Mapping[str, object]) -> dict[str, Any]:
    return {key: _validate_override_value(key, value) for key, value in overrides.items()}


def _validate_override_value(key: str, value: object) -> object:
    if key in {"attention", "loss_precision"}:  # the shape or the plan validates them
        return value
    if key == "task":
        if value not in get_args(Task):
            raise ValueError(f"task: {value!r} is not one of {', '.join(get_args(Task))}")
        return value
    if key == "kernels":
        if value not in (*get_args(Kernels), *get_args(PatchedKernels)):
            supported = ", ".join((*get_args(Kernels), *get_args(PatchedKernels)))
            raise ValueError(f"kernels: transformers support {supported}")
        return value
    if key in {"dropout", "fused_loss", "padding_mask", "tied_embeddings"}:
        return check_boolean(key, value)
    if key == "capacity_factor":
        return check_number(key, value)
    return check_integer(key, value, minimum=0 if key in _KEYS_ALLOWING_ZERO else 1)


def _apply_overrides(shape: TransformerShape, dims: dict[str, Any]) -> TransformerShape:
    """Apply validated overrides to the shape and its MoE and MLA settings."""
    ffn_hidden = dims.get("feed_forward", shape.feed_forward)
    if "decoder_length" in dims and not shape.has_encoder:
        raise ValueError(
            "decoder_length: applies only to encoder-decoder models; set sequence_length instead"
        )
    dims = _apply_task(shape, dims)
    if dims.get("kernels") in get_args(PatchedKernels):
        dims = _apply_liger_defaults(shape, dims)
    if dims.get("attention") == "full":
        shape = _remove_window(shape)
        dims["attention"] = "flash"
    if "head_dim" in dims:
        dims["stated_head_dim"] = dims.pop("head_dim")
    if "tied_embeddings" in dims:
        dims["tied"] = dims.pop("tied_embeddings")
    if "dropout" in dims:
        has_dropout = dims.pop("dropout")
        dims["variant"] = replace(shape.traits, has_dropout=has_dropout)
    if "padding_mask" in dims:
        if shape.traits.is_causal:
            raise ValueError(
                "padding_mask: applies only to bidirectional attention, and this"
                " model is causal; remove it, or use family = bert"
            )
        # Build on the traits that a `dropout` override may just have set.
        traits = dims.get("variant", shape.traits)
        has_mask = dims.pop("padding_mask")
        dims["variant"] = replace(traits, has_padding_mask=has_mask)
    expert_overrides = {key: dims.pop(key) for key in _EXPERT_KEYS if key in dims}
    latent_overrides = {key: dims.pop(key) for key in _MLA_KEYS if key in dims}
    return replace(
        shape,
        experts=_override_experts(shape.experts, expert_overrides, ffn_hidden),
        latent=_override_mla_shape(shape.latent, latent_overrides),
        **dims,
    )


def _remove_window(shape: TransformerShape) -> TransformerShape:
    if shape.has_sparse_attention:
        raise ValueError('attention: "full" does not apply to sparse attention; use "flash"')
    return shape.without_window()


def _apply_task(shape: TransformerShape, dims: dict[str, Any]) -> dict[str, Any]:
    """Select the output head; `num_labels` alone turns a language model into a classifier."""
    is_implied = "num_labels" in dims and not shape.is_classifier
    task = dims.get("task", "sequence-classification" if is_implied else shape.task)
    if task == "language-modeling" and "num_labels" in dims:
        raise ValueError("num_labels: applies only to a classification task")
    return {**dims, "task": task}


def _apply_liger_defaults(shape: TransformerShape, dims: dict[str, Any]) -> dict[str, Any]:
    """Select Liger's or Unsloth's kernels and, by default, their fused linear cross-entropy.

    Liger computes the logits in chunks about as large as the hidden states. Unsloth's chunks take
    half of the free memory, up to 4 GiB, so they are counted at Liger's size.

    Source: linkedin/Liger-Kernel, `ops/fused_linear_cross_entropy.py`, from memory;
    unslothai/unsloth-zoo @ce232d6c, `fused_losses/cross_entropy_loss.py`.
    """
    if shape.family != "llama":
        raise ValueError(f"kernels: {dims['kernels']} supports only Llama-like models")
    vocabulary = dims.get("vocabulary", shape.vocabulary)
    num_chunks = ceil(vocabulary / dims.get("hidden", shape.hidden))
    loss_defaults = {"fused_loss": True, "loss_chunks": num_chunks}
    defaults = loss_defaults if dims.get("fused_loss", True) else {}
    return {**defaults, **dims, "kernels": "huggingface", "has_liger": True}


def _override_experts(
    experts: MoeShape | None, overrides: dict[str, Any], ffn_hidden: int
) -> MoeShape | None:
    if experts is not None:
        if overrides.get("experts", experts.experts) != experts.experts:
            experts = replace(experts, node_limit=0)  # the router's groups no longer exist
        return replace(experts, **overrides)
    if not overrides:
        return None
    check_required_keys("a mixture of experts", overrides, ("experts", "top_k"))
    return MoeShape(**{"expert_feed_forward": ffn_hidden, **overrides})


def _override_mla_shape(latent: MlaShape | None, overrides: dict[str, Any]) -> MlaShape | None:
    if latent is not None:
        return replace(latent, **overrides)
    if not overrides:
        return None
    required = [key for key in _MLA_KEYS if key != "q_lora_rank"]
    check_required_keys("latent attention", overrides, required)
    return MlaShape(**{"q_lora_rank": 0, **overrides})
