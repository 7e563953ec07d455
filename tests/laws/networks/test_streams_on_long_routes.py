"""A stream pays its route's latency once, on every kind of network."""

from itertools import combinations

import networkx as nx
import pytest

from rehearsal import simulate
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.algorithms.collectives.options import CollectiveOptions
from rehearsal.simulator.output.reporting.critical_path import compute_contributions
from tests.oracles.chunk_reference import simulate_chunks
from tests.oracles.network_bounds import CABLE_EFFICIENCY
from tests.oracles.simulator_access import collective_json, load_short_keys
from tests.oracles.transfer_bounds import GBIT

GPIPE = {"model.name": "gpt2-medium", "batch.global": 64, "batch.micro": 1, "pipeline": 2}
GPIPE |= {"schedule": "gpipe", "overlap_sends": True, "device": "a100-sxm4-80gb", "nodes": 2}
GPIPE |= {"gpus_per_node": 1, "network.link": "roce-10"}
DDP = {"model.name": "gpt2-medium", "batch.global": 8, "batch.micro": 1, "zero": 0, "nodes": 8}
DDP |= {"bucket": "2 GB", "device": "a100", "gpus_per_node": 1, "network.link": "roce-10"}
TREE = "double-binary-tree"
TWO_SITES = {"sites.count": 2, "sites.bandwidth": "5 Gbit/s"}
# Each kind of network, and the key of its latency.
NETWORKS = {
    "sites": (TWO_SITES, "sites.latency"),
    "cables": ({"topology": "full"}, "hop_latency"),
    "switch": ({}, "network.latency"),
    "star": ({"topology": "star"}, "network.latency"),
}
SIZE = 50e6


def count_latencies(plan, network, near=0.05, far=0.1, **options):
    """Return for how many more latencies a step waits, if they grow from `near` to `far`."""
    keys, latency_key = NETWORKS[network]
    plans = [
        load_short_keys(plan | keys | {latency_key: f"{latency} s"}) for latency in (near, far)
    ]
    near_time, far_time = (simulate(each, **options).step_time_s for each in plans)
    return (far_time - near_time) / (far - near)


def test_gpipe_over_tcp_waits_once_per_direction():
    plan = GPIPE | {"network.link": "ethernet-10", "sockets": 16, "algorithm": "fastest"}
    # The tied embedding and the gradient norm cross once each too.
    assert count_latencies(plan, "sites", 0.0001, 0.05) == pytest.approx(4, abs=0.1)


@pytest.mark.parametrize("engine", ["event", "analytical"])
@pytest.mark.parametrize("network", NETWORKS)
def test_only_blocking_sends_wait_in_every_micro_batch(network, engine):
    def count_per_micro_batch(**keys):
        few, many = (
            count_latencies(GPIPE | keys | {"batch.global": count}, network, engine=engine)
            for count in (8, 16)
        )
        return (many - few) / 8

    assert count_per_micro_batch() == pytest.approx(0, abs=0.01)
    assert count_per_micro_batch(overlap_sends=False) == pytest.approx(2, abs=0.01)
    # 1F1B has two micro-batches in flight, which share a round trip.
    assert count_per_micro_batch(schedule="1f1b") == pytest.approx(1, abs=0.01)


@pytest.mark.parametrize("schedule", ["gpipe", "1f1b", "zb-h1", "zb-v"])
def test_engines_agree_on_sends_in_flight(schedule):
    keys = {"schedule": schedule, "pipeline": 4, "nodes": 4, "batch.global": 12}
    plan = load_short_keys(GPIPE | keys | {"network.link": "roce-100", "network.latency": "3 ms"})
    analytical = simulate(plan, engine="analytical")
    assert simulate(plan, engine="event").step_time_s == pytest.approx(analytical.step_time_s)


def test_the_critical_path_names_the_latency_of_sends():
    result = simulate(load_short_keys(GPIPE | TWO_SITES | {"sites.latency": "50 ms"}))
    times = {each.name: each.time for each in compute_contributions(result)}
    assert times["latency of sends"] == pytest.approx(0.1)
    assert sum(times.values()) == pytest.approx(result.step_time_s)


