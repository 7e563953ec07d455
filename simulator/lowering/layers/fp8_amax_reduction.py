"""The amax all-reduces of FP8 delayed scaling.

Each cast kernel records its tensor's largest magnitude (amax). After every pass of a stage, one
small blocking all-reduce combines them across `training.amax_reduction_group`. Per GEMM it carries
three amaxes after a forward pass (input, weight, output) and two after a backward pass.

Limits: the kernels that turn amaxes into scales are free (one in total since 2024, several per GEMM
before). So is waiting for a late rank.

Source: TransformerEngine v0.8, pytorch/fp8.py (`fp8_autocast`) and pytorch/module.py
(`global_amax_reduction`, `set_meta_tensor`).
"""

from __future__ import annotations

from rehearsal.models.operators import Linear
from rehearsal.simulator.lowering.stage_partition import PipelineStage
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.workload import Message

_FORWARD_AMAXES = 3
_BACKWARD_AMAXES = 2
_AMAX_BYTES = 4


def build_amax_all_reduces(
    plan: ResolvedPlan, stage: PipelineStage
) -> tuple[tuple[Message, ...], tuple[Message, ...]]:
    """Build the FP8 amax all-reduces that end a stage's forward and backward passes."""
    group = plan.training.amax_reduction_group
    if group == "none":
        return (), ()
    num_gemms = sum(
        isinstance(operator, Linear)
        for layer in stage.layers
        if layer.role == "block"
        for operator in layer.operators
    )
    if not num_gemms:
        return (), ()
    forward = Message("scales", "all-reduce", group, _AMAX_BYTES * _FORWARD_AMAXES * num_gemms)
    backward = Message("scales", "all-reduce", group, _AMAX_BYTES * _BACKWARD_AMAXES * num_gemms)
    return (forward,), (backward,)
