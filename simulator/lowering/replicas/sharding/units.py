"""What is gathered or reduced at once: the units of a stage.

Under ZeRO-3 a unit is one layer, as torchtitan wraps them, with the layers behind it
that have no parameters. A table that embedding and head share makes one unit of both,
the root, which stays from forward to backward. Under ZeRO-1 and 2 a unit is a bucket of
gradients, filled in the order of the backward pass.

A captured model is wrapped as FSDP2 usually is: each block is a unit, and everything
outside blocks is the root. So is a transformer with `root_embeddings`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import NamedTuple

from rehearsal.models.mixture import ExpertLinear
from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.formats import element_bytes
from rehearsal.simulator.lowering.layers.tensors import padding, tied_padding
from rehearsal.simulator.lowering.replicas.sharding.rule import Sharding
from rehearsal.simulator.lowering.stage_work import LoweredStage, copies_tied_table
from rehearsal.simulator.lowering.stages import (
    expert_parameters,
    frozen_weights,
    layer_parameters,
    local_parameters,
)
from rehearsal.simulator.planning.layer_settings import LayerSettings, layer_settings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.topologies.units import Count

_KEPT: Count = 100_000


@dataclass(frozen=True, slots=True, eq=False)
class Unit:
    """Parameters that are gathered, dropped and reduced together.

    Fields:
        name: what a trace shows.
        parameters: on one tensor rank, whole [1].
        experts: those among them that not all replicas hold [1].
        is_root: whether it stays while any micro-batch is under way.
        weights: those among the others that are a message each; none for one of all
            [1].
        padding: numbers sent with them, so that ranks have equal parts of each [1].
        stage: of ZeRO; 0 where every rank holds them and all their states.
        is_resharded: whether they are dropped between forward and backward.
        is_regathered: whether weights by themselves are gathered once for the
            recomputation in a backward pass, and again for their gradients.
        frozen: weights that are gathered but have no gradients, counted as the
            unquantized parameters that take as many bytes [1].
        frozen_experts: those among them that not all replicas hold [1].
        frozen_parts: those among the others that are a message each [1].
        is_in_backward: whether a backward pass gathers it.
    """

    name: str
    parameters: Count
    experts: Count = 0.0
    is_root: bool = False
    weights: tuple[Count, ...] = ()
    padding: Count = 0.0
    stage: int = 3
    is_resharded: bool = True
    is_regathered: bool = False
    frozen: Count = 0.0
    frozen_experts: Count = 0.0
    frozen_parts: tuple[Count, ...] = ()
    is_in_backward: bool = True

    @property
    def gathered(self) -> Count:
        """Trainable and frozen parameters together [1]."""
        return self.parameters + self.frozen

    def joined(self, other: Unit, name: str, *, is_root: bool = False) -> Unit:
        """This unit and another as one, divided as whichever has parameters."""
        leading = self if self.gathered else other
        parameters = self.parameters + other.parameters
        experts = self.experts + other.experts
        weights = self.weights + other.weights
        padding = self.padding + other.padding
        return replace(
            leading,
            name=name,
            parameters=parameters,
            experts=experts,
            is_root=is_root,
            weights=weights,
            padding=padding,
            frozen=self.frozen + other.frozen,
            frozen_experts=self.frozen_experts + other.frozen_experts,
            frozen_parts=self.frozen_parts + other.frozen_parts,
        )


class Part(NamedTuple):
    """Consecutive layers of a stage that use one unit.

    Fields:
        unit: whose parameters they are.
        first, last: places of the layers in their stage.
        is_owner: whether the unit's gradients are complete after its backward.
    """

    unit: Unit
    first: int
    last: int
    is_owner: bool = True


def parts_of(
    plan: Plan, rule: Sharding, stages: Iterable[LoweredStage]
) -> Mapping[int, tuple[Part, ...]]:
    """Parts of a rank's stages, in forward order, by number of the stage."""
    return _parts(_Divided(tuple(stages), rule, has_root_embeddings(plan), plan))


def has_root_embeddings(plan: Plan) -> bool:
    """Whether only the blocks of a transformer are FSDP units of their own."""
    mesh = plan.parallelism
    is_given = mesh.root_embeddings
    is_root = mesh.fsdp_version == 1 if is_given is None else is_given
    is_fsdp = mesh.zero == 3 and mesh.num_stages == 1 and not mesh.layers
    return is_root and is_fsdp and plan.build_model().shape is not None


@dataclass(frozen=True, slots=True)
class _Divided:
    """Stages of a rank, by identity, and how their states are divided."""

    stages: tuple[LoweredStage, ...]
    rule: Sharding
    has_root: bool
    plan: Plan = field(compare=False)


