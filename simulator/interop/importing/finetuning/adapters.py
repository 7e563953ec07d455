"""Import a fine-tuning job's LoRA adapters, and the quantization of the weights below them."""

from __future__ import annotations

import re
from pathlib import Path

from rehearsal.models.built_in.stored_formats import find_stored_format
from rehearsal.models.fine_tuning.quantization import BLOCKWISE_4_BIT
from rehearsal.simulator.interop.importing.finetuning.spellings import (
    LORA_RANK_OPTIONS,
    LORA_TARGET_OPTIONS,
    MODEL_NAME_OPTIONS,
)
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.questions import (
    ASK_TRAINED_WEIGHTS,
    ASK_WEIGHT_FORMAT,
    Question,
)
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.value_parsing import parse_bool
from rehearsal.simulator.planning.libraries.families.huggingface import (
    TRAINER_OPTIONS,
)
from rehearsal.simulator.planning.libraries.tool_record import FinetuningDefaults
from rehearsal.simulator.planning.libraries.tools.axolotl import AXOLOTL
from rehearsal.simulator.planning.libraries.tools.llama_factory import LLAMA_FACTORY
from rehearsal.simulator.planning.libraries.tools.swift import SWIFT

_METHOD_OPTIONS = tuple(
    name
    for tool in (AXOLOTL, LLAMA_FACTORY, SWIFT)
    for name in tool.option_names.accepted("method")
)
_OTHER_ADAPTERS = {
    *("oft", "boft", "adalora", "longlora", "bone", "vera", "fourierft", "reft"),
    *("adapter", "llama-adapter"),
}
"""Methods that freeze the language model too, so that LoRA is the nearest plan."""
_SAVED_MODULES = {
    **dict.fromkeys(("embed_tokens", "word_embeddings", "wte", "embed_in"), "embed_tokens"),
    **dict.fromkeys(("lm_head", "output_layer", "embed_out"), "lm_head"),
    "multi_modal_projector": "multi_modal_projector",
}
_MODULE_OF_EVERY_LAYER = re.compile(r"mlp|att(n|ention)|_proj$|expert|layers")
_ASK_SAVED_MODULES = Question(
    "model.modules_to_save",
    "besides the adapters, a plan trains only the embedding and the head",
    "with those or empty, and raise model.lora_rank to train about as many weights",
)
_ASK_ADAPTERS = ASK_TRAINED_WEIGHTS._replace(
    problem="quantized weights are only modelled below LoRA adapters",
    choices="with the adapters' rank, or empty to train unquantized weights",
)
_ASK_TRAINED_ENCODER = Question(
    "model.lora_rank",
    "the job trains the whole vision encoder, but a plan with LoRA trains only adapters",
    "with a rank that trains about as many weights",
)
_NAME_IN_PATTERN = re.compile(r"\(([\w|]{1,200})\)_proj|\b(\w{1,40}_proj\w{0,40})")
_GPT2_MODULE_NAMES = {
    **dict.fromkeys(("query_key_value", "qkv_proj"), "c_attn"),
    **dict.fromkeys(("dense_h_to_4h", "fc_in", "fc1"), "c_fc"),
    **dict.fromkeys(("dense", "out_proj", "dense_4h_to_h", "fc_out", "fc2"), "c_proj"),
}
"""GPT-2's name for each LoRA target module of BLOOM, GPT-NeoX, GPT-J and OPT."""
_QUANTIZATION_BY_NAME = {
    r"aqlm|gguf|exl2|fp8|(?<![\d.])[2356]-?bit": None,
    r"int8|8-?bit|w8a": "int8",
    r"gptq|awq|int4|w4a": "int4",
    r"nvfp4": "fp4",  # both take 4.5 bits per weight
    r"bnb|nf4|4-?bit": "nf4",
}
"""Weight format by checkpoint name pattern, or None if unsupported. The first match wins."""


