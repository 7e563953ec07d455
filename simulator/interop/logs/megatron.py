"""Parse the resolved arguments that Megatron-LM prints at the start of its log.

Source: NVIDIA/Megatron-LM, `megatron/training/arguments.py`, `_print_args`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.value_parsing import parse_int

_ARGUMENT = re.compile(r"(?<!\S)(\w{1,80}) \.{3,60} (\S.*)")
_PADDED_VOCAB = re.compile(r"padded vocab \(size: \d+\).{0,60}\(new size: (\d{1,9})\)")
_OPTION_BY_ARGUMENT = {
    "virtual_pipeline_model_parallel_size": "num-virtual-stages-per-pipeline-rank",
    "fp8": "fp8-format",
    "fp4": "fp4-format",
}
"""Arguments whose option has another name."""
_NEGATED_OPTIONS = {
    "gradient_accumulation_fusion": "no-gradient-accumulation-fusion",
    "overlap_p2p_comm": "no-overlap-p2p-communication",
}
_PREREQUISITES = {
    "kv_lora_rank": ("multi_latent_attention", "True"),
    "moe_flex_dispatcher_backend": ("moe_token_dispatcher_type", "flex"),
    "main_grads_dtype": ("use_precision_aware_optimizer", "True"),
    "megatron_fsdp_main_grads_dtype": ("use_megatron_fsdp", "True"),
    "recompute_modules": ("recompute_granularity", "selective"),
}
"""Arguments that are always printed, but only apply if another has some value."""
_DTYPES = {"torch.float32": "fp32", "torch.bfloat16": "bf16", "torch.float16": "fp16"}


def read_arguments(text: str) -> dict[str, str]:
    """Return the arguments in a Megatron-LM log as they are printed; empty for another log."""
    if not re.search(r"(?<!\S)micro_batch_size \.{3}", text):
        return {}
    values: dict[str, str] = {}
    for name, value in _ARGUMENT.findall(text.partition("end of arguments")[0]):
        # Several ranks may print the arguments; the first value is kept.
        values.setdefault(name, value.strip())
    if padded := _PADDED_VOCAB.search(text):
        values["padded_vocab_size"] = padded[1]
    return values


def to_options(values: Mapping[str, str]) -> tuple[CommandOptions, int]:
    """Return Megatron-LM's printed arguments as options, and its world size (0 if missing)."""
    words = []
    for name, value in values.items():
        # Without a prerequisite, an argument is compared with itself and passes.
        prerequisite, required_value = _PREREQUISITES.get(name, (name, value))
        option = f"--{_OPTION_BY_ARGUMENT.get(name, name)}"
        if value == "False" and name in _NEGATED_OPTIONS:
            words.append(f"--{_NEGATED_OPTIONS[name]}")
        elif value in {"None", "False", "[]"} or values.get(prerequisite) != required_value:
            continue
        elif value == "True":
            words.append(option)
        # The MoE layer pattern is parsed as a whole, so it must stay one word.
        elif value.startswith("[") and name != "moe_layer_freq":
            words += [option, *re.findall(r"\w+", value)]
        else:
            words.append(f"{option}={_DTYPES.get(value, value)}")
    return CommandOptions(words, has_defaults=True), parse_int(values.get("world_size")) or 0
