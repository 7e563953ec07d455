"""Read the arguments, step times and memory that Megatron-LM logs.

Source: NVIDIA/Megatron-LM @d98e8a64, `_print_args`, `training_log` and `report_memory`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.megatron.fields import to_megatron_options
from rehearsal.simulator.interop.importing.value_parsing import parse_int
from rehearsal.simulator.interop.logs.lines import NUMBER, LogLine
from rehearsal.simulator.interop.logs.step_records import LoggedSetting, LogInterval
from rehearsal.units import Bytes, parse_quantity

NAME = "Megatron-LM"
CONFIGURATION = r"(?<!\S)micro_batch_size \.{3}"
START_UP = r"-{9} arguments -{9}"
TRAINING = "elapsed time per iteration"

_STEP = re.compile(rf"iteration +(\d+)/.*?{TRAINING} \((ms|s)\): *({NUMBER})")
_STEP_BATCH = re.compile(r"global batch size: *(\d+)")
_MEMORY = re.compile(rf"memory \(MB\).*max reserved: *({NUMBER})")
_MIB = parse_quantity("1 MiB", "B")
_WORLD_SIZE = re.compile(r"using world size: (\d+)")
_PLAN_KEY_BY_ARGUMENT = {
    "world_size": "cluster",
    "global_batch_size": "batch.global",
    "micro_batch_size": "batch.micro",
    "seq_length": "model.sequence_length",
    "tensor_model_parallel_size": "parallelism.tensor",
    "pipeline_model_parallel_size": "parallelism.pipeline",
}
_ARGUMENT = re.compile(r"(?<!\S)(\w{1,80}) \.{3,60} (\S.*)")
_PADDED_VOCAB = re.compile(r"padded vocab \(size: \d+\).{0,60}\(new size: (\d{1,9})\)")
_PREREQUISITES = {
    "kv_lora_rank": ("multi_latent_attention", "True"),
    "moe_flex_dispatcher_backend": ("moe_token_dispatcher_type", "flex"),
    "main_grads_dtype": ("use_precision_aware_optimizer", "True"),
    "megatron_fsdp_main_grads_dtype": ("use_megatron_fsdp", "True"),
    "recompute_modules": ("recompute_granularity", "selective"),
}
"""Arguments that are always printed, but only apply if another has some value."""
_DTYPES = {"torch.float32": "fp32", "torch.bfloat16": "bf16", "torch.float16": "fp16"}


def read_arguments(lines: Sequence[LogLine]) -> dict[str, str]:
    """Return the arguments in a Megatron-LM log as they are printed; empty for another log."""
    text = "\n".join(line.text for line in lines)
    if not re.search(CONFIGURATION, text):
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
    effective = {}
    for name, value in values.items():
        # Without a prerequisite, an argument is compared with itself and passes.
        prerequisite, required_value = _PREREQUISITES.get(name, (name, value))
        if values.get(prerequisite) == required_value:
            effective[name] = _DTYPES.get(value, value)
    options = to_megatron_options(effective, has_defaults=True)
    return options, parse_int(values.get("world_size")) or 0


def parse_settings(text: str) -> dict[str, int]:
    """Return the settings that a line states, by plan key."""
    if match := _WORLD_SIZE.search(text):
        return {"cluster": int(match[1])}
    match = _ARGUMENT.search(text) if " ..." in text else None  # the pattern is slow to fail
    if match and match[1] in _PLAN_KEY_BY_ARGUMENT and (size := parse_int(match[2].split()[0])):
        return {_PLAN_KEY_BY_ARGUMENT[match[1]]: size}
    return {}


def parse_interval(line: LogLine) -> LogInterval | None:
    """Return the steps whose time a line reports, if it does."""
    if not (match := _STEP.search(line.text)):
        return None
    batch = _STEP_BATCH.search(line.text)
    return LogInterval(
        step=int(match[1]),
        step_time=parse_quantity(f"{match[3]} {match[2]}", "s"),
        global_batch=LoggedSetting(int(batch[1]), line.number) if batch else None,
    )


def parse_reserved_bytes(text: str) -> Bytes:
    """Return the peak reserved memory that a line reports, or 0."""
    match = _MEMORY.search(text)
    return float(match[1]) * _MIB if match else 0.0


def subtract_first_step(first: LogInterval, second: LogInterval) -> LogInterval:
    """Return a job's second interval without its first step.

    Megatron also logs the first step, off its schedule, and does not reset the timer there.
    """
    num_steps = second.step - first.step
    if num_steps < 1 or first.step % num_steps == 0:
        return second
    step_time = ((num_steps + 1) * second.step_time - first.step_time) / num_steps
    return second._replace(step_time=step_time) if step_time > 0 else second
