"""Import the model that Megatron-LM's arguments describe."""

from __future__ import annotations

import re
from math import ceil

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.interop.importing.megatron.command_options import CommandOptions
from rehearsal.simulator.interop.importing.plan_builder import (
    REASON_DENSE_LAYERS_FIRST,
    PlanBuilder,
)
from rehearsal.simulator.interop.importing.questions import ASK_MODEL, Question
from rehearsal.simulator.interop.importing.value_parsing import match_first, parse_int
from rehearsal.simulator.planning.libraries.families.megatron import MEGATRON_OPTIONS

_VOCAB_SIZE_BY_TOKENIZER = {
    "bertwordpiecelowercase": 30522,
    "bertwordpiececase": 28996,
    "gpt2bpetokenizer": 50257,
    "llama2tokenizer": 32000,
    "llama3tokenizer": 128256,
    "mistraltokenizer": 32768,
}
_VOCAB_SIZE_BY_MODEL = {
    r"llama-?(3|4)(?!\d).*scout|llama-?4": 202048,
    r"llama-?3": 128256,
    r"llama-?2|llama-?7b|mixtral|mistral": 32000,
    r"qwen": 151936,
    r"deepseek-?v2|deepseek-moe": 102400,
    r"deepseek": 129280,
    r"kimi": 163840,
    r"gpt-?oss": 201088,
    r"nemotron": 256000,
    r"mt5": 250100,
    r"bert": 30522,
    r"(?<!gp)t5": 32128,
    r"gpt-?2": 50257,
}
"""Vocabulary sizes by model name pattern, from the models' configs. The first match wins."""
_MLA_DEFAULTS = {
    "model.q_lora_rank": 0,
    "model.kv_lora_rank": 32,
    "model.qk_nope_head_dim": 128,
    "model.qk_rope_head_dim": 64,
    "model.v_head_dim": 128,
}
_DEFAULT_VOCAB_DIVISOR = 128
_DEFAULT_SEQ_LEN = 2048
_UNSUPPORTED_PROGRAMS = re.compile(r"vision|vit\b|vlm|llava|_vl\b|mamba|retro|ict\b|hybrid")
_IMAGE_OPTIONS = ("vision-model-type", "vision-pretraining", "freeze-ViT")
_HYBRID_PATTERN_OPTIONS = ("hybrid-override-pattern", "hybrid-layer-pattern")
_ASK_ENCODER_DECODER = ASK_MODEL._replace(
    problem="the options of an encoder-decoder are read as one stack without cross-attention"
)
_ASK_DENSE_LAYERS = Question(
    "model.dense_layers", "this pattern of MoE layers is not read", "with its number of 0s"
)


def read_model(options: CommandOptions, builder: PlanBuilder) -> None:
    """Fill in the plan's `[model]` section from Megatron-LM's options."""
    _read_sequence_length(options, builder)
    builder.set("model.lora_rank", options.get_int("lora-r", "lora-rank"))
    # If the user named a model, read the options into a copy, so that none is reported as unused.
    _read_architecture(options, builder.copy_without() if builder.has_user_model else builder)


def _read_architecture(options: CommandOptions, builder: PlanBuilder) -> None:
    program = " ".join(options.programs)
    is_gated = options.has("swiglu", "geglu", "quick-geglu", "glu-activation")
    num_experts = options.get_max_int(*MEGATRON_OPTIONS.accepted("model.experts"))
    num_experts = num_experts or options.get_int("moe-num-experts")
    is_bert = "bert" in program or options.get_raw("tokenizer-type").startswith("Bert")
    family = "bert" if is_bert and "t5" not in program else "gpt"
    # Only the llama family has gated MLPs and experts.
    if is_gated or (num_experts or 1) > 1:
        family = "llama"
    builder.set("model.family", family)
    is_tied = not options.has(MEGATRON_OPTIONS["model.tied_embeddings=false"])
    # Set the key only if it differs from the family's default: llama is untied.
    if is_tied == (family == "llama"):
        builder.set("model.tied_embeddings", is_tied)
    if is_gated:
        options.has("normalization")  # mark as read: this family uses RMSNorm
    if "t5" in program or options.has("decoder-num-layers"):
        builder.ask(program or "--decoder-num-layers", _ASK_ENCODER_DECODER)
    _read_num_layers(options, builder)
    _read_dimensions(options, builder, family, is_gated=is_gated)
    _read_heads(options, builder)
    if (num_experts or 1) > 1:
        _read_experts(options, builder, num_experts or 1, is_gated=is_gated)
    dropout_rates = [options.get_float(name) for name in ("hidden-dropout", "attention-dropout")]
    # Megatron-LM applies dropout unless both options set it to 0.
    has_dropout = any(value is None or value > 0 for value in dropout_rates)
    if has_dropout != (family != "llama"):
        builder.set("model.dropout", has_dropout)
    _read_vocabulary(options, builder, program)
    _check_architecture(options, builder, program)


