"""What full checkpointing costs when PyTorch's pipeline splits the backward pass.

The weight-gradient pass calls `autograd.grad` for each module with trained weights. A checkpoint
keeps its recomputed tensors for only one such call, so each call recomputes the block. A Llama
block with nine weights thus runs forward 11 times instead of twice.

Limits: the first stage is treated like the others, although torch does not split its passes. HFU
counts one recomputation.

Source: `stage_backward_weight` in torch 2.13 and 2.16, run on a CPU; pytorch/torchtitan, issue 773.
"""

from __future__ import annotations

from dataclasses import replace

from rehearsal.models.model import Layer
from rehearsal.simulator.lowering.layers.layer_passes import LayerPasses
from rehearsal.simulator.lowering.layers.library_calls import count_projections
from rehearsal.simulator.lowering.library_parallelism import has_projection_modules
from rehearsal.simulator.planning.libraries.pytorch_pipeline_limits import splits_backward
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.planning.sections.value_types import Recompute
from rehearsal.simulator.primitives.workload import Repeat


def add_weight_recomputation(
    plan: ResolvedPlan, layer: Layer, recompute: Recompute, passes: LayerPasses
) -> LayerPasses:
    """Start a block's weight-gradient pass with the recomputations that PyTorch adds to it."""
    is_checkpointed = recompute == "full" and layer.is_block and passes.backward_weight
    is_split = plan.traits.retains_graph_for_wgrad and splits_backward(plan.parallelism)
    if not (is_checkpointed and is_split):
        return passes
    recomputation, _ = passes.operator_backwards[0]
    trained = [operator for operator in layer.operators if operator.parameters]
    is_unfused = has_projection_modules(plan)
    num_modules = sum(map(count_projections, trained)) if is_unfused else len(trained)
    repeats = Repeat(recomputation, num_modules)
    return replace(passes, backward_weight=(repeats, *passes.backward_weight))
