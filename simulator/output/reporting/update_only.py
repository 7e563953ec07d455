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
