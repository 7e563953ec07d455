"""What workers put on the links of the plan's own network.

Loaded only for plans that name a graph between their nodes; all of this is NumPy.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from rehearsal.simulator.prediction.results.links import routed_workload
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.runs.neighbors import linked, senders_of
from rehearsal.simulator.prediction.runs.node_links import NodeLinks
from rehearsal.simulator.prediction.runs.node_messages import neighbor_messages, server_messages
from rehearsal.simulator.prediction.runs.schemes.gossip import Gossip, gossip_graph
from rehearsal.simulator.prediction.runs.schemes.periodic_means import PeriodicMeans
from rehearsal.simulator.prediction.runs.schemes.scheme import Scheme
from rehearsal.simulator.prediction.runs.setting import Setting
from rehearsal.simulator.prediction.runs.worker import Pace
from rehearsal.topologies.graphs.arrays import Floats
from rehearsal.topologies.units import BytesPerSecond, Ratio


@dataclass(frozen=True, slots=True, eq=False)
class LinkUse:
    """Bytes a second on every link, in the order of the network.

    Fields:
        links: of the network.
        rates: that they carry [B/s].
    """

    links: NodeLinks
    rates: Floats

    @property
    def utilization(self) -> Floats:
        """Part of each link's bandwidth [1]."""
        return self.rates / self.links.wiring.bandwidth

    def busiest(self, count: int) -> list[tuple[str, BytesPerSecond, Ratio]]:
        """Name, rate and utilization of the links that are used most."""
        wiring, used = self.links.wiring, self.utilization
        order = np.argsort(-used, kind="stable")[:count].tolist()
        return [
            (wiring.link_name(link), float(self.rates[link]), float(used[link])) for link in order
        ]

    def to_json(self) -> dict[str, list[Any]]:
        """Plain data in SI units: a list for each key, with a value for each link."""
        wiring = self.links.wiring
        return {
            "link": [wiring.link_name(link) for link in range(len(self.rates))],
            "bytes_per_s": self.rates.tolist(),
            "utilization": self.utilization.tolist(),
        }


def link_use(setting: Setting, scheme: Scheme, links: NodeLinks, paces: Sequence[Pace]) -> LinkUse:
    """Use of links by what workers exchange, and by their own steps.

    Args:
        setting: what the run is of.
        scheme: by which workers exchange what they learn.
        links: between the nodes.
        paces: what each worker does in a second.
    """
    rates = np.zeros(len(links.wiring.bandwidth))
    for number, pace in enumerate(paces):
        step = setting.steps[number]
        if setting.workers.nodes > 1:
            first = number * setting.workers.devices
            rates += pace.steps * _step_bytes(step, first)[: len(rates)]
    if isinstance(scheme, PeriodicMeans):
        return LinkUse(links, rates + scheme.on_links(paces))
    received = np.array([pace.received for pace in paces])
    if isinstance(scheme, Gossip) or setting.keys.centre == "neighbors":
        graph = gossip_graph(setting)
        senders = senders_of(graph) if isinstance(scheme, Gossip) else linked(graph)
        rates += links.loads(neighbor_messages(setting, senders), received)
    else:
        pushes = server_messages(setting)
        sent = np.array([pace.sent for pace in paces])
        rates += links.loads(pushes, sent) + links.loads(pushes.back, received)
    return LinkUse(links, rates)


def _step_bytes(step: Prediction, first: int) -> Floats:
    """Bytes that a worker's own step puts on every link.

    Args:
        step: of this worker, or of one that is like it.
        first: of its devices.
    """
    routed = routed_workload(step)
    mesh, router = routed.builder.mesh, routed.builder.router
    total = np.zeros(len(router.bandwidth))
    for op in step.job.workload.ops:
        if op.body in routed.traffic:
            total += routed.traffic[op.body].moved(first - mesh.first).bytes_on_links()
    return total
