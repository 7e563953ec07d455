"""Ulysses context parallelism: each rank attends over whole sequences with some of the heads.

All-to-alls trade the token shards of the queries, keys and values for head shards, and a fourth
trades the output back. KV heads are repeated only until every rank gets whole ones.

Source: Jacobs et al., arXiv:2309.14509, section 3 (from memory).
"""

from __future__ import annotations

from functools import partial
from math import gcd

import torch
import torch.distributed as dist
from torch import Tensor

from rehearsal.calibration.backend.models import LayerModule
from rehearsal.calibration.backend.models.attention import FlashAttentionModule, QkvTensors
from rehearsal.calibration.backend.models.model_module import set_token_positions
from rehearsal.calibration.backend.private_api.torch_api import all_to_all_single_autograd

_HEAD_DIM, _TOKEN_DIM = 1, 2  # tensors are (batch, heads, tokens, head dim)


def apply_ulysses(
    layer: LayerModule,
    group: dist.ProcessGroup,
    positions_by_rank: list[Tensor],
    *,
    is_balanced: bool,
) -> None:
    """Patch `layer` to run on this rank's tokens, and its attention on this rank's heads.

    Args:
        is_balanced: Whether each rank holds a chunk from both ends of the sequence, for the sake
            of other layers' ring or all-gather attention.
    """
    set_token_positions(layer, positions_by_rank[group.rank()])
    positions = torch.cat(positions_by_rank) if is_balanced else None
    for module in layer.children():
        if isinstance(module, FlashAttentionModule):
            module.forward = partial(_attend_by_head, module, group, positions)  # type: ignore[method-assign]


def _attend_by_head(
    module: FlashAttentionModule,
    group: dist.ProcessGroup,
    positions: Tensor | None,
    heads: QkvTensors,
) -> Tensor:
    """Return the attention output of this rank's tokens.

    Args:
        positions: The sequence positions of all ranks' tokens; None if they are in order.
    """
    operator = module.operator
    num_local_heads = heads[0].shape[_HEAD_DIM] // group.size()
    # GQA heads arrive repeated; send only one of the copies that go to the same rank.
    num_copies = gcd(operator.heads // (operator.kv_heads or operator.heads), num_local_heads)
    order = None if positions is None else positions.argsort()

    def gather_tokens(tensor: Tensor, stride: int) -> Tensor:
        tensor = _all_to_all(tensor[:, ::stride], group, _HEAD_DIM, _TOKEN_DIM)
        if order is not None:
            tensor = tensor.index_select(_TOKEN_DIM, order)
        return tensor.repeat_interleave(stride, _HEAD_DIM) if stride > 1 else tensor

    queries, keys, values = map(gather_tokens, heads, (1, num_copies, num_copies))
    output = FlashAttentionModule.forward(module, (queries, keys, values))
    if positions is not None:
        output = output.index_select(_TOKEN_DIM, positions)
    return _all_to_all(output, group, _TOKEN_DIM, _HEAD_DIM)


def _all_to_all(
    tensor: Tensor, group: dist.ProcessGroup, scatter_dim: int, gather_dim: int
) -> Tensor:
    """Send each rank a chunk of `scatter_dim`, and join the received ones along `gather_dim`."""
    chunks = torch.unflatten(tensor, scatter_dim, (group.size(), -1)).movedim(scatter_dim, 0)
    received: Tensor = all_to_all_single_autograd(chunks.flatten().contiguous(), None, None, group)
    return received.view(chunks.shape).movedim(0, gather_dim).flatten(gather_dim, gather_dim + 1)
