"""Read the arguments, model, batch and times that Hugging Face Trainer and DeepSpeed log.

Source: transformers 4.37 and 5.27, `TrainingArguments.__str__`, `Trainer.train` and `Trainer.log`;
PEFT 0.22, `print_trainable_parameters`; DeepSpeed 0.20.3, `DeepSpeedConfig.print`; LLaMA-Factory's
loggers.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import islice, pairwise
from math import inf
from typing import Any

from rehearsal.simulator.interop.importing.finetuning.spellings import (
    ACCUMULATION_OPTION,
    MODEL_NAME_OPTIONS,
)
from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.value_parsing import parse_bool, parse_int
from rehearsal.simulator.interop.logs.lines import (
    NUMBER,
    LogLine,
    compile_count,
    find_count,
    find_json,
    parse_counts,
    parse_fields,
    parse_value,
    search_lines,
)
from rehearsal.simulator.interop.logs.printed_job import PrintedJob
from rehearsal.simulator.interop.logs.step_records import LogInterval

_MICRO_BATCH = "Instantaneous batch size per device ="
_GLOBAL_BATCH = r"Total train batch size \(.*\) ="
_DEEPSPEED_CONFIG = "DeepSpeedEngine configuration|print_user_config"
_DEEPSPEED_WORLD_SIZE = r"\] +world_size \.{3,}"  # its data-parallel size
_DEEPSPEED_GLOBAL_BATCH = r"\] +train_batch_size \.{3,}"
_DEEPSPEED_MICRO_BATCH = r"\] +train_micro_batch_size_per_gpu \.*"
_LAUNCH = r"\bcmd = |run sh: `"

NAME = "Hugging Face Trainer"
CONFIGURATION = rf"{_DEEPSPEED_CONFIG}|{_MICRO_BATCH}|adam_epsilon=\d|Namespace\(\w+=|\[axolotl"
START_UP = (
    rf"{_LAUNCH}|Process rank: "
    r"|(?:parameters|[aA]rgs:?|arguments:?) \w*(?:Arguments|Config)\(|^\w*TrainingArguments\("
)
TRAINING_START = "* Running training"
LOSS = "{'loss':"
TRAINING = f"{re.escape(TRAINING_START)}|{re.escape(LOSS)}"
EVALUATION_START = r"running (?:evaluation|prediction)|\* (?:evaluate|predict) \*"  # in any case
EVALUATION_END = "'eval_runtime'"

_SETTINGS = {
    "batch.global": compile_count(f"{_GLOBAL_BATCH}|{_DEEPSPEED_GLOBAL_BATCH}"),
    "batch.micro": compile_count(f"{_MICRO_BATCH}|{_DEEPSPEED_MICRO_BATCH}"),
    "parallelism.data": compile_count(_DEEPSPEED_WORLD_SIZE),
}
_RUNTIME_METRIC = re.compile(
    rf"'(train_runtime|train_steps_per_second|eval_runtime)': '?({NUMBER})"
)
_DATACLASS = re.compile(
    r"\b((?!Generat)\w{0,40}(?:Arguments|Args)|Namespace"
    r"|(?:SFT|DPO|KTO|ORPO|CPO|GRPO|GKD|Reward|Model|Lora|Train|Training)Config)\((?=\w+=|$)"
)
_MAX_DATACLASSES = 200
_COMMAND = rf"(?:{_LAUNCH}|^\++ (?=.*(?:python|torchrun|deepspeed|launch) .*--))([^`]*)"
_CHECKPOINT = (
    r"loading (?:configuration|weights) file (?:\S+ from cache at )?"
    r"(?:https://huggingface.co/)?(\S+?)(?:/(?:snapshots|resolve)/\w+)?/(?!gener)[\w.-]+(?: |$)"
)
_SETTINGS_BY_MESSAGE: Mapping[str, Mapping[str, Any]] = {
    r"Gradient checkpointing enabled|is incompatible with gradient checkpointing": {
        "gradient_checkpointing": True
    },
    r"Quantizing model to 4 bit|Detected 4-bit loading": {"load_in_4bit": True},
    r"Quantizing model to 8 bit|Detected 8-bit loading": {"load_in_8bit": True},
    r"compute dtype: torch\.bfloat16": {"bf16": True},
    r"compute dtype: torch\.float16": {"fp16": True},
    r"Fine-tuning method: [LD]oRA": {"use_lora": True},
    r"Fine-tuning method: Full": {"use_lora": False},
    r"Fine-tuning method: Freeze": {"finetuning_type": "freeze"},
    r"Upcasting trainable params to float32": {"torch_dtype": "float32"},
    r"Using FlashAttention-2|to use Flash Attention 2": {
        "attn_implementation": "flash_attention_2"
    },
    r"Liger kernel has been applied|Applying Liger kernels": {"use_liger_kernel": True},
    r"Detected DeepSpeed ZeRO-3": {"zero_stage": 3},
    r"Distributed environment: (DistributedType\.)?FSDP": {"use_fsdp": True},
    r"Distributed environment: (DistributedType\.)?DEEPSPEED": {"use_deepspeed": True},
    r"'rewards/chosen'": {"stage": "dpo"},
}
"""What a program does beyond its `TrainingArguments`, by the message that shows it."""
_STAGE_IN_PROGRAM = re.compile(r"(?<![a-z])(dpo|orpo|simpo|kto|ppo|grpo|rm)(?![a-z])")
_TOKEN_COUNT = re.compile(r"'(?:num_tokens|num_input_tokens_seen)': '?([\d.e+]{1,20})")


def parse_trainer_log(lines: Sequence[LogLine]) -> PrintedJob:
    """Return what a Trainer program or DeepSpeed printed about one job."""
    arguments = _read_dataclasses(lines)
    axolotl_config = find_json(lines, r"\bconfig:")
    arguments = (axolotl_config if "base_model" in axolotl_config else {}) | arguments
    command = search_lines(lines, _COMMAND)
    settings = read_command(_split_command(command[1]) if command else []) | arguments
    model_config = find_json(lines, r"Model config \w+")
    settings |= _read_batch(lines)
    deepspeed = _read_deepspeed_config(lines)
    has_model = model_config or settings.keys() & MODEL_NAME_OPTIONS
    if not ("per_device_train_batch_size" in settings or (has_model and (deepspeed or arguments))):
        settings = {}
    else:
        settings = resolve_trainer_settings(settings, model_config, _read_messages(lines, settings))
    samples_per_rank = (parse_int(settings.get("per_device_train_batch_size")) or 0) * (
        parse_int(settings.get(ACCUMULATION_OPTION)) or 0
    )
    global_batch_size = find_count(lines, _GLOBAL_BATCH)
    return PrintedJob(
        settings=settings,
        model_config=model_config,
        deepspeed=deepspeed,
        dp_size=(global_batch_size // samples_per_rank if samples_per_rank > 0 else 0)
        or find_count(lines, _DEEPSPEED_WORLD_SIZE),
        world_size=find_count(
            lines, r"dist_world_size=|Num processes:|, world size:|global_world_size="
        ),
        gpus_per_node=find_count(lines, r"num_local_procs=|local_world_size[:=]"),
        trainable_parameters=find_count(
            lines, r"Number of trainable parameters =|trainable params:"
        ),
        tokens_per_step=_read_tokens_per_step(lines, settings),
    )


def parse_settings(text: str) -> dict[str, int]:
    """Return the settings that a line states, by plan key."""
    return parse_counts(text, _SETTINGS)


def parse_runtimes(text: str) -> dict[str, float]:
    """Return the metrics of a line that time the training or an evaluation."""
    return {name: float(value) for name, value in _RUNTIME_METRIC.findall(text)}


def read_state_intervals(state: Mapping[str, Any]) -> list[LogInterval]:
    """Return the intervals between the entries of a `trainer_state.json` that have a time."""
    history = state["log_history"]
    # With include_num_input_tokens_seen, every entry has the time so far.
    timed_entries = [entry for entry in history if "train_runtime" in entry and "loss" in entry]
    clock = [(entry["step"], entry["train_runtime"]) for entry in timed_entries]
    eval_steps = [entry["step"] for entry in history if "eval_runtime" in entry]
    save_steps = state.get("save_steps") or inf
    intervals = []
    for (first, start), (last, end) in pairwise([(0, 0.0), *clock]):
        if last > first and end > start:  # the clock of a resumed run starts again
            evaluates = any(first <= step < last for step in eval_steps)
            saves = (last - 1) // save_steps > (first - 1) // save_steps
            intervals.append(LogInterval(last, (end - start) / (last - first), evaluates or saves))
    return intervals


def read_command(words: Sequence[str]) -> dict[str, Any]:
    """Return the options of a printed command, and the stage that its program is named after."""
    options = CommandOptions(words)
    stage = _STAGE_IN_PROGRAM.search("".join(options.programs[-1:]))
    return ({"stage": stage[1]} if stage else {}) | options.consume_unread()


def resolve_trainer_settings(
    settings: Mapping[str, Any], model_config: Mapping[str, Any], observed: Mapping[str, Any]
) -> dict[str, Any]:
    """Correct printed arguments by what the job did, and drop those that programs often bypass.

    Args:
        observed: Settings that the job's other output shows.
    """
    values = {name: value for name, value in settings.items() if value is not None}
    values |= _read_quantization(model_config.get("quantization_config")) | dict(observed)
    if not any(parse_bool(values.get(name)) for name in ("bf16", "fp16")):
        # `accelerate launch` or the dtype of the weights may still choose 16 bits.
        values = {name: value for name, value in values.items() if name not in {"bf16", "fp16"}}
    switches = ("gradient_checkpointing", "activation_checkpointing")
    if any(parse_bool(values.get(name)) for name in switches):
        values |= dict.fromkeys(switches, True)
    elif any(parse_bool(values.get(f"load_in_{bits}bit")) for bits in (4, 8)):
        # PEFT's `prepare_model_for_kbit_training` switches checkpointing on by itself.
        values = {name: value for name, value in values.items() if name not in switches}
    if name := model_config.get("_name_or_path"):
        values.setdefault("model_name_or_path", name)
    if isinstance(layout := values.get("parallelism_config"), str):
        values |= dict(re.findall(r"\b(\w+_size)=(\d+)", layout))
    return values


def translate_lora_config(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of PEFT's `LoraConfig` by the names of the command-line options."""
    names = ("target_modules", "modules_to_save", "use_dora", "layers_to_transform", "peft_type")
    return {"use_lora": True, "lora_r": config.get("r")} | {
        name: config.get(name) for name in names
    }


