"""What is predicted for Gloo on long links, and which latencies an emulated network gets."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.calibration.backend.emulated_network.emulated_cluster import (
    build_emulated_topology,
    list_network_changes,
)
from rehearsal.calibration.backend.emulated_network.namespace_config import find_longest_routes
from rehearsal.calibration.backend.execution_options import ExecutionOptions
from rehearsal.calibration.backend.plan_support.plan_as_run import plan_for_backend
from rehearsal.simulator.prediction.resolve import resolve_plan

JOB = {"model.family": "mlp", "model.widths": [256] * 5, "batch.micro": 1, "batch.global": 4}
JOB |= {"cluster.device": "gtx-580", "cluster.nodes": 4, "synchronization.overlap": False}
JOB |= {"cluster.network.link": "ethernet-1", "cluster.network.multipath": "one"}
JOB |= {"training.precision": "fp32"}
SITES = {"cluster.sites.count": 2, "cluster.sites.bandwidth": "40 Mbit/s"}
RDMA = {"cluster.network.link": "roce-100"}  # which has no TCP window
GLOO = {"cluster.profile": "gloo-emulated"}


def count_latencies(keys):
    """Return how many latencies between the sites a step waits for."""
    near, far = (
        simulate(Plan.from_mapping({}, JOB | SITES | keys | {"cluster.sites.latency": latency}))
        for latency in ("1 s", "2 s")
    )
    return far.step_time_s - near.step_time_s


@pytest.mark.parametrize(
    ("keys", "with_nccl", "with_gloo"),
    [
        ({"synchronization.algorithm": "ring"}, 6, 12),
        ({"synchronization.algorithm": "double-binary-tree"}, 4, 5),
        ({"synchronization.scheme": "gossip", "synchronization.workers": 4}, 1, 2),
    ],
    ids=["ring", "tree", "gossip"],
)
def test_gloo_waits_for_the_receiver_in_every_step(keys, with_nccl, with_gloo):
    assert count_latencies(keys | RDMA) == pytest.approx(with_nccl, rel=0.02)
    assert count_latencies(keys | GLOO) == pytest.approx(with_gloo, rel=0.02)


@pytest.mark.parametrize(("nodes", "num_routes"), [(4, 4), (8, 6)])
def test_a_tree_behind_a_switch_waits_for_the_route_of_every_level(nodes, num_routes):
    keys = JOB | RDMA | {"cluster.nodes": nodes, "batch.global": nodes, "topology": "star"}
    keys |= {"synchronization.algorithm": "double-binary-tree"}
    near, far = (
        simulate(Plan.from_mapping({}, keys | {"cluster.network.hop_latency": latency}))
        for latency in ("1 s", "1.5 s")
    )
    assert far.step_time_s - near.step_time_s == pytest.approx(num_routes, rel=0.02)


@pytest.mark.parametrize(
    "keys",
    [
        {"cluster.network.latency": "30 ms"},
        {"cluster.network.latency": "30 ms", "cluster.network.topology": "full"},
        {"cluster.network.hop_latency": "15 ms", "cluster.network.topology": "star"},
        SITES | {"cluster.sites.latency": "30 ms"},
        {"synchronization.scheme": "local-sgd", "synchronization.latency": "30 ms"},
        {"synchronization.scheme": "local-sgd", "synchronization.latency": "30 ms"}
        | {"synchronization.bandwidth": "40 Mbit/s"},
    ],
    ids=["link", "link of a graph", "hop", "sites", "workers", "uplinks"],
)
def test_every_stated_latency_reaches_the_emulated_cables(keys):
    plan = plan_for_backend(Plan.from_mapping({}, JOB | keys), ExecutionOptions(network="emulated"))
    latency, _ = find_longest_routes(build_emulated_topology(resolve_plan(plan)))
    assert latency == pytest.approx(0.03)


def test_a_latency_of_microseconds_stays_where_it_is():
    plan = Plan.from_mapping({}, JOB | {"cluster.network.latency": "20 us"})
    assert list_network_changes(plan) == ()