def test_a_tree_on_far_cables_waits_for_at_most_its_six_hops():
    plan = DDP | {"algorithm": TREE}
    assert 0.99 < count_latencies(plan, "cables", 0, 0.02) < 6
    assert count_latencies(plan, "cables", 5, 10) == pytest.approx(6)


@pytest.mark.parametrize("device", ["a100", "tpu-v4"], ids=["NCCL's model", "closed form"])
def test_a_tree_on_a_far_switch_does_not_wait_for_every_chunk(device):
    assert count_latencies(DDP | {"algorithm": TREE, "device": device}, "switch") < 7.01


def test_sharp_waits_for_the_way_to_the_switch_and_back():
    plan = DDP | {"algorithm": "in-network", "topology": "star"}
    near, far = (simulate(load_short_keys(plan | {"hop_latency": time})) for time in ("1 s", "2 s"))
    assert far.step_time_s - near.step_time_s == pytest.approx(2)


def test_only_nccl_over_rdma_waits_in_every_step_of_a_ring():
    nccl = DDP | {"algorithm": "ring", "synchronization.overlap": False}
    over_tcp = nccl | {"network.link": "ethernet-10", "network.window": "10 GB"}
    plans = (over_tcp, nccl, nccl | {"library": "ddp"})
    assert [count_latencies(each, "sites", 1, 2) for each in plans] == pytest.approx([4, 14, 14])


def build_network(kind, num_hosts, latency):
    """Return the reference's graph and the plan's keys for a topology or a number of sites."""
    if isinstance(kind, str):
        graph = {"full": nx.complete_graph, "ring": nx.cycle_graph}[kind](num_hosts)
        nx.set_edge_attributes(graph, CABLE_EFFICIENCY * GBIT, "rate")
        nx.set_edge_attributes(graph, latency, "delay")
        keys = {"topology": kind, "hop_latency": f"{latency} s", "bandwidth": "1 Gbit/s"}
        return graph, {f"cluster.network.{key}": value for key, value in keys.items()}
    graph = nx.Graph()
    switches = range(num_hosts, num_hosts + kind)
    cables = [(host, switches[host * kind // num_hosts]) for host in range(num_hosts)]
    graph.add_edges_from(cables, rate=80 * GBIT, delay=0)
    graph.add_edges_from(combinations(switches, 2), rate=GBIT, delay=latency)
    keys = {"count": kind, "bandwidth": "1 Gbit/s", "latency": f"{latency} s"}
    return graph, {f"cluster.sites.{key}": value for key, value in keys.items()}


@pytest.mark.parametrize(
    "network", [(2, 4), (2, 8), (4, 8), (3, 12), ("full", 5), ("full", 8), ("ring", 7)]
)
@pytest.mark.parametrize(
    ("pattern", "algorithm", "low", "high"),
    [
        ("all-reduce", TREE, 0.8, 1.2),
        ("broadcast", "chain", 0.97, 1.03),
        # A ring's bytes are taken to hide none of its latencies, although between sites they can.
        ("all-reduce", "ring", 0.99, 1.45),
    ],
)
def test_streams_match_a_simulation_of_every_chunk(network, pattern, algorithm, low, high):
    kind, num_hosts = network
    options = CollectiveOptions(grain=5e3)
    steps = COLLECTIVE_ALGORITHMS[pattern, algorithm].build_steps(num_hosts, SIZE, options)
    plan = {"collective.pattern": pattern, "collective.algorithm": algorithm}
    plan |= {"collective.size": f"{SIZE} B", "cluster.device": "a100", "cluster.nodes": num_hosts}
    plan |= {"cluster.gpus_per_node": 1, "cluster.network.link": "roce-100"}
    for latency in (0.001, 0.05, 0.2, 2.0):
        graph, keys = build_network(kind, num_hosts, latency)
        time = collective_json(plan | keys)["collective_time_s"]
        assert low < time / simulate_chunks(steps, graph) < high, latency
