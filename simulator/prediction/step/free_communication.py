"""Predict the step of one rank under a fake process group, whose collectives take no time."""

from __future__ import annotations

from dataclasses import fields, replace

from typing_extensions import override

from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.results.kernel_classes import (
    coarsen_classes,
    kernel_class_times,
)
from rehearsal.simulator.prediction.step.job import lower_and_time
from rehearsal.simulator.prediction.step.partitioning import add_schedule, partition_plan
from rehearsal.simulator.prediction.step.steady_state import analytical_step_time
from rehearsal.simulator.primitives.workload import Message
from rehearsal.simulator.profiles.profile import Profile
from rehearsal.simulator.profiles.step_components import KernelClass
from rehearsal.simulator.timing.cost_model import CostModel
from rehearsal.simulator.timing.scheduled_plan import ScheduledPlan
from rehearsal.units import Seconds


class _FreeCommunication(CostModel):
    """Messages cost only their launch. FSDP's copies and hooks remain, as in the measurement."""

    @override
    def message_time(self, message: Message) -> Seconds:
        return 0.0


def predict_isolated_step(plan: ResolvedPlan, profile: Profile) -> Seconds:
    """Return the step time of a rank that waits for no other, and shares no hardware."""
    return analytical_step_time(_isolate(plan, profile))


def predict_isolated_kernels(plan: ResolvedPlan, profile: Profile) -> dict[KernelClass, Seconds]:
    """Return the time of each kernel class in that step."""
    job = lower_and_time(add_schedule(_isolate(plan, profile)))
    return coarsen_classes(kernel_class_times(job))


def _isolate(plan: ResolvedPlan, profile: Profile) -> ScheduledPlan:
    job = partition_plan(plan.with_profile(replace(profile, crowding=1.0, overlap_slowdown=0.0)))
    arguments = {
        spec.name: getattr(job.cost_model, spec.name) for spec in fields(CostModel) if spec.init
    }
    arguments["straggler_factor"] = 1.0
    return replace(job, cost_model=_FreeCommunication(**arguments))
