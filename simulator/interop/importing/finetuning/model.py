"""Import a fine-tuning job's model: checkpoint, sequence length, LoRA and kernels."""

from __future__ import annotations

import re
from pathlib import Path

from rehearsal.models import catalogue
from rehearsal.models.hf_model_ids import add_legacy_owner, catalogue_name, guess_catalogue_name
from rehearsal.models.huggingface.hub import fetch_config
from rehearsal.models.quantization import BLOCKWISE_4_BIT
from rehearsal.simulator.interop.importing.finetuning.printed_model import (
    guess_lora_from_count,
    read_printed_model,
)
from rehearsal.simulator.interop.importing.finetuning.spellings import (
    LENGTH_OPTIONS,
    LORA_RANK_OPTIONS,
    LORA_TARGET_OPTIONS,
    MODEL_NAME_OPTIONS,
)
from rehearsal.simulator.interop.importing.job_files import JobFiles
from rehearsal.simulator.interop.importing.packing import read_packing
from rehearsal.simulator.interop.importing.plan_builder import PlanBuilder
from rehearsal.simulator.interop.importing.shell.expansion import abbreviate, strip_unknown
from rehearsal.simulator.interop.importing.tracked_settings import TrackedSettings
from rehearsal.simulator.interop.importing.value_parsing import match_first, parse_bool
from rehearsal.simulator.planning.libraries.families.huggingface import (
    TRAINER_OPTIONS,
)
from rehearsal.simulator.planning.libraries.tool_record import FinetuningDefaults
from rehearsal.simulator.planning.libraries.tools.axolotl import AXOLOTL
from rehearsal.simulator.planning.libraries.tools.llama_factory import LLAMA_FACTORY
from rehearsal.simulator.planning.libraries.tools.swift import SWIFT
from rehearsal.simulator.planning.libraries.tools.trl import TRL_OPTIONS

_METHOD_OPTIONS = tuple(
    name
    for tool in (AXOLOTL, LLAMA_FACTORY, SWIFT)
    for name in tool.option_names.accepted("method")
)
_GPT2_MODULE_NAMES = {
    **dict.fromkeys(("query_key_value", "qkv_proj"), "c_attn"),
    **dict.fromkeys(("dense_h_to_4h", "fc_in", "fc1"), "c_fc"),
    **dict.fromkeys(("dense", "out_proj", "dense_4h_to_h", "fc_out", "fc2"), "c_proj"),
}
"""GPT-2's name for each LoRA target module of BLOOM, GPT-NeoX, GPT-J and OPT."""
_REPOSITORY = re.compile(r"\w[\w.-]*/[\w.-]+")
_LOCAL_FOLDER_PREFIX = re.compile(r"(models?|checkpoints?|ckpts?|outputs?|saves?|data|path)/")
_MULTIMODAL = re.compile(r"(?<![a-z])(vl|omni)(?![a-z])")
_QUANTIZATION_BY_NAME = {
    r"aqlm|gguf|exl2|fp8|(?<![\d.])[2356]-?bit": None,
    r"int8|8-?bit|w8a": "int8",
    r"gptq|awq|int4|w4a": "int4",
    r"bnb|nf4|4-?bit": "nf4",
}
"""Weight format by checkpoint name pattern, or None if unsupported. The first match wins."""
_ATTENTION_KERNELS = {
    **dict.fromkeys(("flash_attention_2", "fa2", "flash_attn", "true"), "flash-2"),
    **dict.fromkeys(("flash_attention_3", "fa3"), "flash-3"),
    "sdpa": "sdpa",
    "xformers": "efficient",
    **dict.fromkeys(("flex_attention", "triton"), "triton"),
}


def read_model(
    settings: TrackedSettings, defaults: FinetuningDefaults, files: JobFiles, builder: PlanBuilder
) -> None:
    """Fill in the plan's `[model]` section from the settings of a fine-tuning job."""
    _read_checkpoint(settings, files, builder)
    if "rollout.max_response_length" not in builder.values:  # an RL plan derives its length
        _read_sequence_length(settings, builder)
    guess_lora_from_count(settings, files.printed, builder)
    _read_lora(settings, defaults, builder)
    _guess_quantization(settings, builder)
    _read_kernels(settings, builder)


