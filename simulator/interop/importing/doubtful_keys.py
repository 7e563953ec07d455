"""Mark a plan key as a guess if the name of an unread option suggests that it sets that key."""

from __future__ import annotations

import re

from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.key_names import usual_key

_BATCH = r"batch_?size|(^|_)(batch|bsz?|mbs|gbs)$|batch_per"
_PATTERNS = {
    "model.sequence_length": (
        r"(seq|sequence|context|ctx|max|input|source|target|text|total|pack|cutoff)_?len(gth)?($|_)"
        r"|^length$|block_size|max_(seq|tokens)$"
    ),
    "batch.micro": rf"^(?!.*(global|total|effective|gbs)).*({_BATCH})",
    "batch.global": rf"{_BATCH}|accum(?!.*fp32)|grad(ient)?_acc($|_)|(^|_)gas$|update_freq",
    "training.precision": r"(^|_)(bf16|fp16|fp8|bfloat16|float16|amp|half|precision|dtype)$",
    "parallelism.recompute": r"(grad|gradient|activation)s?_(checkpoint|ckpt)|recompute$",
    "parallelism.zero": r"(^|_)(zero\d?|zero_stage|deepspeed|ds_config|fsdp|sharding)$|^strategy$",
    "training.offload": r"^(?!.*activation|ple_).*offload",
    "model.adapter_rank": r"(^|_)q?lora(_(r|rank|dim|enabled?))?$|(^|_)peft($|_)",
    "model.quantization": r"quant(ize|ization)?(_bits?)?$|(^|_)([48]_?bit|k?bits|int[48]|qlora)$",
    "cluster.devices_per_node": r"(^|_)(n|num)_?(gpus?|devices|procs?|processes)($|_)|world_size",
}
"""For each plan key, a pattern of the option names that may set it."""
_VALUE_PATTERNS = {"model.adapter_rank": r"q?lora|dora", "model.quantization": r"qlora|nf4"}
"""For each plan key, a pattern of the option values that may set it: `--tuning_mode lora`."""
_NOT_TRAINING = re.compile(
    r"(^|_)(eval|val|valid|test|infer|inference|gen|generation|predict|save|vllm|rollout)(_|$)"
)
_LORA_FILE = re.compile(
    r"^[^#\n]*?\b(?=\w{0,40}(?:sft|train|tun))(\w{0,40}lora\w{0,40}\.(?:py|sh))", re.MULTILINE
)
_DEEPSPEED_LAUNCHER = re.compile(r"^[ \t]*(\w+=\S+ +)*deepspeed ", re.MULTILINE)
_STATED_METHOD = re.compile(r"(lora|peft|enable|_type)\W{1,4}(false|full)|no.lora|full.finetun")
_DEFAULTS_OF_MISSING_CONFIG = {"training.precision": ("fp32", "tf32"), "parallelism.zero": (0,)}
"""The values that these keys get by default. A config that was not found may override them."""


def guess_doubtful_keys(builder: PlanBuilder) -> None:
    """Mark the keys that the dropped settings may change, unless the user has set them."""
    names = {entry.setting: _extract_name(entry.setting) for entry in builder.dropped}
    for key, pattern in _PATTERNS.items():
        settings = [
            setting
            for setting, name in names.items()
            if (re.search(pattern, name) or _value_suggests_key(setting, key))
            and not _NOT_TRAINING.search(name)
        ]
        if settings:
            _mark_as_guess(key, f"see the warning about {' and '.join(settings[:2])}", builder)
    if any(entry.reason.startswith("this config was not found") for entry in builder.dropped):
        for key, defaults in _DEFAULTS_OF_MISSING_CONFIG.items():
            if builder.values.get(key, defaults[0]) in defaults:
                _mark_as_guess(key, "a config that was not found may change it", builder)
    text = builder.source_text.lower()
    # Trainer takes DeepSpeed's config as an option; other programs often build it in their code.
    is_ddp = str(builder.values.get("training.library")).startswith("hf-ddp")
    if is_ddp and "per_device_train_batch_size" not in text and _DEEPSPEED_LAUNCHER.search(text):
        _mark_as_guess("parallelism.zero", "the program may configure DeepSpeed itself", builder)
    may_hide_lora = "model.adapter_rank" not in builder.values and not _STATED_METHOD.search(text)
    if may_hide_lora and (match := _LORA_FILE.search(text)):
        _mark_as_guess("model.adapter_rank", f"{match[1]} is named after LoRA", builder)


def _mark_as_guess(key: str, remark: str, builder: PlanBuilder) -> None:
    """Mark a key's value as a guess, or warn that it is unset, unless it has a warning already."""
    warned_keys = {entry.key for entry in builder.dropped}
    if key in builder.user_keys | warned_keys or builder.is_guess(key):
        return
    if key in builder.values:
        builder.replace_with_guess(key, builder.values[key], remark)
    else:
        # Warnings with one reason are merged, so the reason has to name its key.
        shown = usual_key(key)
        builder.warn(
            f"{shown} is left at its default", f"{remark}; change with --set {shown}=…", key
        )


def _value_suggests_key(setting: str, key: str) -> bool:
    """Return whether an option's value, such as `lora`, suggests that it sets a plan key."""
    pattern = _VALUE_PATTERNS.get(key)
    is_path = re.search("dir|path|name|project", _extract_name(setting))
    return bool(pattern and not is_path and re.fullmatch(rf"(?i)\S+[ =]+({pattern})", setting))


def _extract_name(setting: str) -> str:
    """Return a setting without its value, in lower case and with underscores.

    >>> _extract_name("--train-BS 4"), _extract_name("data.maxLen = 512")
    ('train_bs', 'data_maxlen')
    """
    name = setting.split(maxsplit=1)[0] if setting.startswith("--") else setting
    return "_".join(re.findall(r"[a-z\d]+", name.partition("=")[0].lower()))
