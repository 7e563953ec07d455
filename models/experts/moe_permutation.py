"""The memory traffic with which each library permutes the tokens of an MoE layer.

Costs are in bytes per 16-bit element of a row, which is one token's copy for one expert. They
exclude the one access to the tokens themselves.

Source: Megatron-Core 0.21, `transformer/moe/moe_utils.py`; torchtitan 0.2.2, `models/moe`, and
0.4.0, `models/common/moe/token_dispatcher.py`; transformers 5.27, `integrations/moe.py`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from rehearsal.models.elementwise.elementwise_costs import ElementwiseCost
from rehearsal.models.elementwise.memory_passes import build_passes
from rehearsal.models.kernel_work import MoePermutation

_INDEX_BACKWARD = build_passes("index-backward", 6)
_ATOMIC_ADD = build_passes("atomic-add", 6)
_UPCAST = build_passes("strided", 6)
_ENGINE_PASS = build_passes("permute", 2)

_FUSED = ElementwiseCost(2.0, 2.0, 0.0, (1, 1))
_ENGINE = _FUSED._replace(forward_passes=_ENGINE_PASS, backward_passes=_ENGINE_PASS)
_COPY = ElementwiseCost(4.0, 4.0, 0.0, (1, 1))
_INDEXING = ElementwiseCost(4.0, 6.0, 0.0, (1, 1), backward_passes=_INDEX_BACKWARD)


class PermutationCosts(NamedTuple):
    """The kernels around the experts in one implementation.

    Fields:
        dispatch, combine: Copy tokens into rows, and sum rows into tokens.
        sort, unsort: Order the rows from several GPUs by expert, and restore their order.
        always_sorts: Whether the sort also pads the rows, and so runs for a single sender too.
    """

    dispatch: ElementwiseCost
    combine: ElementwiseCost
    sort: ElementwiseCost = _COPY
    unsort: ElementwiseCost = _COPY
    always_sorts: bool = False


PERMUTATION_COSTS: Mapping[MoePermutation, PermutationCosts] = {
    "fused": PermutationCosts(_FUSED, _FUSED),
    "transformer-engine": PermutationCosts(_ENGINE, _ENGINE),
    # `index_select` and `scatter_add_`, each of which is like the other's backward pass.
    "atomic-scatter": PermutationCosts(
        ElementwiseCost(4.0, 6.0, 0.0, (1, 2), backward_passes=_ATOMIC_ADD),
        ElementwiseCost(6.0, 4.0, 0.0, (2, 1), forward_passes=_ATOMIC_ADD),
    ),
    # The combine applies the routing weights, unsorts and sums. It saves the rows before and after
    # weighting.
    "weighted-sum": PermutationCosts(
        _INDEXING._replace(launches=(4, 4)), ElementwiseCost(11.0, 12.0, 4.0, (4, 5))
    ),
    # The combine fills with zeros (2), scatters (4), upcasts (6) and multiplies (4). The sort pads
    # by copying (4) and gathers (4); the backward pass of the unsort also undoes a slice (6).
    "padded-bmm": PermutationCosts(
        _INDEXING,
        ElementwiseCost(16.0, 18.0, 4.0, (1, 1), 0.0, _UPCAST, build_passes("thin-bmm", 8)),
        _INDEXING._replace(forward_bytes=8.0, backward_bytes=8.0),
        _COPY._replace(backward_bytes=10.0),
        always_sorts=True,
    ),
    # The combine weights into fp32 (6), downcasts (6) and scatters deterministically (6), with the
    # kernel of an indexing's backward pass. Backward gathers (4), upcasts (6), and computes the
    # gradients of the rows (8 + 6) and of the weights (10 + 4).
    "sorted-scatter": PermutationCosts(
        _INDEXING,
        ElementwiseCost(
            18.0,
            38.0,
            2.0,
            (1, 1),
            0.0,
            _UPCAST + _INDEX_BACKWARD,
            build_passes("strided", 6, 8, 10),
        ),
        _INDEXING._replace(backward_bytes=8.0),
    ),
}