def _read_checkpoint(settings: TrackedSettings, files: JobFiles, builder: PlanBuilder) -> None:
    raw_name = settings.get_raw(*MODEL_NAME_OPTIONS)
    if builder.has_user_model or "model.family" in builder.user_keys:
        return
    name = str(raw_name or "").strip("'\"").rstrip("/")
    folder = files.find(name)
    has_folder = folder is not None and (folder / "config.json").is_file()
    if not has_folder and read_printed_model(files.printed.model_config, name, builder):
        return
    if raw_name is None:
        if files.get("fine-tuning") or files.get("script") or files.printed.settings:
            builder.report_unknown_model("the job names no model")
        else:
            builder.guess("model.name", "gpt2-medium", "the file names no model")
        return
    if folder and has_folder:
        builder.set("model.file", str(folder.absolute()))
    elif catalogue.is_builtin_model(name):
        builder.set("model.name", name)
    elif builtin_name := catalogue_name(name):
        builder.set("model.name", name, f"{builtin_name} in the catalogue")
    else:
        _read_hub_model(add_legacy_owner(name), builder)


def _read_hub_model(name: str, builder: PlanBuilder) -> None:
    """Set the model to a Hugging Face Hub repository, or a built-in one of a similar name."""
    is_repository = _REPOSITORY.fullmatch(name) and not _LOCAL_FOLDER_PREFIX.match(name)
    similar_name = guess_catalogue_name(strip_unknown(name))
    if is_repository and (not similar_name or can_fetch_config(name)):
        builder.set("model.name", name)  # validation explains a failed download
    elif similar_name:
        remark = f"from the name {abbreviate(name)}, whose config.json was not found"
        builder.guess("model.name", similar_name, remark)
        if _MULTIMODAL.search(Path(name).name.lower()):
            reason = "only its language model is modelled, without the encoders"
            builder.warn(abbreviate(Path(name).name), reason)
    else:
        problem = f"{abbreviate(name)} is not a known model or a checkpoint folder"
        builder.report_unknown_model(problem)


def can_fetch_config(repository: str) -> bool:
    """Return whether the config.json of a Hugging Face repository is available."""
    try:
        fetch_config(repository)
    except ValueError:
        return False
    return True


def _read_sequence_length(settings: TrackedSettings, builder: PlanBuilder) -> None:
    length = settings.get_int(*LENGTH_OPTIONS)
    model_name = str(builder.values.get("model.name")).lower()
    source_length = settings.get_int("max_source_length", "source_max_len")
    target_length = settings.get_int("max_target_length", "target_max_len")
    if not length:
        target_length = target_length or settings.get_int(
            TRL_OPTIONS["rollout.max_response_length"]
        )
        if target_length:
            source_length = source_length or settings.get_int(TRL_OPTIONS["prompt_limit"])
    if re.search(r"t5|bart|pegasus", model_name):
        length = source_length or length
        builder.set("model.decoder_length", target_length)
    elif source_length and not length:
        length = source_length + (target_length or 0)
    builder.set("model.sequence_length", length)
    default_length = match_first({"bert|t5|bart": 512, "gpt2": 1024}, model_name) or 2048
    builder.guess("model.sequence_length", default_length, "the job sets no maximum length")
    read_packing(settings, builder)


def _read_lora(
    settings: TrackedSettings, defaults: FinetuningDefaults, builder: PlanBuilder
) -> None:
    method = settings.get_text(*_METHOD_OPTIONS, "peft_type", "peft_method")
    lora_flag = settings.get_bool(
        TRAINER_OPTIONS["lora"], "use_lora", "lora_enable", "use_peft_lora", "lora"
    )
    rank = settings.get_int(*LORA_RANK_OPTIONS)
    targets = settings.get_list(*LORA_TARGET_OPTIONS, "lora_targets", "lora_modules", "trainable")
    targets_all_linear = settings.get_bool("lora_target_linear")
    quantization = _read_quantization(settings, defaults, builder, is_qlora=method == "qlora")
    if method not in {"", "lora", "qlora", "full"}:
        builder.warn(settings.describe(*_METHOD_OPTIONS), "modelled as full fine-tuning")
    has_lora = method in {"lora", "qlora"} if method and lora_flag is not False else lora_flag
    if has_lora is None:
        has_lora = defaults.has_lora or (
            not defaults.is_config_driven and bool(rank or quantization)
        )
        if has_lora and not defaults.has_lora:
            builder.warn("LoRA is not switched on", "assumed from the other options")
    # The user may have switched LoRA on with `--set`.
    if not has_lora and "model.adapter_rank" not in builder.values:
        if rank and not method and lora_flag is None:
            builder.warn(f"LoRA rank {rank}", "ignored, because LoRA is not switched on")
        if quantization:
            builder.warn(f"{quantization} weights", "only modelled with LoRA, so ignored")
        return
    builder.set_default("model.adapter_rank", rank or defaults.lora_rank, "")
    builder.guess("model.adapter_rank", 16, "the job sets no LoRA rank")
    _set_lora_targets(targets, defaults, builder, targets_all_linear=bool(targets_all_linear))
    keeps_fp32 = settings.get_bool("autocast_adapter_dtype", "peft_autocast_adapter_dtype")
    builder.set(
        "model.adapter_precision", "base" if keeps_fp32 is False else defaults.adapter_precision
    )
    builder.set("model.quantization", quantization)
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