def read_lora(
    settings: TrackedSettings, defaults: FinetuningDefaults, builder: PlanBuilder
) -> None:
    """Set the rank, targets and precision of the adapters, if the job has any."""
    method = settings.get_text(*_METHOD_OPTIONS, "peft_type", "peft_method")
    lora_flag = settings.get_bool(
        TRAINER_OPTIONS["lora"], "use_lora", "lora_enable", "use_peft_lora", "lora"
    )
    rank = settings.get_int(*LORA_RANK_OPTIONS)
    targets = settings.get_list(
        "target_regex", *LORA_TARGET_OPTIONS, "lora_targets", "lora_modules", "trainable"
    )
    if settings.get_bool(AXOLOTL.option_names["model.lora_targets=all"]):
        targets.append("all")
    quantization = _read_quantization(settings, defaults, builder, is_qlora=method == "qlora")
    is_dequantized = settings.get_bool("dequantize")
    if method in _OTHER_ADAPTERS:
        builder.warn(settings.describe(*_METHOD_OPTIONS), "this method is modelled as LoRA")
        method = "lora"
    elif method == "lora_llm":
        builder.ask(settings.describe(*_METHOD_OPTIONS), _ASK_TRAINED_ENCODER)
        method = "lora"
    elif method not in {"", "lora", "qlora", "full"}:
        builder.ask(settings.describe(*_METHOD_OPTIONS), ASK_TRAINED_WEIGHTS)
    has_lora = method in {"lora", "qlora"} if method and lora_flag is not False else lora_flag
    if has_lora is None:
        has_lora = defaults.has_lora or (
            not defaults.is_config_driven and bool(rank or quantization)
        )
        if has_lora and not defaults.has_lora:
            builder.warn("LoRA is not switched on", "assumed from the other options")
    # The user may have switched LoRA on with `--set`.
    if not has_lora and "model.lora_rank" not in builder.values:
        if rank and not method and lora_flag is None:
            builder.warn(f"LoRA rank {rank}", "ignored, because LoRA is not switched on")
        if quantization:
            builder.ask(settings.describe(*_list_quantizing_options(settings)), _ASK_ADAPTERS)
        return
    builder.set_default("model.lora_rank", rank or defaults.lora_rank, "")
    builder.guess("model.lora_rank", 16, "the job sets no LoRA rank")
    _set_lora_targets(targets, defaults, builder)
    _add_expert_targets(settings, builder)
    _read_saved_modules(settings, builder)
    _read_fused_lora(settings, builder)
    builder.set("model.lora_dropout", settings.get_float("lora_dropout", "model.lora_dropout"))
    keeps_fp32 = settings.get_bool("autocast_adapter_dtype", "peft_autocast_adapter_dtype")
    builder.set(
        "model.adapter_precision", "base" if keeps_fp32 is False else defaults.adapter_precision
    )
    builder.set("model.quantization", quantization)
    if is_dequantized:
        builder.set_default("model.quantization", "none", "the job dequantizes the checkpoint")
    mentions_quantization = any(re.search("bit|quant", name) for name in settings.values)
    if (
        not defaults.is_config_driven
        and not mentions_quantization
        and "qlora" in builder.source.lower()
    ):
        remark = "the file is named after QLoRA, which its program may switch on"
        builder.guess("model.quantization", "nf4", remark)
    double_quant_flag = settings.get_bool(
        *("bnb_4bit_use_double_quant", "double_quantization", "double_quant"),
        *(TRAINER_OPTIONS["model.double_quantization"], "use_nested_quant"),
    )
    if quantization in BLOCKWISE_4_BIT:
        if double_quant_flag is None:
            double_quant_flag = defaults.has_double_quantization
        builder.set("model.double_quantization", double_quant_flag)


def _list_quantizing_options(settings: TrackedSettings) -> list[str]:
    names = [name for name in settings.values if re.search("bit|q_?lora|gptq", name)]
    return [name for name in names if parse_bool(settings.values[name]) is not False] or ["bits"]


