"""The Megatron-LM options that define a model."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields

from rehearsal.models.transformer_shape import Experts, TransformerShape
from rehearsal.models.transformer_traits import TRAITS
from rehearsal.simulator.interop.exporting.job import Job
from rehearsal.simulator.interop.exporting.script import option
from rehearsal.simulator.interop.names import MEGATRON

# Any other field must have its default, so a field added later is never lost silently.
_SHAPE_FIELDS = {
    "modeling",  # only transformers reads it
    *("family", "layers", "hidden", "heads", "sequence_length", "vocabulary"),
    *("feed_forward", "kv_heads", "positions", "tied", "attention", "kernels"),
    *("fused_loss", "loss_chunks", "loss_metrics", "head_width", "experts", "latent"),
    *("variant", "window"),
}
_TRAIT_FIELDS = {
    *("label", "norm", "is_gated", "is_rotary", "has_dropout", "has_head_norms"),
    *("qkv_bias", "projection_bias", "feed_forward_bias", "has_padding_mask"),
}
_EXPERT_FIELDS = {
    *("experts", "top_k", "expert_feed_forward", "shared_experts", "dense_layers"),
    *("capacity_factor", "shared_width", "has_shared_gate"),
}
_FEATURE_NAMES = {
    "kinds": "different layer types",
    "windowed": "alternating attention windows",
    "norms": "placement of norms",
    "has_wide_norms": "QK norms across heads",
    "has_sinks": "attention sinks",
    "has_bias": "expert biases",
    "recurrence": "state-space layers",
    "half": "layers without attention or MLP",
}


def flag(key: str, *values: object) -> str:
    """The Megatron-LM option for a plan key."""
    return option(MEGATRON[key][0], *values)


def model_options(job: Job) -> Iterator[str]:
    """Options for the architecture, or an error if they cannot describe it."""
    shape = job.model.shape
    if shape is None:
        job.refuse_model("it is not a transformer")
        return
    if features := _other_features(shape):
        job.refuse_model(f"export has no options for its {', '.join(features)}")
        return
    for name in ("layers", "hidden", "feed_forward", "heads", "sequence_length"):
        yield flag(f"model.{name}", getattr(shape, name))
    yield option("max-position-embeddings", shape.positions or shape.sequence_length)
    # The plan's vocabulary is already padded.
    yield flag("model.vocabulary", shape.vocabulary)
    yield option("make-vocab-size-divisible-by", 1)
    yield from _attention(shape)
    yield from _block(shape)
    if count := job.plan.model.mtp_layers:
        if shape.positions:
            job.refuse("model.mtp_layers", "MTP needs rotary position embeddings")
        yield flag("model.mtp_layers", count)
    if shape.experts:
        yield from _experts(shape.experts, shape.layers)


def _other_features(shape: TransformerShape) -> list[str]:
    """Names of the model's features that `model_options` does not write."""
    traits, family = shape.traits, TRAITS[shape.family]
    names = [
        f.name
        for record, known in ((shape, _SHAPE_FIELDS), (shape.experts, _EXPERT_FIELDS))
        if record is not None
        for f in fields(record)
        if f.name not in known and getattr(record, f.name) != f.default
    ]
    names += [
        f.name
        for f in fields(traits)
        if f.name not in _TRAIT_FIELDS and getattr(traits, f.name) != getattr(family, f.name)
    ]
    if traits.projection_bias != traits.feed_forward_bias:
        names.append("mixed biases")
    return [_FEATURE_NAMES.get(n, n.removeprefix("has_").replace("_", " ")) for n in names]


def _attention(shape: TransformerShape) -> Iterator[str]:
    if latent := shape.latent:
        yield option("multi-latent-attention")
        for name in ("query_rank", "kv_rank", "plain_width", "value_width"):
            if getattr(latent, name):
                yield flag(f"model.{name}", getattr(latent, name))
        yield flag("model.rotary_width", latent.rotary_width)
    else:
        yield flag("model.head_width", shape.head)
    if shape.kv_heads != shape.heads:
        yield option("group-query-attention")
        yield flag("model.kv_heads", shape.kv_heads)
    if shape.latent or shape.traits.has_head_norms:
        yield option("qk-layernorm")
    if 0 < shape.window < shape.sequence_length:
        yield option("window-size", f"{shape.window - 1},0")
    if shape.attention == "materialized":
        yield option("attention-backend", "unfused")


def _block(shape: TransformerShape) -> Iterator[str]:
    traits = shape.traits
    if traits.is_rotary:
        yield option("position-embedding-type", "rope")
    elif not shape.positions:
        yield option("position-embedding-type", "none")
    if traits.norm == "rms":
        yield option("normalization", "RMSNorm")
    if traits.is_gated:
        yield option("swiglu")
    if not traits.projection_bias:
        yield option("disable-bias-linear")
        if traits.qkv_bias:
            yield option("add-qkv-bias")
    if not traits.has_dropout:
        yield option("hidden-dropout", 0)
        yield option("attention-dropout", 0)
    if not shape.tied:
        yield option("untie-embeddings-and-output-weights")


def _experts(experts: Experts, layers: int) -> Iterator[str]:
    for name in ("experts", "top_k", "expert_feed_forward"):
        yield flag(f"model.{name}", getattr(experts, name))
    if experts.top_k == 1:
        yield option("moe-router-pre-softmax")  # a softmax of one logit has no gradient
    if experts.shared:
        yield flag("model.shared_experts", experts.shared)
    if experts.has_shared_gate:
        yield option("moe-shared-expert-gate")
    if dense := experts.dense_layers:
        yield flag("model.dense_layers", f"([0]*{dense}+[1]*{layers - dense})")
    if experts.capacity_factor != 1:
        yield flag("model.capacity_factor", experts.capacity_factor)
        yield option("moe-pad-expert-input-to-capacity")
    yield option("moe-grouped-gemm")