def _read_dataclasses(lines: Sequence[LogLine]) -> dict[str, Any]:
    """Merge the printed dataclasses. Trainer's and PEFT's override the program's own."""
    matches = (
        (i, match) for i, line in enumerate(lines) for match in _DATACLASS.finditer(line.text)
    )
    own: dict[str, Any] = {}
    resolved: dict[str, Any] = {}
    for index, match in islice(matches, _MAX_DATACLASSES):
        fields = parse_fields(lines, index, match.end())
        if match[1] == "LoraConfig":
            if parse_int(fields.get("r")):
                resolved = translate_lora_config(fields) | resolved
        elif {"adam_epsilon", "per_device_train_batch_size"} <= fields.keys():
            resolved = fields | resolved
        # A traceback quotes source code, whose values are names.
        elif not any(re.match(r"\w*args\.\w+$", str(value)) for value in fields.values()):
            own = fields | own
    return own | {name: value for name, value in resolved.items() if value is not None}


def _read_batch(lines: Sequence[LogLine]) -> dict[str, int]:
    """Return the sizes that Trainer logs when it starts, which are the ones that it uses."""
    labels = {
        "per_device_train_batch_size": _MICRO_BATCH,
        ACCUMULATION_OPTION: "Gradient Accumulation steps =",
        "max_steps": "Total optimization steps =",
    }
    return {name: count for name, label in labels.items() if (count := find_count(lines, label))}


