"""Translate the supervised commands of OpenRLHF and verl to Hugging Face Trainer's names.

Source: OpenRLHF/OpenRLHF @3c3be623, `cli/train_sft.py`, and its earlier flat option names;
volcengine/verl @b178a3cd, `trainer/config/sft_trainer.yaml` and `sft_trainer_engine.yaml`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from rehearsal.simulator.interop.importing.value_parsing import parse_bool, parse_int

_OPENRLHF_PROGRAM = re.compile(r"(openrlhf[./]cli[./])?train_(sft|dpo|kto|rm|prm|kd)\b")
_OPENRLHF_OPTIONS = {"--pretrain", "--micro_train_batch_size", "--train_batch_size"}
_VERL_PROGRAM = re.compile(r"verl[./]trainer[./](fsdp_)?sft_trainer")
_OPENRLHF_NAMES = {
    "pretrain": "model_name_or_path",
    "train_batch_size": "global_batch_size",
    "train.batch_size": "global_batch_size",
    "train.micro_batch_size": "micro_train_batch_size",
    "gradient_checkpointing_enable": "gradient_checkpointing",
    "param_dtype": "mixed_precision",
    "ring_attn_size": "context_parallel_size",
    "ds_tensor_parallel_size": "tensor_parallel_size",
    "max_norm": "max_grad_norm",
    "l2": "weight_decay",
}
_OPENRLHF_DEFAULTS = {
    "micro_train_batch_size": 8,
    "global_batch_size": 128,
    "max_len": 2048,
    "zero_stage": 2,
    "gradient_checkpointing": False,
    "target_modules": "all-linear",
}
_VERL_NAMES = {
    "model.partial_pretrain": "model_name_or_path",
    "model.path": "model_name_or_path",
    "data.train_batch_size": "global_batch_size",
    "data.micro_batch_size_per_gpu": "per_device_train_batch_size",
    "model.enable_gradient_checkpointing": "gradient_checkpointing",
    "model.enable_activation_offload": "activation_offloading",
    "model.fsdp_config.cpu_offload": "fsdp_offload_params",
    "engine.offload_policy": "fsdp_offload_params",
    "engine.reshard_after_forward": "fsdp_reshard_after_forward",
    "engine.dtype": "mixed_precision",
    "ulysses_sequence_parallel_size": "sequence_parallel_size",
    "engine.ulysses_sequence_parallel_size": "sequence_parallel_size",
    "trainer.total_training_steps": "max_steps",
    "trainer.total_epochs": "num_train_epochs",
    "data.max_length": "max_length",
    **{
        f"model.{name}": name
        for name in ("lora_rank", "target_modules", "use_liger", "use_remove_padding")
    },
}
_VERL_DEFAULTS = {
    "global_batch_size": 256,
    "per_device_train_batch_size": 4,
    "max_length": 1024,
    "gradient_checkpointing": True,
    "target_modules": "all-linear",
    "mixed_precision": "bf16",
    "attn_implementation": "flash_attention_2",
    "use_fsdp": True,
}


def is_rlhf_library_command(words: Sequence[str]) -> bool:
    """Return whether a command starts an offline trainer of OpenRLHF or verl."""
    return bool(_find_openrlhf_stage(words) or _VERL_PROGRAM.search(" ".join(words)))


def translate_rlhf_library(values: Mapping[str, Any], words: Sequence[str]) -> dict[str, Any]:
    """Rename the options of an OpenRLHF or verl command to Trainer's; leave others unchanged."""
    if stage := _find_openrlhf_stage(words):
        return _translate_openrlhf(values, stage)
    if program := _VERL_PROGRAM.search(" ".join(words)):
        return _translate_verl(values, is_engine_trainer=not program[1])
    return dict(values)


def _find_openrlhf_stage(words: Sequence[str]) -> str:
    """Return the trainer, such as `sft`, if a command is OpenRLHF's or that of a fork."""
    program = _OPENRLHF_PROGRAM.search(" ".join(words))
    is_fork = {word.partition("=")[0] for word in words} >= _OPENRLHF_OPTIONS
    return program[2] if program and (program[1] or is_fork) else ""


def _translate_openrlhf(values: Mapping[str, Any], stage: str) -> dict[str, Any]:
    # The other trainers have other default lengths.
    settings = {k: v for k, v in _OPENRLHF_DEFAULTS.items() if stage == "sft" or k != "max_len"}
    for name, value in values.items():
        # Since 2026, the options are grouped by prefix.
        flat_name = re.sub(r"^(ds|model|data|train)\.", "", name).replace(".", "_")
        settings[_OPENRLHF_NAMES.get(name) or _OPENRLHF_NAMES.get(flat_name, flat_name)] = value
    if parse_bool(settings.pop("adam_offload", False)):
        settings["offload_optimizer_device"] = "cpu"
    if "model.model_name_or_path" in values:
        settings.setdefault("mixed_precision", "bf16")
        settings.setdefault("attn_implementation", "flash_attention_2")
    return settings | {"stage": stage, "use_lora": _has_lora(settings)}


def _translate_verl(values: Mapping[str, Any], *, is_engine_trainer: bool) -> dict[str, Any]:
    settings = _VERL_DEFAULTS | {_VERL_NAMES.get(name, name): values[name] for name in values}
    strategy = settings.pop("engine.strategy" if is_engine_trainer else "model.strategy", None)
    strategy = strategy or ("fsdp" if is_engine_trainer else "fsdp2")
    if strategy in {"fsdp", "fsdp2"}:
        settings["fsdp_version"] = 1 if strategy == "fsdp" else 2
    else:
        settings["strategy"] = strategy
    if is_engine_trainer:
        # Only the newer trainer enables these by default. The first one leads to a warning.
        settings.setdefault("data.use_dynamic_bsz", True)
        settings.setdefault("use_remove_padding", True)
        if settings.get("engine") == "fsdp":
            del settings["engine"]
    else:
        settings["pad_to_max_length"] = not parse_bool(settings.get("use_remove_padding"))
    return settings | {"use_lora": _has_lora(settings)}


def _has_lora(settings: Mapping[str, Any]) -> bool:
    """Return whether LoRA is on: the rank is nonzero, or only known when the script runs."""
    return parse_int(settings.get("lora_rank", 0)) != 0
