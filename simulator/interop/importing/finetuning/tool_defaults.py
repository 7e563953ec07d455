"""The defaults of each fine-tuning tool, and the translation of torchtune's configs.

Source: transformers `training_args.py`; TRL `trainer/model_config.py`; Axolotl
`utils/schemas/`; LLaMA-Factory `hparams/`; ms-swift `arguments/`; torchtune 0.6 `recipes/` and
`models/*/_model_builders.py`.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from rehearsal.models import catalogue
from rehearsal.simulator.interop.importing.value_parsing import parse_bool

_TRAINER_NAME_BY_KEY = {
    "batch_size": "per_device_train_batch_size",
    "tokenizer.max_seq_len": "max_seq_len",
    "dataset.max_seq_len": "max_seq_len",
    "dataset.packed": "packing",
    "model.lora_rank": "lora_rank",
    "model.use_dora": "use_dora",
    "optimizer._component_": "optim",
    "enable_activation_checkpointing": "gradient_checkpointing",
    "enable_activation_offloading": "activation_offloading",
    "fsdp_cpu_offload": "fsdp_offload_params",
    "tensor_parallel_dim": "tensor_parallel_size",
    "context_parallel_dim": "context_parallel_size",
    "data_parallel_shard_dim": "dp_shard_size",
    "data_parallel_replicate_dim": "dp_replicate_size",
    "dtype": "mixed_precision",
    "compile.model": "compile",
}
_BUILDER_NAME_REWRITES = (
    (r"^q?(lora|dora)_", ""),
    (r"_(base|instruct)$", ""),
    (r"^llama3(_[13])?_(8b|70b|405b)$", r"llama3-\2"),
    (r"^llama3_2_", "llama3.2-"),
    (r"^qwen2(_5)?_(?=\d+(_\d)?b$)", "qwen2.5-"),
    (r"^(qwen[\d.]+)[_-](\d)_(\d)b$", r"\1-\2.\3b"),
    (r"^qwen3_moe_", "qwen3-"),
    (r"^mistral_7b$", "mistral-7b-v0.1"),
    (r"^llama4_scout_17b_16e$", "llama4-scout"),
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
            values[_TRAINER_NAME_BY_KEY.get(name, name)] = resolved
    model_builder_name = str(values.get("model._component_")).rpartition(".")[2]
    name = model_builder_name
    for pattern, replacement in _BUILDER_NAME_REWRITES:
        name = re.sub(pattern, replacement, name)
    values["model_name_or_path"] = name if catalogue.is_builtin_model(name) else model_builder_name
    if "lora_" in model_builder_name:
        values["use_lora"] = True
        values["target_modules"] = _pop_lora_targets(values)
    if parse_bool(values.pop("model.quantize_base", False)) or model_builder_name.startswith(
        "qlora_"
    ):
        values["load_in_4bit"] = True
    return values


def _pop_lora_targets(values: dict[str, Any]) -> list[str]:
    """Remove torchtune's LoRA keys and return the target modules by PEFT's names."""
    names = re.findall(r"\w+", str(values.pop("model.lora_attn_modules", "")))
    targets = [name.replace("output_proj", "o_proj") for name in names]
    if parse_bool(values.pop("model.apply_lora_to_mlp", False)):
        targets.append("mlp")
    if parse_bool(values.pop("model.apply_lora_to_output", False)):
        targets.append("lm_head")
    return targets


class FinetuningTool(NamedTuple):
    """The defaults of a fine-tuning tool; None means that the user's script decides.

    Fields:
        has_checkpointing: Whether activation checkpointing is on.
        has_double_quantization: Whether the scales of 4-bit weights are quantized too.
        loads_16_bit: Whether full fine-tuning with DDP loads 16-bit instead of fp32 weights.
    """

    name: str
    micro_batch_size: int = 8
    has_checkpointing: bool | None = None
    has_lora: bool = False
    lora_rank: int | None = None
    lora_targets: str | None = None
    has_double_quantization: bool = False
    loads_16_bit: bool | None = None


TRAINER = FinetuningTool("Trainer")
AXOLOTL = FinetuningTool(
    "Axolotl",
    micro_batch_size=1,
    has_checkpointing=False,
    has_double_quantization=True,
    loads_16_bit=True,
)
LLAMA_FACTORY = FinetuningTool(
    "LLaMA-Factory",
    has_checkpointing=True,
    has_lora=True,
    lora_rank=8,
    lora_targets="all",
    has_double_quantization=True,
    loads_16_bit=False,
)
SWIFT = LLAMA_FACTORY._replace(name="ms-swift", micro_batch_size=1, loads_16_bit=True)
TORCHTUNE = AXOLOTL._replace(name="torchtune", lora_rank=8)
_SWIFT_NAMES = {"model", "dataset", "torch_dtype", "model_type", "model_id_or_path", "attn_impl"}
_LLAMA_FACTORY_NAMES = {
    *("finetuning_type", "stage", "template", "cutoff_len", "lora_target", "plot_loss"),
    *("dataset_dir", "quantization_bit"),
}


def detect_tool(setting_names: Collection[str], launchers: Collection[str]) -> FinetuningTool:
    """Identify the fine-tuning tool, such as Axolotl, from a job's settings and launchers."""
    if "model._component_" in setting_names:
        return TORCHTUNE
    # Users' own programs borrow single names, so it takes a launcher or several names.
    names = set(setting_names)
    has_swift_method = names & {"train_type", "tuner_type", "sft_type"}
    if "swift" in launchers or (has_swift_method and len(names & _SWIFT_NAMES) > 1):
        return SWIFT
    if {"llamafactory-cli", "lmf"} & set(launchers) or len(names & _LLAMA_FACTORY_NAMES) > 2:
        return LLAMA_FACTORY
    if {"stage", "template"} <= names or {"stage", "finetuning_type"} <= names:
        return LLAMA_FACTORY
    is_axolotl = any(name in setting_names for name in ("sequence_len", "datasets", "adapter"))
    return AXOLOTL if "base_model" in setting_names and is_axolotl else TRAINER