def _read_messages(lines: Sequence[LogLine], settings: Mapping[str, Any]) -> dict[str, Any]:
    observed: dict[str, Any] = {}
    if checkpoint := search_lines(lines, _CHECKPOINT):
        name = re.sub(r".*/models--([^/]+?)--", r"\1/", checkpoint[1])
        observed |= {} if settings.get("model_name_or_path") else {"model_name_or_path": name}
    dtype_message = r"(?:under default dtype |Will use (?:torch_)?dtype=)torch\.(\w+)"
    if dtype := search_lines(lines, dtype_message):
        observed["torch_dtype"] = dtype[1]
    if targets := search_lines(lines, r"Found linear modules: ([\w,]+)"):
        observed["target_modules"] = sorted(targets[1].split(","))
    for message, values in _SETTINGS_BY_MESSAGE.items():
        observed |= values if search_lines(lines, message) else {}
    return observed


def _read_quantization(config: object) -> dict[str, Any]:
    """Return the settings that a model's `quantization_config` implies."""
    if not isinstance(config, Mapping):
        return {}
    names = ("load_in_4bit", "load_in_8bit", "bnb_4bit_quant_type", "bnb_4bit_use_double_quant")
    return {name: config[name] for name in (*names, "bits", "quant_method") if name in config}


