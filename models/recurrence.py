"""Layers that carry a state from token to token, where attention keeps all keys.

A block projects its input to queries, keys, values and gates, runs a short convolution
along the tokens over them, updates a state a head, and projects what it reads of it.

Chunks of c tokens are products: within one, every token meets those before it as in
attention; between them goes the state of n x p numbers a head. A token of a head takes

    2 (w c n + v c p + d n p) FLOP

with (w, v, d) = (1, 1, 2) where the state decays (Mamba-2) and (3, 2, 3) where it is
also corrected by what it already knows of a key (gated delta rule), whose chunks solve
a triangular system: the same products of keys and their results once more.

The backward computes the products of the forward again, and two for each.

Limits: the half of a chunk that a mask clears is computed, as kernels do; heads that
share keys read them each. Mamba-1 updates each feature by itself, without products.

Source: Dao and Gu, arXiv:2405.21060, section 6; Yang et al., arXiv:2412.06464,
section 3, both from memory.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from rehearsal.models.operators.operator import Split
from rehearsal.models.work import Share, Work, matrix_work

_PRODUCTS = {"decay": (1, 1, 2), "delta": (3, 2, 3)}
"""Products of c n, c p and n p numbers by each token of a head."""


class Recurrence(NamedTuple):
    """A state of keys times values a head.

    Fields:
        rule: how a token changes it.
        heads: of values, each with a state [1].
        width: p, features of a value [1].
        groups: of keys and queries, which neighbouring heads share [1].
        state: n, features of a key [1].
        taps: tokens that the convolution sees [1].
        has_bias: whether that has a bias.
        projection_bias: whether the projections have one.
        chunk: c, tokens that are computed together [1].
        decay_rank: width of the vector from which every feature gets a decay of its own
            (Kimi Linear); 0 where a head has one [1].
        gate_rank: the same of the gates of what is read; 0 for a whole matrix [1].
    """

    rule: Literal["decay", "delta"]
    heads: int
    width: int
    groups: int
    state: int
    taps: int = 4
    has_bias: bool = False
    projection_bias: bool = False
    chunk: int = 64
    decay_rank: int = 0
    gate_rank: int = 0


class SelectiveScan(NamedTuple):
    """A state of a few numbers a feature (Mamba-1).

    Fields:
        inner: features [1].
        state: numbers of each [1].
        rank: of the projection that gives their time steps [1].
        taps: tokens that the convolution sees [1].
        has_bias: whether that has a bias.
        projection_bias: whether the projections have one.
    """

    inner: int
    state: int
    rank: int
    taps: int = 4
    has_bias: bool = True
    projection_bias: bool = False


@dataclass(frozen=True, slots=True)
class ChunkedScan:
    """Reading and updating of the states of all heads, chunk by chunk.

    Fields:
        tokens: of a sample [1].
        recurrence: dimensions.
    """

    name: str
    tokens: int
    recurrence: Recurrence

    split = Split.INNER
    parameters = 0
    is_core_attention = False

    def _work(self, letter: str, share: Share, times: int, needed: int) -> Work:
        """Products of one pass as one kernel.

        Args:
            letter: of the pass.
            share: of the device.
            times: products computed over those of the forward [1].
            needed: the same for the mathematics [1].
        """
        heads, width, state = (
            self.recurrence.heads / share.tensor,
            self.recurrence.width,
            self.recurrence.state,
        )
        chunk = min(self.recurrence.chunk, self.tokens)
        over_keys, over_values, over_states = _PRODUCTS[self.recurrence.rule]
        multiplied = chunk * (over_keys * state + over_values * width)
        multiplied += over_states * state * width
        rows = heads * share.samples * self.tokens
        work = matrix_work(
            f"{self.name} {letter}",
            rows=chunk,
            columns=width,
            inner=state,
            batch=times * rows * multiplied / (chunk * width * state),
            element=share.element,
        )
        moved = times * share.element * rows * 2 * (width + state)
        flop = work.flop * needed / times
        return replace(work, flop=flop, size=moved, kind="grouped")

    def forward(self, share: Share) -> tuple[Work, ...]:
        """What queries read of the states."""
        return (self._work("F", share, 1, 1),)

    def backward_input(self, share: Share) -> tuple[Work, ...]:
        """Gradients of queries, keys, values and gates."""
        return (self._work("I", share, 3, 2),)

    def backward_weight(self, share: Share) -> tuple[Work, ...]:
        """Nothing: there is no weight."""
        del share
        return ()

    def saved_bytes(self, share: Share) -> float:
        """Queries, keys and values as they leave the convolution [B]."""
        recurrence = self.recurrence
        features = recurrence.heads * recurrence.width
        features += 2 * recurrence.groups * recurrence.state
        elements = self.tokens * features * share.samples / share.tensor
        return share.element * elements