def _set_lora_targets(
    targets: list[str], defaults: FinetuningDefaults, builder: PlanBuilder
) -> None:
    if {"all", "all-linear", "all_linear"} & set(targets):
        extra_modules = [name for name in targets if name in {"lm_head", "embed_tokens"}]
        builder.set("model.lora_targets", ["all", *extra_modules] if extra_modules else "all")
    elif targets and all(re.fullmatch(r"[\w.]+", name) for name in targets):
        names = dict.fromkeys(name.rpartition(".")[2] for name in targets)
        if builder.values.get("model.family") == "gpt":
            names = dict.fromkeys(_GPT2_MODULE_NAMES.get(name, name) for name in names)
        builder.set("model.lora_targets", list(names))
    elif targets:
        remark = f"of the pattern {abbreviate(targets)}, only the module names are read"
        builder.guess("model.lora_targets", _find_names(" ".join(targets)) or "all", remark)
    else:
        builder.set_default("model.lora_targets", defaults.lora_targets, "")
        builder.guess("model.lora_targets", "all", "the job lists no LoRA targets")


def _find_names(pattern: str) -> list[str]:
    """Return the module names in a regular expression, which is never run.

    >>> _find_names(r"layers.+((q|v)_proj|down_proj)")
    ['q_proj', 'v_proj', 'down_proj']
    """
    return [
        name or f"{stem}_proj"
        for stems, name in _NAME_IN_PATTERN.findall(pattern)
        for stem in stems.split("|")
    ]


def _add_expert_targets(settings: TrackedSettings, builder: PlanBuilder) -> None:
    """Add the routed experts, whose stacked weights PEFT targets as parameters."""
    key = "model.lora_targets"
    options = ("lora_target_parameters", "target_parameters")
    names = settings.get_list(*options)
    if names and all("experts." in name for name in names):
        targets = builder.values[key]
        targets = targets if isinstance(targets, list) else [targets]
        builder.update(key, [*targets, "experts"])
    elif names:
        builder.warn(settings.describe(*options), "only the experts' parameters can be targets")


def _read_saved_modules(settings: TrackedSettings, builder: PlanBuilder) -> None:
    options = ("lora_modules_to_save", "modules_to_save", "additional_target")
    names = [name.rpartition(".")[2] for name in settings.get_list(*options)]
    modules = {_SAVED_MODULES[name] for name in names if name in _SAVED_MODULES}
    builder.set("model.modules_to_save", sorted(modules) or None)
    others = [name for name in names if name not in _SAVED_MODULES and "norm" not in name]
    if any(map(_MODULE_OF_EVERY_LAYER.search, others)):
        builder.ask(settings.describe(*options), _ASK_SAVED_MODULES)
    elif any(name != "score" for name in others):
        reason = "besides the adapters, only the embedding and the head are modelled as trained"
        builder.warn(settings.describe(*options), reason)


def _read_fused_lora(settings: TrackedSettings, builder: PlanBuilder) -> None:
    """Read Axolotl's LoRA kernels. Setting one of them switches off the others' default."""
    options = [f"lora_{name}_kernel" for name in ("mlp", "qkv", "o")]
    flags = [settings.get_bool(option) for option in options]
    if set(flags) != {None}:
        builder.set("model.fused_lora", all(flags))
    if any(flags) and not all(flags):
        reason = "modelled as unfused, because only some adapters are fused"
        builder.warn(settings.describe(options[flags.index(True)]), reason)


