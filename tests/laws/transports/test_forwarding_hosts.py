"""A host's TCP and PCIe limits hold for all bytes on its cables, including those it forwards."""

import numpy as np
import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.engines.network.host_limit_links import HostLimits
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.topologies import catalogue
from rehearsal.topologies.graphs.routed_network import RoutedNetwork
from rehearsal.topologies.graphs.topology_registry import build_topology

SIZE = 1e9
TCP_LIMIT = catalogue.get_link("ethernet-25").copy_rate
PCIE_LIMIT = catalogue.get_link("pcie-4-x16").bandwidth
HUB_PLAN = {
    "model": {"name": "bert-large", "attention": "flash"},
    "batch": {"global": 1024, "micro": 16},
    "training": {"library": "ddp"},
    "synchronization": {"scheme": "parameter-server"},
    "cluster": {
        "device": "rtx-4090",
        "nodes": 32,
        "gpus_per_node": 1,
        "network": {"topology": "wheel", "link": "ethernet-25"},
    },
}


def all_to_all_time(nodes, background=(), gpus_per_node=1, **network):
    cluster = {"device": "a100", "nodes": nodes, "gpus_per_node": gpus_per_node}
    cluster |= {"network": network | {"nics_per_node": 1}, "background": list(background)}
    collective = {"pattern": "all-to-all", "size": f"{SIZE} B"}
    plan = CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
    return predict_collective(plan).time_s


@pytest.mark.parametrize("engine", ["event", "analytical"])
def test_hub_forwards_pushes_and_pulls_at_the_tcp_limit(engine):
    """Each of 31 spokes carries 2.35 GB each way, and the step computes for 0.4 s."""
    step_time = simulate(Plan.from_mapping(HUB_PLAN), engine=engine).step_time_s
    assert 0 < step_time - 31 * 2.35e9 / TCP_LIMIT < 0.8


def test_hub_forwards_gossip_at_the_tcp_limit():
    """Each of the 31 nodes on the rim has distant neighbours, which it reaches through the hub."""
    overrides = {"scheme": "gossip", "neighbors": "exponential"}
    plan = Plan.from_mapping(HUB_PLAN | {"synchronization": overrides})
    assert simulate(plan).step_time_s > 31 * 4 * 336e6 / TCP_LIMIT


@pytest.mark.parametrize(
    ("network", "limit"),
    [
        ({"link": "ethernet-25"}, TCP_LIMIT),
        ({"link": "infiniband-hdr"}, PCIE_LIMIT),
        ({"link": "infiniband-hdr", "bandwidth": "100 Gbit/s"}, PCIE_LIMIT),
    ],
)
def test_hub_forwards_an_all_to_all_within_its_limit(network, limit):
    """Each of the 15 nodes on the rim reaches 10 others only through the hub."""
    forwarded_bytes = 15 * 10 * SIZE / 16
    time = all_to_all_time(16, topology="wheel", **network)
    assert 1 < time / (forwarded_bytes / limit) < 2


def test_stated_bandwidth_does_not_lift_the_pcie_limit_of_many_cables():
    time = all_to_all_time(8, topology="full", link="infiniband-hdr", bandwidth="200 Gbit/s")
    assert time >= 7 / 8 * SIZE / PCIE_LIMIT


@pytest.mark.parametrize("gpus_per_node", [1, 2])
def test_cross_traffic_takes_its_share_of_the_hubs_limit(gpus_per_node):
    """No spoke is full with or without these flows, so they meet the job only in the hub."""
    flows = [{"from": node, "to": node + 7, "rate": "1 Gbit/s"} for node in range(1, 9)]
    link = {"topology": "wheel", "link": "ethernet-100"}
    idle, busy = (all_to_all_time(16, load, gpus_per_node, **link) for load in ((), flows))
    assert busy > 1.01 * idle


def test_host_carries_the_sum_of_the_paths_that_cross_it():
    network = build_topology("ring", hosts=4, bandwidth=1.0, latency=0.0)
    router = HostLimits(all_cables=1.5, network=network).apply_to(RoutedNetwork(network=network))
    loads = router.routes([(0, 2)]).link_loads(1.0, len(router.bandwidth))
    outbound, inbound = loads[network.num_links :].reshape(2, 4)
    np.testing.assert_allclose(outbound, [1, 0.5, 0, 0.5])
    np.testing.assert_allclose(inbound, [0, 0.5, 1, 0.5])
