"""Recognize the options of custom training scripts by their likely names.

Such scripts borrow names from every tool, so each tuple lists the records' names along with common
ones that belong to no library. The first name that a job sets wins.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.tracked_settings import flatten_config
from rehearsal.simulator.interop.importing.value_parsing import parse_bool, parse_int
from rehearsal.simulator.planning.libraries.families.huggingface import (
    TRAINER_OPTIONS,
)
from rehearsal.simulator.planning.libraries.tools.axolotl import AXOLOTL
from rehearsal.simulator.planning.libraries.tools.llama_factory import LLAMA_FACTORY

MODEL_NAME_OPTIONS = (
    TRAINER_OPTIONS["model.name"],
    AXOLOTL.option_names["model.name"],
    *("model_id_or_path", "model_path", "model_id", "pretrained_model_name_or_path"),
    *("model", "model_name", "config_name"),
)
LENGTH_OPTIONS = (
    AXOLOTL.option_names["model.sequence_length"],
    LLAMA_FACTORY.option_names["model.sequence_length"],
    *("max_seq_length", "max_seq_len", "block_size", "model_max_length"),
    TRAINER_OPTIONS["model.sequence_length"],
    *("seq_length", "seq_len", "max_len", "pack_length"),
)
MICRO_BATCH_OPTIONS = (
    TRAINER_OPTIONS["batch.micro"],
    AXOLOTL.option_names["batch.micro"],
    *("per_gpu_train_batch_size", "micro_train_batch_size"),
)
GLOBAL_BATCH_OPTIONS = ("global_batch_size", "total_batch_size")
ACCUMULATION_OPTION = TRAINER_OPTIONS["accumulation_steps"]
STEP_OPTIONS = (TRAINER_OPTIONS["run.steps"], "max_train_steps")
CHECKPOINTING_OPTIONS = (TRAINER_OPTIONS["parallelism.recompute"], "activation_checkpointing")
LORA_RANK_OPTIONS = (TRAINER_OPTIONS["model.lora_rank"], "lora_rank", "lora_dim")
LORA_TARGET_OPTIONS = (
    TRAINER_OPTIONS["model.lora_targets"],
    "target_modules",
    LLAMA_FACTORY.option_names["model.lora_targets"],
)
ZERO_STAGE_OPTIONS = ("zero_stage", "deepspeed_stage")
DEEPSPEED_FILE_OPTIONS = ("deepspeed", "deepspeed_config_file", "deepspeed_config", "ds_config")


class _Spelling(NamedTuple):
    """A setting, and the names that custom scripts may give it.

    Fields:
        known_names: The names that the importer reads; the first receives the value.
        plan_key: The plan key that the setting determines.
        pattern: A regular expression for the other names.
    """

    known_names: tuple[str, ...]
    plan_key: str
    pattern: str


_BATCH = r"(batch_?size|bsz?)"
_SPELLINGS = (
    _Spelling(
        MODEL_NAME_OPTIONS,
        "model.name",
        r"(pretrain(ed)?|base|llm|hf|init|backbone)(_model)?(_(name|path|id|dir|name_or_path))?"
        r"|model_(dir|checkpoint|ckpt|name_path|path_or_name)|pre_?train(ed)?_model_path"
        r"|name_model",
    ),
    _Spelling(
        LENGTH_OPTIONS,
        "model.sequence_length",
        r"(max_)?(sequence|context|ctx|token)_len(gth)?|(max_?)?seqlen|maxlen|max_seq|cutoff_length"
        r"|max_(train|model|total)_len(gth)?|model_max_len|train_max_len(gth)?",
    ),
    _Spelling(("max_source_length",), "model.sequence_length", r"max_(input|src)_len(gth)?"),
    _Spelling(("max_target_length",), "model.sequence_length", r"max_(output|tgt)_len(gth)?"),
    _Spelling(
        MICRO_BATCH_OPTIONS,
        "batch.micro",
        rf"(train_)?(per_(device|gpu)|micro|device|local)_(train_)?{_BATCH}"
        rf"|(train_)?(micro_)?{_BATCH}_per_(device|gpu)|micro_batch|mbs",
    ),
    _Spelling(
        GLOBAL_BATCH_OPTIONS, "batch.global", rf"(global|total|effective)_(train_)?{_BATCH}|gbs"
    ),
    _Spelling(
        (ACCUMULATION_OPTION,),
        "batch.global",
        r"((gradient|grad)_)?(accumulation|accumulate|accum)(_(steps?|iter|grad_batches))?"
        r"|(gradient|grad)_acc(u|um)?(_steps?)?|acc_steps?|gas",
    ),
    _Spelling(
        CHECKPOINTING_OPTIONS,
        "parallelism.recompute",
        r"((use|enable)_)?(gradient|grad|activation)_(checkpoint(ing)?|ckpt)(_enabled?)?",
    ),
    _Spelling(
        DEEPSPEED_FILE_OPTIONS,
        "parallelism.zero",
        r"(ds|deepspeed)_((config|cfg)_)?(file|path|json|cfg)",
    ),
    _Spelling(
        ZERO_STAGE_OPTIONS,
        "parallelism.zero",
        r"(ds|(ds|deepspeed)_zero)_stage|zero",
    ),
    _Spelling(("bf16",), "training.precision", r"(use|enable)_(bf16|bfloat16)"),
    _Spelling(("fp16",), "training.precision", r"(use|enable)_(fp16|float16)"),
    _Spelling(("mixed_precision",), "training.precision", r"((model|train)_)?precision|amp_dtype"),
    _Spelling(LORA_RANK_OPTIONS, "model.lora_rank", r"peft_(lora_)?r(ank)?"),
    _Spelling(
        ("use_lora", TRAINER_OPTIONS["lora"]),
        "model.lora_rank",
        r"(enable|do|with|apply|is)_lora|peft|low_rank_training",
    ),
    _Spelling(
        LORA_TARGET_OPTIONS[:2],
        "model.lora_targets",
        r"lora_(trainable|target_module|module_names?)|peft_lora_target_modules",
    ),
    _Spelling(
        (LLAMA_FACTORY.option_names["model.quantization"], "bits"),
        "model.quantization",
        r"load_(in_)?bits?",
    ),
    _Spelling(
        (TRAINER_OPTIONS["model.quantization=nf4"],),
        "model.quantization",
        r"qlora|(use_)?int4|load_4bit",
    ),
    _Spelling(
        (TRAINER_OPTIONS["model.quantization=int8"],),
        "model.quantization",
        r"use_8bit|(use_)?int8|load_8bit",
    ),
)
_AMBIGUOUS_BATCH = re.compile(rf"(train(ing)?_)?{_BATCH}|batch_size_training|train_batch")
_TRAINING_OPTIONS = (
    *("lr", "learning_rate", "epochs", "epoch", "num_epochs", "num_train_epochs", "max_epochs"),
    *("max_steps", "warmup_steps", "warmup_ratio", ACCUMULATION_OPTION, "do_train"),
    *("save_steps", "weight_decay", "gradient_checkpointing", "n_epochs", "total_steps"),
)
_NEGATED_SWITCHES = {
    **{f"no_{name}": name for name in ("gradient_checkpointing", "bf16", "fp16", "packing")},
    **dict.fromkeys(("no_lora", "no_use_lora", "full_finetune", "full_finetuning"), "use_lora"),
}
_SECTION = re.compile(
    r"(model|train|training|trainer|sft|data|dataset|lora|peft|quantization|bnb|optimization)"
    r"(?:_(?:config|args|arguments|params))?"
)
_ZERO_STRATEGY = re.compile(r"(?:zero|deepspeed_stage)_?([123])")
_SWITCH_NAMES = {"enable", "enabled"}


def looks_like_training(names: Iterable[str]) -> bool:
    """Return whether settings are those of a program that trains a language model."""
    keys = {name.replace("-", "_") for name in names}
    stated = {
        plan_key
        for known_names, plan_key, pattern in _SPELLINGS
        if any(key in known_names or re.fullmatch(pattern, key) for key in keys)
    }
    has_model = bool(stated & {"model.name", "model.sequence_length"})
    return has_model and not keys.isdisjoint(_TRAINING_OPTIONS)


def flatten_sections(config: Mapping[str, Any]) -> dict[str, Any]:
    """Move the keys of sections such as `training` and `lora` to the top level of a config.

    >>> flatten_sections({"model": {"name": "gpt2"}, "lora": {"r": 4}, "train": {"lr": 0.1}})
    {'model_name': 'gpt2', 'lora_r': 4, 'lr': 0.1}
    """
    values: dict[str, Any] = {}
    for key, value in flatten_config(config):
        *sections, name = key.split(".")
        matches = [_SECTION.fullmatch(section) for section in sections]
        section = matches[-1][1] if matches and matches[-1] else ""
        if not all(matches):
            # Other sections keep their top-level key, so that they are reported as one.
            flat_name = key if matches[0] else sections[0]
            values.setdefault(flat_name, config.get(flat_name, value))
        elif section in {"lora", "peft"} and not name.startswith(("lora_", "use_", "target_")):
            values.setdefault("use_lora" if name in _SWITCH_NAMES else f"lora_{name}", value)
        elif section == "model" and name in {"name", "path", "id", "name_or_path"}:
            values.setdefault(f"model_{name}", value)
        else:
            values.setdefault(
                f"use_{section}" if name in _SWITCH_NAMES and section else name, value
            )
    return values


def translate_spellings(values: dict[str, Any], programs: Iterable[str] = ()) -> dict[str, str]:
    """Rename settings to the names that the importer reads; return the old names by plan key."""
    renamed = {}
    _translate_indirect_settings(values)
    # Without a sign of LoRA, `rank` is that of the process.
    has_lora_sign = "alpha" in values or "lora" in " ".join([*programs, *values]).lower()
    rank_name = next((name for name in ("r", "rank") if parse_int(values.get(name))), None)
    if rank_name and has_lora_sign and not values.keys() & {*LORA_RANK_OPTIONS, "world_size"}:
        values[LORA_RANK_OPTIONS[0]] = values.pop(rank_name)
        values.setdefault("lora_alpha", values.pop("alpha", None))
        renamed["model.lora_rank"] = rank_name
    for known_names, plan_key, pattern in _SPELLINGS:
        # A bare `--deepspeed` flag names no config, so another option may.
        stated = [name for name in known_names if name in values]
        if stated and (stated, values[stated[0]]) != (["deepspeed"], True):
            continue
        names = (
            name for name in values if re.fullmatch(pattern, name) and values[name] is not False
        )
        if name := next(names, None):
            values[known_names[0]] = values.pop(name)
            renamed[plan_key] = name
    if name := next(filter(_AMBIGUOUS_BATCH.fullmatch, values), None):
        if not values.keys() & MICRO_BATCH_OPTIONS:
            values[MICRO_BATCH_OPTIONS[0]] = values.pop(name)
            renamed["batch.micro"] = name
        elif not values.keys() & {*GLOBAL_BATCH_OPTIONS, ACCUMULATION_OPTION}:
            values[GLOBAL_BATCH_OPTIONS[0]] = values.pop(name)
            renamed["batch.global"] = name
    return renamed


def _translate_indirect_settings(values: dict[str, Any]) -> None:
    """Rewrite negated flags, a ZeRO stage within `strategy`, and a `model` that is no path."""
    for negation, switch in _NEGATED_SWITCHES.items():
        if parse_bool(values.get(negation)):
            del values[negation]
            values[switch] = False
    if strategy := _ZERO_STRATEGY.search(str(values.get("strategy"))):
        values.setdefault("zero_stage", strategy[1])  # the option itself still gets a warning
    # Next to a checkpoint's path, `--model` only names its family.
    checkpoints = (values[name] for name in values if re.fullmatch(_SPELLINGS[0].pattern, name))
    if "/" not in str(values.get("model")) and any("/" in str(path) for path in checkpoints):
        values.pop("model", None)


def note_spellings(renamed: Mapping[str, str], builder: PlanBuilder) -> None:
    """Add a comment to each plan value that comes from a renamed option of a custom script."""
    for key, name in renamed.items():
        if key not in builder.values or key in builder.user_keys or builder.is_guess(key):
            continue
        value = builder.values[key]
        note = builder.notes[key].remark if key in builder.notes else ""
        if _AMBIGUOUS_BATCH.fullmatch(name):
            meaning = "per GPU" if key == "batch.micro" else "over all GPUs"
            remark = f"the program's {name} is read as the batch size {meaning}"
            builder.replace_with_guess(key, value, remark)
        else:
            builder.set(key, value, "; ".join(filter(None, [note, f"from the program's {name}"])))
