"""What each virtual stage does and holds on one device, per micro-batch."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from rehearsal.models.model import Layer, Model
from rehearsal.models.work import Casts, ExpertShare, Share
from rehearsal.simulator.lowering.formats import cast_reads, dispatch_bytes, element_bytes
from rehearsal.simulator.lowering.layers.context import ContextOptions
from rehearsal.simulator.lowering.layers.early_stop import stops
from rehearsal.simulator.lowering.layers.fp8_scales import agreed_scales
from rehearsal.simulator.lowering.layers.offload import with_host_copies
from rehearsal.simulator.lowering.layers.options import PassOptions
from rehearsal.simulator.lowering.layers.passes import Passes, layer_passes
from rehearsal.simulator.lowering.layers.shares import layer_share
from rehearsal.simulator.lowering.layers.tensor_split import gather_received
from rehearsal.simulator.lowering.profiled_passes import profiled_pass
from rehearsal.simulator.lowering.quantized_weights import caches_quantized
from rehearsal.simulator.lowering.replicas.divided_neurons import (
    Portions,
    before_portions,
    make_portions,
)
from rehearsal.simulator.lowering.replicas.held_parameters import Held, added
from rehearsal.simulator.lowering.replicas.tables import divide_tables
from rehearsal.simulator.lowering.stages import Stage, cut, expert_parameters, layer_parameters
from rehearsal.simulator.planning.layer_settings import layer_settings
from rehearsal.simulator.planning.narrow_formats import NARROW_FORMATS
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sample_lengths import computed_fill
from rehearsal.simulator.planning.tables.value_types import Recompute
from rehearsal.simulator.primitives.mesh import Degrees
from rehearsal.simulator.primitives.schedules.actions import Kind
from rehearsal.simulator.primitives.workload import Body, HostTask, Item, Repeat
from rehearsal.topologies.units import Bytes, Count


@dataclass(frozen=True, slots=True, eq=False)
class LoweredStage:
    """What one virtual stage does and holds on one device.

    Fields:
        stage: its layers.
        ranks: pipeline ranks that hold it, each for micro-batches of its own.
        bodies: of one micro-batch, by kind of pass.
        before_forward: what precedes the first layer's forward.
        before_backward: what precedes the last layer's backward.
        passes: items layer by layer, runs of equal layers once.
        parameters: on one tensor rank [1].
        gradient_bytes: of one replica's gradients on one tensor rank [B].
        expert_parameters: those among them that not all replicas hold [1].
        by_zero: both, by which of their states the replicas divide (ZeRO).
        portions: of the dense layers behind it whose neurons replicas divide, if any.
    """

    stage: Stage
    ranks: tuple[int, ...]
    bodies: dict[Kind, Body]
    before_forward: tuple[Item, ...]
    before_backward: tuple[Item, ...]
    passes: tuple[tuple[Passes, int], ...]
    parameters: Count
    gradient_bytes: Bytes
    expert_parameters: Count
    by_zero: Mapping[int, Held]
    portions: Portions | None = None


def lower_stages(
    plan: Plan, model: Model, sizes: tuple[int, ...] | None = None
) -> tuple[LoweredStage, ...]:
    """Every virtual stage with its bodies and parameters.

    Args:
        plan: whose stages they are.
        model: to be cut.
        sizes: blocks of each stage; left out, what the plan says.
    """
    mesh = plan.parallelism
    model = divide_tables(model, mesh.replicas)
    share = computed_share(plan)
    placement = mesh.placement
    gradient = element_bytes(plan.training.gradient_precision)
    known = {layer: plan_passes(plan, layer, share) for layer in set(model.layers)}
    has_copy = copies_tied_table(plan)
    held = {layer: _held(plan, layer, has_copy=has_copy) for layer in known}
    portions = make_portions(plan, model)
    replicated = before_portions(model, portions)
    received = _received(plan, model) if mesh.num_stages > 1 else ()
    lowered = []
    alike: dict[tuple[tuple[Layer, ...], bool, bool], LoweredStage] = {}
    stages = cut(replicated, mesh.num_stages, sizes or mesh.stages)
    for stage, ranks in zip(stages, placement, strict=True):
        is_first, is_last = stage is stages[0], stage is stages[-1]
        key = (stage.layers, is_first, is_last)
        if key in alike and plan.stage_times is None:
            lowered.append(_moved(alike[key], stage, ranks))
            continue
        runs = stage.runs()
        passes = tuple((known[layer], count) for layer, count in runs)
        by_zero = added((held[layer][0], held[layer][1].times(count)) for layer, count in runs)
        replicated_held = added((0, each) for each in by_zero.values())[0]
        behind_it = Held(portions.parameters if portions else 0.0)
        before: tuple[Item, ...] = (HostTask("batch and loss", "pass"),)
        if not is_first:
            before = (*before, *received)
        behind = () if is_last else received
        alike[key] = LoweredStage(
            stage,
            ranks,
            _bodies(plan, stage, passes, before, behind),
            before,
            behind,
            passes,
            replicated_held.parameters + behind_it.parameters,
            gradient * replicated_held.parameters,
            replicated_held.experts,
            added([*by_zero.items(), (mesh.zero, behind_it)]),
            portions,
        )
        lowered.append(alike[key])
    return tuple(lowered)


def _moved(low: LoweredStage, stage: Stage, ranks: tuple[int, ...]) -> LoweredStage:
    """Another stage with the same layers. Both share items, which are priced once."""
    return LoweredStage(
        stage,
        ranks,
        _named(stage, *[body.items for body in low.bodies.values()]),
        low.before_forward,
        low.before_backward,
        low.passes,
        low.parameters,
        low.gradient_bytes,
        low.expert_parameters,
        low.by_zero,
        low.portions,
    )


def _held(plan: Plan, layer: Layer, *, has_copy: bool) -> tuple[int, Held]:
    """A layer's ZeRO stage, and its parameters on one tensor rank [1]."""
    settings = layer_settings(plan.parallelism, layer)
    degrees = plan.parallelism.tensor, settings.expert
    return settings.zero, Held(
        layer_parameters(layer, *degrees, is_tied_copy=has_copy), expert_parameters(layer, *degrees)
    )


