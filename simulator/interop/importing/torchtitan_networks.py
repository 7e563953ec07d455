"""The `[model]` table of a torchtitan model name and flavor."""

from __future__ import annotations

from rehearsal.simulator.interop.importing.draft import Draft
from rehearsal.simulator.interop.torchtitan_models import (
    DEBUG,
    DEBUG_MOE,
    PUBLISHED,
    SHAPES,
)

_BY_HALVES = (
    "every layer is modelled as an MoE layer, although this model has experts only in"
    " every second one"
)


def network_of(name: str, flavor: str, draft: Draft) -> int:
    """Fill in the table `model`; return the number of its blocks."""
    family = name.lower().partition("_ft")[0]
    key = f"{family} {flavor.lower()}"
    key = key.removesuffix("_irope").removesuffix("_flex").removesuffix("_varlen")
    if key in PUBLISHED:
        published, layers = PUBLISHED[key]
        draft.set("model.name", published)
        return layers
    shape = SHAPES.get(key)
    note = ""
    if shape is None:
        shape = DEBUG
        if "moe" in flavor or family in {"deepseek_v3", "llama4", "gpt_oss"}:
            shape = DEBUG_MOE
        if not flavor.startswith("debugmodel"):
            line = f'model.name = "{name}", flavor = "{flavor}"'
            draft.leave(line, "unknown model; a small Llama is used as a placeholder")
            note = (
                f"placeholder for the unknown model {name} {flavor}: change with"
                " --set model.KEY=VALUE"
            )
    for dimension, value in shape.items():
        draft.set(f"model.{dimension}", value)
    if note:
        draft.notes["model.family"] = note
    if key == "llama4 17bx128e":
        draft.leave(f'model.flavor = "{flavor}"', _BY_HALVES)
    return int(shape["layers"])
