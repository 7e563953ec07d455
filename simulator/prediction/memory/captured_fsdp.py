"""Live tensors of a captured model under FSDP2, hook by hook.

An all-gather fills a flat buffer, which is then copied out into the parameters. The
forward keeps that buffer until the next unit's is copied out. The backward frees it
after the copy, and prefetches the next unit into a new one. Whole gradients are copied
into the input of a reduce-scatter, which stays until the next one begins. The root
unit's parameters and whole gradients stay until the backward ends.

Source: torch 2.13, `_fsdp_param_group.py` (`wait_for_unshard`, `pre_backward`,
`post_backward`) and `_fsdp_collectives.py` (`foreach_reduce`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.layers.shares import layer_share
from rehearsal.simulator.lowering.replicas.sharding.rule import Sharding, sharding_of
from rehearsal.simulator.lowering.replicas.sharding.units import Unit, parts_of
from rehearsal.simulator.lowering.stage_work import make_share
from rehearsal.simulator.lowering.stages import layer_parameters
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.needs import Needs
from rehearsal.simulator.prediction.memory.stretches import Stretches
from rehearsal.simulator.prediction.memory.walk import Moment
from rehearsal.simulator.primitives.schedules.actions import Action, Row
from rehearsal.topologies.units import Bytes


class _Call(NamedTuple):
    """A layer in its FSDP unit.

    Fields:
        layer, needs, unit: the layer, what it takes, and its unit.
        gathered: the unit's parameters; 0 in the root [B].
        gradients: of the layer's own parameters, as computed [B].
        output: of the layer, and so the gradient of that [B].
        new: sharded gradients that its reduce-scatter allocates for good [B].
    """

    layer: Layer
    needs: Needs
    unit: Unit
    gathered: Bytes
    gradients: Bytes
    output: Bytes
    new: Bytes


def is_captured_fsdp(plan: Plan) -> bool:
    """Whether a plan runs a capture under FSDP2 with its default prefetching."""
    rule, training = sharding_of(plan), plan.training
    if rule is None or plan.build_model().layers[0].recorded is None:
        return False
    is_default = rule.prefetch == 1 and rule.is_reduced_each and rule.copies_out
    is_other = rule.gathers_weights or training.gradient_copies or training.offload
    return rule.stage == 3 and is_default and not (is_other or plan.parallelism.layers)


def fsdp_moments(stretches: Stretches, row: Row, new: Mapping[Layer, Bytes]) -> Iterator[Moment]:
    """Moments of the last micro-batch; `new` are the gradients that it allocates."""
    plan, rule = stretches.plan, sharding_of(stretches.plan)
    assert rule
    mesh, usual = plan.parallelism, make_share(plan)
    parts = parts_of(plan, rule, stretches.stages)[0]
    calls = []
    for layer, part in zip(stretches.stages[0].stage.layers, parts, strict=True):
        share = layer_share(mesh, layer, usual)
        own = layer_parameters(layer, mesh.tensor, mesh.expert, is_tied_copy=False)
        calls.append(
            _Call(
                layer,
                stretches.usual[layer],
                part.unit,
                0.0 if part.unit.is_root else _gathered(rule, part.unit),
                rule.element * own,
                share.element * share.samples * layer.output_elements / share.sequence,
                new.get(layer, 0.0),
            )
        )
    root = next((part.unit for part in parts if part.unit.is_root), Unit("root", 0.0))
    forward = next(action for action in reversed(row) if action.kind == "F")
    yield from _forward(calls, _gathered(rule, root), forward)
    yield from _backward(calls, rule, root, row[-1])


def _gathered(rule: Sharding, unit: Unit) -> Bytes:
    return rule.element * (unit.gathered + unit.padding)


def _forward(calls: Sequence[_Call], root: Bytes, action: Action) -> Iterator[Moment]:
    kept, held, flat = 0.0, root, root
    for call in calls:
        own, name = call.gathered, call.layer.name
        if own:
            yield Moment(kept, 0.0, 0.0, held + flat + 2 * own, action, name)
            flat = own
        yield Moment(kept, call.needs.forward, 0.0, held + flat + own, action, name)
        kept += call.needs.saved
        held += own * _stays(call)


def _stays(call: _Call) -> bool:
    """Whether a block's parameters stay gathered from its forward to its backward."""
    return not call.unit.is_resharded


def _backward(
    calls: Sequence[_Call], rule: Sharding, root: Unit, action: Action
) -> Iterator[Moment]:
    kept = sum(call.needs.saved for call in calls)
    held = _gathered(rule, root) + sum(each.gathered * _stays(each) for each in calls)
    prefetches = _prefetches(calls)
    flat = next(prefetches, 0.0)
    waiting = sent = made = 0.0  # the root's gradients, a reduce-scatter input, shards

    def moment(call: _Call, working: Bytes, buffers: Bytes) -> Moment:
        return Moment(kept, working, 0.0, held + buffers, action, call.layer.name, made)

    for place, call in reversed([*enumerate(calls)]):
        needs, own = call.needs, 0.0
        if _is_gathered_again(call) and _has_backward(call):
            own = call.gathered
            yield moment(call, call.output, waiting + sent + 2 * own)
            flat = next(prefetches, 0.0)
        working = needs.recomputed + (needs.allocating or 0.0)
        yield moment(call, working, waiting + sent + flat + own)
        kept -= needs.saved
        held -= call.gathered * _stays(call)
        if call.unit.is_root:
            waiting += call.gradients
        elif call.unit.parameters:
            sent = _sent(rule, call.unit)
            passing = calls[place - 1].output if place else 0.0
            whole = max(call.gradients, sent / rule.shards)
            yield moment(call, passing, waiting + sent + flat + whole)
            made += call.new
    held = 0.0
    sent = _sent(rule, root)
    yield moment(calls[0], 0.0, flat + sent + max(waiting, sent / rule.shards))


def _prefetches(calls: Sequence[_Call]) -> Iterator[Bytes]:
    """Flat buffers in backward order; none for a block that runs twice in a row [B]."""
    running = None
    for place, call in reversed([*enumerate(calls)]):
        if call.layer.recorded and _is_gathered_again(call):
            block = call.layer.recorded.reused or place
            yield call.gathered * (block != running)
            running = block


def _has_backward(call: _Call) -> bool:
    return bool(call.layer.recorded and call.layer.recorded.has_backward)


def _is_gathered_again(call: _Call) -> bool:
    return bool(call.gathered) and call.unit.is_in_backward and not _stays(call)


def _sent(rule: Sharding, unit: Unit) -> Bytes:
    """Input of a unit's reduce-scatter [B]."""
    return rule.gradient * (unit.parameters + unit.padding)
