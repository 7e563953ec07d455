"""The supported model types, their parsers, and the detection of a config's type."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from functools import partial

from rehearsal.models.huggingface import (
    encoder_decoders,
    gpt_like,
    hybrid_models,
    interleaved_mixers,
    sparse_mla_models,
)
from rehearsal.models.huggingface.common_keys import ParsedConfig
from rehearsal.models.huggingface.config import HfConfig
from rehearsal.models.huggingface.gpt_like import GPT_VARIANTS, parse_gpt_variant
from rehearsal.models.huggingface.llama_like import (
    LLAMA_VARIANTS,
    parse_hunyuan_moe,
    parse_llama_variant,
)
from rehearsal.models.huggingface.muse import MUSE_TYPES, parse_muse
from rehearsal.models.huggingface.qwen4 import QWEN4_TYPES, parse_qwen4
from rehearsal.models.transformer_layers.transformer_shape import Task

_TEXT_CONFIG_KEYS = ("text_config", "llm_config", "language_config")
HEAD_BY_CLASS_SUFFIX: Mapping[str, tuple[Task, int | None]] = {
    "ForSequenceClassification": ("sequence-classification", None),
    "ForTokenClassification": ("token-classification", None),
    "ForQuestionAnswering": ("token-classification", 2),
    "ForMultipleChoice": ("sequence-classification", 1),
}
"""The task of a model class, and its number of outputs if the config does not set it."""
_CLASS_SUFFIXES = (
    *("ForCausalLM", "LMHeadModel", "ForPreTraining", "ForMaskedLM", "Model"),
    *HEAD_BY_CLASS_SUFFIX,
)
_TIED_EMBEDDINGS_KEY = "tie_word_embeddings"  # set at the top level
PARSERS: Mapping[str, Callable[[HfConfig], ParsedConfig]] = {
    "bert": gpt_like.parse_bert,
    "camembert": gpt_like.parse_roberta,
    "distilbert": gpt_like.parse_distilbert,
    "roberta": gpt_like.parse_roberta,
    "xlm-roberta": gpt_like.parse_roberta,
    "falcon": gpt_like.parse_falcon,
    "gpt2": gpt_like.parse_gpt2,
    "gpt_neox": gpt_like.parse_gpt_neox,
    "openai-gpt": gpt_like.parse_openai_gpt,
    "opt": gpt_like.parse_opt,
    "phi": gpt_like.parse_phi,
    # Later entries override these for the variants that need their own parser.
    **{name: partial(parse_llama_variant, name) for name in LLAMA_VARIANTS},
    **{name: partial(parse_gpt_variant, name) for name in GPT_VARIANTS},
    **{name: partial(encoder_decoders.parse_bart, name) for name in encoder_decoders.BART_VARIANTS},
    **{name: partial(parse_muse, name) for name in MUSE_TYPES},
    **{name: partial(parse_qwen4, name) for name in QWEN4_TYPES},
    **dict.fromkeys(("t5", "mt5", "umt5", "switch_transformers"), encoder_decoders.parse_t5),
    "bamba": interleaved_mixers.parse_bamba,
    "deepseek_v4": hybrid_models.parse_deepseek_v4,
    "falcon_h1": hybrid_models.parse_falcon_h1,
    "gemma4": hybrid_models.parse_gemma4,
    "gemma4_unified": hybrid_models.parse_gemma4_unified,
    "glm5_next": sparse_mla_models.parse_glm5_next,
    "granitemoehybrid": hybrid_models.parse_granite_hybrid,
    "hunyuan_v1_moe": parse_hunyuan_moe,
    "hy_v4": sparse_mla_models.parse_hy_v4,
    "jamba": interleaved_mixers.parse_jamba,
    "kimi_linear": hybrid_models.parse_kimi_linear,
    "lara_mini": interleaved_mixers.parse_lara_mini,
    "lfm2": interleaved_mixers.parse_lfm2,
    **{name: partial(interleaved_mixers.parse_lfm, name) for name in ("lfm2_moe", "lfm3")},
    "mamba": hybrid_models.parse_mamba,
    "mamba2": hybrid_models.parse_mamba2,
    "mimo_v2_flash": hybrid_models.parse_mimo_v2,
    "mistral_large4": sparse_mla_models.parse_mistral_large4,
    "nemotron-nas": hybrid_models.parse_nemotron_nas,
    "nemotron_h": hybrid_models.parse_nemotron_h,
}
MODEL_TYPES = tuple(sorted(PARSERS))
_MODEL_TYPE_ALIASES = {
    "RefinedWeb": "falcon",
    "RefinedWebModel": "falcon",
    "apertus1p5": "apertus",
    "exaone": "llama",
    "falcon_mamba": "mamba",
    "internlm3": "llama",
    "iquestcoder": "llama",
    "kimi_k3": "kimi_linear",
    "ministral": "mistral",
    "phi4_multimodal": "phi3",
    "phi4mm": "phi3",
    "qwen2_5": "qwen2",
    "sarvam_mla": "deepseek_v3",
    "step3p7": "step3p5",
}
"""Model types that have the same architecture as a supported type."""
_MODALITY_WORDS = re.compile(r"_(text_model|text|vl|omni|thinker)")
_MISSING_LAYERS = {
    "axk2": "norms with low-rank gates",
    "bailing_hybrid": "linear-attention layers with a full-rank decay projection",
    "diffllama": "differential attention layers",
    "doge": "learned dynamic attention masks",
    "dots3_note": "MLA layers with a norm on the rotary key",
    "gemma3n": "AltUp's parallel residual streams and LAuReL's low-rank residual branch",
    "kolibri1_1": "indexers that reuse the attention's queries and keys",
    "longcat_flash": "zero-computation experts and shortcut-connected MoE layers",
    "minimax": "lightning attention layers",
    "muse_glimmer_assistant": "draft layers that attend to another model's hidden states",
    **dict.fromkeys(("dory", "hrm"), "loops over blocks with shared weights"),
    **dict.fromkeys(
        ("inkling", "inkling2", "inkling2_loop"),
        "convolutions of keys and values and input-dependent position biases",
    ),
}
_LLAMA_7B = {
    "num_hidden_layers": 32,
    "hidden_size": 4096,
    "num_attention_heads": 32,
    "intermediate_size": 11008,
    "vocab_size": 32000,
}
_OMITTED_TEXT_KEYS = {
    "gemma3_text": {"num_attention_heads": 8, "num_key_value_heads": 4, "vocab_size": 262208},
    "llama": _LLAMA_7B,
    "mistral": _LLAMA_7B | {"num_key_value_heads": 8, "intermediate_size": 14336},
}
"""Defaults of the configuration classes, which Gemma 3 and LLaVA omit from their `text_config`."""


def language_model_config(config: HfConfig) -> HfConfig:
    """Return the language model's sub-config of a multimodal model."""
    if (thinker_config := config.get_subconfig("thinker_config")).content:
        config = thinker_config.with_defaults({"model_type": config.get_str("model_type")})
    subconfigs = map(config.get_subconfig, _TEXT_CONFIG_KEYS)
    text_config = next((subconfig for subconfig in subconfigs if subconfig.content), None)
    # InternVL repeats only the hidden size at the top level.
    if text_config is None or {"hidden_size", "num_hidden_layers"} <= config.content.keys():
        return config
    inherited = {name: config.content.get(name) for name in ("model_type", "architectures")}
    defaults = {**inherited, **_OMITTED_TEXT_KEYS.get(text_config.get_str("model_type"), {})}
    text_config = text_config.with_defaults(defaults)

    # The outer model owns the output layer, so its setting wins over the language model's.
    is_tied = config.content.get(_TIED_EMBEDDINGS_KEY)
    if is_tied is None:
        return text_config
    return text_config.with_values({_TIED_EMBEDDINGS_KEY: is_tied})