def _check_architecture(options: CommandOptions, builder: PlanBuilder, program: str) -> None:
    """Report an error if Megatron-LM's options describe an unsupported or incomplete model."""
    keys = ("model.layers", "model.hidden", "model.heads")
    missing_options = [
        options.describe(MEGATRON_OPTIONS[key]) for key in keys if key not in builder.values
    ]
    pattern = next((name for name in _HYBRID_PATTERN_OPTIONS if "M" in options.get_raw(name)), None)
    unsupported_option = pattern or next(filter(options.mentions, _IMAGE_OPTIONS), None)
    if unsupported_option or _UNSUPPORTED_PROGRAMS.search(program):
        subject = options.describe(unsupported_option) if unsupported_option else program
        builder.report_unknown_model(f"the architecture of {subject:.60} cannot be imported")
    elif missing_options and not builder.has_user_model:
        problem = f"the script has no known value for {', '.join(missing_options)}"
        hint = (
            "pass the script's arguments after its name, or import the job's log, or"
            " add --set model.name=…"
        )
        builder.issues.append(PlanIssue("model", problem, hint))


def _read_sequence_length(options: CommandOptions, builder: PlanBuilder) -> None:
    seq_len = options.get_int(*MEGATRON_OPTIONS.accepted("model.sequence_length"))
    decoder_seq_len = options.get_int("decoder-seq-length")
    if decoder_seq_len and seq_len and decoder_seq_len != seq_len:
        reason = "all layers use the encoder's sequence length"
        builder.warn(options.describe("decoder-seq-length"), reason)
    builder.set("model.sequence_length", seq_len)
    if seq_len is None:
        default_seq_len = options.get_int("max-position-embeddings") or _DEFAULT_SEQ_LEN
        builder.guess("model.sequence_length", default_seq_len, "--seq-length has no known value")


def _read_num_layers(options: CommandOptions, builder: PlanBuilder) -> None:
    stated_layers = options.get_int(*MEGATRON_OPTIONS.accepted("model.layers"))
    encoder_layers = options.get_int("encoder-num-layers")
    decoder_layers = options.get_int("decoder-num-layers")
    num_layers = stated_layers or encoder_layers or 0
    if decoder_layers and decoder_layers != stated_layers:
        num_layers += decoder_layers
    builder.set("model.layers", num_layers or None)


def _read_dimensions(
    options: CommandOptions, builder: PlanBuilder, family: str, *, is_gated: bool
) -> None:
    hidden_size = options.get_int(*MEGATRON_OPTIONS.accepted("model.hidden")) or 0
    ffn_hidden_size = options.get_int(*MEGATRON_OPTIONS.accepted("model.feed_forward"))
    builder.set("model.hidden", hidden_size or None)
    if ffn_hidden_size is None and not is_gated and family == "llama":
        ffn_hidden_size = 4 * hidden_size
    if ffn_hidden_size is None and family == "llama":
        # Megatron-LM's own default: as many weights as 4h without a gate.
        ffn_hidden_size = int(4 * hidden_size * 2 / 3) // 64 * 64
        if options.has("glu-activation"):
            ffn_hidden_size = 4 * hidden_size  # these forks keep the width, and add the gate
        note = "Megatron-LM's default for this hidden size"
        builder.set("model.feed_forward", ffn_hidden_size, note)
    elif ffn_hidden_size and family == "llama" and not is_gated:
        note = (
            f"two thirds of {ffn_hidden_size}, which keeps the parameter count: this model"
            " family has a gated MLP"
        )
        builder.guess("model.feed_forward", _gated_ffn_size(ffn_hidden_size), note)
    elif ffn_hidden_size:
        builder.set("model.feed_forward", ffn_hidden_size)


