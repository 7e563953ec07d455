"""What is predicted for Gloo on long links, and which latencies an emulated network gets."""

import heapq
from collections import Counter, defaultdict

import pytest

from rehearsal import Plan, simulate
from rehearsal.calibration.emulation.namespace_config import find_longest_routes
from rehearsal.calibration.torch_engine.emulated_cluster import (
    build_emulated_topology,
    list_network_changes,
)
from rehearsal.calibration.torch_engine.runner import RunOptions, plan_for_backend
from rehearsal.simulator.cost_models.collectives.pipelines import double_tree_all_reduce
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.pricing.site_links import later_crossing_time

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


def simulate_streamed_tree(num_ranks, latency):
    """Time a tree chunk by chunk. Each direction between its two sites needs 1 s for all bytes."""
    sends_by_block = defaultdict(list)
    for step in double_tree_all_reduce(num_ranks, 1.0, grain=1e-4):
        for repetition in range(step.round.count):
            ends = step.round.sender, step.round.receiver, step.accumulate
            for *send, (block,) in zip(*ends, step.blocks(repetition), strict=True):
                sends_by_block[block].append(tuple(send))
    chunk_time, free, events, end = 0.5 / len(sends_by_block), Counter(), [], 0.0
    for block, sends in sends_by_block.items():
        leaves = {sender for sender, *_ in sends} - {r for _, r, is_up in sends if is_up}
        events += [(0.0, block, send) for send in sends if send[0] in leaves and send[2]]
    heapq.heapify(events)
    arrivals = defaultdict(list)
    while events:
        now, block, (sender, receiver, is_up) = heapq.heappop(events)
        if (site := 2 * sender // num_ranks) != 2 * receiver // num_ranks:
            free[site] = max(free[site], now) + chunk_time
            now = free[site] + latency
        end, sends = max(end, now), sends_by_block[block]
        (times := arrivals[block, receiver, is_up]).append(now)
        if len(times) == sum(send[1:] == (receiver, is_up) for send in sends):
            up = [send for send in sends if is_up and send[0] == receiver and send[2]]
            for send in up or [send for send in sends if send[0] == receiver and not send[2]]:
                heapq.heappush(events, (max(times), block, send))
    return end


@pytest.mark.parametrize("latency", [0.0, 0.05, 0.1, 0.25, 0.5, 2.0])
@pytest.mark.parametrize("num_ranks", [4, 8])
def test_a_tree_hides_its_later_crossings_as_streamed_chunks_do(num_ranks, latency):
    predicted = 1.0 + latency + later_crossing_time("double-binary-tree", 2, latency, 1.0)
    # The formula also has to hold for slow NICs, which hide less than these unlimited ones.
    assert 1 - 1e-9 < predicted / simulate_streamed_tree(num_ranks, latency) < 1.2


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
    plan = plan_for_backend(Plan.from_mapping({}, JOB | keys), RunOptions(network="emulated"))
    latency, _ = find_longest_routes(build_emulated_topology(resolve_plan(plan)))
    assert latency == pytest.approx(0.03)


def test_a_latency_of_microseconds_stays_where_it_is():
    plan = Plan.from_mapping({}, JOB | {"cluster.network.latency": "20 us"})
    assert list_network_changes(plan) == ()
