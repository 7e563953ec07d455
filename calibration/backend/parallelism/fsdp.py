"""Apply FSDP2 with one unit per layer or with only the root, as the simulator assumes.

Layers that the plan leaves unsharded are not units, and the root ignores them. Their gradients are
all-reduced after the passes, one message per layer.
"""

from __future__ import annotations

from functools import partial
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard

from rehearsal.calibration.backend.models import LayerModule, StageModule
from rehearsal.calibration.backend.models.matmul import ExpertLinearModule
from rehearsal.calibration.backend.parallelism.ddp import ReplicaGroup, start_all_reduce
from rehearsal.simulator.planning.model_setup.layer_settings import resolve_layer_settings
from rehearsal.simulator.planning.sections.parallelism import ParallelismSection
from rehearsal.simulator.planning.specs.sharding import ShardingConfig


class ExpertFsdpConfig(NamedTuple):
    """How FSDP shards experts under expert parallelism.

    Fields:
        mesh: The ranks that hold the same experts.
        num_replicas: Data-parallel ranks whose tokens reach those experts.
    """

    mesh: DeviceMesh
    num_replicas: int


class FsdpConfig(NamedTuple):
    """How FSDP shards a model chunk.

    Fields:
        mesh: The shard mesh; (replicate, shard) for HSDP.
        parallelism: Says which layers are sharded, and which reshard after forward.
        replicas: HSDP's replicas, if a `GradientTransport` all-reduces between them. FSDP2 has no
            way to replace its all-reduce, so the mesh then has one replica and a hook follows it.
    """

    mesh: DeviceMesh
    policy: MixedPrecisionPolicy
    parallelism: ParallelismSection
    experts: ExpertFsdpConfig | None = None
    replicas: ReplicaGroup | None = None


def apply_fsdp(chunk: StageModule, config: FsdpConfig) -> nn.Module:
    """Apply `fully_shard` to each layer of a model chunk and to the chunk; return the chunk.

    Layers with tied weights belong to the root unit, which stays gathered between forward and
    backward. Without a pipeline, the last layer with parameters also stays gathered, because its
    backward pass comes next.
    """
    mesh = config.mesh
    policy = config.policy
    parallelism = config.parallelism
    layers = [layer for layer in chunk.layers.values() if isinstance(layer, LayerModule)]
    tied_ids = _tied_parameter_ids(layers)
    ignored_parameters = {
        parameter
        for layer in get_unsharded_layers(chunk, parallelism)
        for parameter in layer.parameters()
    }
    units = [
        layer
        for layer in layers
        if not tied_ids & _parameter_ids(layer)
        and resolve_layer_settings(parallelism, layer.layer).zero_stage
    ]
    last_layer = next((layer for layer in reversed(layers) if _parameter_ids(layer)), None)
    if parallelism.gather != "model":
        for unit in units:
            stays_gathered = unit is last_layer and parallelism.pipeline == 1
            settings = resolve_layer_settings(parallelism, unit.layer)
            reshards = settings.reshard and not stays_gathered
            if config.experts is not None:
                _shard_experts(unit, config.experts, policy, reshards=reshards)
            fully_shard(unit, mesh=mesh, reshard_after_forward=reshards, mp_policy=policy)
    # The root never reshards between forward and backward.
    fully_shard(
        chunk,
        mesh=mesh,
        reshard_after_forward=False,
        mp_policy=policy,
        ignored_params=ignored_parameters,
    )
    if config.replicas is not None:
        for module in chunk.modules():
            if isinstance(module, FSDPModule):
                module.set_all_reduce_hook(partial(_average_shard, config.replicas))
    return chunk


def _average_shard(replicas: ReplicaGroup, grad_shard: Tensor) -> None:
    start_all_reduce(grad_shard.div_(replicas.group.size()), replicas).wait()


def set_gradient_sync(
    module: FSDPModule, sharding: ShardingConfig | None, *, is_last: bool
) -> None:
    """Choose which of FSDP's gradient collectives the next backward pass runs."""
    module.set_requires_gradient_sync(
        is_last or bool(sharding and sharding.reduces_every_microbatch)
    )
    if sharding and sharding.defers_all_reduce:
        module.set_requires_all_reduce(is_last)


def get_unsharded_layers(chunk: StageModule, parallelism: ParallelismSection) -> list[LayerModule]:
    """Return the layers with parameters that FSDP must not shard."""
    return [
        layer
        for layer in chunk.layers.values()
        if isinstance(layer, LayerModule)
        and resolve_layer_settings(parallelism, layer.layer).zero_stage == 0
        and any(True for _ in layer.parameters())
    ]


def _shard_experts(
    layer: LayerModule, config: ExpertFsdpConfig, policy: MixedPrecisionPolicy, *, reshards: bool
) -> None:
    """Make a layer's experts one FSDP unit across the ranks that hold them."""
    experts = [module for module in layer.children() if isinstance(module, ExpertLinearModule)]
    if not experts:
        return
    shard_size = config.mesh.size()
    units: Any = fully_shard(
        experts,
        mesh=config.mesh,
        reshard_after_forward=reshards,
        mp_policy=policy,
        shard_placement_fn=partial(_first_divisible_dim, shard_size),
    )
    for unit in units:
        # Expert gradients cover more replicas than this mesh has. Gloo can only sum.
        unit.set_gradient_divide_factor(config.num_replicas)
        unit.set_force_sum_reduction_for_comms(shard_size > 1)


def _first_divisible_dim(shard_size: int, weight: nn.Parameter) -> Shard:
    """Shard the first dimension that `shard_size` divides, as torchtitan does."""
    dims = (dim for dim, length in enumerate(weight.shape) if length % shard_size == 0)
    return Shard(next(dims, 0))


def _tied_parameter_ids(layers: list[LayerModule]) -> set[int]:
    """Return the `id` of each parameter that several layers share."""
    seen_ids: set[int] = set()
    tied_ids: set[int] = set()
    for layer in layers:
        layer_ids = _parameter_ids(layer)
        tied_ids |= layer_ids & seen_ids
        seen_ids |= layer_ids
    return tied_ids


def _parameter_ids(layer: LayerModule) -> set[int]:
    return {id(parameter) for parameter in layer.parameters()}
