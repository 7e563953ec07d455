"""A plan with its topology graph replaced by a non-blocking switch."""

from __future__ import annotations

from typing import Any

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.plan import Plan

_OF_NICS = {"link", "adapters_per_node", "bandwidth", "latency"}


def on_a_switch(plan: Plan) -> Plan:
    """The plan on a switch without cross traffic; unchanged if that is not valid."""
    changes: dict[str, Any] = {"cluster.node": None, "cluster.background": None}
    if network := plan.cluster.network:
        changes["cluster.network"] = network.model_dump(include=_OF_NICS, exclude_none=True)
    try:
        return plan.replace(changes)
    except RehearsalError:
        return plan
