"""Translate the options of LLaVA's own training script, which adds an encoder to a text model.

Source: haotian-liu/LLaVA @c121f04, `llava/train/train.py` and `llava/model/`.
"""

from __future__ import annotations

from typing import Any

from rehearsal.models.built_in.hf_model_ids import guess_catalogue_name
from rehearsal.simulator.interop.importing.value_parsing import parse_bool

_DEFAULTS = {"freeze_vision_tower": True, "mm_projector_type": "linear", "model_max_length": 512}
_LORA_DEFAULTS = {"lora_r": 64, "lora_dropout": 0.05, "lora_target_modules": "all"}
_PARTS = {"vision_tower": "clip-vit-large-patch14-336", "mm_projector_type": "mlp2x_gelu"}
"""Those of LLaVA 1.5. With other values, the options stay unread and so get a warning."""


def translate_llava(values: dict[str, Any]) -> None:
    """Rewrite LLaVA's settings in place, if its model is Vicuna, Llama 2 or LLaVA 1.5."""
    name = guess_catalogue_name(str(values.get("model_name_or_path"))) or ""
    if (name := name.replace("llama2", "llava1.5")) not in {"llava1.5-7b", "llava1.5-13b"}:
        return
    values |= _DEFAULTS | values | {"model_name_or_path": name}
    for option, part in _PARTS.items():
        if str(values[option]).rstrip("/").endswith(part):
            del values[option]
    values["freeze_mlp"] = parse_bool(values.pop("freeze_mm_mlp_adapter", False))
    # The backbone is the language model without lm_head, which a plan freezes with it.
    values["freeze_llm"] = values.pop("freeze_backbone", False)
    if parse_bool(values.pop("tune_mm_mlp_adapter", False)):  # which freezes adapters too
        values |= {"freeze_llm": True, "lora_enable": False}
    elif parse_bool(values.setdefault("lora_enable", False)):
        saved_modules = [] if values["freeze_mlp"] else ["multi_modal_projector"]
        values |= _LORA_DEFAULTS | values | {"freeze_llm": False, "modules_to_save": saved_modules}
