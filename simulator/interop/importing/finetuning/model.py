"""The `[model]` table of a fine-tuning job: checkpoint, length, LoRA and kernels."""

from __future__ import annotations

import re
from pathlib import Path

from rehearsal.models import catalogue
from rehearsal.models.huggingface.hub import config_path
from rehearsal.models.repositories import catalogue_name, resembled_name
from rehearsal.simulator.interop.importing.draft import Draft
from rehearsal.simulator.interop.importing.files import Files
from rehearsal.simulator.interop.importing.finetuning.tools import TORCHTUNE, TRAINER, Tool
from rehearsal.simulator.interop.importing.numbers import flag
from rehearsal.simulator.interop.importing.settings import Settings, short
from rehearsal.simulator.interop.importing.shell.expansion import known_part

MODEL_NAMES = (
    *("model_name_or_path", "base_model", "model_id_or_path", "model_path", "model_id"),
    *("pretrained_model_name_or_path", "model", "model_name", "config_name"),
)
_LENGTHS = (
    *("sequence_len", "cutoff_len", "max_seq_length", "max_seq_len", "block_size"),
    *("model_max_length", "max_length", "seq_length", "seq_len", "max_len"),
    "pack_length",
)
_METHODS = ("adapter", "finetuning_type", "train_type", "tuner_type", "sft_type")
_TARGETS = (
    *("lora_target_modules", "target_modules", "lora_target", "lora_targets"),
    *("lora_modules", "trainable"),
)
_REPOSITORY = re.compile(r"\w[\w.-]*/[\w.-]+")
_FOLDERS = re.compile(r"(models?|checkpoints?|ckpts?|outputs?|saves?|data|path)/")
SUPERVISED = (
    "modelled as supervised fine-tuning, without paired samples, generation or a second model"
)
_MULTIMODAL = re.compile(r"(?<![a-z])(vl|omni)(?![a-z])")
_STORED = {
    r"aqlm|gguf|exl2|fp8|(?<![\d.])[2356]-?bit": None,
    r"int8|8-?bit|w8a": "int8",
    r"gptq|awq|int4|w4a": "int4",
    r"bnb|nf4|4-?bit": "nf4",
}
"""Quantization by a pattern of a checkpoint's name; the first match counts."""
_ATTENTION = {
    "flash-2": {"flash_attention_2", "fa2", "flash_attn", "true"},
    "flash-3": {"flash_attention_3", "fa3"},
    "sdpa": {"sdpa"},
}


def read_model(settings: Settings, tool: Tool, files: Files, draft: Draft) -> None:
    """Fill in the table `model`."""
    _read_checkpoint(settings, files, draft)
    _read_length(settings, draft)
    _read_lora(settings, tool, draft)
    _guess_quantization(settings, draft)
    _read_kernels(settings, draft)


def _read_checkpoint(settings: Settings, files: Files, draft: Draft) -> None:
    given = settings.raw(*MODEL_NAMES)
    if draft.has_model:
        return
    if given is None:
        if files.get("fine-tuning") or files.get("script"):
            draft.lacks_model("the job names no model")
        else:
            draft.guess("model.name", "gpt2-medium", "the file names no model")
        return
    name = str(given).strip("'\"").rstrip("/")
    folder = files.find(name)
    if folder and (folder / "config.json").is_file():
        draft.set("model.file", str(folder.absolute()))
    elif catalogue.is_published(name):
        draft.set("model.name", name)
    elif known := catalogue_name(name):
        draft.set("model.name", name, f"{known} in the catalogue")
    else:
        _read_other(name, draft)


def _read_other(name: str, draft: Draft) -> None:
    """A model from the Hub, or else the catalogue's that the name suggests."""
    is_repository = _REPOSITORY.fullmatch(name) and not _FOLDERS.match(name)
    similar = resembled_name(known_part(name))
    if is_repository and (not similar or _can_fetch(name)):
        draft.set("model.name", name)  # validation explains a failed download
    elif similar:
        remark = f"from the name {short(name)}, whose config.json was not found"
        draft.guess("model.name", similar, remark)
        if _MULTIMODAL.search(Path(name).name.lower()):
            reason = "only its language model is modelled, without the encoders"
            draft.lose(short(Path(name).name), reason)
    else:
        draft.lacks_model(f"{short(name)} is not a known model or a checkpoint folder")


