"""Passes whose times a plan states, as profiled on the machine.

A rank's time is divided evenly over its chunks. One rank may be slower than the
others; nobody says which, and the middle one is taken.
"""

from __future__ import annotations

from rehearsal.simulator.lowering.stage_partition import PipelineStage
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.schedules.actions import PassKind
from rehearsal.simulator.primitives.workload import KernelSequence, MeasuredKernels, Phase
from rehearsal.topologies.units import Seconds

_PASS_NAMES: dict[PassKind, str] = {
    "F": "forward",
    "B": "backward",
    "I": "input gradients",
    "W": "weight gradients",
}


def build_profiled_pass(plan: Plan, stage: PipelineStage, kind: PassKind) -> KernelSequence:
    """Build a pass from the profiled times in the plan's `stage_times`.

    A rank's time is split evenly across its virtual stages. The plan does not say which rank is the
    slowest, so the middle one is assumed.
    """
    stage_times = plan.stage_times
    assert stage_times is not None
    time_by_kind: dict[PassKind, Seconds] = {
        "F": stage_times.forward,
        "B": stage_times.backward_input + stage_times.backward_weight,
        "I": stage_times.backward_input,
        "W": stage_times.backward_weight,
    }
    parallelism = plan.parallelism
    time = time_by_kind[kind] * parallelism.pipeline / parallelism.num_stages
    if parallelism.pipeline // 2 in parallelism.placement[stage.index]:
        time *= stage_times.slowest
    name = f"{_PASS_NAMES[kind]} of stage {stage.index}"
    phase: Phase = "forward" if kind == "F" else "backward"
    return KernelSequence(name, phase, (MeasuredKernels(name, time),))
