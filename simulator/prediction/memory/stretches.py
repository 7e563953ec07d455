"""A rank's schedule in stretches: passes, or the parts in which something is gathered.

A pass does the same to memory whatever its micro-batch, so it is followed once. Of two
that run as one, the forward is followed first: all that it keeps is there before the
backward frees anything, which is the most that their turns can come to.

A stage that is computed again before its backward begins keeps its input only, and is
there in full from then on; the micro-batch that is never dropped keeps everything.

DeepSpeed's pipelines keep the output of a stage, which others drop once it is sent,
until the micro-batch's backward is over.

Source: DeepSpeed, `runtime/pipe/engine.py`, `_exec_backward_pass`, as others copy it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from itertools import accumulate
from operator import add

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.early_recomputation import is_first_kept
from rehearsal.simulator.lowering.layers.shares import layer_share
from rehearsal.simulator.lowering.replicas.scheme import Scheme
from rehearsal.simulator.lowering.replicas.visited_passes import Visited
from rehearsal.simulator.lowering.stage_work import LoweredStage, distinct_layers, make_share
from rehearsal.simulator.planning.layer_settings import layer_settings
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.memory.logits import loss_setup
from rehearsal.simulator.prediction.memory.needs import Needs, layer_needs
from rehearsal.simulator.prediction.memory.new_gradients import new_gradients
from rehearsal.simulator.prediction.memory.offloaded import on_gpu
from rehearsal.simulator.prediction.memory.walk import Effect, Moment, Need, effect_of
from rehearsal.simulator.primitives.schedules.actions import Kind, Row
from rehearsal.topologies.units import Bytes


def plan_needs(
    plan: Plan, stages: tuple[LoweredStage, ...], recompute: str | None = None
) -> dict[Layer, Needs]:
    """Memory that each layer of a plan's stages takes for one micro-batch.

    Args:
        plan: of the step.
        stages: whose layers they are.
        recompute: instead of what the plan says of each layer.
    """
    share, mesh = make_share(plan), plan.parallelism
    layers = distinct_layers(stages)
    loss = loss_setup(plan)
    settings = {layer: layer_settings(mesh, layer) for layer in layers}
    needs = {
        layer: layer_needs(
            layer,
            layer_share(mesh, layer, share),
            recompute or settings[layer].recompute,
            loss_copies=plan.training.loss_copies,
            method=settings[layer].context_method,
            keeps_parts=mesh.recompute_divided,
            loss=loss,
        )
        for layer in layers
    }
    return {layer: on_gpu(plan, layer, each) for layer, each in needs.items()}


@dataclass(frozen=True, slots=True)
class Stretches:
    """Follows the passes of ranks, each of which it knows from the first like it.

    Fields:
        plan: of the step.
        scheme: by which its replicas agree.
        stages: all of them.
        usual: what layers take.
        undropped: the same where nothing is dropped; None where no micro-batch is so.
        early: the stages' inputs, where stages are computed again early [B].
        outputs: of stages that keep what they have sent [B].
        workspaces: of a layer's convolutions in a kind of pass; left out, none [B].
        new: gradients that a layer's backward allocates; left out, none [B].
        effects: of passes, by their layers, which stages have in common.
    """

    plan: Plan
    scheme: Scheme
    stages: tuple[LoweredStage, ...]
    usual: Mapping[Layer, Needs]
    undropped: Mapping[Layer, Needs] | None
    early: Mapping[int, Bytes]
    outputs: Mapping[int, Bytes]
    workspaces: Mapping[tuple[Layer, Kind], Bytes]
    new: Mapping[Layer, Bytes]
    effects: dict[tuple[object, ...], Effect] = field(default_factory=dict)

    @classmethod
    def of(
        cls,
        plan: Plan,
        scheme: Scheme,
        stages: tuple[LoweredStage, ...],
        workspaces: Mapping[tuple[Layer, Kind], Bytes],
    ) -> Stretches:
        """That of a plan's ranks; for the arguments see there."""
        usual = plan_needs(plan, stages)
        is_early = plan.parallelism.recompute_early
        has_kept = is_first_kept(plan)
        undropped = plan_needs(plan, stages, "none") if has_kept or is_early else None
        is_kept = plan.training.gradient_copies  # as only such libraries have them
        inputs = _input_bytes(plan, stages) if is_early or is_kept else {}
        early = inputs if is_early else {}
        used = undropped if is_early and undropped else usual
        outputs = {stage - 1: size for stage, size in inputs.items() if stage}
        kept = outputs if is_kept else {}
        new = new_gradients(plan, stages)
        return cls(plan, scheme, stages, used, undropped, early, kept, workspaces, new)

    def allocated_late(self, mine: tuple[LoweredStage, ...]) -> Bytes:
        """Gradients of a rank that are not there when its step begins [B]."""
        if not self.new:
            return 0.0
        return sum(self.new.get(each, 0.0) for low in mine for each in low.stage.layers)

    def fullest(self, mine: tuple[LoweredStage, ...], row: Row) -> Moment:
        """Fullest moment of a rank's passes, the first of equals.

        Args:
            mine: its stages.
            row: its schedule.
        """
        actions, distinct, places = self.scheme.visits(row, mine)
        effects = [self._effect(visit, is_kept=False) for visit in distinct]
        buffers = [visit.buffers for visit in distinct]
        if self.undropped is not None and is_first_kept(self.plan):
            effects += [self._effect(visit, is_kept=True) for visit in distinct]
            buffers *= 2
            places = [
                place + len(distinct) * (action.microbatch == 0)
                for action, place in zip(actions, places, strict=True)
            ]
        changes, moments, sizes, gradients = zip(*effects, strict=True)
        kept = list(accumulate([changes[i] for i in places], initial=0.0))
        there = kept
        made = [0.0] * len(kept)
        if self.new:
            made = list(accumulate([gradients[i] for i in places], initial=0.0))
            there = list(map(add, kept, made))
        totals = [now + sizes[i] + buffers[i] for now, i in zip(there, places, strict=False)]
        peak, place = _first_most(totals)
        behind = _behind(mine)
        if behind:
            later = [
                now + behind + buffers[i] if action.kind == "F" else 0.0
                for now, action, i in zip(kept[1:], actions, places, strict=True)
            ]
            other, after = _first_most(later)
            if (other, -after) > (peak, -place):
                now, beside = kept[after + 1] + behind, buffers[places[after]]
                return Moment(now, buffers=beside, action=actions[after])
        if peak <= 0:
            return Moment()
        most = moments[places[place]]
        return Moment(
            activations=kept[place] + most.activations,
            working=most.working,
            workspace=most.workspace,
            buffers=buffers[places[place]],
            action=actions[place],
            layer=most.layer,
            gradients=made[place] + most.gradients,
        )

    def _effect(self, visit: Visited, *, is_kept: bool) -> Effect:
        """Effect of a pass through consecutive layers of a stage.

        Args:
            visit: the pass and the layers.
            is_kept: whether it is of the micro-batch of which nothing is dropped.
        """
        (stage, kind, _), ends, _, has_fresh, _ = visit
        layers = self.stages[stage].stage.layers
        last = len(layers) - 1
        first, end = ends or (0, last)
        chosen = layers[first : end + 1]
        early = None
        if self.early and not is_kept:
            early = self.early[stage] if end == last else 0.0
        output = self.outputs.get(stage) if first == 0 else None
        key = (chosen, kind, has_fresh, is_kept, early, output)
        effect = self.effects.get(key)
        if effect is None:
            needs = self.undropped if is_kept and self.undropped else self.usual
            of_layers = {
                layer: Need(layer, needs[layer], self.new.get(layer, 0.0)) for layer in set(chosen)
            }
            stretch = tuple(map(of_layers.__getitem__, chosen))
            if early is not None:
                stretch = _early(stretch, early)
            if output is not None:
                stretch = (_output(stretch[0].layer, output), *stretch)
            effect = effect_of(stretch, kind, self.workspaces, has_fresh=has_fresh)
            self.effects[key] = effect
        return effect


