"""GPipe-style activation recomputation: start it early, or skip it for one micro-batch.

Recomputation does not depend on other ranks, so a stage can run it while it waits for its output
gradient. One micro-batch may also keep its activations and skip recomputation. GPipe picks the last
one, because it runs backward passes in reverse order. The schedules here run them in forward order
and pick the first, with the same time and memory.

Limits: backward passes that overlap with gradient reduction use ordinary recomputation. With a
split backward pass, the activations of the saved micro-batch are counted until the input-gradient
pass.

Source: Huang et al., arXiv:1811.06965, section 2.3, figure 2; kakaobrain/torchgpipe,
torchgpipe/checkpoint.py, for the checkpoint modes.
"""

from __future__ import annotations

from typing import NamedTuple

from rehearsal.simulator.lowering.op_emitter import OpEmitter
from rehearsal.simulator.lowering.stage_lowering import (
    LoweredStage,
    build_timing_shard_spec,
    lower_layer,
)
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.actions import Action
from rehearsal.simulator.primitives.workload import KernelSequence, Repeat, SequenceItem


class BackwardWork(NamedTuple):
    """The kernels of one backward pass and of its optional early recomputation.

    Fields:
        sequence: Runs once the output gradient has arrived.
        recompute: Early recomputation, which does not wait for that gradient.
    """

    sequence: KernelSequence
    recompute: KernelSequence | None = None


def build_backward(
    emitter: OpEmitter, plan: ResolvedPlan, lowered: LoweredStage, action: Action
) -> BackwardWork:
    """Build a backward pass that may recompute early or skip recomputation."""
    if not has_early_or_skipped_recompute(plan, action):
        return BackwardWork(lowered.sequences[action.kind])
    stage = lowered.stage.index
    backward = emitter.get_or_build_sequence(
        ("backward without recompute", action.kind, stage),
        lambda: KernelSequence(
            f"backward of stage {stage}",
            "backward",
            _backward_without_recompute(plan, lowered, action),
        ),
    )
    if _skips_recompute(plan, action):
        return BackwardWork(backward)
    recompute = emitter.get_or_build_sequence(
        ("recompute", stage), lambda: _build_recompute(lowered)
    )
    return BackwardWork(backward, recompute)


def _build_recompute(lowered: LoweredStage) -> KernelSequence:
    """Build the forward kernels that recompute the activations of a stage's blocks."""
    passes_and_layers = lowered.layer_passes, lowered.stage.layer_runs()
    items = (
        Repeat(passes.forward, count)
        for (passes, count), (layer, _) in zip(*passes_and_layers, strict=True)
        if layer.role == "block"
    )
    name = f"recomputation of stage {lowered.stage.index}"
    return KernelSequence(name, "forward", tuple(items))


def has_early_or_skipped_recompute(plan: ResolvedPlan, action: Action) -> bool:
    """Return whether a pass recomputes early or skips recomputation."""
    if action.kind not in {"B", "I"} or not uses_early_or_skipped_recompute(plan):
        return False
    return plan.parallelism.recompute_early or _skips_recompute(plan, action)


def uses_early_or_skipped_recompute(plan: ResolvedPlan) -> bool:
    """Return whether any pass of the plan recomputes early or skips it."""
    parallelism = plan.parallelism
    if parallelism.recompute != "full" or plan.stage_times:
        return False
    return parallelism.recompute_early or first_microbatch_skips_recompute(plan)


def _skips_recompute(plan: ResolvedPlan, action: Action) -> bool:
    return first_microbatch_skips_recompute(plan) and action.microbatch == 0


def first_microbatch_skips_recompute(plan: ResolvedPlan) -> bool:
    """Return whether the first micro-batch keeps all of its activations."""
    parallelism = plan.parallelism
    return parallelism.recompute == "full" and not parallelism.recompute_all


def _backward_without_recompute(
    plan: ResolvedPlan, lowered: LoweredStage, action: Action
) -> tuple[SequenceItem, ...]:
    shard, is_full_backward = build_timing_shard_spec(plan), action.kind == "B"
    items: list[SequenceItem] = [*lowered.backward_prologue]
    for layer, count in reversed(lowered.stage.layer_runs()):
        passes = lower_layer(plan, layer, shard, "none")
        layer_items = passes.backward if is_full_backward else passes.backward_input
        items.append(Repeat(layer_items, count))
    return tuple(items)