def _read_deepspeed_config(lines: Sequence[LogLine]) -> dict[str, Any]:
    """Return the user's config, with the batch sizes that DeepSpeed derived from it."""
    if not search_lines(lines, _DEEPSPEED_CONFIG):
        return {}

    def get_printed(name: str) -> Any:
        match = search_lines(lines, rf"(?:^|\s){name} \.* (\S+)$")
        return parse_value(match[1]) if match else None

    config = find_json(lines, r"\bjson =")
    stage = get_printed("zero_optimization_stage")
    if not config and stage is not None:  # the log is cut, or another rank broke into the JSON
        zero_config: dict[str, Any] = {"stage": stage}
        for name in ("offload_optimizer", "offload_param"):
            if device := search_lines(lines, rf"{name}=\w+\(device=[^']*'(\w+)'"):
                zero_config[name] = {"device": device[1]}
        config = {"zero_optimization": zero_config}
        for name, printed_name in (("bf16", "bfloat16"), ("fp16", "(?:fp|float)16")):
            is_enabled = search_lines(
                lines, rf"\s{printed_name}_(enabled \.* |config \.* enabled=)True"
            )
            config[name] = {"enabled": bool(is_enabled)}
    names = ("train_batch_size", "train_micro_batch_size_per_gpu", ACCUMULATION_OPTION)
    return config and config | {name: size for name in names if (size := get_printed(name))}


def _read_tokens_per_step(lines: Sequence[LogLine], settings: Mapping[str, Any]) -> float:
    """Return the mean tokens of a step from the running totals in Trainer's metrics, or 0."""
    matches = (_TOKEN_COUNT.search(line.text) for line in lines if "'loss'" in line.text)
    totals = sorted({total for match in matches if match and (total := parse_int(match[1]))})
    # The first and the last entry may cover fewer steps.
    totals = totals[1:-1]
    interval = parse_int(settings.get("logging_steps")) or 0
    if len(totals) < 2 or interval < 1:
        return 0.0
    return (totals[-1] - totals[0]) / (len(totals) - 1) / interval


def _split_command(command: str) -> list[str]:
    with suppress(ValueError):
        return shlex.split(command)
    return command.split()
