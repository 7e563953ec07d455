"""Replace a plan's network with a non-blocking switch, or with one that delays nothing."""

from __future__ import annotations

from typing import Any

from rehearsal.simulator.errors import RehearsalError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.planning.sections.cluster import NIC_KEYS

_IDEAL_NETWORK = {"link": "infiniband-ndr", "bandwidth": "1000 TB/s", "latency": "0 s"}


def with_ideal_switch(plan: Plan) -> Plan:
    """Return the plan on an idle non-blocking network, or unchanged if that is invalid."""
    changes: dict[str, Any] = dict.fromkeys(("cluster.node", "cluster.background", "cluster.sites"))
    if network := plan.cluster.network:
        changes["cluster.network"] = network.model_dump(include={*NIC_KEYS}, exclude_none=True)
    try:
        return plan.replace(changes)
    except RehearsalError:
        return plan


def with_ideal_network(plan: Plan) -> Plan:
    """Return the plan on a network that delays nothing, or unchanged if that is invalid."""
    changes: dict[str, Any] = dict.fromkeys(
        (
            "cluster.background",
            "cluster.sites",
            "parallelism.site_axis",
            "synchronization.ring_order",
        )
    )
    try:
        return plan.replace(changes | {"cluster.network": _IDEAL_NETWORK})
    except RehearsalError:
        return plan
