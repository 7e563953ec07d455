"""A rank's share of a model: its stages as modules, split as the plan says."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy
from torch.distributed.tensor import DTensor, Shard

from rehearsal.calibration.modules import LayerModule, Network, Part, build, loss
from rehearsal.calibration.modules.initial import allocate, fill, sources_of
from rehearsal.calibration.modules.products import Matrix
from rehearsal.calibration.torch_engine.fixed_point import WORDS
from rehearsal.calibration.torch_engine.groups import Groups
from rehearsal.calibration.torch_engine.mixed_precision import accumulate_in
from rehearsal.calibration.torch_engine.splits import tensor
from rehearsal.calibration.torch_engine.splits.context import divide_tokens, places
from rehearsal.calibration.torch_engine.splits.divided_neurons import divide_neurons
from rehearsal.calibration.torch_engine.splits.experts import (
    Ranks,
    place_routes,
    spread,
    weights_of,
)
from rehearsal.calibration.torch_engine.splits.fsdp import Apart, Division, shard, whole_layers
from rehearsal.calibration.torch_engine.splits.gradient_transport import GradientTransport
from rehearsal.calibration.torch_engine.splits.replicas import Copies, replicate
from rehearsal.calibration.torch_engine.splits.spatial import partition
from rehearsal.calibration.torch_engine.splits.whole_samples import keep_whole
from rehearsal.calibration.torch_engine.task import TORCH_FORMATS, Assignment
from rehearsal.models.model import Model
from rehearsal.simulator.lowering.layers.early_stop import read_again, stops
from rehearsal.simulator.lowering.replicas.compressed_sums import is_compressed
from rehearsal.simulator.lowering.replicas.parameter_servers import is_served
from rehearsal.simulator.lowering.replicas.state_owners import has_owners
from rehearsal.simulator.lowering.replicas.states import kept_precision
from rehearsal.simulator.planning.layer_settings import layer_settings, layers_by_neurons
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.index import ParallelismSection
from rehearsal.simulator.primitives.schedules.table import SCHEDULES
from rehearsal.simulator.primitives.workload import Axis

FORMATS: dict[str, torch.dtype] = {
    name: getattr(torch, kind) for name, kind in TORCH_FORMATS.items()
}


Divisions = tuple[tuple[Axis, int], ...]
"""Axes whose ranks divide a parameter, with its dimension."""


class Stage(NamedTuple):
    """One virtual stage on this rank.

    Fields:
        number: 0 … p·v - 1.
        part: its layers.
        module: what runs it, with whatever is around it.
    """

    number: int
    part: Part
    module: nn.Module


@dataclass(frozen=True, slots=True)
class Local:
    """What this rank holds of the model.

    Fields:
        model: the layer table.
        stages: its stages, in order.
        divided: by which axes parameters are divided, and along which dimensions, by
            their names; those that are whole left out.
        experts: parameters that not all replicas hold.
        neurons: the dense layers behind the stages whose neurons the replicas divide.
        table: name of the shared table, where another rank holds a copy of it.
        undivided: parameters that every replica holds whole, though it has parts of
            others, by layer, the last first.
    """

    model: Model
    stages: tuple[Stage, ...]
    divided: Mapping[str, Divisions]
    table: str | None
    experts: list[nn.Parameter]
    neurons: Part | None = None
    undivided: Sequence[Sequence[nn.Parameter]] = ()

    def parameters(self) -> dict[str, nn.Parameter]:
        """Parameters by their names in the whole model, shared ones once."""
        by_name: dict[str, nn.Parameter] = {}
        for stage in self.stages:
            by_name |= dict(stage.part.named_parameters())
        if self.neurons is not None:
            by_name |= dict(self.neurons.named_parameters())
        seen: set[int] = set()
        return {
            name: parameter
            for name, parameter in by_name.items()
            if id(parameter) not in seen and not seen.add(id(parameter))  # type: ignore[func-returns-value]
        }


def build_local(
    task: Assignment,
    groups: Groups,
    transport: GradientTransport | None = None,
    progress: Callable[[str], None] = lambda _: None,
) -> Local:
    """This rank's stages, wrapped for data parallelism.

    The model is built and sharded on `meta`, so only this rank's shard is allocated.

    Args:
        task: what is trained, and how it is split.
        groups: of this rank.
        transport: what sums gradients of replicas; torch if left out.
        progress: receives a sign of life for every initialized tensor.
    """
    plan = task.plan
    mesh = plan.parallelism
    model = plan.build_model()
    kept = FORMATS[kept_precision(plan)]
    network = build(model, dtype=kept, device="meta", dropout=task.dropout)
    for frozen in (each for each in network.parameters() if not each.requires_grad):
        frozen.data = frozen.data.to(FORMATS[plan.training.precision])
    mine = [n for n, ranks in enumerate(mesh.placement) if groups.pipeline in ranks]
    parts = {number: Part(network, range(*task.layers[number])) for number in mine}
    divided: dict[str, Divisions] = {}
    for part in parts.values():
        divided |= split_part(part, plan, groups)
    table = _copied(network, parts, plan)
    neurons = _by_neurons(network, plan, groups)
    held = list(parts.values())
    if neurons is not None:
        divided |= {name: (("data", 0),) for name, _ in neurons.named_parameters()}
        held.append(neurons)
    sources = [source for part in held for source in sources_of(part)]
    is_sharded = mesh.zero == 3 and mesh.replicas > 1
    for part in parts.values():
        if is_sharded and any(True for _ in part.parameters()):
            shard(part, _division(plan, groups))
    allocate(sources, task.device)
    if not task.is_dry:
        fill(sources, task.seed, progress)
    if not is_sharded:
        _mix_precision(held, plan)
    experts = _experts(parts.values(), mesh)
    stages = tuple(
        Stage(number, part, _replicated(part, task, groups, transport, experts))
        for number, part in parts.items()
    )
    undivided = _undivided(parts.values(), mesh) if is_sharded else []
    return Local(model, stages, divided, table, experts, neurons, undivided)


def _experts(parts: Iterable[Part], mesh: ParallelismSection) -> list[nn.Parameter]:
    """Weights of the experts that expert parallelism shards."""
    layers = [layer for part in parts for layer in layers_of(part)]
    sharded = [each for each in layers if layer_settings(mesh, each.layer).expert > 1]
    return [weight for weight, _ in weights_of(sharded) if weight.requires_grad]


def reduces_in_buckets(plan: Plan) -> bool:
    """Whether replicas all-reduce gradient buckets during the backward pass."""
    mesh = plan.parallelism
    has_whole = not mesh.zero or has_owners(plan)  # of the gradients
    is_averaged = mesh.replicas > 1 and has_whole and not is_served(plan)
    return is_averaged and plan.synchronization.overlap


def sends_encoded(plan: Plan) -> bool:
    """Whether replicas reduce whole gradients that are compressed or in fixed point."""
    if plan.training.precision in WORDS:
        return plan.parallelism.replicas > 1
    return is_compressed(plan) and (not plan.parallelism.zero or has_owners(plan))


def uses_ddp(task: Assignment) -> bool:
    """Whether DDP reduces those buckets; otherwise `splits.buckets` does.

    DDP misses the gradients of a split backward pass, keeps its buckets in the dtype
    of the parameters, and reads tensors that have no values in a dry run. It also
    rebuilds its buckets, which would invalidate the errors that compression keeps.
    """
    plan = task.plan
    gradient, kept = plan.training.gradient_precision, kept_precision(plan)
    is_wider = FORMATS[gradient].itemsize > FORMATS[kept].itemsize
    is_split = SCHEDULES[plan.parallelism.schedule].has_parts
    is_own = is_split or is_wider or task.is_dry or sends_encoded(plan)
    return reduces_in_buckets(plan) and not is_own


def _replicated(
    part: Part,
    task: Assignment,
    groups: Groups,
    transport: GradientTransport | None,
    experts: Sequence[nn.Parameter],
) -> nn.Module:
    """A stage inside DDP, if DDP reduces its gradients; otherwise the stage itself."""
    plan = task.plan
    if not (uses_ddp(task) and any(each.requires_grad for each in part.parameters())):
        return part
    copies = Copies(groups.group("data"), transport)
    wide = FORMATS[plan.training.gradient_precision]
    return replicate(part, copies, plan.synchronization.bucket, wide, experts)


def _mix_precision(parts: Iterable[Part], plan: Plan) -> None:
    """Set the dtypes of compute and of gradients, as FSDP's policy does under FSDP."""
    compute = FORMATS[plan.training.precision]
    for part in parts:
        if not is_served(plan):  # workers convert what they push
            accumulate_in(FORMATS[plan.training.gradient_precision], part.parameters())
        if compute != FORMATS[kept_precision(plan)]:
            for layer in layers_of(part):
                layer.autocast = compute


