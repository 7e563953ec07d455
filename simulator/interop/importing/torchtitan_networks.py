"""The `[model]` table of a torchtitan model name and flavor."""

from __future__ import annotations

from rehearsal.models import catalogue
from rehearsal.models.repositories import resembled_name
from rehearsal.simulator.interop.importing.draft import DENSE_LAYERS_FIRST, Draft
from rehearsal.simulator.interop.importing.settings import short
from rehearsal.simulator.interop.torchtitan_models import DEBUG, DEBUG_MOE, PUBLISHED, SHAPES

_DEBUG = {
    **dict.fromkeys(("llama2", "llama3", "qwen3"), DEBUG),
    **dict.fromkeys(("deepseek_v3", "llama4", "gpt_oss"), DEBUG_MOE),
}


def network_of(name: str, flavor: str, draft: Draft) -> int:
    """Fill in the table `model`; return the number of its blocks."""
    family = name.lower().partition("_ft")[0]
    key = f"{family} {flavor.lower()}"
    key = key.removesuffix("_irope").removesuffix("_flex").removesuffix("_varlen")
    if draft.has_model:
        return draft.number("model.layers", 0)
    if key in PUBLISHED:
        published, layers = PUBLISHED[key]
        draft.set("model.name", published)
        return layers
    line = f'model.name = "{short(name)}", flavor = "{short(flavor)}"'
    shape = SHAPES.get(key)
    if shape is None and flavor.startswith("debugmodel") and family in _DEBUG:
        shape = DEBUG_MOE if "moe" in flavor else _DEBUG[family]
        draft.lose(line, "debug models change between releases; check the dimensions")
    is_size = shape is None and flavor[:1].isdigit()
    if is_size and (similar := resembled_name(key.replace(" ", "-"))):
        draft.guess("model.name", similar, f"torchtitan itself has no {line}")
        return catalogue.describe(similar).layers
    if shape is None:
        draft.lacks_model(f"{line} is not a known architecture")
        return 0
    for dimension, value in shape.items():
        draft.set(f"model.{dimension}", value)
    if key == "llama4 17bx128e":
        draft.set("model.dense_layers", shape["layers"] // 2)
        draft.lose(line, DENSE_LAYERS_FIRST)
    return int(shape["layers"])
