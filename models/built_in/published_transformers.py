"""The dimensions of published transformers, with citations.

Parameter counts are not stored. They follow from the layers, and the tests compare them with the
published ones.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

from rehearsal.models.transformer_layers.hf_implementation import BERT, DEEPSEEK, GPT2
from rehearsal.models.transformer_layers.transformer_shape import (
    MlaShape,
    MoeShape,
    TransformerShape,
)
from rehearsal.models.transformer_layers.transformer_traits import QWEN3_TRAITS

# The source of a family's dimensions, and about its year (model-labelled), which orders lists.
_NANOGPT = "GPT-2 dimensions as in karpathy/nanoGPT model.py, from_pretrained", 2019
_SC21 = "Narayanan et al., arXiv:2104.04473, table 1", 2021
_GPT3 = "Narayanan et al., arXiv:2104.04473, section 5.1 and table 2", 2020
_KORTHIKANTI = "Korthikanti et al., arXiv:2205.05198, table 3", 2022
_BERT = "google-research/bert README; counts the pooler and both pre-training heads", 2018
_LLAMA2 = "Llama 2; dimensions derived from the published parameter counts", 2023
_LLAMA3 = "pytorch/torchtitan llama3 configurations; published parameter counts", 2024
_MIXTRAL = "Mixtral's config.json on Hugging Face", 2023
_DEEPSEEK = "deepseek-ai/DeepSeek-V3 inference/configs; without multi-token prediction", 2024
_QWEN3 = "Qwen3's config.json on Hugging Face", 2025


class PublishedTransformer(NamedTuple):
    """A published transformer's name and dimensions, with a citation for them."""

    name: str
    shape: TransformerShape
    source: str
    year: int
    notes: tuple[str, ...] = ()
    model_type: str = ""


def gpt_shape(  # noqa: PLR0913 - the dimensions of a table row, in its order
    layers: int,
    hidden: int,
    heads: int,
    sequence_length: int = 2048,
    vocabulary: int = 51200,
    *,
    family: str = "gpt",
) -> TransformerShape:
    """Return a GPT or BERT shape: MLP of 4 x `hidden`, learned positions, tied embeddings."""
    return TransformerShape(
        family="bert" if family == "bert" else "gpt",
        layers=layers,
        hidden=hidden,
        heads=heads,
        sequence_length=sequence_length,
        vocabulary=vocabulary,
        feed_forward=4 * hidden,
        kv_heads=heads,
        positions=sequence_length,
        tied=True,
    )


def gpt2_shape(layers: int, hidden: int, heads: int) -> TransformerShape:
    """Return the dimensions of a GPT-2 model, with its context length and vocabulary."""
    return replace(gpt_shape(layers, hidden, heads, 1024, 50257), modeling=GPT2)


def bert_shape(layers: int, hidden: int, heads: int) -> TransformerShape:
    """Return the dimensions of a BERT model, with its sequence length and vocabulary."""
    return replace(gpt_shape(layers, hidden, heads, 512, 30522, family="bert"), modeling=BERT)


def llama_shape(  # noqa: PLR0913, PLR0917 - the dimensions of a table row, in its order
    layers: int,
    hidden: int,
    heads: int,
    kv_heads: int,
    ffn_hidden: int,
    sequence_length: int,
    vocabulary: int,
) -> TransformerShape:
    """Return the dimensions of a Llama model, which has RoPE and untied embeddings."""
    return TransformerShape(
        family="llama",
        layers=layers,
        hidden=hidden,
        heads=heads,
        sequence_length=sequence_length,
        vocabulary=vocabulary,
        feed_forward=ffn_hidden,
        kv_heads=kv_heads,
        positions=0,
        attention="flash",
        tied=False,
    )


def mixtral_shape(
    layers: int, hidden: int, heads: int, ffn_hidden: int, vocabulary: int
) -> TransformerShape:
    """Return a Mixtral shape: Llama with top-2 routing over 8 experts."""
    dense = llama_shape(layers, hidden, heads, 8, ffn_hidden, 4096, vocabulary)
    experts = MoeShape(experts=8, top_k=2, expert_feed_forward=ffn_hidden)
    return replace(dense, experts=experts)


def deepseek_shape(  # noqa: PLR0913 - the dimensions of a configuration, in its order
    layers: int,
    hidden: int,
    heads: int,
    ffn_hidden: int,
    vocabulary: int,
    *,
    q_lora_rank: int,
    experts: MoeShape,
) -> TransformerShape:
    """Return a DeepSeek-V2 or V3 shape: MLA and fine-grained experts."""
    dense = llama_shape(layers, hidden, heads, heads, ffn_hidden, 4096, vocabulary)
    latent = MlaShape(
        q_lora_rank=q_lora_rank,
        kv_lora_rank=512,
        qk_nope_head_dim=128,
        qk_rope_head_dim=64,
        v_head_dim=128,
    )
    return replace(dense, latent=latent, experts=experts, modeling=DEEPSEEK)


def qwen3_moe_shape(
    layers: int, hidden: int, heads: int, ffn_hidden: int, expert_ffn_hidden: int
) -> TransformerShape:
    """Return a Qwen3 MoE shape: top-8 routing over 128 experts."""
    dense = llama_shape(layers, hidden, heads, 4, ffn_hidden, 4096, 151936)
    experts = MoeShape(experts=128, top_k=8, expert_feed_forward=expert_ffn_hidden)
    return replace(dense, stated_head_dim=128, experts=experts, variant=QWEN3_TRAITS)