def _undivided(parts: Iterable[Part], mesh: ParallelismSection) -> list[list[nn.Parameter]]:
    """Parameters of layers that every replica holds whole, last first."""
    layers = [layer for part in parts for layer in whole_layers(part, mesh)]
    trained = (
        [each for each in layer.parameters() if each.requires_grad] for layer in reversed(layers)
    )
    return [parameters for parameters in trained if parameters]


def _division(plan: Plan, groups: Groups) -> Division:
    """Division of a stage's parameters among replicas."""
    mesh, training = plan.parallelism, plan.training
    reduced = plan.synchronization.compression or training.gradient_precision
    formats = (FORMATS[training.precision], FORMATS[reduced])
    return Division(
        mesh=groups.mesh_of_shards(),
        policy=MixedPrecisionPolicy(*formats),
        choices=mesh,
        experts=Apart(groups.mesh("expert-data"), mesh.replicas) if mesh.expert > 1 else None,
    )


def _by_neurons(network: Network, plan: Plan, groups: Groups) -> Part | None:
    """The last layers with this replica's neurons; None if it has all."""
    number = len(layers_by_neurons(plan.parallelism, network.model))
    if not number:
        return None
    end = len(network.layers)
    part = Part(network, range(end - number, end))
    divide_neurons(layers_of(part), groups.group("data"))
    return part


