"""Expert parallelism: shard the experts, and send tokens to them and back.

EP ranks shard the experts, and TP ranks the features within each expert. Routed tokens are sorted
by expert and all-to-all'ed in equal splits. The receiver regroups them by expert, and undoes that
before returning the results. With sequence parallelism, each TP rank dispatches its own tokens,
which the TP group then all-gathers. Without it, each TP rank has all tokens and a partial sum of
every result.

Router weights are applied on the token's rank rather than at the expert. That is equivalent,
because the last GEMM has no bias.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Partial, Placement, Replicate, Shard

from rehearsal.calibration.backend.models import LayerModule
from rehearsal.calibration.backend.models.initialization import keep_chunk
from rehearsal.calibration.backend.models.matmul import ExpertLinearModule, TokenRoutes
from rehearsal.calibration.backend.models.pointwise import (
    BalancedRouter,
    CombineModule,
    DispatchModule,
    SwiGluModule,
)
from rehearsal.calibration.backend.private_api.torch_api import all_to_all_single_autograd
from rehearsal.models.operators import Split

_TP_SHARD_DIMS = {Split.COLUMN: 2, Split.ROW: 1}  # weights are (expert, in, out)


class ExpertGroups(NamedTuple):
    """The groups across which a layer's experts are sharded.

    Fields:
        ep_group, tp_mesh: None if that parallelism is not used.
        is_sequence_parallel: Whether each TP rank dispatches its own tokens.
    """

    ep_group: dist.ProcessGroup | None
    tp_mesh: DeviceMesh | None
    is_sequence_parallel: bool

    @property
    def num_source_ranks(self) -> int:
        """Number of ranks whose tokens reach one rank's experts."""
        ep_size = self.ep_group.size() if self.ep_group else 1
        return ep_size * (self.tp_mesh.size() if self.tp_mesh and self.is_sequence_parallel else 1)


def apply_expert_parallel(layer: LayerModule, groups: ExpertGroups) -> None:
    """Shard the experts of `layer` in place, and route tokens to them."""
    experts = [expert for expert in layer.children() if isinstance(expert, ExpertLinearModule)]
    if not experts:
        return
    for expert in experts:
        _shard_expert_weight(expert, groups)
    num_local_experts = len(experts[0].weight)
    for module in layer.children():
        if isinstance(module, DispatchModule):
            module.forward = partial(_dispatch_forward, module, groups, num_local_experts)  # type: ignore[method-assign]
        elif isinstance(module, CombineModule):
            module.forward = partial(_combine_forward, module, groups, num_local_experts)  # type: ignore[method-assign]
        elif isinstance(module, SwiGluModule):
            module.forward = partial(_gated_forward_unweighted, module)  # type: ignore[method-assign]


def set_router_positions(layers: list[LayerModule], positions: Tensor) -> None:
    """Tell the routers the sequence positions of this rank's tokens."""
    for layer in layers:
        for module in layer.children():
            if isinstance(module, BalancedRouter):
                module.positions = positions


def iter_expert_weights(layers: list[LayerModule]) -> Iterator[tuple[nn.Parameter, int]]:
    """Yield each expert weight with the dimension that tensor parallelism shards."""
    for layer in layers:
        for module in layer.children():
            if isinstance(module, ExpertLinearModule):
                yield module.weight, _TP_SHARD_DIMS[module.operator.split]


def _shard_expert_weight(module: ExpertLinearModule, groups: ExpertGroups) -> None:
    if groups.ep_group is not None:
        keep_chunk(module.weight, 0, groups.ep_group.size(), groups.ep_group.rank())
    if groups.tp_mesh is not None:
        dim = _TP_SHARD_DIMS[module.operator.split]
        mesh = groups.tp_mesh
        keep_chunk(module.weight, dim, mesh.size(), mesh.get_local_rank())


def _dispatch_forward(
    module: DispatchModule,
    groups: ExpertGroups,
    num_local_experts: int,
    tokens: Tensor,
    routes: TokenRoutes,
) -> Tensor:
    """All-to-all the routed tokens, and return those for this rank's experts, by expert."""
    routed_tokens = DispatchModule.forward(module, _all_reduce_grad_over_tp(tokens, groups), routes)
    routed_tokens = _all_to_all(routed_tokens, groups.ep_group)
    if groups.tp_mesh is not None and groups.is_sequence_parallel:
        routed_tokens = _redistribute(
            routed_tokens, groups.tp_mesh, Shard(0), Replicate(), Partial()
        )
    tokens_by_source_rank = torch.unflatten(
        routed_tokens, 0, (groups.num_source_ranks, num_local_experts, -1)
    )
    return tokens_by_source_rank.transpose(0, 1).flatten(0, 2)


def _combine_forward(
    module: CombineModule,
    groups: ExpertGroups,
    num_local_experts: int,
    rows: Tensor,
    routes: TokenRoutes,
) -> Tensor:
    """All-to-all the expert outputs back, and sum them per token with the router weights."""
    outputs_by_expert = torch.unflatten(rows, 0, (num_local_experts, groups.num_source_ranks, -1))
    outputs = outputs_by_expert.transpose(0, 1).flatten(0, 2)
    if groups.tp_mesh is not None and groups.is_sequence_parallel:
        outputs = _redistribute(outputs, groups.tp_mesh, Partial(), Shard(0), Shard(0))
    outputs = _all_to_all(outputs, groups.ep_group)
    router_weights = _all_reduce_grad_over_tp(routes.weights, groups)
    tokens = CombineModule.forward(module, outputs * router_weights[:, None], routes)
    if groups.tp_mesh is not None and not groups.is_sequence_parallel:
        tokens = _redistribute(tokens, groups.tp_mesh, Partial(), Replicate(), Replicate())
    return tokens


def _gated_forward_unweighted(
    module: SwiGluModule, gate_and_up: Tensor, routes: TokenRoutes | None = None
) -> Tensor:
    # The router weights are applied in `_combine_forward` instead.
    del routes
    return SwiGluModule.forward(module, gate_and_up)


def _all_to_all(rows: Tensor, group: dist.ProcessGroup | None) -> Tensor:
    """All-to-all equal splits of the routed tokens in `rows` among the EP ranks."""
    if group is None:
        return rows
    split_sizes = [len(rows) // group.size()] * group.size()
    return all_to_all_single_autograd(rows.contiguous(), split_sizes, split_sizes, group)


def _all_reduce_grad_over_tp(tensor: Tensor, groups: ExpertGroups) -> Tensor:
    """Identity in the forward pass; all-reduce the gradient over TP ranks in the backward."""
    if groups.tp_mesh is None or groups.is_sequence_parallel:
        return tensor
    return _redistribute(tensor, groups.tp_mesh, Replicate(), Replicate(), Partial())


def _redistribute(
    local: Tensor, mesh: DeviceMesh, source: Placement, target: Placement, grad_placement: Placement
) -> Tensor:
    """Redistribute a local tensor from placement `source` to `target`.

    `grad_placement` is the placement in which the result's gradient arrives.
    """
    tensor = DTensor.from_local(local, mesh, [source], run_check=False)
    redistributed = tensor.redistribute(placements=[target])
    return redistributed.to_local(grad_placements=[grad_placement])
