"""Translate a torchtune config to the options of Hugging Face's Trainer.

Source: torchtune 0.6, `recipes/` and `models/*/_model_builders.py`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from rehearsal.models import catalogue
from rehearsal.simulator.interop.importing.value_parsing import parse_bool
from rehearsal.simulator.planning.libraries.tools.torchtune import TORCHTUNE

_BUILDER_NAME_REWRITES = (
    (r"^q?(lora|dora)_", ""),
    (r"_(base|instruct)$", ""),
    (r"^llama3(_[13])?_(8b|70b|405b)$", r"llama3-\2"),
    (r"^llama3_2_", "llama3.2-"),
    (r"^qwen2(_5)?_(?=\d+(_\d)?b$)", "qwen2.5-"),
    (r"^(qwen[\d.]+)[_-](\d)_(\d)b$", r"\1-\2.\3b"),
    (r"^qwen3_moe_", "qwen3-"),
    (r"^mistral_7b$", "mistral-7b-v0.1"),
    (r"^llama4_(scout|maverick)_.*", r"llama4-\1"),
    (r"^phi4_14b$", "phi4"),
    (r"^code_llama2_", "codellama-"),
    (r"_", "-"),
)
"""Substitutions, applied in order, that turn a model builder's name into a catalogue name."""
_REFERENCE = re.compile(r"\$\{([\w.]+)\}")


def translate_torchtune_config(config: Mapping[str, Any]) -> dict[str, Any]:
    """Translate a flattened torchtune config to Hugging Face Trainer's option names."""
    values: dict[str, Any] = {}
    for name, value in config.items():
        reference = _REFERENCE.fullmatch(str(value))
        if value is not None:
            resolved = config.get(reference[1], value) if reference else value
            values[TORCHTUNE.finetuning.trainer_names.get(name, name)] = resolved
    model_builder_name = str(values.get("model._component_")).rpartition(".")[2]
    values["model_name_or_path"] = _find_model_name(model_builder_name)
    if teacher := values.pop("teacher_model._component_", None):
        values["teacher_model"] = _find_model_name(str(teacher).rpartition(".")[2])
    if "dora_" in model_builder_name:
        values["use_dora"] = True
    if re.search("[ld]ora_", model_builder_name):
        values["use_lora"] = True
        values["target_modules"] = _pop_lora_targets(values)
    if parse_bool(values.pop("model.quantize_base", False)) or model_builder_name.startswith(
        ("qlora_", "qdora_")
    ):
        values["load_in_4bit"] = True
    return values


def _find_model_name(builder_name: str) -> str:
    """Return the catalogue's name for a model builder, or else the builder's own."""
    name = builder_name
    for pattern, replacement in _BUILDER_NAME_REWRITES:
        name = re.sub(pattern, replacement, name)
    return name if catalogue.is_builtin_model(name) else builder_name


def _pop_lora_targets(values: dict[str, Any]) -> list[str]:
    """Remove torchtune's LoRA keys and return the target modules by PEFT's names."""
    names = re.findall(r"\w+", str(values.pop("model.lora_attn_modules", "")))
    targets = [name.replace("output_proj", "o_proj") for name in names]
    if parse_bool(values.pop("model.apply_lora_to_mlp", False)):
        targets.append("mlp")
    if parse_bool(values.pop("model.apply_lora_to_output", False)):
        targets.append("lm_head")
    return targets
