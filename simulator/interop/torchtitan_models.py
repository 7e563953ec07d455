"""The models of torchtitan by name and flavor, shared by import and export.

Source: `torchtitan/models/*/__init__.py` of pytorch/torchtitan, February and August 2026 and, for
Llama 2, May 2024.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.models import catalogue
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape

_ModelConfig = Mapping[str, Any]
CATALOGUE_FLAVORS: Mapping[str, str] = {
    "llama2 7b": "llama2-7b",
    "llama2 13b": "llama2-13b",
    "llama2 70b": "llama2-70b",
    "llama3 8b": "llama3-8b",
    "llama3 70b": "llama3-70b",
    "llama3 405b": "llama3-405b",
    "deepseek_v3 16b": "deepseek-v2-lite",
    "deepseek_v3 236b": "deepseek-v2",
    "deepseek_v3 671b": "deepseek-v3",
    "qwen3 0.6b": "qwen3-0.6b",
    "qwen3 1.7b": "qwen3-1.7b",
    "qwen3 4b": "qwen3-4b",
    "qwen3 8b": "qwen3-8b",
    "qwen3 14b": "qwen3-14b",
    "qwen3 32b": "qwen3-32b",
    "qwen3 30b-a3b": "qwen3-30b-a3b",
    "qwen3 235b-a22b": "qwen3-235b-a22b",
    "gpt_oss 20b": "gpt-oss-20b",
    "gpt_oss 120b": "gpt-oss-120b",
}
"""Names in the catalogue."""
LATER_FLAVORS: Mapping[str, str] = {
    "llama3 1b": "llama3.2-1b",
    "llama3 3b": "llama3.2-3b",
    "kimi_k2_7 moonlight-16b-a3b": "moonshotai/Moonlight-16B-A3B",
    "kimi_k2_7 kimi-k2.5": "moonshotai/Kimi-K2.5",
    **{
        f"qwen3_5 {size.lower()}": f"Qwen/Qwen3.5-{size}"
        for size in ("0.8B", "2B", "4B", "9B", "27B", "35B-A3B", "122B-A10B", "397B-A17B")
    },
}
"""The models that torchtitan 0.2.2 lacks."""


def _llama_config(
    num_layers: int, hidden_size: int, num_heads: int, num_kv_heads: int, ffn_hidden_size: int
) -> _ModelConfig:
    return {
        "family": "llama",
        "layers": num_layers,
        "hidden": hidden_size,
        "heads": num_heads,
        "kv_heads": num_kv_heads,
        "feed_forward": ffn_hidden_size,
        "vocabulary": 128256,
    }


def _moe_config(
    dense_config: _ModelConfig,
    num_experts: int,
    top_k: int,
    expert_hidden_size: int,
    num_shared_experts: int,
) -> _ModelConfig:
    moe_keys = {"experts": num_experts, "top_k": top_k, "expert_feed_forward": expert_hidden_size}
    return {**dense_config, **moe_keys, "shared_experts": num_shared_experts}


DEBUG_MODEL = {**_llama_config(6, 256, 16, 16, 768), "vocabulary": 2048}
_QWEN3_DEBUG_MODEL = {
    "layers": 8,
    "hidden": 256,
    "heads": 16,
    "kv_heads": 8,
    "head_dim": 128,
    "feed_forward": 3072,
    "vocabulary": 2048,
}
DEBUG_FLAVORS: Mapping[str, _ModelConfig] = {
    "llama2 debugmodel": DEBUG_MODEL,
    "llama3 debugmodel": DEBUG_MODEL,
    "llama4 debugmodel": _moe_config(DEBUG_MODEL, 8, 2, 256, 1),
    "qwen3 debugmodel": {"name": "qwen3-0.6b", **_QWEN3_DEBUG_MODEL},
    "qwen3 debugmodel_moe": {"name": "qwen3-30b-a3b", **_QWEN3_DEBUG_MODEL, "experts": 64},
    "deepseek_v3 debugmodel": {
        "name": "deepseek-v2-lite",
        **_moe_config(
            {"layers": 6, "hidden": 256, "feed_forward": 1024, "vocabulary": 2048}, 8, 3, 256, 2
        ),
    },
    "gpt_oss debugmodel": {
        "name": "gpt-oss-20b",
        "layers": 4,
        "feed_forward": 2880,
        "hidden": 256,
        "vocabulary": 2048,
        "experts": 8,
    },
}
_LLAMA4 = {**_llama_config(48, 5120, 40, 8, 16384), "vocabulary": 202048}
CUSTOM_FLAVORS: Mapping[str, _ModelConfig] = {
    "llama2 271m": {**_llama_config(16, 1024, 8, 8, 2816), "vocabulary": 32000},
    "llama2 1b": {**_llama_config(18, 2048, 16, 16, 5632), "vocabulary": 32000},
    "llama2 26b": {**_llama_config(80, 5120, 40, 40, 13824), "vocabulary": 32000},
    "llama4 17bx16e": _moe_config(_LLAMA4, 16, 1, 8192, 1),
    "llama4 17bx128e": _moe_config(_LLAMA4, 128, 1, 8192, 1),
}


def find_flavor(shape: TransformerShape) -> tuple[str, str] | None:
    """Return the name and flavor of the torchtitan 0.2.2 model with this shape."""
    configs = {**CUSTOM_FLAVORS, "llama3 debugmodel": DEBUG_MODEL}
    for name_and_flavor in (*CATALOGUE_FLAVORS, *configs):
        name, flavor = name_and_flavor.split()
        if name == "llama2":  # removed before that release
            continue
        if name_and_flavor in CATALOGUE_FLAVORS:
            flavor_shape = catalogue.create_model(CATALOGUE_FLAVORS[name_and_flavor]).shape
        else:
            flavor_shape = catalogue.create_model(
                name, {**configs[name_and_flavor], "sequence_length": 1}
            ).shape
        if flavor_shape is not None and _architecture_dimensions(
            flavor_shape
        ) == _architecture_dimensions(shape):
            is_lower_case = name_and_flavor in configs or name == "gpt_oss"
            return name, flavor if is_lower_case else flavor.upper()
    return None


def _architecture_dimensions(shape: TransformerShape) -> tuple[object, ...]:
    moe = shape.experts
    mlp_size = (moe.experts, moe.top_k, moe.expert_feed_forward) if moe else shape.feed_forward
    sizes = (shape.layers, shape.hidden, shape.heads, shape.kv_heads, shape.vocabulary)
    return (*sizes, mlp_size, shape.latent or shape.head_dim)
