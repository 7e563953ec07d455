"""Choose a job's pipeline schedule; `zb-auto` uses the estimated pass times."""

from __future__ import annotations

from rehearsal.simulator.lowering.pipeline import boundary_bytes
from rehearsal.simulator.lowering.plan_schedule import (
    build_plan_schedule,
    wgrad_activation_fraction,
)
from rehearsal.simulator.lowering.stage_lowering import LoweredStage
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.pricing.cost_model import CostModel
from rehearsal.simulator.primitives.schedules.actions import PassKind, Schedule
from rehearsal.simulator.primitives.schedules.zero_bubble_search import PassTimes
from rehearsal.simulator.primitives.workload import Message
from rehearsal.topologies.units import Seconds

_SPLIT_PASS_KINDS: tuple[PassKind, ...] = ("F", "I", "W")


def choose_schedule(
    plan: Plan, stages: tuple[LoweredStage, ...], cost_model: CostModel
) -> Schedule:
    """Return the plan's schedule, with one action list per pipeline rank.

    The `zb-auto` search assumes that every stage is as slow as the slowest and every send as long
    as the first. Profiled stage times are used as given.
    """
    if plan.parallelism.schedule != "zb-auto":
        return build_plan_schedule(plan)
    wgrad_fraction = wgrad_activation_fraction(plan, plan.build_model())
    stage_times = plan.stage_times
    if stage_times is not None:
        pass_times = (stage_times.forward, stage_times.backward_input, stage_times.backward_weight)
        return build_plan_schedule(
            plan, PassTimes(*pass_times, stage_times.transfer, wgrad_fraction)
        )
    forward_time, dgrad_time, wgrad_time = (
        _max_pass_time(stages, kind, cost_model) for kind in _SPLIT_PASS_KINDS
    )
    send_time = _first_send_time(plan, stages, cost_model)
    return build_plan_schedule(
        plan, PassTimes(forward_time, dgrad_time, wgrad_time, send_time, wgrad_fraction)
    )


def _max_pass_time(
    stages: tuple[LoweredStage, ...], kind: PassKind, cost_model: CostModel
) -> Seconds:
    """Return the longest GPU time of a pass kind over all stages."""
    return max(
        float(cost_model.sequence_timing(lowered.sequences[kind]).device_time) for lowered in stages
    )


def _first_send_time(
    plan: Plan, stages: tuple[LoweredStage, ...], cost_model: CostModel
) -> Seconds:
    """Return the time of a send between the first two stages."""
    if len(stages) == 1:
        return 0.0
    message = Message("send", "send", "pipeline", boundary_bytes(plan, stages[0]))
    return float(cost_model.message_time(message))
