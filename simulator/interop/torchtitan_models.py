"""The models of torchtitan by name and flavor. Import and export share this.

Source: `torchtitan/models/*/__init__.py` of pytorch/torchtitan, February 2026 and, for
Llama 2, May 2024.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.models import catalogue
from rehearsal.models.transformer_shape import TransformerShape

_Shape = Mapping[str, Any]
PUBLISHED: Mapping[str, tuple[str, int]] = {
    "llama2 7b": ("llama2-7b", 32),
    "llama2 13b": ("llama2-13b", 40),
    "llama2 70b": ("llama2-70b", 80),
    "llama3 8b": ("llama3-8b", 32),
    "llama3 70b": ("llama3-70b", 80),
    "llama3 405b": ("llama3-405b", 126),
    "deepseek_v3 16b": ("deepseek-v2-lite", 27),
    "deepseek_v3 236b": ("deepseek-v2", 60),
    "deepseek_v3 671b": ("deepseek-v3", 61),
    "qwen3 0.6b": ("qwen3-0.6b", 28),
    "qwen3 1.7b": ("qwen3-1.7b", 28),
    "qwen3 4b": ("qwen3-4b", 36),
    "qwen3 8b": ("qwen3-8b", 36),
    "qwen3 14b": ("qwen3-14b", 40),
    "qwen3 32b": ("qwen3-32b", 64),
    "qwen3 30b-a3b": ("qwen3-30b-a3b", 48),
    "qwen3 235b-a22b": ("qwen3-235b-a22b", 94),
}
"""Names in the catalogue, and their layer counts."""


def _llama(layers: int, hidden: int, heads: int, groups: int, inner: int) -> _Shape:
    return {
        "family": "llama",
        "layers": layers,
        "hidden": hidden,
        "heads": heads,
        "kv_heads": groups,
        "feed_forward": inner,
        "vocabulary": 128256,
    }


def _mixture(shape: _Shape, experts: int, top_k: int, width: int, shared: int) -> _Shape:
    own = {"experts": experts, "top_k": top_k, "expert_feed_forward": width}
    return {**shape, **own, "shared_experts": shared}


DEBUG = {**_llama(6, 256, 16, 16, 768), "vocabulary": 2048}
DEBUG_MOE = _mixture(DEBUG, 8, 2, 256, 1)
_LLAMA4 = {**_llama(48, 5120, 40, 8, 16384), "vocabulary": 202048}
_GPT_OSS = {**_llama(24, 2880, 64, 8, 2880), "head_width": 64, "vocabulary": 201088}
SHAPES: Mapping[str, _Shape] = {
    "llama2 271m": {**_llama(16, 1024, 8, 8, 2816), "vocabulary": 32000},
    "llama2 1b": {**_llama(18, 2048, 16, 16, 5632), "vocabulary": 32000},
    "llama2 26b": {**_llama(80, 5120, 40, 40, 13824), "vocabulary": 32000},
    "llama4 17bx16e": _mixture(_LLAMA4, 16, 1, 8192, 1),
    "llama4 17bx128e": _mixture(_LLAMA4, 128, 1, 8192, 1),
    "gpt_oss 20b": _mixture(_GPT_OSS, 32, 4, 2880, 0),
    "gpt_oss 120b": _mixture({**_GPT_OSS, "layers": 36}, 128, 4, 2880, 0),
}


def flavor_of(shape: TransformerShape) -> tuple[str, str] | None:
    """The name and flavor of the torchtitan 0.2.2 model with these dimensions."""
    for key in (*PUBLISHED, *SHAPES):
        name, flavor = key.split()
        if name == "llama2":  # removed before that release
            continue
        if key in PUBLISHED:
            known = catalogue.build(PUBLISHED[key][0]).shape
        else:
            known = catalogue.build(name, {**SHAPES[key], "sequence_length": 1}).shape
        if known is not None and _dimensions(known) == _dimensions(shape):
            return name, flavor if name in {"llama4", "gpt_oss"} else flavor.upper()
    return None


def _dimensions(shape: TransformerShape) -> tuple[object, ...]:
    moe = shape.experts
    width = (moe.experts, moe.top_k, moe.expert_feed_forward) if moe else shape.feed_forward
    sizes = (shape.layers, shape.hidden, shape.heads, shape.kv_heads, shape.vocabulary)
    return (*sizes, width, shape.latent or shape.head)