def layers_of(part: Part) -> list[LayerModule]:
    """Layers of a part, in order."""
    return [layer for layer in part.layers.values() if isinstance(layer, LayerModule)]


def split_part(part: Part, plan: Plan, groups: Groups) -> dict[str, Divisions]:
    """Divide a part over ranks, and drop what the plan recomputes."""
    mesh = plan.parallelism
    layers = layers_of(part)
    divided: dict[str, Divisions] = {}
    names = {id(weight): name for name, weight in part.named_parameters()}
    for parameter, dim in _split_tensors(layers, plan, groups):
        divided[names[id(parameter)]] = (("tensor", dim),)
    for parameter, divisions in _spread(layers, plan, groups):
        divided[names[id(parameter)]] = divisions
    if mesh.context > 1:
        group, order = groups.group("context"), token_places(plan, groups.device)
        is_balanced = _is_balanced(plan)
        for layer in layers:
            settings = layer_settings(mesh, layer.layer)
            if settings.context == 1:
                keep_whole(layer, group, order)
                continue
            is_ring = settings.context_method == "ring"
            divide_tokens([layer], group, order, is_ring=is_ring, is_balanced=is_balanced)
    if mesh.sequence:
        own = token_places(plan, groups.device)[groups.context]
        place_routes(layers, own.chunk(mesh.tensor)[groups.tensor])
    for layer in layers:
        drop(layer, plan)
        if mesh.tensor > 1 and layer.layer.frozen and layer.layer.role == "block":
            layer.register_forward_pre_hook(_with_input_gradient)
    return divided