def _set_lora_targets(
    targets: list[str],
    defaults: FinetuningDefaults,
    builder: PlanBuilder,
    *,
    targets_all_linear: bool,
) -> None:
    if targets_all_linear or {"all", "all-linear", "all_linear"} & set(targets):
        extra_modules = [name for name in targets if name in {"lm_head", "embed_tokens"}]
        builder.set("model.adapter_matrices", ["all", *extra_modules] if extra_modules else "all")
    elif targets and all(re.fullmatch(r"[\w.]+", name) for name in targets):
        names = dict.fromkeys(name.rpartition(".")[2] for name in targets)
        if builder.values.get("model.family") == "gpt":
            names = dict.fromkeys(_GPT2_MODULE_NAMES.get(name, name) for name in names)
        builder.set("model.adapter_matrices", list(names))
    elif targets:
        remark = f"patterns are not read ({abbreviate(targets)})"
        builder.guess("model.adapter_matrices", "all", remark)
    else:
        builder.set_default("model.adapter_matrices", defaults.lora_targets, "")
        builder.guess("model.adapter_matrices", "all", "the job lists no LoRA targets")


def _read_quantization(
    settings: TrackedSettings, defaults: FinetuningDefaults, builder: PlanBuilder, *, is_qlora: bool
) -> str | None:
    """Return the storage format of quantized base weights, or None."""
    names = (
        LLAMA_FACTORY.option_names["model.quantization"],
        "quant_bits",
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
        builder.warn(settings.describe(*names), "only 4 and 8 bits are modelled")
    return None


def _guess_quantization(settings: TrackedSettings, builder: PlanBuilder) -> None:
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
    if formats and formats[0] and "model.adapter_rank" in builder.values:
        builder.guess("model.quantization", formats[0], f"from the name {abbreviate(name)}")
    elif formats:
        reason = "its quantization is ignored; with LoRA, use --set model.quantization=…"
        builder.warn(abbreviate(name), reason)


def _read_kernels(settings: TrackedSettings, builder: PlanBuilder) -> None:
    liger_kernels = ("rope", "rms_norm", "glu_activation", "swiglu", "layer_norm")
    liger_flags = [settings.get_bool(f"liger_{liger_kernel}") for liger_kernel in liger_kernels]
    has_fused_loss = settings.get_bool("liger_fused_linear_cross_entropy")
    if settings.get_bool(
        TRAINER_OPTIONS["model.kernels=liger"], "enable_liger_kernel", "use_liger"
    ):
        builder.set("model.kernels", "liger")
    elif any(liger_flags) or has_fused_loss:
        builder.set("model.kernels", "liger")
        builder.set("model.fused_loss", None if has_fused_loss else False)
    elif parse_bool(settings.get_raw(TRAINER_OPTIONS["model.kernels=compiled"], "compile")):
        builder.set("model.kernels", "compiled")
    loss = settings.get_text("loss._component_")
    if "chunked" in loss or "linearcrossentropy" in loss:
        builder.set("model.loss_chunks", settings.get_int("loss.num_output_chunks") or 8)
    kernel = settings.get_text(
        *(
            TRAINER_OPTIONS["training.attention_kernel"],
            SWIFT.option_names["training.attention_kernel"],
            "flash_attn",
            "flash_attention",
        ),
        *("use_flash_attn", "use_flash_attention_2"),
    )
    if kernel in {"", "false"} and settings.get_text("xformers_attention") == "true":
        kernel = "xformers"
    if kernel in {"eager", "disabled"}:
        builder.set("model.attention", "materialized")
    elif name := _ATTENTION_KERNELS.get(kernel):
        builder.set("training.attention_kernel", name)
    elif kernel not in {"", "auto", "false"}:
        builder.ignore(f"attention kernel {abbreviate(kernel)}", "the default kernel is assumed")
