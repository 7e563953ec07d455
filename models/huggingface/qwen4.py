"""Parse the configs of Qwen4: Qwen3.5 with gated residual streams, an indexer and n-gram tables."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import count, islice
from math import isqrt

from rehearsal.models.huggingface.common_keys import ParsedConfig
from rehearsal.models.huggingface.config import ConfigError, HfConfig
from rehearsal.models.huggingface.llama_like import parse_equal_blocks, parse_gated_delta_rule
from rehearsal.models.huggingface.per_block_overrides import (
    BlockOverrides,
    apply_block_overrides,
    recurrent_block_overrides,
)
from rehearsal.models.transformer_layers.transformer_shape import (
    ConnectionShape,
    IndexerShape,
    NgramShape,
)

QWEN4_TYPES = ("qwen4", "qwen4_exp", "qwen4_moe")
_MAX_HASHES = 256
"""Over all blocks. It bounds the search for their primes."""


def parse_qwen4(model_type: str, config: HfConfig) -> ParsedConfig:
    """Read a Qwen4 config.json; by default, three of four blocks have linear attention."""
    config.check_supported("indexer_kv_heads", 1)
    parsed = parse_equal_blocks(model_type, config)
    indexer = IndexerShape(
        heads=config.get_int("indexer_n_heads"),
        head_dim=config.get_int("indexer_head_dim"),
        has_head_weights=False,
        pool_size=config.get_int("indexer_compress_ratio", 4),
        is_fused=True,
    )
    shape = replace(
        parsed.shape,
        indexer=indexer,
        window=config.get_int("indexer_budget", 2048),
        streams=config.get_int("hc_count", 4, minimum=2),
        connections=ConnectionShape(gate_rank=config.get_int("hc_lowrank", 320)),
    )
    mixers = recurrent_block_overrides(config, shape.layers, parse_gated_delta_rule(config))
    ngram_overrides = _parse_ngram_blocks(config, shape.layers)
    return parsed._replace(shape=apply_block_overrides(shape, mixers, ngram_overrides))


def _parse_ngram_blocks(config: HfConfig, num_layers: int) -> list[BlockOverrides]:
    """Return the n-gram embedding of each block that `ple_layer_ids` lists, counting from 1."""
    overrides: list[BlockOverrides] = [{}] * num_layers
    layer_numbers = sorted(set(config.get_int_list("ple_layer_ids")))
    if not layer_numbers:
        return overrides
    if layer_numbers[0] < 1 or layer_numbers[-1] > num_layers:
        raise ConfigError(f"ple_layer_ids: must be between 1 and {num_layers}")
    num_orders = config.get_int("ngram_size", 3, minimum=2) - 1  # from bigrams up
    hashes = num_orders * config.get_int("heads_per_ngram", 8)
    if hashes * len(layer_numbers) > _MAX_HASHES:
        raise ConfigError(f"heads_per_ngram: the layers have more than {_MAX_HASHES} hashes in all")
    features = config.get_int("ple_embed_dim", config.get_int("hidden_size"))
    if features % hashes:
        raise ConfigError(f"ple_embed_dim: {features} is not divisible by {hashes} hashes")
    multiple = config.get_int("make_ngram_vocab_size_divisible_by", 128)
    conv_kernel = config.get_int("ple_conv_kernel_size", 4)

    # Each hash has a prime number of rows, and no two hashes of the model have the same.
    primes = _iter_primes(config.get_int("ngram_vocab_size_base", 20_000_000, minimum=2))
    for number in layer_numbers:
        rows = sum(islice(primes, hashes))
        padded_rows = -(-rows // multiple) * multiple
        ngrams = NgramShape(hashes, padded_rows, features // hashes, conv_kernel)
        overrides[number - 1] = {"ngrams": ngrams}
    return overrides


def _iter_primes(start: int) -> Iterator[int]:
    for number in count(start):
        if all(number % divisor for divisor in range(2, isqrt(number) + 1)):
            yield number
