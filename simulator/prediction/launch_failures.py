"""Find the settings with which a job fails before its first step."""

from __future__ import annotations

from rehearsal.simulator.errors import PlanIssue
from rehearsal.simulator.planning.libraries.plan_defaults import check_library_support
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.step.unequal_nodes import list_device_plans
from rehearsal.simulator.timing.attention_choice import describe_unusable_kernel, has_kernel_limits


def list_launch_failures(plan: ResolvedPlan) -> list[PlanIssue]:
    """Return why the plan's library, tool or attention kernel cannot start the job, if at all."""
    return [*check_library_support(plan.source, is_extended=True), *list_kernel_failures(plan)]


def list_kernel_failures(plan: ResolvedPlan) -> list[PlanIssue]:
    """Return an issue if the job asks for an attention kernel that cannot run its model."""
    if not has_kernel_limits(plan.source, plan.built_model):  # this spares most plans a profile
        return []
    problem = next(filter(None, map(describe_unusable_kernel, list_device_plans(plan))), "")
    return [PlanIssue("training.attention_kernel", problem, 'use "sdpa"')] if problem else []
