"""Translate the fields of Megatron-Core's configs, as logs and tools have them, to options."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.planning.libraries.families.megatron import MEGATRON_OPTIONS

_RENAMED_OPTIONS = {
    "virtual_pipeline_model_parallel_size": MEGATRON_OPTIONS["parallelism.virtual_stages"],
    "num_layers_in_first_pipeline_stage": "decoder-first-pipeline-num-layers",
    "num_layers_in_last_pipeline_stage": "decoder-last-pipeline-num-layers",
    "bucket_size": MEGATRON_OPTIONS["synchronization.bucket"],
    "fp8": MEGATRON_OPTIONS["fp8_format"],
    "fp4": MEGATRON_OPTIONS["fp4_format"],
}
_NEGATED_OPTIONS = {
    "bias_activation_fusion": "no-bias-activation-fusion",
    "gradient_accumulation_fusion": MEGATRON_OPTIONS["training.fused_accumulation"],
    "moe_grouped_gemm": MEGATRON_OPTIONS["training.grouped_gemm=loop"],
    "overlap_p2p_comm": MEGATRON_OPTIONS["parallelism.overlap_sends"],
}


def get_option_name(field: str) -> str:
    """Return the option of Megatron-LM that sets a field."""
    return _RENAMED_OPTIONS.get(field, field.replace("_", "-"))


def to_megatron_options(values: Mapping[str, Any], *, has_defaults: bool = False) -> CommandOptions:
    """Return fields as a Megatron-LM command line, in which boolean flags have no value."""
    words = []
    for name, value in values.items():
        option = f"--{get_option_name(name)}"
        text = str(value)
        if text.lower() == "false":
            words += [f"--{_NEGATED_OPTIONS[name]}"] if name in _NEGATED_OPTIONS else []
        elif text in {"None", "[]"}:
            continue
        elif text.lower() == "true":
            words.append(option)
        elif isinstance(value, list):
            words += [option, *map(str, value)]
        # The MoE layer pattern is parsed as a whole, so it must stay one word.
        elif text.startswith("[") and name != "moe_layer_freq":
            words += [option, *re.findall(r"\w+", text)]
        else:
            words.append(f"{option}={text}")
    return CommandOptions(words, has_defaults=has_defaults)