def _can_fetch(repository: str) -> bool:
    try:
        config_path(repository)
    except ValueError:
        return False
    return True


def _read_length(settings: Settings, draft: Draft) -> None:
    length = settings.number(*_LENGTHS)
    model = str(draft.values.get("model.name")).lower()
    source = settings.number("max_source_length", "source_max_len")
    target = settings.number("max_target_length", "target_max_len")
    if not length and (target := target or settings.number("max_completion_length")):
        source = source or settings.number("max_prompt_length")
    if re.search(r"t5|bart|pegasus", model):
        length = source or length
        draft.set("model.decoder_length", target)
    elif source and not length:
        length = source + (target or 0)
    draft.set("model.sequence_length", length)
    usual = 512 if re.search("bert|t5|bart", model) else 1024 if "gpt2" in model else 2048
    draft.guess("model.sequence_length", usual, "the job sets no maximum length")
    is_packed = settings.flag("sample_packing", "packing", "neat_packing")
    is_padded = settings.flag("pad_to_sequence_len", "pad_to_max_length")
    is_full = is_packed or is_padded or "block_size" in settings.values
    if length and not is_full and "batch.mean_length" not in draft.values:
        draft.lose(
            "samples are not packed",
            f"each is assumed to have {length} tokens; for shorter ones use --set"
            " batch.mean_length=…",
        )


def _read_lora(settings: Settings, tool: Tool, draft: Draft) -> None:
    method = settings.text(*_METHODS, "peft_type", "peft_method")
    switch = settings.flag("use_peft", "use_lora", "lora_enable", "use_peft_lora", "lora")
    rank = settings.number("lora_r", "lora_rank", "lora_dim")
    targets = settings.words(*_TARGETS)
    is_linear = settings.flag("lora_target_linear")
    storage = _storage(settings, tool, draft, is_implied=method == "qlora")
    if method not in {"", "lora", "qlora", "full"}:
        draft.lose(settings.shown(*_METHODS), "modelled as full fine-tuning")
    has_lora = method in {"lora", "qlora"} if method else switch
    if has_lora is None:
        has_lora = tool.has_lora or (tool is TRAINER and bool(rank or storage))
        if has_lora and not tool.has_lora:
            draft.lose("LoRA is not switched on", "assumed from the other options")
    if not has_lora and "model.adapter_rank" not in draft.values:
        if rank and not method and switch is None:
            draft.lose(f"LoRA rank {rank}", "ignored, because LoRA is not switched on")
        if storage:
            draft.lose(f"{storage} weights", "only modelled with LoRA, so ignored")
        return
    draft.set("model.adapter_rank", rank or tool.rank)
    draft.guess("model.adapter_rank", 16, "the job sets no LoRA rank")
    _set_targets(targets, tool, draft, is_linear=bool(is_linear))
    draft.set("model.quantization", storage)
    is_stated = any(re.search("bit|quant", name) for name in settings.values)
    if tool is TRAINER and not is_stated and "qlora" in draft.source.lower():
        remark = "the file is named after QLoRA, which its program may switch on"
        draft.guess("model.quantization", "nf4", remark)
    double = settings.flag(
        *("bnb_4bit_use_double_quant", "double_quantization", "double_quant"),
        *("use_bnb_nested_quant", "use_nested_quant"),
    )
    if storage in {"nf4", "fp4"}:
        is_double = tool.has_double_quantization if double is None else double
        draft.set("model.double_quantization", is_double)


