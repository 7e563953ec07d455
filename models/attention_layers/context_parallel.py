"""The part of the attention scores that one context-parallel rank computes.

Each of c ranks holds a shard of the queries, which attend to the keys of all ranks. With a causal
mask, the last rank would do (2 c - 1) / c times the mean work. Load balancing therefore cuts the
sequence into 2 c chunks, and gives rank i the chunks i and 2 c - 1 - i.

Assumes: without load balancing, the last rank is modelled, since the others wait for it.

Source: Llama 3, arXiv:2407.21783, section 3.3.2 (load balancing); the halved ring steps,
TransformerEngine's context_parallel.py.
"""

from __future__ import annotations

from typing import NamedTuple


class ScoreBlock(NamedTuple):
    """The block of the attention score matrix that one kernel computes.

    Fields:
        flop_fraction: The block's fraction of the rank's model FLOP.
    """

    num_queries: float
    num_keys: float
    unmasked_fraction: float = 1.0
    flop_fraction: float = 1.0


def _busiest_unmasked_fraction(cp_size: float, num_samples: float) -> float:
    """Return what a causal mask leaves of the block of a contiguous chunk that ends a sample.

    Samples that are no longer than a chunk balance the ranks by themselves.
    """
    return max(1 - num_samples / (2 * cp_size), 0.5)


def full_score_block(
    seq_len: float,
    cp_size: float,
    *,
    is_causal: bool,
    is_balanced: bool = True,
    num_samples: float = 1.0,
) -> ScoreBlock:
    """Return the attention-score block of one CP rank's queries against all ranks' keys.

    A causal mask leaves half of it unmasked, or 1 - 1 / (2 `cp_size`) on the last rank without load
    balancing. That imbalance is smaller if `num_samples` lie end to end in the sequence.
    """
    unmasked_fraction = 1.0
    if is_causal:
        unmasked_fraction = 0.5 if is_balanced else _busiest_unmasked_fraction(cp_size, num_samples)
    return ScoreBlock(seq_len / cp_size, seq_len, unmasked_fraction)


def ring_score_blocks(
    seq_len: float,
    cp_size: float,
    *,
    is_causal: bool,
    is_balanced: bool = True,
    num_samples: float = 1.0,
) -> tuple[ScoreBlock, ScoreBlock]:
    """Return the attention-score blocks of the first and of each later ring-attention step.

    The first step uses the local keys. With load balancing, each later step skips half of the
    queries or keys. Without it, the last rank of a single sample skips nothing.
    """
    local_seq_len = seq_len / cp_size
    diagonal = ScoreBlock(local_seq_len, local_seq_len, 0.5 if is_causal else 1.0, 1 / cp_size)
    num_keys = local_seq_len / 2 if is_causal and is_balanced else local_seq_len
    if is_causal and not is_balanced and min(num_samples, cp_size) > 1:
        num_blocks = cp_size * _busiest_unmasked_fraction(cp_size, num_samples)
        num_keys *= (num_blocks - diagonal.unmasked_fraction) / (cp_size - 1)
    return diagonal, ScoreBlock(local_seq_len, num_keys, flop_fraction=1 / cp_size)