def _early(needs: tuple[Need, ...], size: Bytes) -> tuple[Need, ...]:
    """Layers as one that keeps an input and is computed again as a whole."""
    parts = [need.needs for need in needs]
    stage = Needs(
        saved=size,
        recomputed=sum(need.saved for need in parts),
        saved_for_weights=sum(need.saved_for_weights for need in parts),
        gradients=max(need.gradients for need in parts),
        fresh=max(need.fresh for need in parts),
        both=max(need.both for need in parts),
    )
    new = sum(need.new_gradients for need in needs)
    return (Need(needs[-1].layer, stage, new),)


def _output(layer: Layer, size: Bytes) -> Need:
    """What a stage has sent, as a layer in front, whose backward is the last."""
    kept = Needs(
        saved=size, recomputed=0.0, saved_for_weights=0.0, gradients=0.0, fresh=0.0, both=0.0
    )
    return Need(replace(layer, name="output"), kept)


def _behind(mine: tuple[LoweredStage, ...]) -> Bytes:
    """Largest memory of the dense layers behind a rank's stages [B]."""
    return max((low.portions.kept for low in mine if low.portions), default=0.0)


def _first_most(totals: list[Bytes]) -> tuple[Bytes, int]:
    """The most of some totals [B], and the first place that has it."""
    most = max(totals, default=0.0)
    return most, totals.index(most) if totals else 0


def _input_bytes(plan: Plan, stages: tuple[LoweredStage, ...]) -> dict[int, Bytes]:
    """Input of each stage for one micro-batch; samples are not counted [B]."""
    share = make_share(plan)
    elements = [0, *(low.stage.layers[-1].output_elements for low in stages[:-1])]
    return {
        stage: share.element * share.samples * each / share.sequence
        for stage, each in enumerate(elements)
    }
