"""Current open-weight models, as the keys of their `config.json` that affect cost.

Of vision-language models only the language model is listed.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from rehearsal.models.huggingface.config import HfConfig
from rehearsal.models.huggingface.gpt_like import parse_phi
from rehearsal.models.huggingface.implementation_by_model_type import apply_hf_implementation
from rehearsal.models.huggingface.llama_like import parse_llama_variant
from rehearsal.models.published_transformers import PublishedTransformer

_LITGPT_CITATION = "Lightning-AI/litgpt, litgpt/config.py @2685705"
_CLASS_DEFAULTS_SOURCE = "defaults of the configuration class in huggingface/transformers 5.27"
_GPT_OSS_CITATION = f"{_CLASS_DEFAULTS_SOURCE}; the 20B model has 24 layers and 32 experts"
_KIMI_CITATION = "MoonshotAI/Kimi-K2, README.md @11062d1; MLA dimensions as in DeepSeek-V3"
_MISTRAL_CITATION = "Mistral's config.json on Hugging Face; published parameter count"
_QWEN_1_5_CITATION = (
    "alibaba/Pai-Megatron-Patch, examples/qwen1_5/run_pretrain_mcore_qwen.sh @a098ca5;"
    " the vocabulary is padded as in the checkpoints"
)
_QUOTED_CONFIG_SOURCE = "the publisher's config.json, as quoted in {}"

_SEQUENCE_LENGTH = 4096
_CONFIG_KEYS = (
    *("num_hidden_layers", "hidden_size", "num_attention_heads"),
    *("num_key_value_heads", "head_dim", "intermediate_size", "vocab_size"),
    "tie_word_embeddings",
)
_CONFIG_VALUES: dict[str, tuple[Any, ...]] = {
    "tinyllama-1.1b": ("llama", 22, 2048, 32, 4, None, 5632, 32000, False),
    "llama-30b": ("llama", 60, 6656, 52, 52, None, 17920, 32000, False),
    "codellama-7b": ("llama", 32, 4096, 32, 32, None, 11008, 32016, False),
    "codellama-13b": ("llama", 40, 5120, 40, 40, None, 13824, 32016, False),
    "codellama-34b": ("llama", 48, 8192, 64, 8, None, 22016, 32000, False),
    "llama3.2-1b": ("llama", 16, 2048, 32, 8, None, 8192, 128256, True),
    "llama3.2-3b": ("llama", 28, 3072, 24, 8, None, 8192, 128256, True),
    "llama4-scout": ("llama4", 48, 5120, 40, 8, 128, 8192, 202048, False),
    "mistral-7b-v0.1": ("mistral", 32, 4096, 32, 8, None, 14336, 32000, False),
    "mistral-7b-v0.2": ("mistral", 32, 4096, 32, 8, None, 14336, 32000, False),
    "mistral-7b-v0.3": ("mistral", 32, 4096, 32, 8, None, 14336, 32768, False),
    "mistral-nemo-12b": ("mistral", 40, 5120, 32, 8, 128, 14336, 131072, False),
    "mistral-small-24b": ("mistral", 40, 5120, 32, 8, 128, 32768, 131072, False),
    "mistral-large-123b": ("mistral", 88, 12288, 96, 8, None, 28672, 32768, False),
    "phi1.5": ("phi", 24, 2048, 32, 32, None, 8192, 51200, False),
    "phi2": ("phi", 32, 2560, 32, 32, None, 10240, 51200, False),
    "phi3-mini": ("phi3", 32, 3072, 32, 32, None, 8192, 32064, False),
    "phi3-medium": ("phi3", 40, 5120, 40, 10, None, 17920, 32064, False),
    "phi3.5-mini": ("phi3", 32, 3072, 32, 32, None, 8192, 32064, False),
    "phi4-mini": ("phi3", 32, 3072, 24, 8, None, 8192, 200064, True),
    "phi4": ("phi3", 40, 5120, 40, 10, None, 17920, 100352, False),
    "qwen1.5-0.5b": ("qwen2", 24, 1024, 16, 16, None, 2816, 151936, True),
    "qwen1.5-1.8b": ("qwen2", 24, 2048, 16, 16, None, 5504, 151936, False),
    "qwen1.5-4b": ("qwen2", 40, 2560, 20, 20, None, 6912, 151936, False),
    "qwen1.5-7b": ("qwen2", 32, 4096, 32, 32, None, 11008, 151936, False),
    "qwen1.5-14b": ("qwen2", 40, 5120, 40, 40, None, 13696, 152064, False),
    "qwen1.5-32b": ("qwen2", 64, 5120, 40, 8, None, 27392, 152064, False),
    "qwen1.5-72b": ("qwen2", 80, 8192, 64, 64, None, 24576, 152064, False),
    "qwen2.5-0.5b": ("qwen2", 24, 896, 14, 2, None, 4864, 151936, True),
    "qwen2.5-1.5b": ("qwen2", 28, 1536, 12, 2, None, 8960, 151936, True),
    "qwen2.5-3b": ("qwen2", 36, 2048, 16, 2, None, 11008, 151936, True),
    "qwen2.5-7b": ("qwen2", 28, 3584, 28, 4, None, 18944, 152064, False),
    "qwen2.5-14b": ("qwen2", 48, 5120, 40, 8, None, 13824, 152064, False),
    "qwen2.5-32b": ("qwen2", 64, 5120, 40, 8, None, 27648, 152064, False),
    "qwen2.5-72b": ("qwen2", 80, 8192, 64, 8, None, 29568, 152064, False),
    "qwen3-0.6b": ("qwen3", 28, 1024, 16, 8, 128, 3072, 151936, True),
    "qwen3-1.7b": ("qwen3", 28, 2048, 16, 8, 128, 6144, 151936, True),
    "qwen3-4b": ("qwen3", 36, 2560, 32, 8, 128, 9728, 151936, True),
    "qwen3-8b": ("qwen3", 36, 4096, 32, 8, 128, 12288, 151936, False),
    "qwen3-14b": ("qwen3", 40, 5120, 40, 8, 128, 17408, 151936, False),
    "qwen3-32b": ("qwen3", 64, 5120, 64, 8, 128, 25600, 151936, False),
    "qwen3-next-80b-a3b": ("qwen3_next", 48, 2048, 16, 2, 256, 5632, 151936, False),
    "gemma-2b": ("gemma", 18, 2048, 8, 1, 256, 16384, 256000, True),
    "gemma-7b": ("gemma", 28, 3072, 16, 16, 256, 24576, 256000, True),
    "gemma2-2b": ("gemma2", 26, 2304, 8, 4, 256, 9216, 256000, True),
    "gemma2-9b": ("gemma2", 42, 3584, 16, 8, 256, 14336, 256000, True),
    "gemma2-27b": ("gemma2", 46, 4608, 32, 16, 128, 36864, 256000, True),
    "gemma3-1b": ("gemma3", 26, 1152, 4, 1, 256, 6912, 262144, True),
    "gemma3-4b": ("gemma3", 34, 2560, 8, 4, 256, 10240, 262208, True),
    "gemma3-12b": ("gemma3", 48, 3840, 16, 8, 256, 15360, 262208, True),
    "gemma3-27b": ("gemma3", 62, 5376, 32, 16, 128, 21504, 262208, True),
    "gpt-oss-20b": ("gpt_oss", 24, 2880, 64, 8, 64, 2880, 201088, False),
    "gpt-oss-120b": ("gpt_oss", 36, 2880, 64, 8, 64, 2880, 201088, False),
    "kimi-k2": ("kimi_k2", 61, 7168, 64, 64, None, 18432, 163840, False),
}
"""The `model_type`, then the values of `_CONFIG_KEYS`; None omits a key."""
_EXTRA_CONFIG_KEYS: dict[str, dict[str, Any]] = {
    "gemma2": {"sliding_window": 4096},
    "gemma3": {"sliding_window": 1024},
    "gemma3-1b": {"sliding_window": 512},
    "gpt_oss": {"attention_bias": True, "sliding_window": 128, "num_experts_per_tok": 4},
    "gpt-oss-20b": {"num_local_experts": 32},
    "gpt-oss-120b": {"num_local_experts": 128},
    "kimi-k2": {
        "n_routed_experts": 384,
        "num_experts_per_tok": 8,
        "n_shared_experts": 1,
        "moe_intermediate_size": 2048,
        "first_k_dense_replace": 1,
        "q_lora_rank": 1536,
        "kv_lora_rank": 512,
        "v_head_dim": 128,
        "qk_nope_head_dim": 128,
        "qk_rope_head_dim": 64,
    },
    "llama4-scout": {
        "num_local_experts": 16,
        "num_experts_per_tok": 1,
        "intermediate_size_mlp": 16384,
        "attention_chunk_size": 8192,
    },
    "mistral-7b-v0.1": {"sliding_window": 4096},
    "phi3-mini": {"sliding_window": 2047},
    "phi3-medium": {"sliding_window": 2047},
    "qwen3-next-80b-a3b": {
        "num_experts": 512,
        "num_experts_per_tok": 10,
        "moe_intermediate_size": 512,
        "shared_expert_intermediate_size": 512,
        "linear_num_key_heads": 16,
        "linear_key_head_dim": 128,
        "linear_num_value_heads": 32,
        "linear_value_head_dim": 128,
    },
}
"""Further config keys, by `model_type` or by model name."""
_CITATION_BY_MODEL = {
    **dict.fromkeys(("llama4-scout", "qwen3-next-80b-a3b"), _CLASS_DEFAULTS_SOURCE),
    **dict.fromkeys(("gpt-oss-20b", "gpt-oss-120b"), _GPT_OSS_CITATION),
    **dict.fromkeys(
        ("gemma3-4b", "gemma3-12b", "gemma3-27b"),
        f"{_LITGPT_CITATION}; the vocabulary is padded as in Transformers",
    ),
    "kimi-k2": _KIMI_CITATION,
    "mistral-nemo-12b": _QUOTED_CONFIG_SOURCE.format("kevinstephano/thunder_model_blocks"),
    "mistral-small-24b": _MISTRAL_CITATION,
    "phi3-medium": _QUOTED_CONFIG_SOURCE.format("public source code"),
    **{name: _QWEN_1_5_CITATION for name in _CONFIG_VALUES if name.startswith("qwen1.5")},
}


def build_config(name: str) -> dict[str, Any]:
    """Return the `config.json` contents of a model in this catalogue."""
    model_type, *values = _CONFIG_VALUES[name]
    key_value_pairs = zip(("model_type", *_CONFIG_KEYS), (model_type, *values), strict=True)
    config = {key: value for key, value in key_value_pairs if value is not None}
    return config | _EXTRA_CONFIG_KEYS.get(model_type, {}) | _EXTRA_CONFIG_KEYS.get(name, {})


def _build_published_transformer(name: str) -> PublishedTransformer:
    config = HfConfig(build_config(name))
    model_type = config.get_str("model_type")
    parsed = parse_phi(config) if model_type == "phi" else parse_llama_variant(model_type, config)
    shape = apply_hf_implementation(parsed.shape, model_type, config)
    shape = replace(shape, sequence_length=_SEQUENCE_LENGTH)
    return PublishedTransformer(name, shape, _CITATION_BY_MODEL.get(name, _LITGPT_CITATION))


OPEN_WEIGHT_MODELS = tuple(_build_published_transformer(name) for name in _CONFIG_VALUES)