def copies_tied_table(plan: Plan) -> bool:
    """Whether first and last stage are on ranks of their own."""
    placement = plan.parallelism.placement
    return set(placement[0]) != set(placement[-1])


def sends_parts(plan: Plan) -> bool:
    """Whether a tensor rank sends its part of an activation, or the whole."""
    mesh = plan.parallelism
    is_scattered = mesh.scatter_sends
    if is_scattered is None:
        is_scattered = plan.training.framework == "megatron"
    return is_scattered or mesh.sequence


def _bodies(
    plan: Plan,
    stage: Stage,
    passes: tuple[tuple[Passes, int], ...],
    before_forward: tuple[Item, ...],
    before_backward: tuple[Item, ...],
) -> dict[Kind, Body]:
    """Bodies of a stage's passes, by kind."""
    if plan.stage_times is not None:
        return {kind: profiled_pass(plan, stage, kind) for kind in ("F", "B", "I", "W")}
    there, back = agreed_scales(plan, stage)
    layers = (Repeat(p.forward, count) for p, count in passes)
    forward: tuple[Item, ...] = (*before_forward, *layers, *there)
    behind, before = tuple(reversed(passes)), before_backward
    layers = (Repeat(p.backward, count) for p, count in behind)
    whole: tuple[Item, ...] = (*before, *layers, *back)
    layers = (Repeat(p.backward_input, count) for p, count in behind)
    inputs: tuple[Item, ...] = (*before, *layers, *back)
    weights = tuple(Repeat(p.backward_weight, count) for p, count in behind)
    return _named(stage, forward, whole, inputs, weights)


def _named(stage: Stage, *items: tuple[Item, ...]) -> dict[Kind, Body]:
    """Bodies of a stage's passes, given the items of F, B, I and W."""
    forward, whole, inputs, weights = items
    where = f"of stage {stage.index}"
    return {
        "F": Body(f"forward {where}", "forward", forward),
        "B": Body(f"backward {where}", "backward", whole),
        "I": Body(f"input gradients {where}", "backward", inputs),
        "W": Body(f"weight gradients {where}", "backward", weights),
    }


def plan_passes(
    plan: Plan, layer: Layer, share: Share, recompute: Recompute | None = None
) -> Passes:
    """A layer's items under the plan's recomputation, or another's."""
    mesh, settings = plan.parallelism, layer_settings(plan.parallelism, layer)
    is_torch = plan.training.framework == "torch"
    context = ContextOptions(settings.context_method, mesh.context_balanced, is_torch)
    options = PassOptions(
        mesh.overlap_tensor,
        context,
        mesh.async_tensor,
        is_torch,
        stops(plan),
        mesh.recompute_divided,
    )
    dropped = recompute or settings.recompute
    share = layer_share(mesh, layer, share)
    passes = layer_passes(layer, share, dropped, options)
    return with_host_copies(plan, layer, share, passes)


