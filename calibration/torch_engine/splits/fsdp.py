"""States divided among replicas: FSDP2, a unit a layer, as the simulator has them.

Layers that the plan wants whole are no unit, and the root ignores them; their gradients
are averaged after the passes, a message a layer.
"""

from __future__ import annotations

from functools import partial
from typing import Any, NamedTuple

from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard

from rehearsal.calibration.modules import LayerModule, Part
from rehearsal.calibration.modules.products import Experts
from rehearsal.simulator.planning.layer_settings import layer_settings
from rehearsal.simulator.planning.tables.index import ParallelismSection


class Apart(NamedTuple):
    """How experts are divided that not all replicas hold.

    Fields:
        mesh: of the ranks that hold the same.
        replicas: whose tokens they see [1].
    """

    mesh: DeviceMesh
    replicas: int


class Division(NamedTuple):
    """How parameters are divided.

    Fields:
        mesh: of the ranks that divide them, behind those that hold the same parts.
        policy: formats in which they are gathered, and gradients summed.
        choices: which layers are divided, and which drop parameters after forward.
        experts: how those are divided that not all replicas hold, if any.
    """

    mesh: DeviceMesh
    policy: MixedPrecisionPolicy
    choices: ParallelismSection
    experts: Apart | None = None


def shard(part: Part, division: Division) -> nn.Module:
    """Divide the parameters of a part, in place, and return it.

    Layers that share a table are the root unit, which stays from forward to backward.
    So does the last layer with parameters, whose backward comes next; but not that of a
    pipeline's stage, where other passes may come before.

    Args:
        part: with whole parameters.
        division: of them.
    """
    mesh, policy, choices = division.mesh, division.policy, division.choices
    layers = [layer for layer in part.layers.values() if isinstance(layer, LayerModule)]
    shared = _shared(layers)
    undivided = {
        parameter for layer in whole_layers(part, choices) for parameter in layer.parameters()
    }
    units = [
        layer
        for layer in layers
        if not shared & _tables(layer) and layer_settings(choices, layer.layer).zero
    ]
    last = next((layer for layer in reversed(layers) if _tables(layer)), None)
    for unit in units:
        is_kept = unit is last and choices.pipeline == 1
        is_dropped = layer_settings(choices, unit.layer).reshard and not is_kept
        if division.experts is not None:
            _shard_experts(unit, division.experts, policy, is_dropped=is_dropped)
        fully_shard(unit, mesh=mesh, reshard_after_forward=is_dropped, mp_policy=policy)
    # The root itself never drops between forward and backward.
    fully_shard(
        part, mesh=mesh, reshard_after_forward=False, mp_policy=policy, ignored_params=undivided
    )
    return part


def whole_layers(part: Part, choices: ParallelismSection) -> list[LayerModule]:
    """Layers with parameters that every replica holds whole."""
    return [
        layer
        for layer in part.layers.values()
        if isinstance(layer, LayerModule)
        and layer_settings(choices, layer.layer).zero == 0
        and any(True for _ in layer.parameters())
    ]


def _shard_experts(
    layer: LayerModule, apart: Apart, policy: MixedPrecisionPolicy, *, is_dropped: bool
) -> None:
    """Divide a layer's experts, all in one message, among the ranks that have them."""
    experts = [module for module in layer.children() if isinstance(module, Experts)]
    if not experts:
        return
    size = apart.mesh.size()
    shard: Any = fully_shard(
        experts,
        mesh=apart.mesh,
        reshard_after_forward=is_dropped,
        mp_policy=policy,
        shard_placement_fn=partial(_even, size),
    )
    for unit in shard:
        # Theirs are gradients of more replicas than divide them; gloo only sums.
        unit.set_gradient_divide_factor(apart.replicas)
        unit.set_force_sum_reduction_for_comms(size > 1)


def _even(size: int, weight: nn.Parameter) -> Shard:
    """The first dimension that a number of ranks divides, as torchtitan does."""
    dims = (dim for dim, length in enumerate(weight.shape) if length % size == 0)
    return Shard(next(dims, 0))


def _shared(layers: list[LayerModule]) -> set[int]:
    """Parameters, by `id`, that two layers have."""
    seen: set[int] = set()
    twice: set[int] = set()
    for layer in layers:
        tables = _tables(layer)
        twice |= tables & seen
        seen |= tables
    return twice


def _tables(layer: LayerModule) -> set[int]:
    return {id(parameter) for parameter in layer.parameters()}