def _set_targets(targets: list[str], tool: Tool, draft: Draft, *, is_linear: bool) -> None:
    if is_linear or {"all", "all-linear", "all_linear"} & set(targets):
        others = [name for name in targets if name in {"lm_head", "embed_tokens"}]
        draft.set("model.adapter_matrices", ["all", *others] if others else "all")
    elif targets and all(re.fullmatch(r"[\w.]+", name) for name in targets):
        names = dict.fromkeys(name.rpartition(".")[2] for name in targets)
        draft.set("model.adapter_matrices", list(names))
    elif targets:
        remark = f"patterns are not read ({short(targets)})"
        draft.guess("model.adapter_matrices", "all", remark)
    else:
        draft.set("model.adapter_matrices", tool.targets)
        draft.guess("model.adapter_matrices", "all", "the job lists no LoRA targets")


def _storage(settings: Settings, tool: Tool, draft: Draft, *, is_implied: bool) -> str | None:
    """The format of quantized base weights, or None."""
    names = ("quantization_bit", "quant_bits", "bits", "load_in_kbits")
    bits = settings.number(*names)
    four = settings.flag("load_in_4bit", "use_4bit_quantization", "use_4bit", "use_qlora")
    kind = settings.text("bnb_4bit_quant_type", "quantization_type", "quant_type")
    method = settings.text("quantization_method", "quant_method")
    if settings.flag("gptq") or settings.flag("q_lora"):
        return "int4"
    if settings.flag("load_in_8bit", "use_8bit_quantization") or bits == 8:
        return "int8"
    if four or bits == 4 or (is_implied and four is None):
        if method in {"", "bnb", "bitsandbytes"} or tool is TORCHTUNE:
            return "fp4" if kind == "fp4" else "nf4"
        return "int4"
    if bits not in {None, 16, 32}:
        draft.lose(settings.shown(*names), "only 4 and 8 bits are modelled")
    return None


def _guess_quantization(settings: Settings, draft: Draft) -> None:
    """The format of a checkpoint whose `config.json` was not read, from its name."""
    if not draft.is_guess("model.name") or "model.quantization" in draft.values:
        return
    name = Path(str(settings.raw(*MODEL_NAMES))).name
    found = [stored for key, stored in _STORED.items() if re.search(key, name.lower())]
    if found and found[0] and "model.adapter_rank" in draft.values:
        draft.guess("model.quantization", found[0], f"from the name {short(name)}")
    elif found:
        reason = "its quantization is ignored; with LoRA, use --set model.quantization=…"
        draft.lose(short(name), reason)


def _read_kernels(settings: Settings, draft: Draft) -> None:
    parts = ("rope", "rms_norm", "glu_activation", "swiglu", "layer_norm")
    has_parts = [settings.flag(f"liger_{part}") for part in parts]
    has_loss = settings.flag("liger_fused_linear_cross_entropy")
    if settings.flag("use_liger_kernel", "enable_liger_kernel", "use_liger"):
        draft.set("model.kernels", "liger")
    elif any(has_parts) or has_loss:
        draft.set("model.kernels", "liger")
        draft.set("model.fused_loss", None if has_loss else False)
    elif flag(settings.raw("torch_compile", "compile")):
        draft.set("model.kernels", "compiled")
    loss = settings.text("loss._component_")
    if "chunked" in loss or "linearcrossentropy" in loss:
        draft.set("model.loss_chunks", settings.number("loss.num_output_chunks") or 8)
    if re.search(r"dpo|kl|ppo", loss):
        draft.lose(settings.shown("loss._component_"), SUPERVISED)
    kernel = settings.text(
        *("attn_implementation", "attn_impl", "flash_attn", "flash_attention"),
        *("use_flash_attn", "use_flash_attention_2"),
    )
    if kernel in {"eager", "disabled"}:
        draft.set("model.attention", "materialized")
    elif name := next((n for n in _ATTENTION if kernel in _ATTENTION[n]), None):
        draft.set("training.attention_kernel", name)
    elif kernel not in {"", "auto", "false"}:
        draft.leave(f"attention kernel {short(kernel)}", "the default kernel is assumed")