def read_stacked_experts(
    settings: TrackedSettings, defaults: FinetuningDefaults, builder: PlanBuilder
) -> None:
    """Account for transformers 5, whose experts are no `nn.Linear` modules."""
    key = "model.lora_targets"
    shape = builder.build_shape()
    option = AXOLOTL.option_names["model.quantize_experts"]
    is_converted = settings.get_bool(option, "llama4_linearized_experts")
    if not (shape and shape.experts):
        return
    if "model.lora_rank" in builder.values:
        builder.set("model.quantize_experts", is_converted or None)
    stated = settings.get_text(*LORA_TARGET_OPTIONS)
    targets = builder.values.get(key)
    if "shared_expert" in stated and isinstance(targets, list) and key not in builder.user_keys:
        names = [name for name in targets if name not in {"gate_proj", "up_proj", "down_proj"}]
        remark = "the shared expert's adapters are left out, as its names select all experts"
        builder.replace_with_guess(key, names or targets, remark)
    if targets == "all" and key not in builder.user_keys and defaults.skips_experts(shape):
        remark = f"with transformers 5, {defaults.owner} finds no linear modules in the experts"
        builder.replace_with_guess(key, "attention", remark)


def _read_quantization(
    settings: TrackedSettings, defaults: FinetuningDefaults, builder: PlanBuilder, *, is_qlora: bool
) -> str | None:
    """Return the storage format of quantized base weights, or None."""
    names = (
        LLAMA_FACTORY.option_names["model.quantization"],
        SWIFT.option_names["model.quantization"],
        "bits",
        "load_in_kbits",
    )
    bits = settings.get_int(*names)
    load_in_4bit = settings.get_bool(
        TRAINER_OPTIONS["model.quantization=nf4"], "use_4bit_quantization", "use_4bit", "use_qlora"
    )
    quant_type = settings.get_text(
        TRAINER_OPTIONS["4_bit_format"], "quantization_type", "quant_type"
    )
    method = settings.get_text("quantization_method", "quant_method")
    if settings.get_bool("gptq") or settings.get_bool("q_lora"):
        return "int4"
    if (
        settings.get_bool(TRAINER_OPTIONS["model.quantization=int8"], "use_8bit_quantization")
        or bits == 8
    ):
        return "int8"
    if load_in_4bit or bits == 4 or (is_qlora and load_in_4bit is None):
        if method in {"", "bnb", "bitsandbytes"} or not defaults.has_quantization_methods:
            return "fp4" if quant_type == "fp4" else "nf4"
        return "int4"
    if bits not in {None, 16, 32}:
        builder.ask(settings.describe(*names), ASK_WEIGHT_FORMAT)
    return None


def guess_quantization(settings: TrackedSettings, builder: PlanBuilder) -> None:
    """Guess the quantization of a checkpoint without a `config.json` from its name."""
    # A model that was found has a config, which states its quantization.
    if not builder.is_guess("model.name") or "model.quantization" in builder.values:
        return
    name = Path(str(settings.get_raw(*MODEL_NAME_OPTIONS))).name
    formats = [
        weight_format
        for pattern, weight_format in _QUANTIZATION_BY_NAME.items()
        if re.search(pattern, name.lower())
    ]
    if formats and formats[0] and "model.lora_rank" in builder.values:
        builder.guess("model.quantization", formats[0], f"from the name {abbreviate(name)}")
        if formats[0] in {"int8", "fp4"} and "bnb" not in name.lower() and builder.has_experts():
            builder.guess("model.quantize_experts", True, "the checkpoint is quantized already")
    elif formats and "model.lora_rank" in builder.values:
        builder.ask(settings.describe(*MODEL_NAME_OPTIONS), ASK_WEIGHT_FORMAT)
    elif formats:
        reason = "its quantization is ignored; with LoRA, use --set model.quantization=…"
        builder.warn(abbreviate(name), reason)
    elif "model.lora_rank" in builder.values and (stored := find_stored_format(f"/{name}")):
        reason = f"it is published in {stored.weight_format} and counts as dequantized; to keep the"
        reason += f" format, use --set model.quantization={stored.weight_format}"
        builder.warn(abbreviate(name), reason, key="model.quantization")
