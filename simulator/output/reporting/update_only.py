"""The words for RL without `[rollout]`, where the prediction is of one policy update."""

from __future__ import annotations

from rehearsal.simulator.findings import Finding
from rehearsal.simulator.planning.plan import Plan

_ROLLOUT_HINT = "add [rollout] for the whole RL step, and for the duration and cost of a run"
UPDATE_ONLY = Finding(
    "warning",
    f"the time is that of one policy update, without generation; {_ROLLOUT_HINT}",
    key="rollout",
)


def name_step(plan: Plan) -> str:
    """Return what a plan's predicted time is the time of."""
    return "update" if plan.is_update_only else "step"


def describe_update_only(*plans: Plan) -> list[str]:
    """Return a line on what the times cover, if any plan is only a policy update."""
    if not any(plan.is_update_only for plan in plans):
        return []
    return [f"one policy update, without generation; {_ROLLOUT_HINT}"]


def list_update_notes(*plans: Plan) -> list[str]:
    """Return that line as a note below a table."""
    return [f"Each time is that of {line}." for line in describe_update_only(*plans)]
