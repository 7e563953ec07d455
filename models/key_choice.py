"""Choice of the keys that a query of sparse attention meets (DeepSeek's indexer).

A few narrow heads score every key for every query; the best w of them are kept. The
scores are one product over the masked square, and stay in the kernel; what leaves it
are w indices a query. Tensor ranks compute the choice each, as it is one for all heads.

Assumes: the indexer learns beside the model from the attention that it stands for, so
its backward is that of a product.

Source: DeepSeek-V3.2, arXiv:2512.02556, section 2.1, from memory; its tensors are those
of huggingface/transformers.
"""

from __future__ import annotations

from dataclasses import dataclass

from rehearsal.models.context import whole_square
from rehearsal.models.operators import Linear, Operator, Split
from rehearsal.models.transformer_elements import vectors
from rehearsal.models.transformer_shape import Indexer, TransformerShape
from rehearsal.models.work import Share, Work

_INDEX_BYTES = 4


@dataclass(frozen=True, slots=True)
class KeyScores:
    """Scores of all keys for each query, of which only the best leave the kernel.

    Fields:
        heads: that score [1].
        tokens: rows and columns of the masked square [1].
        width: features of a head [1].
        chosen: keys of a query that are kept [1].
        rate: tokens for which a key stands [1].
    """

    name: str
    heads: int
    tokens: int
    width: int
    chosen: int
    rate: int = 1

    split = Split.NONE
    parameters = 0
    is_core_attention = False

    def _work(self, letter: str, share: Share, products: int) -> Work:
        square = whole_square(self.tokens, share.context, is_causal=True)
        heads = self.heads * share.samples * share.context / share.sequence
        keys = square.keys / self.rate
        pairs = self.tokens / share.context * self.tokens / self.rate
        operands = heads * square.rows * self.width + keys * self.width
        return Work(
            f"{self.name} {letter}",
            "attention",
            2.0 * products * heads * pairs * self.width,
            share.element * products * operands,
            square.rows,
            keys,
            self.width,
            products * heads * square.filled,
        )

    def forward(self, share: Share) -> tuple[Work, ...]:
        """Scores: one product."""
        return (self._work("F", share, 1),)

    def backward_input(self, share: Share) -> tuple[Work, ...]:
        """Gradients of queries and keys: two products."""
        return (self._work("I", share, 2),)

    def backward_weight(self, share: Share) -> tuple[Work, ...]:
        """Nothing: there is no weight."""
        del share
        return ()

    def saved_bytes(self, share: Share) -> float:
        """Indices of the chosen keys [B]."""
        rows = self.tokens * share.samples / share.sequence
        return _INDEX_BYTES * rows * min(self.chosen, self.tokens)


def choice_of_keys(shape: TransformerShape, indexer: Indexer) -> tuple[Operator, ...]:
    """Queries, one key and the heads' weights of the indexer, and its scores."""
    tokens, hidden = shape.sequence_length, shape.hidden
    rank = shape.latent.query_rank if shape.latent else hidden
    heads, width, has_weights = indexer
    queries = Linear("index queries", tokens, rank, heads * width, bias=False)
    columns = width + heads * has_weights
    rest = Linear("index keys", tokens, hidden, columns, bias=False, keeps_input=False)
    return (
        queries,
        rest,
        vectors("index norm", 2 * width),
        KeyScores("index scores", heads, tokens, width, shape.window),
    )
