"""Doubt a plan key if the name of an unread option suggests that it sets that key.

If an unknown option is named after a way to save memory that the plan lacks, the import asks for
its key. Other keys become guesses.
"""

from __future__ import annotations

import re

from rehearsal.simulator.interop.importing.plan_builder import (
    REASON_MISSING_CONFIG,
    REASON_UNKNOWN_PROGRAM,
    REASON_UNRECOGNIZED,
    PlanBuilder,
)
from rehearsal.simulator.interop.importing.questions import (
    ASK_TEACHER,
    ASK_TRAINED_WEIGHTS,
    Question,
)
from rehearsal.simulator.interop.importing.unread_options import OFF_VALUES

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
    "model.lora_rank": r"(^|_)q?lora(_(r|rank|dim|enabled?))?$|(^|_)peft($|_)",
    "model.quantization": r"quant(ize|ization)?(_bits?)?$|(^|_)([48]_?bit|k?bits|int[48]|qlora)$",
    "cluster.gpus_per_node": r"(^|_)(n|num)_?(gpus?|devices|procs?|processes)($|_)|world_size",
}
"""For each plan key, a pattern of the option names that may set it."""
_VALUE_PATTERNS = {"model.lora_rank": r"q?lora|dora", "model.quantization": r"qlora|nf4"}
"""For each plan key, a pattern of the option values that may set it: `--tuning_mode lora`."""
_SAVERS = {
    **{
        key: _PATTERNS[key]
        for key in (
            *("parallelism.recompute", "parallelism.zero", "training.offload"),
            *("model.lora_rank", "model.quantization"),
        )
    },
    "training.optimizer": (
        r"galore|apollo|lomo|adafactor|(^|_)(lion|muon|sgd)$|adamw?_?[48]_?bit|[48]_?bit_(adam|opt)"
        r"|(^|_)opt(im|imizer)?_(name|type)$"
    ),
    "training.offload_activations": r"activation.*offload|offload.*activation",
}
"""The keys that save memory, each with a pattern of the option names that may switch it on."""
_FREEZING = re.compile(r"^(?!.*(vi[st]|image|audio|proj|align|mm_|tower|norm|bn)).*(freeze|frozen)")
_OTHER_MODEL = re.compile(r"(^|_)(teacher|reward|ref|critic|ema)(_|$)")
_TEACHER = re.compile(r"teacher_model(_(name_or_)?path)?")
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
    _ask_about_unknown_options(builder)
    names = {entry.setting: _extract_name(entry.setting) for entry in builder.dropped}
    for key, pattern in _PATTERNS.items():
        settings = [
            setting
            for setting, name in names.items()
            if (re.search(pattern, name) or _value_suggests_key(setting, key))
            and not _NOT_TRAINING.search(name)
        ]
        if settings:
            _mark_as_guess(key, f"it may depend on {' and '.join(settings[:2])}", builder)
    if any(entry.reason == REASON_MISSING_CONFIG for entry in builder.dropped):
        for key, defaults in _DEFAULTS_OF_MISSING_CONFIG.items():
            if builder.values.get(key, defaults[0]) in defaults:
                _mark_as_guess(key, "a config that was not found may change it", builder)
    text = builder.source_text.lower()
    # Trainer takes DeepSpeed's config as an option; other programs often build it in their code.
    is_ddp = str(builder.values.get("training.library")).startswith("hf-ddp")
    if is_ddp and "per_device_train_batch_size" not in text and _DEEPSPEED_LAUNCHER.search(text):
        _mark_as_guess("parallelism.zero", "the program may configure DeepSpeed itself", builder)
    may_hide_lora = "model.lora_rank" not in builder.values and not _STATED_METHOD.search(text)
    if may_hide_lora and (match := _LORA_FILE.search(text)):
        _mark_as_guess("model.lora_rank", f"{match[1]} is named after LoRA", builder)


def _ask_about_unknown_options(builder: PlanBuilder) -> None:
    """Replace the warning about an unknown option with a question, if its name suggests one."""
    for entry in list(builder.dropped):
        is_unknown = entry.reason in {REASON_UNRECOGNIZED, REASON_UNKNOWN_PROGRAM}
        if is_unknown and (question := _find_question(entry.setting, builder)):
            builder.dropped.remove(entry)
            builder.ignored.remove((entry.setting, entry.reason))
            builder.ask(entry.setting, question)


def _find_question(setting: str, builder: PlanBuilder) -> Question | None:
    name = _extract_name(setting)
    value = setting.lower().partition(" ")[2].removeprefix("= ")
    if value in {*OFF_VALUES, "none", "-1"} or _NOT_TRAINING.search(name):
        return None
    if _OTHER_MODEL.search(name):
        return ASK_TEACHER if _TEACHER.fullmatch(name) else None
    if _FREEZING.search(name):
        return ASK_TRAINED_WEIGHTS
    for key, pattern in _SAVERS.items():
        is_named = re.search(pattern, name) or _value_suggests_key(setting, key)
        is_on = builder.values.get(key) not in (None, False, "none", "adam")
        is_usual = re.match(r"(fused_?)?adamw?(_torch(_fused)?)?$|ddp$", value) or (
            key == "model.quantization" and value in {"16", "32"}
        )
        if is_named and not is_usual and (key in builder.user_keys or not is_on):
            choices = "with the job's value, or empty if the option is unrelated"
            return Question(key, "not recognized, but it may set this key", choices)
    return None


def _mark_as_guess(key: str, remark: str, builder: PlanBuilder) -> None:
    """Mark a key's value as a guess, or warn that it is unset, unless it has a warning already."""
    warned_keys = {entry.key for entry in builder.dropped}
    if key in builder.user_keys | warned_keys or builder.is_guess(key):
        return
    if key in builder.values:
        builder.replace_with_guess(key, builder.values[key], remark)
    else:
        # Warnings with one reason are merged, so the reason has to name its key.
        builder.warn(f"{key} is left at its default", f"{remark}; change with --set {key}=…", key)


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
