"""Prices of a workload whose messages a graph carries."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from rehearsal.simulator.pricing.price import Price, in_a_row, message
from rehearsal.simulator.pricing.pricer import Pricer
from rehearsal.simulator.primitives.workload import Beside, Body, Item, Phase, Repeat

if TYPE_CHECKING:
    from rehearsal.simulator.engines.mapping.routing import RoutedWorkload


def routed_prices(
    pricer: Pricer, routed: RoutedWorkload, on_switch: Mapping[Body, Price]
) -> dict[Body, Price]:
    """Price of every body, with the time that each message takes alone on the graph.

    Merged layers launch their kernels in another order, in which the CPU could not run
    ahead during their collectives. So the first op of such a pass takes the launch
    stalls of the unmerged pass, and the last all of its CPU time.
    """
    prices, per_call = dict(on_switch), {}
    for body, traffic in routed.traffic.items():
        item, _, calls = routed.sent[body]
        time = traffic.isolated_time() / calls
        per_call[body] = message(time, pricer.message_host_time(item))
        prices[body] = per_call[body].repeat(calls)
    for body, parts in routed.merged:
        sent = {id(routed.sent[p].message): per_call[p] for p in parts if p in per_call}
        whole = _price(pricer, body.items, body.phase, sent)
        for part in parts:
            prices[part] = replace(prices[part], issued=0.0, host=0.0)
        first, last = prices[parts[0]], prices[parts[-1]]
        prices[parts[0]] = replace(first, issued=first.busy + whole.issued - whole.busy)
        prices[parts[-1]] = replace(last, host=whole.host)
    return prices


def _price(pricer: Pricer, items: Iterable[Item], phase: Phase, sent: Mapping[int, Price]) -> Price:
    """Price of items in a row, given those of some messages by their identity."""

    def of(item: Item) -> Price:
        if isinstance(item, Repeat):
            once = _price(pricer, item.items, item.phase or phase, sent)
            return once.repeat(item.count)
        if isinstance(item, Beside):
            works = pricer.items(item.works, phase)
            return of(item.message).beside(works, pricer.profile.overlap_slowdown)
        return sent.get(id(item)) or pricer.item(item, phase)

    return in_a_row(map(of, items))
