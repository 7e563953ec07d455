"""Replace a plan's network topology with an ideal non-blocking switch."""

from __future__ import annotations

from typing import Any

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.tables.cluster import NIC_KEYS


def with_ideal_switch(plan: Plan) -> Plan:
    """Return the plan on an idle non-blocking network, or unchanged if that is invalid."""
    changes: dict[str, Any] = dict.fromkeys(("cluster.node", "cluster.background", "cluster.sites"))
    if network := plan.cluster.network:
        changes["cluster.network"] = network.model_dump(include={*NIC_KEYS}, exclude_none=True)
    try:
        return plan.replace(changes)
    except RehearsalError:
        return plan