def detect_model_type(config: HfConfig) -> str | None:
    """Return the key of `PARSERS` for a config, or None if it is not supported."""
    name = _get_text_model_type(config)
    candidates = [_MODEL_TYPE_ALIASES.get(name, name)]
    for name in architecture_classes(config):
        suffix = next(filter(name.endswith, _CLASS_SUFFIXES), "")
        candidates.append(name.removesuffix(suffix))
    return first_match(candidates, PARSERS)


def find_missing_layers(config: HfConfig) -> str | None:
    """Return the layers that keep a known model type from being supported."""
    return _MISSING_LAYERS.get(_get_text_model_type(config))


def _get_text_model_type(config: HfConfig) -> str:
    return _MODALITY_WORDS.sub("", config.get_str("model_type"))


def first_match(candidates: Iterable[str], names: Iterable[str]) -> str | None:
    """Return the name that the earliest candidate spells, ignoring case and separators."""
    name_by_key = {_normalise_name(name): name for name in names}
    return next(filter(None, map(name_by_key.get, map(_normalise_name, candidates))), None)


def architecture_classes(config: HfConfig) -> list[str]:
    """Return the class names that the config lists in `architectures`."""
    classes = config.content.get("architectures")
    return [str(name) for name in classes] if isinstance(classes, list) else []


def _normalise_name(name: str) -> str:
    return name.lower().replace("_", "").replace("-", "")