def _received(plan: Plan, model: Model) -> tuple[Item, ...]:
    """Items that make what a stage receives ready for use.

    Each tensor rank was sent its part only (Megatron's scatter/gather optimization,
    arXiv:2104.04473, section 4.1), and the ranks gather the whole in their node.
    Under sequence parallelism, or where they divide places, they work on parts anyway.
    """
    is_divided = plan.parallelism.tensor > 1 and not plan.parallelism.sequence
    if not is_divided or not sends_parts(plan):
        return ()
    if model.smallest_grid is not None:
        return ()
    block = next(layer for layer in model.layers if layer.role == "block")
    elements = block.output_elements * computed_share(plan).samples
    return (gather_received(element_bytes(plan.training.precision) * elements),)


def make_share(plan: Plan) -> Share:
    """One device's share of a layer for one micro-batch."""
    return share_of(plan, plan.parallelism.degrees, plan.batch.micro)


def computed_share(plan: Plan) -> Share:
    """The same at the samples' typical length, which sets time but not peak memory."""
    share = make_share(plan)
    if plan.batch.mean_length is None:
        return share
    tokens, attended = computed_fill(plan)
    return replace(share, samples=tokens * share.samples, attended=attended)


def share_of(plan: Plan, degrees: Degrees, micro: Count) -> Share:
    """The same where the plan is split otherwise, or in many ways at once.

    Args:
        plan: of the step; its own split is not used.
        degrees: of the mesh.
        micro: samples of a micro-batch [1].
    """
    mesh, tensor = plan.parallelism, degrees.tensor
    is_whole = degrees.has_whole_experts
    experts = degrees.expert * (tensor if is_whole else 1)
    return Share(
        samples=micro / degrees.context,
        tensor=tensor,
        sequence=tensor if mesh.sequence else 1,
        element=element_bytes(plan.training.precision),
        gradient=element_bytes(plan.training.gradient_precision),
        context=degrees.context,
        sums_within=plan.training.fused_accumulation,
        casts=plan_casts(plan, tensor),
        experts=ExpertShare(
            ranks=experts,
            load=mesh.expert_imbalance if experts > 1 else 1.0,
            is_whole=is_whole,
            dispatched=dispatch_bytes(plan.training.dispatch_precision),
            neighbours=degrees.neighbours,
            nodes=mesh.expert_nodes or 0,
        ),
    )


def plan_casts(plan: Plan, tensor: Count) -> Casts | None:
    """Casts of factors of products with weights; None where a plan has none.

    Args:
        plan: of the step.
        tensor: ranks that divide a product [1].
    """
    narrow = NARROW_FORMATS.get(plan.training.precision)
    if narrow is None:
        return None
    scope = plan.training.quantized
    if narrow.block:
        is_cached = caches_quantized(plan)
        return Casts(
            narrow.size,
            reads=1 + narrow.has_tensor_scale,
            scope=scope,
            is_blocked=True,
            is_cached=is_cached,
            # torchao's `nvfp4_mm_triton` saves only FP4 codes and scales.
            is_saved=is_cached or narrow.peak == "fp4",
        )
    # Torch's tensor ranks cast their parts before they gather the whole.
    is_cast_first = plan.training.framework == "torch" and plan.parallelism.sequence
    parts = tensor if is_cast_first else 1
    return Casts(narrow.size, cast_reads(plan.model.kernels), parts, scope)


def stages_of(stages: tuple[LoweredStage, ...], rank: int) -> tuple[LoweredStage, ...]:
    """Virtual stages of one pipeline rank."""
    return tuple([lowered for lowered in stages if rank in lowered.ranks])


def layers_of(stages: tuple[LoweredStage, ...]) -> tuple[tuple[Layer, ...], ...]:
    """Layers of each stage. Ranks with equal ones hold and update the same."""
    return tuple([lowered.stage.layers for lowered in stages])


def distinct_layers(stages: tuple[LoweredStage, ...]) -> set[Layer]:
    """Each layer of some stages once."""
    return set().union(*layers_of(stages))