@lru_cache(maxsize=256)
def _parts(divided: _Divided) -> Mapping[int, tuple[Part, ...]]:
    stages, rule, plan = divided.stages, divided.rule, divided.plan
    if plan.stage_times is not None:
        return {low.stage.index: (_whole(plan, low),) for low in stages}
    if rule.stage < 3:
        bucket = plan.synchronization.bucket if rule.is_overlapped else float("inf")
        units, size = _units(plan, stages), bucket / rule.gradient
        return {low.stage.index: _buckets(plan, low, units, size) for low in stages}
    if len(stages) == plan.parallelism.num_stages == 1 and _is_captured(stages[0]):
        return {0: _blocks_and_root(plan, stages[0].stage.layers)}
    if divided.has_root:
        return {0: _embeddings_in_root(plan, stages[0])}
    parts = {low.stage.index: _layers(plan, low) for low in stages}
    return parts if copies_tied_table(plan) else _with_root(parts, stages)


def _whole(plan: Plan, low: LoweredStage) -> Part:
    """A stage as one part, for passes whose time is known only as a whole."""
    name = f"stage {low.stage.index}"
    units = [_unit(plan, layer) for layer in low.stage.layers]
    unit = Unit(
        name,
        low.parameters,
        low.expert_parameters,
        stage=plan.parallelism.zero,
        is_resharded=plan.parallelism.reshard,
        frozen=sum(each.frozen for each in units),
        frozen_experts=sum(each.frozen_experts for each in units),
    )
    return Part(unit, 0, len(low.stage.layers) - 1)


def _layers(plan: Plan, low: LoweredStage) -> tuple[Part, ...]:
    """A part for each layer with parameters."""
    parts: list[Part] = []
    units = _units(plan, (low,))
    for place, layer in enumerate(low.stage.layers):
        own = replace(units[layer])  # equal layers are gathered one by one
        is_own = own.gathered and (not parts or parts[-1].unit.gathered)
        if parts and not is_own and layer.tied_to is None:
            before = parts[-1].unit
            name = layer.name if own.gathered else before.name
            parts[-1] = Part(before.joined(own, name), parts[-1].first, place)
        else:
            parts.append(Part(own, place, place))
    return tuple(parts)


def _embeddings_in_root(plan: Plan, low: LoweredStage) -> tuple[Part, ...]:
    """A part for each block; the layers around them share the root unit."""
    parts, layers = _layers(plan, low), low.stage.layers
    outer = [part for part in parts if layers[part.first].role != "block"]
    root = Unit("root", 0.0, is_root=True)
    for part in outer:
        root = root.joined(part.unit, "root", is_root=True)
    return tuple(
        part._replace(unit=root, is_owner=part is outer[0]) if part in outer else part
        for part in parts
    )


def _is_captured(low: LoweredStage) -> bool:
    return low.stage.layers[0].recorded is not None


def _without_gradients(unit: Unit) -> Unit:
    return replace(
        unit,
        parameters=0.0,
        experts=0.0,
        frozen=unit.gathered,
        frozen_experts=unit.experts + unit.frozen_experts,
    )


def _blocks_and_root(plan: Plan, layers: tuple[Layer, ...]) -> tuple[Part, ...]:
    """A part for each layer of a captured model.

    A block that runs twice is gathered twice and reduced once. One without a backward
    is gathered again only where FSDP2 prefetches it: for the block after it in forward
    order, or for the root if it is the last.
    """
    root = Unit("root", 0.0, stage=plan.parallelism.zero, is_root=True)
    blocks: dict[int, Unit] = {}
    is_prefetched = True
    for place, layer in reversed([*enumerate(layers)]):
        recorded = layer.recorded
        assert recorded
        if recorded.is_block:
            unit = _unit(plan, layers[recorded.reused or place])
            if recorded.reused:
                unit = _without_gradients(unit)
            is_needed = recorded.has_backward or is_prefetched
            blocks[place] = replace(unit, is_in_backward=is_needed)
            is_prefetched = recorded.has_backward
        else:
            root = root.joined(_unit(plan, layer), "root", is_root=True)
    return tuple(
        Part(blocks.get(place, root), place, place, place in blocks or not place)
        for place in range(len(layers))
    )


def _buckets(
    plan: Plan, low: LoweredStage, units: Mapping[Layer, Unit], size: Count
) -> tuple[Part, ...]:
    """A stage's buckets; one closes with the layer that fills it.

    Or before one that is divided otherwise.

    Args:
        plan: of the step.
        low: the stage.
        units: of its layers.
        size: parameters that fill a bucket [1].
    """
    parts: list[Part] = []
    last = len(low.stage.layers) - 1
    filled = empty = Unit("", 0.0)
    for place in range(last, -1, -1):
        own = units[low.stage.layers[place]]
        if filled.parameters and own.parameters and own.stage != filled.stage:
            parts.append(Part(_filled_up(plan, filled), place + 1, last))
            filled, last = empty, place
        name = f"bucket {len(parts)} of stage {low.stage.index}"
        filled = filled.joined(own, name)
        if filled.parameters >= size or place == 0:
            parts.append(Part(_filled_up(plan, filled), place, last))
            filled, last = empty, place - 1
    return tuple(reversed(parts))


