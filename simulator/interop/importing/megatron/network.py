"""The network that Megatron-LM's arguments describe."""

from __future__ import annotations

import re
from math import ceil

from rehearsal.simulator.errors import Fault
from rehearsal.simulator.interop.importing.draft import DENSE_LAYERS_FIRST, Draft
from rehearsal.simulator.interop.importing.megatron.options import Options
from rehearsal.simulator.interop.importing.numbers import integer
from rehearsal.simulator.interop.names import MEGATRON

_TOKENIZERS = {
    "bertwordpiecelowercase": 30522,
    "bertwordpiececase": 28996,
    "gpt2bpetokenizer": 50257,
    "llama2tokenizer": 32000,
    "llama3tokenizer": 128256,
    "mistraltokenizer": 32768,
}
_MODELS = {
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
"""Tokens of tokenizers, from the configurations of these models."""
_DIVISOR = 128
_POSITIONS = 2048
_OTHER_PROGRAMS = re.compile(r"vision|vit\b|vlm|llava|_vl\b|mamba|retro|ict\b|hybrid")
_IMAGE_OPTIONS = ("vision-model-type", "vision-pretraining", "freeze-ViT")
_PATTERNS = ("hybrid-override-pattern", "hybrid-layer-pattern")


def read_network(options: Options, draft: Draft) -> None:
    """Fill in the table `model`."""
    _read_length(options, draft)
    draft.set("model.adapter_rank", options.number("lora-r", "lora-rank"))
    draft.set("model.mtp_layers", options.number(*MEGATRON["model.mtp_layers"]) or None)
    # With the user's own model, the options are read only so that none is reported.
    _read_architecture(options, draft.without() if draft.has_model else draft)


def _read_architecture(options: Options, draft: Draft) -> None:
    program = " ".join(options.programs)
    is_gated = options.has("swiglu", "geglu", "quick-geglu", "glu-activation")
    experts = options.largest(*MEGATRON["model.experts"])
    experts = experts or options.number("moe-num-experts")
    is_bert = "bert" in program or options.raw("tokenizer-type").startswith("Bert")
    family = "bert" if is_bert and "t5" not in program else "gpt"
    if is_gated or (experts or 1) > 1:
        family = "llama"
    draft.set("model.family", family)
    is_tied = not options.has("untie-embeddings-and-output-weights")
    if is_tied == (family == "llama"):
        draft.set("model.tied_embeddings", is_tied)
    if is_gated:
        options.has("normalization")  # theirs is RMSNorm
    if "t5" in program or options.has("decoder-num-layers"):
        draft.lose(
            program or "--decoder-num-layers",
            "the encoder and decoder are modelled as one stack without cross-attention",
        )
    _read_blocks(options, draft)
    _read_dimensions(options, draft, family, is_gated=is_gated)
    _read_heads(options, draft)
    if (experts or 1) > 1:
        _read_experts(options, draft, experts or 1, is_gated=is_gated)
    dropout = [options.fraction(f"{part}-dropout") for part in ("hidden", "attention")]
    has_dropout = any(value is None or value > 0 for value in dropout)
    if has_dropout != (family != "llama"):
        draft.set("model.dropout", has_dropout)
    _read_vocabulary(options, draft, program)
    _check_architecture(options, draft, program)


def _check_architecture(options: Options, draft: Draft, program: str) -> None:
    """Refuse a model that the options do not describe completely."""
    keys = ("model.layers", "model.hidden", "model.heads")
    missing = [options.shown(MEGATRON[k][0]) for k in keys if k not in draft.values]
    pattern = next((name for name in _PATTERNS if "M" in options.raw(name)), None)
    other = pattern or next(filter(options.mentions, _IMAGE_OPTIONS), None)
    if other or _OTHER_PROGRAMS.search(program):
        what = options.shown(other) if other else program
        draft.lacks_model(f"the architecture of {what:.60} cannot be imported")
    elif missing and not draft.has_model:
        problem = f"the script has no known value for {', '.join(missing)}"
        remedy = (
            "pass the script's arguments after its name, or import the job's log, or"
            " add --set model.name=…"
        )
        draft.faults.append(Fault("model", problem, remedy))


def _read_length(options: Options, draft: Draft) -> None:
    tokens = options.number(*MEGATRON["model.sequence_length"])
    second = options.number("decoder-seq-length")
    if second and tokens and second != tokens:
        draft.lose(
            options.shown("decoder-seq-length"), "all layers use the encoder's sequence length"
        )
    draft.set("model.sequence_length", tokens)
    if tokens is None:
        usual = options.number("max-position-embeddings") or _POSITIONS
        draft.guess("model.sequence_length", usual, "--seq-length has no known value")


def _read_blocks(options: Options, draft: Draft) -> None:
    whole = options.number(*MEGATRON["model.layers"])
    encoder = options.number("encoder-num-layers")
    decoder = options.number("decoder-num-layers")
    layers = whole or encoder or 0
    if decoder and decoder != whole:
        layers += decoder
    draft.set("model.layers", layers or None)


def _read_dimensions(options: Options, draft: Draft, family: str, *, is_gated: bool) -> None:
    hidden = options.number(*MEGATRON["model.hidden"]) or 0
    inner = options.number(*MEGATRON["model.feed_forward"])
    draft.set("model.hidden", hidden or None)
    if inner is None and not is_gated and family == "llama":
        inner = 4 * hidden
    if inner is None and family == "llama":
        # Megatron-LM's own default: as many weights as 4h without a gate.
        inner = int(4 * hidden * 2 / 3) // 64 * 64
        if options.has("glu-activation"):
            inner = 4 * hidden  # these forks keep the width, and add the gate
        draft.set("model.feed_forward", inner, "Megatron-LM's default for this hidden size")
    elif inner and family == "llama" and not is_gated:
        note = (
            f"two thirds of {inner}, which keeps the parameter count: this model"
            " family has a gated MLP"
        )
        draft.guess("model.feed_forward", _gated(inner), note)
    elif inner:
        draft.set("model.feed_forward", inner)


def _gated(inner: int) -> int:
    """Width with a gate that has as many weights as `inner` without one."""
    return max(64, inner * 2 // 3 // 64 * 64)


def _read_heads(options: Options, draft: Draft) -> None:
    heads = options.number(*MEGATRON["model.heads"])
    draft.set("model.heads", heads)
    if options.has("group-query-attention"):
        draft.set("model.kv_heads", options.number(*MEGATRON["model.kv_heads"]))
    forks = ("num-key-value-heads", "num-kv-heads", "num-attention-heads-kv", "kv-head-num")
    draft.set("model.kv_heads", options.number(*forks))
    if options.text("attention-head-type") == "multiquery":
        draft.set("model.kv_heads", 1)
    width = options.number(*MEGATRON["model.head_width"])
    hidden = draft.number("model.hidden", 0)
    if options.has("multi-latent-attention", "kv-lora-rank"):
        draft.values.pop("model.kv_heads", None)
        draft.set("model.query_rank", options.number(*MEGATRON["model.query_rank"]) or 0)
        draft.set("model.kv_rank", options.number(*MEGATRON["model.kv_rank"]) or 512)
        draft.set("model.plain_width", options.number(*MEGATRON["model.plain_width"]) or 128)
        draft.set("model.rotary_width", options.number(*MEGATRON["model.rotary_width"]) or 64)
        draft.set("model.value_width", options.number(*MEGATRON["model.value_width"]) or 128)
    elif width and heads and width * heads != hidden:
        draft.set("model.head_width", width)


def _read_experts(options: Options, draft: Draft, experts: int, *, is_gated: bool) -> None:
    draft.set("model.experts", experts)
    chosen = options.number(*MEGATRON["model.top_k"], "moe-top-k")
    # DeepSpeed's experts take one of each token, Megatron-Core's two.
    usual = 1 if options.has("deepspeed", "moe-expert-parallel-size") else 2
    draft.set("model.top_k", min(chosen, experts) if chosen else None)
    if options.has("moe-num-experts"):
        draft.guess("model.top_k", 1, "the default of this fork is not known")
    draft.assume("model.top_k", min(usual, experts), "the library's default")
    width = options.number(*MEGATRON["model.expert_feed_forward"])
    if width:
        inner = width if is_gated else _gated(width)
        draft.set("model.expert_feed_forward", inner)
    inner = width or draft.number("model.feed_forward", 1)
    shared = options.number(*MEGATRON["model.shared_experts"])
    if shared:
        note = "" if shared % inner == 0 else f"total shared-expert FFN size {shared}"
        draft.set("model.shared_experts", max(1, round(shared / inner)), note)
    factor = options.fraction(*MEGATRON["model.capacity_factor"])
    if factor and factor > 0:
        draft.set("model.capacity_factor", factor)
    pattern = options.text(*MEGATRON["model.dense_layers"])
    if pattern is None and usual == 1:
        _read_dense_layers("2", "DeepSpeed's default --expert-interval 2", draft)
    elif pattern is not None:
        name = "expert-interval" if options.has("expert-interval") else "moe-layer-freq"
        _read_dense_layers(pattern, options.shown(name), draft)


def _read_dense_layers(pattern: str, line: str, draft: Draft) -> None:
    """Layers without experts, from an interval or a list of zeros and ones."""
    dense = _dense_layers(pattern)
    if dense is None and (interval := integer(pattern)):
        layers = draft.number("model.layers")
        dense = layers - max(1, layers // interval)
        draft.lose(line, DENSE_LAYERS_FIRST)
    elif dense is None:
        draft.lose(line, "every layer is modelled as an MoE layer")
    draft.set("model.dense_layers", dense or None)


def _dense_layers(pattern: str) -> int | None:
    """First blocks without experts; None where others have none either.

    >>> _dense_layers("([0]*3+[1]*58)"), _dense_layers("1"), _dense_layers("2")
    (3, 0, None)
    """
    text = pattern.replace(" ", "").strip("()")
    if text == "1":
        return 0
    if listed := re.fullmatch(r"\[((?:0,)*)(?:1,)*1\]", text):
        return len(listed[1]) // 2
    match = re.fullmatch(r"(?:\[0\](?:\*(\d{1,5}))?\+)?\[1\](?:\*\d{1,5})?", text)
    if match is None:
        return None
    return int(match[1] or 1) if text.startswith("[0]") else 0


def _tokens_of(text: str) -> int | None:
    """The vocabulary size of the model that a text names."""
    return next((n for name, n in _MODELS.items() if re.search(name, text)), None)


def _read_vocabulary(options: Options, draft: Draft, program: str) -> None:
    """Rows of the embedding, padded as Megatron-LM pads them."""
    padded = options.number("padded-vocab-size", "pad-vocab-size-to")
    if padded:
        draft.set("model.vocabulary", padded)
        return
    tokens, note = options.number(*MEGATRON["model.vocabulary"]), ""
    kinds = ("patch-tokenizer-type", "tokenizer-type")
    kind = (options.text(*kinds) or "").lower()
    names = ("tokenizer-model", "tokenizer-name-or-path", "vocab-file")
    named = [name for name in names if options.has(name)]
    files = " ".join([kind, *(options.shown(name) for name in named)]).lower()
    if tokens is None:
        tokens = _TOKENIZERS.get(kind) or _tokens_of(files)
        note = "the usual size for this tokenizer, whose files are not read"
    if tokens is None and (tokens := _tokens_of(draft.source.lower())):
        note = "the tokenizer's size is unknown; this fits the model in the file's name"
    if tokens is None:
        tokens = _TOKENIZERS["bertwordpiecelowercase"] if "bert" in program else 50257
        note = "the tokenizer's size is unknown"
    divisor = (options.number("make-vocab-size-divisible-by") or _DIVISOR) * (
        draft.number("parallelism.tensor")
    )
    rows = ceil(tokens / max(1, divisor)) * divisor
    (draft.guess if note else draft.set)("model.vocabulary", rows, note)
