"""Predict flow completion times with a max-min fair network model."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from rehearsal.simulator.engines.clock import Clock
from rehearsal.simulator.engines.network.fluid import FluidNetwork
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.units import Ratio, Seconds
from tests.calibration.backend.emulated_network.tcp_flows import Flow


class LinkParams(NamedTuple):
    """The link model: time = latency + size / (efficiency · bandwidth).

    Fields:
        efficiency: Payload throughput as a fraction of the shaped rate.
        latency: The time of an empty flow [s].
    """

    efficiency: Ratio
    latency: Seconds


def predict_flow_times(
    routed_network: RoutedNetwork, flows: Sequence[Flow], link_params: LinkParams
) -> list[Seconds]:
    """Return each flow's completion time under max-min fair link sharing [s].

    `routed_network` must have single-path routes.
    """
    clock = Clock()
    network = FluidNetwork(clock, routed_network.bandwidth * link_params.efficiency)
    routes = routed_network.routes([flow[:2] for flow in flows])
    end_times: dict[int, Seconds] = {}

    def start_flow(flow_id: int, _: object) -> None:
        done = network.start(routes.for_pair(flow_id)[0].tolist(), flows[flow_id].size)
        done.callbacks.append(lambda _: end_times.setdefault(flow_id, clock.now))

    for flow_id, flow in enumerate(flows):
        start = clock.timeout(flow.start_time + link_params.latency)
        start.callbacks.append(partial(start_flow, flow_id))
    clock.run()
    return [end_times[flow_id] - flow.start_time for flow_id, flow in enumerate(flows)]
