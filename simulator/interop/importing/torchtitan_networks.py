"""The `[model]` table of a torchtitan model name and flavor."""

from __future__ import annotations

from rehearsal.models import catalogue
from rehearsal.models.repositories import guess_catalogue_name
from rehearsal.simulator.interop.importing.plan_builder import (
    REASON_DENSE_LAYERS_FIRST,
    PlanBuilder,
)
from rehearsal.simulator.interop.importing.settings import abbreviate
from rehearsal.simulator.interop.torchtitan_models import (
    CATALOGUE_FLAVORS,
    CUSTOM_FLAVORS,
    DEBUG_MODEL,
    DEBUG_MOE_MODEL,
)

_DEBUG_MODEL_BY_FAMILY = {
    **dict.fromkeys(("llama2", "llama3", "qwen3"), DEBUG_MODEL),
    **dict.fromkeys(("deepseek_v3", "llama4", "gpt_oss"), DEBUG_MOE_MODEL),
}


def _read_model_flavor(name: str, flavor: str, builder: PlanBuilder) -> int:
    """Fill in `[model]` from a model name and flavor; return its number of layers."""
    family = name.lower().partition("_ft")[0]
    key = f"{family} {flavor.lower()}"
    key = key.removesuffix("_irope").removesuffix("_flex").removesuffix("_varlen")
    if builder.has_user_model:
        return builder.get_int("model.layers", 0)
    if key in CATALOGUE_FLAVORS:
        model_name, num_layers = CATALOGUE_FLAVORS[key]
        builder.set("model.name", model_name)
        return num_layers
    line = f'model.name = "{abbreviate(name)}", flavor = "{abbreviate(flavor)}"'
    shape = CUSTOM_FLAVORS.get(key)
    if shape is None and flavor.startswith("debugmodel") and family in _DEBUG_MODEL_BY_FAMILY:
        shape = DEBUG_MOE_MODEL if "moe" in flavor else _DEBUG_MODEL_BY_FAMILY[family]
        builder.warn(line, "debug models change between releases; check the dimensions")
    is_size_flavor = shape is None and flavor[:1].isdigit()
    if is_size_flavor and (similar_name := guess_catalogue_name(key.replace(" ", "-"))):
        builder.guess("model.name", similar_name, f"torchtitan itself has no {line}")
        return catalogue.describe_model(similar_name).layers
    if shape is None:
        builder.report_unknown_model(f"{line} is not a known architecture")
        return 0
    for dimension, value in shape.items():
        builder.set(f"model.{dimension}", value)
    if key == "llama4 17bx128e":
        builder.set("model.dense_layers", shape["layers"] // 2)
        builder.warn(line, REASON_DENSE_LAYERS_FIRST)
    return int(shape["layers"])
