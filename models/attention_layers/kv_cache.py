"""What a transformer caches per sequence during generation, and what decoding reads of it.

Attention caches keys and values per KV head; TP ranks beyond the KV heads hold copies. Latent
attention (MLA) caches one vector per token on every rank, and decodes in its absorbed form. A
sliding window bounds what is stored and read. Sparse attention stores every token, but reads only
its top keys and the indexer's. State-space layers keep a state of fixed size.

Limits: chunked attention counts as a sliding window. Blocks with different windows are all given
the largest. Compressed attention reads all of its compressed keys.

Source: DeepSeek-V2, arXiv:2405.04434, section 2.1 (the absorbed form), from memory.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import cycle, islice
from typing import NamedTuple

from rehearsal.models.attention_layers.state_space_scan import ChunkedScanShape, ShortConvShape
from rehearsal.models.transformer_layers.transformer_shape import TransformerShape


class CachedTokens(NamedTuple):
    """The cost of one token of context on one GPU, summed over the blocks of one kind.

    Fields:
        stored: Elements in the cache.
        read, flop: Elements read and FLOP when a later token attends to it.
        window: Only this many of the latest tokens have this cost; 0 for all.
    """

    stored: float
    read: float
    flop: float
    window: int = 0


def block_shapes(shape: TransformerShape) -> list[tuple[TransformerShape, int]]:
    """Return the dimensions of each kind of block, with the number of such blocks."""
    if not shape.kinds:
        return [(shape, shape.layers)]
    counts = Counter(islice(cycle(shape.kinds), shape.layers))
    return [(shape.block_shape(kind), count) for kind, count in counts.items()]


def list_cached_tokens(shape: TransformerShape, tp_size: int) -> list[CachedTokens]:
    """Return the per-token costs of all attention blocks on one of `tp_size` GPUs."""
    return [
        CachedTokens(count * stored, count * read, count * flop, window)
        for block, count in block_shapes(shape)
        if _has_mixer(block) and (block.has_both_mixers or not block.recurrence)
        for stored, read, flop, window in _iter_block_costs(block, tp_size)
    ]


def count_state_elements(shape: TransformerShape, tp_size: int) -> float:
    """Return the elements of one sequence's recurrent states on one of `tp_size` GPUs."""
    elements = 0.0
    for block, count in block_shapes(shape):
        scan = block.recurrence
        if scan is not None and _has_mixer(block):
            features = (
                scan.heads * scan.head_dim if isinstance(scan, ChunkedScanShape) else scan.inner_dim
            )
            state_dim = 0 if isinstance(scan, ShortConvShape) else scan.state_dim
            elements += count * features * (state_dim + scan.conv_kernel - 1)
    return elements / tp_size


def _has_mixer(block: TransformerShape) -> bool:
    return block.half != "feed forward" and "mixer" not in block.matrices


def _iter_block_costs(block: TransformerShape, tp_size: int) -> Iterator[CachedTokens]:
    heads = block.heads / tp_size
    read: float
    if block.compression:  # one vector is the key and the value of all heads
        flop = 4.0 * heads * block.head_dim
        yield CachedTokens(block.head_dim, block.head_dim, flop, block.window)
        if ratio := block.compression.compression_ratio:
            yield CachedTokens(block.head_dim / ratio, block.head_dim / ratio, flop / ratio)
        return
    if latent := block.latent:
        read = latent.kv_lora_rank + latent.qk_rope_head_dim
        flop = 2.0 * heads * (read + latent.kv_lora_rank)
    else:
        features = block.head_dim + block.v_head_dim
        read = max(block.kv_heads / tp_size, 1) * features
        flop = 2.0 * heads * features
    stored = read if block.kv_products else 0.0  # else it reads an earlier block's cache
    if indexer := block.indexer:
        key_elements = indexer.head_dim / indexer.pool_size
        yield CachedTokens(stored + key_elements, key_elements, 2.0 * indexer.heads * key_elements)
        yield CachedTokens(0.0, read, flop, block.window)
        return
    windowed = block.windowed if block.window else 0.0
    for share, window in ((1 - windowed, 0), (windowed, block.window)):
        if share:
            yield CachedTokens(share * stored, share * read, share * flop, window)