_DEEPSEEK_V2_LITE_EXPERTS = MoeShape(
    experts=64, top_k=6, expert_feed_forward=1408, shared_experts=2, dense_layers=1
)
_DEEPSEEK_V2_EXPERTS = MoeShape(
    experts=160, top_k=6, expert_feed_forward=1536, shared_experts=2, dense_layers=1, node_limit=3
)
_DEEPSEEK_V3_EXPERTS = MoeShape(
    experts=256, top_k=8, expert_feed_forward=2048, shared_experts=1, dense_layers=3, node_limit=4
)

# Llama 3.1 and 3.3 differ from Llama 3 only in their weights and in the scaling of RoPE.
_LLAMA3_8B = llama_shape(32, 4096, 32, 8, 14336, 8192, 128256)
_LLAMA3_70B = llama_shape(80, 8192, 64, 8, 28672, 8192, 128256)
_LLAMA3_405B = llama_shape(126, 16384, 128, 8, 53248, 8192, 128256)

PUBLISHED_TRANSFORMERS: tuple[PublishedTransformer, ...] = (
    PublishedTransformer("gpt2", gpt2_shape(12, 768, 12), *_NANOGPT),
    PublishedTransformer("gpt2-medium", gpt2_shape(24, 1024, 16), *_NANOGPT),
    PublishedTransformer("gpt2-large", gpt2_shape(36, 1280, 20), *_NANOGPT),
    PublishedTransformer("gpt2-xl", gpt2_shape(48, 1600, 25), *_NANOGPT),
    PublishedTransformer("gpt3-175b", gpt_shape(96, 12288, 96), *_GPT3),
    PublishedTransformer("megatron-1.7b", gpt_shape(24, 2304, 24), *_SC21),
    PublishedTransformer("megatron-3.6b", gpt_shape(30, 3072, 32), *_SC21),
    PublishedTransformer("megatron-7.5b", gpt_shape(36, 4096, 32), *_SC21),
    PublishedTransformer("megatron-18.4b", gpt_shape(40, 6144, 48), *_SC21),
    PublishedTransformer("megatron-39.1b", gpt_shape(48, 8192, 64), *_SC21),
    PublishedTransformer("megatron-76.1b", gpt_shape(60, 10240, 80), *_SC21),
    PublishedTransformer("megatron-145.6b", gpt_shape(80, 12288, 96), *_SC21),
    PublishedTransformer("megatron-310.1b", gpt_shape(96, 16384, 128), *_SC21),
    PublishedTransformer("megatron-529.6b", gpt_shape(105, 20480, 128), *_SC21),
    PublishedTransformer("megatron-1008b", gpt_shape(128, 25600, 160), *_SC21),
    PublishedTransformer("megatron-22b", gpt_shape(48, 6144, 64), *_KORTHIKANTI),
    PublishedTransformer("megatron-530b", gpt_shape(105, 20480, 128), *_KORTHIKANTI),
    PublishedTransformer("megatron-1t", gpt_shape(128, 25600, 160), *_KORTHIKANTI),
    PublishedTransformer("bert-base", bert_shape(12, 768, 12), *_BERT),
    PublishedTransformer("bert-large", bert_shape(24, 1024, 16), *_BERT),
    PublishedTransformer("llama2-7b", llama_shape(32, 4096, 32, 32, 11008, 4096, 32000), *_LLAMA2),
    PublishedTransformer("llama2-13b", llama_shape(40, 5120, 40, 40, 13824, 4096, 32000), *_LLAMA2),
    PublishedTransformer("llama2-70b", llama_shape(80, 8192, 64, 8, 28672, 4096, 32000), *_LLAMA2),
    *(PublishedTransformer(f"llama{v}-8b", _LLAMA3_8B, *_LLAMA3) for v in ("3", "3.1")),
    *(PublishedTransformer(f"llama{v}-70b", _LLAMA3_70B, *_LLAMA3) for v in ("3", "3.1", "3.3")),
    *(PublishedTransformer(f"llama{v}-405b", _LLAMA3_405B, *_LLAMA3) for v in ("3", "3.1")),
    PublishedTransformer("mixtral-8x7b", mixtral_shape(32, 4096, 32, 14336, 32000), *_MIXTRAL),
    PublishedTransformer("mixtral-8x22b", mixtral_shape(56, 6144, 48, 16384, 32768), *_MIXTRAL),
    PublishedTransformer(
        "deepseek-v2-lite",
        deepseek_shape(
            27, 2048, 16, 10944, 102400, q_lora_rank=0, experts=_DEEPSEEK_V2_LITE_EXPERTS
        ),
        *_DEEPSEEK,
    ),
    PublishedTransformer(
        "deepseek-v2",
        deepseek_shape(
            60, 5120, 128, 12288, 102400, q_lora_rank=1536, experts=_DEEPSEEK_V2_EXPERTS
        ),
        *_DEEPSEEK,
    ),
    PublishedTransformer(
        "deepseek-v3",
        deepseek_shape(
            61, 7168, 128, 18432, 129280, q_lora_rank=1536, experts=_DEEPSEEK_V3_EXPERTS
        ),
        *_DEEPSEEK,
    ),
    PublishedTransformer("qwen3-30b-a3b", qwen3_moe_shape(48, 2048, 32, 6144, 768), *_QWEN3),
    PublishedTransformer("qwen3-235b-a22b", qwen3_moe_shape(94, 4096, 64, 12288, 1536), *_QWEN3),
)
