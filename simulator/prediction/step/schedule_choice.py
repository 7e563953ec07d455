"""Build the pipeline schedule, fitting automatic zero-bubble ones to the pass times."""

from __future__ import annotations

from rehearsal.simulator.lowering.pipeline_sends import boundary_activation_bytes
from rehearsal.simulator.lowering.plan_schedule import (
    build_plan_schedule,
    wgrad_activation_fraction,
)
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.primitives.schedules.actions import PassKind, Schedule
from rehearsal.simulator.primitives.schedules.zero_bubble_search import PassTimes
from rehearsal.simulator.primitives.workload import Message
from rehearsal.simulator.timing.cost_model import CostModel

_SPLIT_PASS_KINDS: tuple[PassKind, ...] = ("F", "I", "W")


def choose_schedule(
    plan: ResolvedPlan, stages: tuple[LoweredStage, ...], cost_model: CostModel
) -> Schedule:
    """Return the plan's schedule, with one action list per pipeline rank.

    The automatic zero-bubble schedule (`zb-auto`) is fitted to `plan.stage_times` if they are
    given. Otherwise it assumes that every stage is as slow as the slowest and every send as long as
    the first.
    """
    if plan.parallelism.schedule != "zb-auto":
        return build_plan_schedule(plan)
    wgrad_fraction = wgrad_activation_fraction(plan)
    if (stage_times := plan.stage_times) is not None:
        forward_time = stage_times.forward
        dgrad_time = stage_times.backward_input
        wgrad_time = stage_times.backward_weight
        send_time = stage_times.transfer
    else:
        forward_time, dgrad_time, wgrad_time = (
            max(float(cost_model.sequence_timing(s.sequences[kind]).device_time) for s in stages)
            for kind in _SPLIT_PASS_KINDS
        )
        send_time = 0.0
        if len(stages) > 1:
            message = Message(
                "send", "send", "pipeline", boundary_activation_bytes(plan, stages[0].stage)
            )
            send_time = float(cost_model.message_time(message))
    return build_plan_schedule(
        plan, PassTimes(forward_time, dgrad_time, wgrad_time, send_time, wgrad_fraction)
    )