def _filled_up(plan: Plan, unit: Unit) -> Unit:
    """A bucket whose ranks have equal parts, as torch's collectives ask."""
    if plan.training.framework != "torch" or not unit.stage:
        return unit
    rest = (unit.experts - unit.parameters) % plan.parallelism.shard
    return replace(unit, padding=rest)


def _with_root(
    parts: Mapping[int, tuple[Part, ...]], stages: Iterable[LoweredStage]
) -> Mapping[int, tuple[Part, ...]]:
    """Parts in which a layer and the one it is tied to use one unit."""
    named = {
        low.stage.layers[part.first].name: (low.stage.index, number)
        for low in stages
        for number, part in enumerate(parts[low.stage.index])
    }
    changed = {stage: list(own) for stage, own in parts.items()}
    for low in stages:
        for number, part in enumerate(parts[low.stage.index]):
            source = low.stage.layers[part.last].tied_to
            if source not in named:
                continue
            stage, place = named[source]
            owner = parts[stage][place]
            root = owner.unit.joined(part.unit, "root", is_root=True)
            changed[stage][place] = owner._replace(unit=root)
            changed[low.stage.index][number] = part._replace(unit=root, is_owner=False)
    return {stage: tuple(own) for stage, own in changed.items()}


def _units(plan: Plan, stages: Iterable[LoweredStage]) -> dict[Layer, Unit]:
    """Each distinct layer of some stages as a unit by itself."""
    layers = {layer for low in stages for layer in low.stage.layers}
    return {layer: _unit(plan, layer) for layer in layers}


def _unit(plan: Plan, layer: Layer) -> Unit:
    """A layer as a unit by itself."""
    mesh = plan.parallelism
    settings = layer_settings(mesh, layer)
    tensor, expert = mesh.tensor, settings.expert
    has_copy = copies_tied_table(plan)
    element = element_bytes(plan.training.precision)
    # A frozen head gathers the table that it shares with the embedding for itself.
    sizes = frozen_weights(layer, tensor, expert, element, has_tied=True)
    frozen, experts = (size / element * (settings.zero == 3) for size in sizes)
    if layer.recorded:  # `padding` is also reduced, which frozen weights are not
        frozen += _padding(plan, replace(layer, operators=layer.frozen), settings)
    return Unit(
        layer.name,
        layer_parameters(layer, tensor, expert, is_tied_copy=has_copy),
        expert_parameters(layer, tensor, expert),
        weights=_weights(plan, layer, settings),
        padding=_padding(plan, layer, settings),
        stage=settings.zero,
        is_resharded=settings.reshard,
        is_regathered=mesh.gather == "weight" and settings.recompute == "full",
        frozen=frozen,
        frozen_experts=experts,
        frozen_parts=_frozen_parts(plan, layer, settings, frozen - experts),
        is_in_backward=not layer.recorded or layer.recorded.has_backward,
    )


def _frozen_parts(
    plan: Plan, layer: Layer, settings: LayerSettings, total: Count
) -> tuple[Count, ...]:
    """A layer's frozen weights by message, where each weight is gathered [1]."""
    if not total:
        return ()
    sizes = _weights(plan, replace(layer, operators=layer.frozen), settings) or (1.0,)
    return tuple(total * size / sum(sizes) for size in sizes)


def _padding(plan: Plan, layer: Layer, settings: LayerSettings) -> Count:
    """Numbers that pad a layer's tensors to equal parts, as FSDP2 does [1].

    Experts that not all replicas hold are not padded. XLA shards whichever dimension
    divides evenly.

    Source: torch 2.13, `_fsdp_param.py`, `_init_sharded_param`: `torch.chunk` cuts
        dimension 0, and every part is as large as the first.
    """
    mesh = plan.parallelism
    is_fsdp = settings.zero == 3 and plan.training.framework == "torch"
    is_xla = plan.training.library == "maxtext" or plan.model.kernels == "xla"
    if not is_fsdp or is_xla or mesh.replicas == 1:
        return 0.0
    is_whole = settings.expert == 1
    own = sum(
        padding(operator, mesh.tensor, mesh.shard)
        for operator in layer.operators
        if is_whole or not isinstance(operator, ExpertLinear)
    )
    has_copy = copies_tied_table(plan) and layer.tied_to is not None
    return own + (tied_padding(layer, mesh.tensor, mesh.shard) if has_copy else 0.0)


def _weights(plan: Plan, layer: Layer, settings: LayerSettings) -> tuple[Count, ...]:
    """Parameters of each message of a layer, where weights are gathered.

    Gains and biases that are no more than a threshold stay on every device.

    Source: DeepSpeed, `stage3_param_persistence_threshold`, 100 000 by default.
    """
    mesh = plan.parallelism
    if mesh.gather == "layer" or settings.zero < 3:
        return ()
    # Experts that not all replicas hold have a message of their own, in another group.
    each = (
        local_parameters(operator, mesh.tensor)
        for operator in layer.operators
        if settings.expert == 1 or not isinstance(operator, ExpertLinear)
    )
    return tuple(count for count in each if count > _KEPT)