def _with_input_gradient(_: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
    """Differentiate a block's input even after a frozen embedding, as Megatron does."""
    first, *others = inputs
    return first if first.requires_grad else first.detach().requires_grad_(), *others


def _split_tensors(
    layers: list[LayerModule], plan: Plan, groups: Groups
) -> Iterator[tuple[nn.Parameter, int]]:
    """Apply tensor parallelism; yield the sharded parameters with their dimension."""
    mesh, model = plan.parallelism, plan.build_model()
    if mesh.tensor == 1:
        return
    if model.smallest_grid is not None:
        for parameter in partition(layers, model, groups.group("tensor")):
            yield parameter, 0
        return
    tensor.divide(layers, groups.mesh("tensor"), is_sequence=mesh.sequence)
    for parameter, placement in tensor.parts(layers, is_sequence=mesh.sequence):
        yield parameter, placement.dim


def _spread(
    layers: list[LayerModule], plan: Plan, groups: Groups
) -> Iterator[tuple[nn.Parameter, Divisions]]:
    """Divide experts over ranks; yield their weights, with what divides each."""
    mesh = plan.parallelism
    for layer in layers:
        expert = layer_settings(mesh, layer.layer).expert
        if expert * mesh.tensor == 1:
            continue
        spread([layer], _ranks_of_experts(mesh, groups, expert))
        for parameter, dim in weights_of([layer]):
            of_experts: Divisions = (("expert", 0),) if expert > 1 else ()
            of_features: Divisions = (("tensor", dim),) if mesh.tensor > 1 else ()
            yield parameter, (*of_experts, *of_features)


def drop(layer: LayerModule, plan: Plan) -> None:
    """Have the backward of a layer compute again what the plan says."""
    recompute = layer_settings(plan.parallelism, layer.layer).recompute
    is_full = recompute == "full"
    operators = layer.layer.operators
    dropped = [operator for operator in operators if is_full or operator.is_core_attention]
    layer.recomputes_core = recompute == "selective"
    layer.stops = stops(plan) and len(read_again(dropped)) < len(dropped)
    if is_full and layer.layer.role == "block":
        layer.forward = partial(layer.again, layer.forward)  # type: ignore[method-assign]


def _ranks_of_experts(mesh: ParallelismSection, groups: Groups, expert: int) -> Ranks:
    """Ranks that divide experts."""
    return Ranks(
        group=groups.group("expert") if expert > 1 else None,
        tensor=groups.mesh("tensor") if mesh.tensor > 1 else None,
        is_sequence=mesh.sequence,
    )


def token_places(plan: Plan, device: str) -> list[torch.Tensor]:
    """Places of the tokens of every context rank."""
    tokens, ranks = plan.build_model().tokens_per_sample, plan.parallelism.context
    return places(tokens, ranks, device, is_balanced=_is_balanced(plan))


def _is_balanced(plan: Plan) -> bool:
    is_causal = plan.build_model().attention == "causal"
    return plan.parallelism.context_balanced and is_causal


def _copied(network: Network, parts: Mapping[int, Part], plan: Plan) -> str | None:
    """Name of the table that first and last stage share between ranks."""
    placement = plan.parallelism.placement
    if set(placement[0]) == set(placement[-1]):
        return None
    shared = {
        id(module.weight)
        for layer in network.layers
        for module in layer.children()
        if isinstance(module, Matrix)
        and not module.operator.owns_weight
        and module.weight.requires_grad
    }
    for number in {0, len(placement) - 1} & set(parts):
        by_name: dict[str, nn.Parameter] = dict(parts[number].named_parameters())
        return next((name for name, parameter in by_name.items() if id(parameter) in shared), None)
    return None


def loss_of(model: Model, plan: Plan, groups: Groups) -> Any:
    """Loss of one micro-batch; over divided logits if they are."""
    plain = loss(model)
    is_divided = plan.parallelism.tensor > 1 and model.layers[-1].role == "head"
    if not is_divided:
        return plain
    mesh = groups.mesh("tensor")

    def divided(outputs: Any, targets: Any) -> Any:
        if isinstance(outputs, tuple):  # of which ranks divide the logits only
            value = divided(outputs[0], targets[0]).to_local()
            return value + plain(outputs[1:], targets[1:])
        logits = DTensor.from_local(outputs, mesh, [Shard(-1)], run_check=False)
        return plain(logits, targets)

    return divided
