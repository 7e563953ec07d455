"""Networks of torchtitan by name and flavour.

Source: `torchtitan/models/*/__init__.py` of pytorch/torchtitan, February 2026 and, for
Llama 2, May 2024.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rehearsal.simulator.interop.importing.draft import Draft

_Shape = Mapping[str, Any]
_PUBLISHED: Mapping[str, tuple[str, int]] = {
    "llama2 7b": ("llama2-7b", 32),
    "llama2 13b": ("llama2-13b", 40),
    "llama2 70b": ("llama2-70b", 80),
    "llama3 8b": ("llama3-8b", 32),
    "llama3 70b": ("llama3-70b", 80),
    "llama3 405b": ("llama3-405b", 126),
    "deepseek_v3 16b": ("deepseek-v2-lite", 27),
    "deepseek_v3 236b": ("deepseek-v2", 60),
    "deepseek_v3 671b": ("deepseek-v3", 61),
    "qwen3 30b-a3b": ("qwen3-30b-a3b", 48),
    "qwen3 235b-a22b": ("qwen3-235b-a22b", 94),
}
"""Names in the catalogue, and their blocks."""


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


def _qwen(layers: int, hidden: int, heads: int, inner: int) -> _Shape:
    shape = _llama(layers, hidden, heads, 8, inner)
    return {**shape, "head_width": 128, "vocabulary": 151936}


def _mixture(
    shape: _Shape, experts: int, top_k: int, width: int, shared: int
) -> _Shape:
    own = {"experts": experts, "top_k": top_k, "expert_feed_forward": width}
    return {**shape, **own, "shared_experts": shared}


_DEBUG = {**_llama(6, 256, 16, 16, 768), "vocabulary": 2048}
_LLAMA4 = {**_llama(48, 5120, 40, 8, 16384), "vocabulary": 202048}
_GPT_OSS = {**_llama(24, 2880, 64, 8, 2880), "head_width": 64, "vocabulary": 201088}
_SHAPES: Mapping[str, _Shape] = {
    "llama2 271m": {**_llama(16, 1024, 8, 8, 2816), "vocabulary": 32000},
    "llama2 1b": {**_llama(18, 2048, 16, 16, 5632), "vocabulary": 32000},
    "llama2 26b": {**_llama(80, 5120, 40, 40, 13824), "vocabulary": 32000},
    "llama4 17bx16e": _mixture(_LLAMA4, 16, 1, 8192, 1),
    "llama4 17bx128e": _mixture(_LLAMA4, 128, 1, 8192, 1),
    "qwen3 0.6b": _qwen(28, 1024, 16, 3072),
    "qwen3 1.7b": _qwen(28, 2048, 16, 6144),
    "qwen3 4b": _qwen(36, 2560, 32, 9728),
    "qwen3 8b": _qwen(36, 4096, 32, 12288),
    "qwen3 14b": _qwen(40, 5120, 40, 17408),
    "qwen3 32b": _qwen(64, 5120, 64, 25600),
    "gpt_oss 20b": _mixture(_GPT_OSS, 32, 4, 2880, 0),
    "gpt_oss 120b": _mixture({**_GPT_OSS, "layers": 36}, 128, 4, 2880, 0),
}
_BY_HALVES = (
    "every layer is modelled as an MoE layer, although this model has experts only in"
    " every second one"
)


def network_of(name: str, flavor: str, draft: Draft) -> int:
    """Fill in the table `model`; return the number of its blocks."""
    family = name.lower().partition("_ft")[0]
    key = f"{family} {flavor.lower()}"
    key = key.removesuffix("_irope").removesuffix("_flex").removesuffix("_varlen")
    if key in _PUBLISHED:
        published, layers = _PUBLISHED[key]
        draft.set("model.name", published)
        return layers
    shape = _SHAPES.get(key)
    note = ""
    if shape is None:
        shape = _DEBUG
        if "moe" in flavor or family in {"deepseek_v3", "llama4", "gpt_oss"}:
            shape = _mixture(_DEBUG, 8, 2, 256, 1)
        if not flavor.startswith("debugmodel"):
            line = f'model.name = "{name}", flavor = "{flavor}"'
            draft.leave(line, "unknown model; a small Llama is used as a placeholder")
            note = (
                f"placeholder for the unknown model {name} {flavor}: change with"
                " --set model.KEY=VALUE"
            )
    for dimension, value in shape.items():
        draft.set(f"model.{dimension}", value)
    if note:
        draft.notes["model.family"] = note
    if key == "llama4 17bx128e":
        draft.leave(f'model.flavor = "{flavor}"', _BY_HALVES)
    return int(shape["layers"])
