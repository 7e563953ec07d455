"""Import the model, checkpointing and loss from the config that torchtitan 0.4 prints.

Source: torchtitan 0.4.0, `Trainer.Config.to_dict`, which gives values but no class names.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.models.built_in.hf_model_ids import catalogue_shapes
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.tracked_settings import flatten_config
from rehearsal.simulator.interop.importing.value_parsing import parse_int
from rehearsal.simulator.planning.libraries.families.torchtitan import (
    TORCHTITAN_0_4_OPTIONS,
)

_DENSE_KEYS = {
    "heads": "attention.n_heads",
    "kv_heads": "attention.qkv_linear.n_kv_heads",
    "head_dim": "attention.qkv_linear.head_dim",
    "feed_forward": "feed_forward.w2.in_features",
}
"""The dotted path of each dimension in a layer's config."""


def is_recipe_config(config: Mapping[str, Any]) -> bool:
    """Return whether a printed config is that of a Python recipe."""
    return TORCHTITAN_0_4_OPTIONS["micro_batch_tokens"] in dict(flatten_config(config))


def read_printed_config(values: Mapping[str, Any], builder: PlanBuilder) -> None:
    """Set the plan keys that version 0.4 states differently, given its values by dotted key."""
    builder.set("training.library", "torchtitan-0.4")
    _read_model(values, builder)
    saved_regions = values.get("activation_remat.save_regions")
    if saved_regions is None:
        builder.set("parallelism.recompute", "none")
    else:
        builder.set("parallelism.recompute", "elementwise" if saved_regions else "full")
    builder.set("model.loss_chunks", parse_int(values.get("loss.num_chunks")) or 1)
    reason = "FP8, LoRA and the optimizer's type would not show"
    builder.warn("torchtitan 0.4 prints no class names", reason)


def _read_model(values: Mapping[str, Any], builder: PlanBuilder) -> None:
    layers = values.get("model.layers")
    if builder.has_user_model:
        return
    if not (isinstance(layers, list) and layers and isinstance(layers[-1], dict)):
        builder.report_unknown_model("the printed config has no layers")
        return
    layer = dict(flatten_config(layers[-1]))
    hidden = values.get("model.dim")
    vocabulary = values.get("model.vocab_size")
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
