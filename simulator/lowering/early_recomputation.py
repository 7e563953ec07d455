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

from rehearsal.simulator.lowering.op_emitter import OpEmitter, PendingOp
from rehearsal.simulator.lowering.stage_lowering import LoweredStage, lower_layer
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.actions import Action, PassKind
from rehearsal.simulator.primitives.workload import KernelSequence, Repeat


def emit_early_recompute(
    emitter: OpEmitter, plan: ResolvedPlan, lowered: LoweredStage, action: Action, rank: int
) -> KernelSequence:
    """Emit a backward pass's recomputation, unless it is skipped, and return the rest of the pass.

    The recomputation does not wait for the output gradient.
    """
    stage = lowered.stage.index
    if action.microbatch or not first_microbatch_skips_recompute(plan):
        recompute = emitter.get_or_build_sequence(
            ("recompute", stage), lambda: _build_recompute(lowered)
        )
        op = PendingOp(f"{action} recomputed", (rank,), "compute", recompute)
        emitter.emit(("recompute", action), op)
    return emitter.get_or_build_sequence(
        ("backward without recompute", action.kind, stage),
        lambda: _build_backward_without_recompute(plan, lowered, action.kind),
    )


def _build_recompute(lowered: LoweredStage) -> KernelSequence:
    """Build the forward kernels that recompute the activations of a stage's blocks."""
    passes_and_layers = lowered.layer_passes, lowered.stage.layer_runs()
    items = (
        Repeat(passes.forward, count)
        for (passes, count), (layer, _) in zip(*passes_and_layers, strict=True)
        if layer.is_block and layer.has_backward
    )
    name = f"recomputation of stage {lowered.stage.index}"
    return KernelSequence(name, "forward", tuple(items))


def has_early_or_skipped_recompute(plan: ResolvedPlan, action: Action) -> bool:
    """Return whether a pass recomputes early or skips recomputation."""
    if action.kind not in {"B", "I"} or not uses_early_or_skipped_recompute(plan):
        return False
    # Without early recomputation, only the first micro-batch differs.
    return plan.parallelism.recompute_early or action.microbatch == 0


def uses_early_or_skipped_recompute(plan: ResolvedPlan) -> bool:
    """Return whether any pass of the plan recomputes early or skips it."""
    parallelism = plan.parallelism
    if parallelism.recompute != "full" or plan.stage_times:
        return False
    return parallelism.recompute_early or first_microbatch_skips_recompute(plan)


def first_microbatch_skips_recompute(plan: ResolvedPlan) -> bool:
    """Return whether the first micro-batch keeps all of its activations."""
    parallelism = plan.parallelism
    return parallelism.recompute == "full" and not parallelism.recompute_all


def _build_backward_without_recompute(
    plan: ResolvedPlan, lowered: LoweredStage, kind: PassKind
) -> KernelSequence:
    shard = plan.timing_shard_spec
    layers = (
        Repeat(lower_layer(plan, layer, shard, "none").items(kind), count)
        for layer, count in reversed(lowered.stage.layer_runs())
    )
    name = f"backward of stage {lowered.stage.index}"
    return KernelSequence(name, "backward", (*lowered.backward_prologue, *layers))
