"""The moves of the search for a placement, and the total route length after each.

A move mirrors nodes about the middle of two of them: a swap only those two, a reversal also all
between them. Moves with the same middle differ only in how far out they reach. The lengths of all
n² moves therefore follow from about 2 n mirror images, and not from n² placements.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from rehearsal.topologies.graphs.ragged_arrays import BoolArray, FloatArray, IntArray, segment_sum


class Moves(NamedTuple):
    """All moves on some nodes, each with its two outer nodes."""

    num_nodes: int
    first: IntArray
    last: IntArray
    is_reversal: BoolArray

    def to_permutations(self, indices: IntArray) -> IntArray:
        """Return a row for each selected move, with the node whose host each node takes."""
        node = np.arange(self.num_nodes)
        first = self.first[indices, None]
        last = self.last[indices, None]
        is_between = self.is_reversal[indices, None] & (first < node) & (node < last)
        return np.where((node == first) | (node == last) | is_between, first + last - node, node)

    def sum_lengths(
        self, distance: FloatArray, sender: IntArray, receiver: IntArray, amounts: FloatArray
    ) -> FloatArray:
        """Return the sum of amount · distance over the sending pairs, after each move.

        Args:
            distance: Between the hosts that the nodes have now.
        """
        size = 2 * self.num_nodes
        # A row is a value of first + last. A node is moved from a span last - first of its reach.
        middle = np.arange(size)[:, None]
        sender_reach = np.abs(middle - 2 * sender)
        receiver_reach = np.abs(middle - 2 * receiver)
        # No move reaches a node whose image would be out of range.
        sender_image = np.clip(middle - sender, 0, self.num_nodes - 1)
        receiver_image = np.clip(middle - receiver, 0, self.num_nodes - 1)

        # How each pair's length changes if its sender moves, its receiver, or both.
        now = distance[sender, receiver]
        by_sender = distance[sender_image, receiver] - now
        by_receiver = distance[sender, receiver_image] - now
        by_both = distance[sender_image, receiver_image] - now

        def sum_by_span(at_sender: FloatArray, at_receiver: FloatArray) -> FloatArray:
            total = np.zeros(size * size)
            for reach, change in ((sender_reach, at_sender), (receiver_reach, at_receiver)):
                cells = size * middle + reach
                total += segment_sum(cells.ravel(), (amounts * change).ravel(), len(total))
            return total.reshape(size, size)

        are_swapped = sender_reach == receiver_reach
        swaps = sum_by_span(np.where(are_swapped, by_both - by_receiver, by_sender), by_receiver)
        # A growing reversal moves the inner end of a pair first, and then both.
        at_sender = np.where(sender_reach < receiver_reach, by_sender, by_both - by_receiver)
        reversals = sum_by_span(at_sender, by_both - at_sender).cumsum(1)
        cell = self.first + self.last, self.last - self.first
        return np.asarray(amounts @ now + np.where(self.is_reversal, reversals[cell], swaps[cell]))


def list_moves(num_nodes: int) -> Moves:
    """Return the distinct swaps and reversals, in the lexicographic order of their permutations."""
    first, last = np.repeat(np.triu_indices(num_nodes, 1), 2, axis=1)
    is_reversal = np.arange(len(first)) % 2 == 1
    order = np.argsort(-first, kind="stable")
    order = order[(~is_reversal | (last - first > 2))[order]]  # a shorter reversal is a swap
    return Moves(num_nodes, first[order], last[order], is_reversal[order])
