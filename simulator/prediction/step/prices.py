"""Prices of all that a workload does; what another network leaves alone is kept."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple
from weakref import WeakKeyDictionary

from rehearsal.simulator.engines.order import order_of
from rehearsal.simulator.pricing.price import Price
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.simulator.primitives.workload import Beside, Body, Message, Workload, leaves


class _Known(NamedTuple):
    """Who priced a workload before, and what of it needs no network between nodes."""

    pricer: Pricer
    inside: frozenset[Body]


_KNOWN: WeakKeyDictionary[Workload, _Known] = WeakKeyDictionary()


def prices_of(pricer: Pricer, workload: Workload) -> dict[Body, Price]:
    """Price of every body of a workload."""
    bodies = order_of(workload).bodies
    known = _KNOWN.get(workload)
    if known is None or not _differ_in_network(known.pricer, pricer):
        _KNOWN[workload] = _Known(pricer, frozenset())
        return {body: pricer.body(body) for body in bodies}
    before, inside = known
    if not inside:
        inside = frozenset(body for body in bodies if _stays_inside(before, body))
        _KNOWN[workload] = _Known(before, inside)
    return {body: (before if body in inside else pricer).body(body) for body in bodies}


def _differ_in_network(one: Pricer, other: Pricer) -> bool:
    """Whether two pricers are alike but for what joins the nodes."""
    cluster = replace(one.cluster, network=other.cluster.network)
    return replace(one, cluster=cluster) == other


def _stays_inside(pricer: Pricer, body: Body) -> bool:
    """Whether all messages of a body are collectives within nodes."""
    items = (item for item, _, _ in leaves(body.items, body.phase))
    sent = (item.message if isinstance(item, Beside) else item for item in items)
    return all(pricer.is_inside(message) for message in sent if isinstance(message, Message))