def _gated_ffn_size(ffn_hidden_size: int) -> int:
    """Return the gated FFN size with as many weights as an ungated one of this size."""
    return max(64, ffn_hidden_size * 2 // 3 // 64 * 64)


def _read_heads(options: CommandOptions, builder: PlanBuilder) -> None:
    num_heads = options.get_int(*MEGATRON_OPTIONS.accepted("model.heads"))
    builder.set("model.heads", num_heads)
    if options.has("group-query-attention"):
        builder.set("model.kv_heads", options.get_int(*MEGATRON_OPTIONS.accepted("model.kv_heads")))
    fork_options = ("num-key-value-heads", "num-kv-heads", "num-attention-heads-kv", "kv-head-num")
    builder.set("model.kv_heads", options.get_int(*fork_options))
    if options.get_text("attention-head-type") == "multiquery":
        builder.set("model.kv_heads", 1)
    head_dim = options.get_int(*MEGATRON_OPTIONS.accepted("model.head_dim"))
    hidden_size = builder.get_int("model.hidden", 0)
    if options.has("multi-latent-attention", MEGATRON_OPTIONS["model.kv_lora_rank"]):
        # MLA has no grouped KV heads, even if the script sets them.
        builder.values.pop("model.kv_heads", None)
        for key, default in _MLA_DEFAULTS.items():
            builder.set(key, options.get_int(*MEGATRON_OPTIONS.accepted(key)) or default)
    elif head_dim and num_heads and head_dim * num_heads != hidden_size:
        builder.set("model.head_dim", head_dim)


def _read_experts(
    options: CommandOptions, builder: PlanBuilder, num_experts: int, *, is_gated: bool
) -> None:
    builder.set("model.experts", num_experts)
    top_k = options.get_int(*MEGATRON_OPTIONS.accepted("model.top_k"), "moe-top-k")
    # DeepSpeed defaults to top-1 routing, Megatron-Core to top-2.
    default_top_k = 1 if options.has("deepspeed", "moe-expert-parallel-size") else 2
    builder.set("model.top_k", min(top_k, num_experts) if top_k else None)
    if options.has("moe-num-experts"):
        builder.guess("model.top_k", 1, "the default of this fork is not known")
    builder.set_default("model.top_k", min(default_top_k, num_experts), "the library's default")
    expert_hidden_size = options.get_int(*MEGATRON_OPTIONS.accepted("model.expert_feed_forward"))
    if expert_hidden_size:
        ffn_hidden_size = expert_hidden_size if is_gated else _gated_ffn_size(expert_hidden_size)
        builder.set("model.expert_feed_forward", ffn_hidden_size)
    ffn_hidden_size = expert_hidden_size or builder.get_int("model.feed_forward", 1)
    shared_hidden_size = options.get_int(*MEGATRON_OPTIONS.accepted("model.shared_experts"))
    if shared_hidden_size:
        is_exact = shared_hidden_size % ffn_hidden_size == 0
        note = "" if is_exact else f"total shared-expert FFN size {shared_hidden_size}"
        num_shared_experts = max(1, round(shared_hidden_size / ffn_hidden_size))
        builder.set("model.shared_experts", num_shared_experts, note)
    chosen_groups = options.get_int("moe-router-group-topk") or 0
    num_groups = options.get_int("moe-router-num-groups") or 0
    if 0 < chosen_groups < num_groups:
        builder.set("model.node_limit", chosen_groups)
    pattern = options.get_text(*MEGATRON_OPTIONS.accepted("model.dense_layers"))
    if pattern is None and default_top_k == 1:
        _read_dense_layers("2", "DeepSpeed's default --expert-interval 2", builder)
    elif pattern is not None:
        name = next(filter(options.has, reversed(MEGATRON_OPTIONS.accepted("model.dense_layers"))))
        _read_dense_layers(pattern, options.describe(name), builder)


def _read_dense_layers(pattern: str, line: str, builder: PlanBuilder) -> None:
    """Set the number of dense layers from an MoE interval or a list of 0s and 1s."""
    num_dense_layers = _count_leading_dense_layers(pattern)
    if num_dense_layers is None and (interval := parse_int(pattern)):
        num_layers = builder.get_int("model.layers")
        num_dense_layers = num_layers - max(1, num_layers // interval)
        builder.warn(line, REASON_DENSE_LAYERS_FIRST)
    elif num_dense_layers is None:
        num_dense_layers = _count_dense_layers(pattern)
        if num_dense_layers is None:
            builder.ask(line, _ASK_DENSE_LAYERS)
        else:
            builder.warn(line, REASON_DENSE_LAYERS_FIRST)
    builder.set("model.dense_layers", num_dense_layers or None)


def _count_dense_layers(pattern: str) -> int | None:
    """Count the 0s in a sum of repeated lists; None for any other expression.

    >>> [_count_dense_layers(text) for text in ("([0,1]*24)", "[1]+[0]*2+[1,0]", "f(2)")]
    [24, 3, None]
    """
    count = 0
    for term in pattern.replace(" ", "").strip("()").split("+"):
        if (match := re.fullmatch(r"\[([01,]+)\](?:\*(\d{1,5}))?", term)) is None:
            return None
        count += match[1].count("0") * int(match[2] or 1)
    return count


def _count_leading_dense_layers(pattern: str) -> int | None:
    """Count the leading dense layers; None if the pattern has dense layers elsewhere.

    >>> [_count_leading_dense_layers(text) for text in ("([0]*3+[1]*58)", "1", "2")]
    [3, 0, None]
    """
    text = pattern.replace(" ", "").strip("()")
    if text == "1":
        return 0
    if list_match := re.fullmatch(r"\[((?:0,)*)(?:1,)*1\]", text):
        return len(list_match[1]) // 2
    match = re.fullmatch(r"(?:\[0\](?:\*(\d{1,5}))?\+)?\[1\](?:\*\d{1,5})?", text)
    if match is None:
        return None
    return int(match[1] or 1) if text.startswith("[0]") else 0


def _read_vocabulary(options: CommandOptions, builder: PlanBuilder, program: str) -> None:
    """Set the vocabulary size, padded as Megatron-LM pads it."""
    padded_size = options.get_int("padded-vocab-size", "pad-vocab-size-to")
    if padded_size:
        builder.set("model.vocabulary", padded_size)
        return
    vocab_size = options.get_int(*MEGATRON_OPTIONS.accepted("model.vocabulary"))
    note = ""
    type_options = ("patch-tokenizer-type", "tokenizer-type")
    tokenizer_type = (options.get_text(*type_options) or "").lower()
    file_options = ("tokenizer-model", "tokenizer-name-or-path", "vocab-file")
    present_options = [name for name in file_options if options.has(name)]
    tokenizer_text = " ".join([tokenizer_type, *map(options.describe, present_options)]).lower()
    if vocab_size is None:
        vocab_size = _VOCAB_SIZE_BY_TOKENIZER.get(tokenizer_type)
        vocab_size = vocab_size or match_first(_VOCAB_SIZE_BY_MODEL, tokenizer_text)
        note = "the usual size for this tokenizer, whose files are not read"
    if vocab_size is None and (
        vocab_size := match_first(_VOCAB_SIZE_BY_MODEL, builder.source.lower())
    ):
        note = "the tokenizer's size is unknown; this fits the model in the file's name"
    if vocab_size is None:
        default_tokenizer = "bertwordpiecelowercase" if "bert" in program else "gpt2bpetokenizer"
        vocab_size = _VOCAB_SIZE_BY_TOKENIZER[default_tokenizer]
        note = "the tokenizer's size is unknown"
    divisor = options.get_int("make-vocab-size-divisible-by") or _DEFAULT_VOCAB_DIVISOR
    # Each TP rank's shard of the vocabulary is padded, so the size depends on TP.
    divisor *= builder.get_int("parallelism.tensor")
    padded_vocab_size = ceil(vocab_size / max(1, divisor)) * divisor
    if note:
        builder.guess("model.vocabulary", padded_vocab_size, note)
    else:
        builder.set("model.vocabulary", padded_vocab_size)
