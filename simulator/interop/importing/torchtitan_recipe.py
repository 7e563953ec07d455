"""Translate the config that torchtitan 0.4 prints to the TOML keys of earlier versions.

Source: torchtitan 0.4.0, `Trainer.Config.to_dict`, which gives values but no class names.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.models.hf_model_ids import catalogue_shapes
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.tracked_settings import flatten_config
from rehearsal.simulator.interop.importing.value_parsing import parse_bool, parse_int
from rehearsal.simulator.planning.libraries.families.torchtitan import (
    TORCHTITAN_0_4_OPTIONS,
    TORCHTITAN_OPTIONS,
)

_DENSE_KEYS = {
    "heads": "attention.n_heads",
    "kv_heads": "attention.qkv_linear.n_kv_heads",
    "head_width": "attention.qkv_linear.head_dim",
    "feed_forward": "feed_forward.w2.in_features",
}
"""The dotted path of each dimension in a layer's config."""


def is_recipe_config(config: Mapping[str, Any]) -> bool:
    """Return whether a printed config is that of a Python recipe."""
    return TORCHTITAN_0_4_OPTIONS["micro_batch_tokens"] in dict(flatten_config(config))


def read_recipe_config(config: Mapping[str, Any], builder: PlanBuilder) -> dict[str, Any]:
    """Set the plan keys that only recipes have; return the other settings by dotted key."""
    values = {key: value for key, value in flatten_config(config) if value is not None}
    builder.set("training.library", "torchtitan-0.4")
    _read_model(values, builder)
    length = max(1, parse_int(values.get(TORCHTITAN_0_4_OPTIONS["model.sequence_length"])) or 1)
    micro_tokens, step_tokens = (
        parse_int(values.get(TORCHTITAN_0_4_OPTIONS[label])) or 0
        for label in ("micro_batch_tokens", "step_tokens")
    )
    if micro_tokens % length:
        builder.warn(f"micro-batches of {micro_tokens} tokens", "rounded to whole sequences")
    micro_batch_size = max(1, micro_tokens // length)
    has_pipeline = (parse_int(values.get(TORCHTITAN_OPTIONS["parallelism.pipeline"])) or 1) > 1
    num_microbatches = parse_int(values.get(TORCHTITAN_0_4_OPTIONS["num_microbatches"])) or 1
    saved_regions = values.get("activation_remat.save_regions")
    if saved_regions is None:
        builder.set("parallelism.recompute", "none")
    else:
        builder.set("parallelism.recompute", "elementwise" if saved_regions else "full")
    builder.set("model.loss_chunks", parse_int(values.get("loss.num_chunks")) or 1)
    if parse_bool(values.get(TORCHTITAN_0_4_OPTIONS["training.cuda_graph=false"])):
        builder.set("training.cuda_graph", False)
    if parse_bool(values.get(TORCHTITAN_0_4_OPTIONS["parallelism.sequence"])) is False:
        builder.set("parallelism.sequence", False)
    reason = "FP8, LoRA and the optimizer's type would not show"
    builder.warn("torchtitan 0.4 prints no class names", reason)
    return {key: value for key, value in values.items() if not key.startswith("model.")} | {
        TORCHTITAN_OPTIONS["model.sequence_length"]: length,
        TORCHTITAN_OPTIONS["local_batch_size"]: micro_batch_size
        * (num_microbatches if has_pipeline else 1),
        TORCHTITAN_OPTIONS["batch.global"]: step_tokens // length,
        TORCHTITAN_OPTIONS["batch.micro"]: micro_batch_size,
    }


def count_layers(config: Mapping[str, Any]) -> int:
    """Return the number of layers of a recipe's model."""
    layers = dict(flatten_config(config)).get("model.layers")
    return len(layers) if isinstance(layers, list) else 0


def _read_model(values: Mapping[str, Any], builder: PlanBuilder) -> None:
    layers = values.get("model.layers")
    if builder.has_user_model:
        return
    if not (isinstance(layers, list) and layers and isinstance(layers[-1], dict)):
        builder.report_unknown_model("the printed config has no layers")
        return
    layer = dict(flatten_config(layers[-1]))
    hidden, vocabulary = values.get("model.dim"), values.get("model.vocab_size")
    layer_dimensions = {key: layer.get(path) for key, path in _DENSE_KEYS.items()}
    for name, shape in catalogue_shapes().items():
        has_same_mlp = layer_dimensions["feed_forward"] == (
            None if shape.experts else shape.feed_forward
        )
        dimensions = (shape.layers, shape.hidden, shape.vocabulary, shape.heads)
        if has_same_mlp and dimensions == (
            len(layers),
            hidden,
            vocabulary,
            layer_dimensions["heads"],
        ):
            builder.set("model.name", name, "from the config that the job printed")
            return
    if not all(layer_dimensions.values()):
        builder.report_unknown_model("the printed model is neither dense nor in the catalogue")
        return
    model_dimensions = {
        "family": "llama",
        "layers": len(layers),
        "hidden": hidden,
        "vocabulary": vocabulary,
    }
    model_dimensions["tied_embeddings"] = values.get("model.enable_weight_tying")
    for key, value in (model_dimensions | layer_dimensions).items():
        builder.set(f"model.{key}", value)
