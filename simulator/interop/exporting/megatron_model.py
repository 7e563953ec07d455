"""The Megatron-LM options that define a model."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields

from rehearsal.models.transformer_shape import MoeShape, TransformerShape
from rehearsal.models.transformer_traits import TRAITS_BY_FAMILY
from rehearsal.simulator.interop.exporting.export_job import ExportJob
from rehearsal.simulator.interop.exporting.launch_script import format_option
from rehearsal.simulator.interop.option_names import MEGATRON_OPTIONS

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


def _key_option(key: str, *values: object) -> str:
    """Format the Megatron-LM option that corresponds to a plan key."""
    return format_option(MEGATRON_OPTIONS[key][0], *values)


def _model_options(job: ExportJob) -> Iterator[str]:
    """Yield the architecture options, or record that they cannot describe the model."""
    shape = job.model.shape
    if shape is None:
        job.reject_model("it is not a transformer")
        return
    if features := _unsupported_features(shape):
        job.reject_model(f"export has no options for its {', '.join(features)}")
        return
    for name in ("layers", "hidden", "feed_forward", "heads", "sequence_length"):
        yield _key_option(f"model.{name}", getattr(shape, name))
    yield format_option("max-position-embeddings", shape.positions or shape.sequence_length)
    # The plan's vocabulary is already padded.
    yield _key_option("model.vocabulary", shape.vocabulary)
    yield format_option("make-vocab-size-divisible-by", 1)
    yield from _attention_options(shape)
    yield from _block_options(shape)
    if num_mtp_layers := job.plan.model.mtp_layers:
        if shape.positions:
            job.reject("model.mtp_layers", "MTP needs rotary position embeddings")
        yield _key_option("model.mtp_layers", num_mtp_layers)
    if shape.experts:
        yield from _expert_options(shape.experts, shape.layers)


def _unsupported_features(shape: TransformerShape) -> list[str]:
    """Return the names of the model's features that have no exported option."""
    traits, family_traits = shape.traits, TRAITS_BY_FAMILY[shape.family]
    names = [
        field.name
        for record, exported_fields in ((shape, _SHAPE_FIELDS), (shape.experts, _EXPERT_FIELDS))
        if record is not None
        for field in fields(record)
        if field.name not in exported_fields and getattr(record, field.name) != field.default
    ]
    names += [
        field.name
        for field in fields(traits)
        if field.name not in _TRAIT_FIELDS
        and getattr(traits, field.name) != getattr(family_traits, field.name)
    ]
    if traits.projection_bias != traits.feed_forward_bias:
        names.append("mixed biases")
    return [_FEATURE_NAMES.get(name, name.removeprefix("has_").replace("_", " ")) for name in names]


def _attention_options(shape: TransformerShape) -> Iterator[str]:
    if latent := shape.latent:
        yield format_option("multi-latent-attention")
        for name in ("query_rank", "kv_rank", "plain_width", "value_width"):
            if getattr(latent, name):
                yield _key_option(f"model.{name}", getattr(latent, name))
        yield _key_option("model.rotary_width", latent.rotary_width)
    else:
        yield _key_option("model.head_width", shape.head_dim)
    if shape.kv_heads != shape.heads:
        yield format_option("group-query-attention")
        yield _key_option("model.kv_heads", shape.kv_heads)
    if shape.latent or shape.traits.has_head_norms:
        yield format_option("qk-layernorm")
    if 0 < shape.window < shape.sequence_length:
        yield format_option("window-size", f"{shape.window - 1},0")
    if shape.attention == "materialized":
        yield format_option("attention-backend", "unfused")


def _block_options(shape: TransformerShape) -> Iterator[str]:
    traits = shape.traits
    if traits.is_rotary:
        yield format_option("position-embedding-type", "rope")
    elif not shape.positions:
        yield format_option("position-embedding-type", "none")
    if traits.norm == "rms":
        yield format_option("normalization", "RMSNorm")
    if traits.is_gated:
        yield format_option("swiglu")
    if not traits.projection_bias:
        yield format_option("disable-bias-linear")
        if traits.qkv_bias:
            yield format_option("add-qkv-bias")
    if not traits.has_dropout:
        yield format_option("hidden-dropout", 0)
        yield format_option("attention-dropout", 0)
    if not shape.tied:
        yield format_option("untie-embeddings-and-output-weights")


def _expert_options(experts: MoeShape, num_layers: int) -> Iterator[str]:
    for name in ("experts", "top_k", "expert_feed_forward"):
        yield _key_option(f"model.{name}", getattr(experts, name))
    if experts.top_k == 1:
        yield format_option("moe-router-pre-softmax")  # a softmax of one logit has no gradient
    if experts.shared_ffn_hidden:
        yield _key_option("model.shared_experts", experts.shared_ffn_hidden)
    if experts.has_shared_gate:
        yield format_option("moe-shared-expert-gate")
    if num_dense_layers := experts.dense_layers:
        yield _key_option(
            "model.dense_layers", f"([0]*{num_dense_layers}+[1]*{num_layers - num_dense_layers})"
        )
    if experts.capacity_factor != 1:
        yield _key_option("model.capacity_factor", experts.capacity_factor)
        yield format_option("moe-pad-expert-input-to-capacity")
    yield format_option("moe-grouped-gemm")
