"""Nodes are placed along the cables, whatever numbers a graph gives its hosts."""

import json
from random import Random

import networkx as nx
import numpy as np
import pytest

from rehearsal import Plan, PlanError, simulate
from rehearsal.simulator.planning.network.routed_graph import build_routed_network
from rehearsal.simulator.prediction.placement.node_placement import place_nodes
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.topologies.graphs import build_topology, host_placement
from rehearsal.topologies.graphs.routed_network import RoutedNetwork, compute_link_loads

TOPOLOGY = "cluster.network.topology"
SMALL = Plan(
    {
        "model": {"family": "gpt", "layers": 8, "hidden": 256, "heads": 8}
        | {"sequence_length": 256, "vocabulary": 512, "attention": "flash"},
        "batch": {"global": 8, "micro": 1},
        "parallelism": {"zero": 0},
        "training": {"precision": "fp16"},
        "cluster": {"device": "a100", "nodes": 8, "gpus_per_node": 1}
        | {"network": {"link": "roce-10", "bandwidth": "100 Mbit/s", "topology": "ring"}},
    }
)
LONG_CONTEXT = SMALL.replace(
    {
        "model": {"family": "gpt", "layers": 24, "hidden": 2048, "heads": 16}
        | {"sequence_length": 16384, "vocabulary": 51200, "attention": "flash"},
        "batch.global": 2,
        "parallelism": {"zero": 0, "recompute": "selective", "context": 8},
        "synchronization.algorithm": "fastest",
        "cluster.network.bandwidth": None,
    }
)
ONE_SERVER = {"scheme": "parameter-server", "servers": 1}
DEDICATED = {"synchronization": ONE_SERVER | {"dedicated_servers": True}}
PIPELINE = {"parallelism.pipeline": 8}
RING_ORDER = [0, 3, 6, 1, 4, 7, 2, 5]
RL = Plan(
    {
        "model": {"name": "qwen2.5-0.5b"},
        "batch": {"global": 8},
        "training": {"objective": "grpo"},
        "rollout": {"prompts": 4, "samples_per_prompt": 2, "prompt_length": 64}
        | {"response_length": 32, "max_response_length": 64, "gpus": 2},
        "cluster": {"device": "h100", "nodes": 4, "gpus_per_node": 1}
        | {"network": {"link": "ethernet-100", "topology": "wheel"}},
    }
)


def on_file(plan, path, graph):
    """Return the plan on a NetworkX graph, whose vertices are listed in ascending order."""
    nodes = [{"id": node, **graph.nodes[node]} for node in sorted(graph)]
    edges = [{"source": source, "target": target} for source, target in graph.edges]
    path.write_text(json.dumps({"directed": False, "nodes": nodes, "edges": edges}))
    return plan.replace({TOPOLOGY: "file", "cluster.network.file": str(path)})


def shuffle(graph, seed):
    numbers = Random(seed).sample(range(len(graph)), len(graph))
    return nx.relabel_nodes(graph, dict(zip(graph, numbers, strict=True)))


def find_hosts(plan):
    resolved = resolve_plan(plan)
    return place_nodes(resolved, resolved.profile).hosts


def step_time(plan):
    return simulate(plan).step_time_s


def test_context_parallelism_on_a_renumbered_ring_is_as_fast_as_on_the_ring(tmp_path):
    plan = on_file(LONG_CONTEXT, tmp_path / "ring.json", nx.cycle_graph(RING_ORDER))
    assert step_time(plan) == pytest.approx(step_time(LONG_CONTEXT), rel=1e-6)
    assert step_time(plan) == pytest.approx(22.4, rel=0.01)
    assert step_time(plan.replace(placement="rank")) == pytest.approx(62.5, rel=0.01)


def test_pipeline_follows_the_cables_of_a_renumbered_ring(tmp_path):
    plan = on_file(SMALL.replace(PIPELINE), tmp_path / "ring.json", nx.cycle_graph(RING_ORDER))
    result = simulate(plan)
    assert result.step_time_s == pytest.approx(step_time(SMALL.replace(PIPELINE)), rel=1e-6)
    assert step_time(plan.replace(placement="rank")) > 1.3 * result.step_time_s
    hosts = result.to_json()["placement"]
    assert nx.utils.edges_equal(nx.cycle_graph(hosts).edges, nx.cycle_graph(RING_ORDER).edges)
    assert step_time(plan.replace(placement=hosts)) == result.step_time_s


@pytest.mark.parametrize(
    "graph",
    [nx.cycle_graph(8), nx.wheel_graph(8), nx.gnp_random_graph(8, 0.45, seed=3)],
    ids=["ring", "wheel", "random"],
)
@pytest.mark.parametrize(
    "job",
    [
        {"parallelism.pipeline": 4},
        {"parallelism.tensor": 2, "parallelism.context": 2},
        {"parallelism.zero": 3, "parallelism.shard": 4},
        {"synchronization.algorithm": "halving-doubling"},
        {"synchronization": ONE_SERVER},
        {"synchronization": {"scheme": "asynchronous", "servers": 1}},
        {"synchronization": {"scheme": "diloco", "workers": 2, "period": 2}},
        {"synchronization": {"scheme": "local-sgd", "groups": 2, "global_period": 4}},
        {"synchronization": {"scheme": "gossip", "neighbors": "exponential"}},
        DEDICATED | {"cluster.nodes": 4},
    ],
    ids=str,
)
def test_numbers_of_the_hosts_do_not_change_the_step(tmp_path, graph, job):
    first, second = (
        on_file(SMALL.replace(job), tmp_path / f"{seed}.json", shuffle(graph, seed))
        for seed in (1, 2)
    )
    assert step_time(first) == pytest.approx(step_time(second), rel=0.03)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        PIPELINE,
        {"parallelism.context": 8},
        {TOPOLOGY: "torus", "parallelism.zero": 3, "parallelism.shard": 4},
        {TOPOLOGY: "leaf-spine", "parallelism.pipeline": 2},
        {TOPOLOGY: "full", "synchronization": ONE_SERVER},
    ],
    ids=str,
)
def test_given_numbering_wins_ties(changes):
    assert find_hosts(SMALL.replace(changes)) == ()


def test_stated_ring_order_keeps_the_numbering_that_it_is_written_for(tmp_path):
    plan = on_file(SMALL.replace(PIPELINE), tmp_path / "ring.json", nx.cycle_graph(RING_ORDER))
    assert find_hosts(plan)
    assert find_hosts(plan.replace(ring_order=RING_ORDER)) == ()


def test_colocated_server_is_at_the_hub_of_a_renumbered_wheel(tmp_path):
    plan = SMALL.replace(synchronization=ONE_SERVER)
    renumbered = on_file(plan, tmp_path / "wheel.json", nx.wheel_graph([5, 0, 1, 2, 3, 4, 6, 7]))
    assert find_hosts(renumbered)[0] == 5
    assert step_time(renumbered) == pytest.approx(step_time(plan.replace({TOPOLOGY: "wheel"})))


def test_faults_name_the_hosts_of_the_graph_and_not_the_nodes_on_them(tmp_path):
    plan = SMALL.replace(PIPELINE | {"model.tied_embeddings": False})
    cut = plan.replace(failed=[["host 2", "host 3"]])
    assert {find_hosts(cut)[0], find_hosts(cut)[-1]} == {2, 3}
    line = on_file(plan, tmp_path / "line.json", nx.path_graph(8))
    assert step_time(cut) == pytest.approx(step_time(line))


@pytest.mark.parametrize("family", ["torus", "leaf-spine"])
def test_placed_network_has_the_routes_and_labels_of_its_hosts(family):
    sizes = (
        {"shape": (2, 4)} if family == "torus" else {"leaves": 2, "hosts_per_leaf": 4, "spines": 2}
    )
    given = RoutedNetwork(network=build_topology(family, bandwidth=1.0, latency=0.0, **sizes))
    placed, pairs = given.with_placement([5, 2, 7]), np.array([[0, 1], [2, 3], [7, 0]])
    assert placed.hosts == (5, 2, 7, 0, 1, 3, 4, 6)
    assert placed.network.labels[:3] == ("host 5", "host 2", "host 7")
    assert [*map(placed.link_name, range(16))] == [*map(given.link_name, range(16))]
    expected = given.routes([[5, 2], [7, 0], [6, 5]]).link_loads(1.0, len(given.bandwidth))
    assert compute_link_loads(placed, pairs, np.ones(3)) == pytest.approx(expected)


def test_nodes_are_placed_within_their_own_sites(tmp_path):
    sites = {"cluster.sites": {"count": 2, "bandwidth": "10 Gbit/s", "latency": "0 s"}}
    plan = SMALL.replace(sites | {"cluster.nodes": 16, "parallelism.context": 8})
    renumbered = on_file(plan, tmp_path / "ring.json", nx.cycle_graph(RING_ORDER))
    hosts = find_hosts(renumbered)
    assert (sorted(hosts[:8]), sorted(hosts[8:])) == ([*range(8)], [*range(8, 16)])
    assert step_time(renumbered) == pytest.approx(step_time(plan), rel=0.03)
    labels = {text.get_text() for text in simulate(renumbered).plot_network().axes[0].texts}
    assert f"{hosts[1]}\nnode 1" in labels


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"placement": [0, 1, 2, 3, 4, 5, 6, 8]}, "there is no host 8; host indices are 0 to 7"),
        ({"placement": [0, 1, 2, 3, 4, 5, 6, 6]}, "lists host 6 twice"),
        ({"placement": [1, 0]}, "has no host for node 2; list 8 hosts"),
        ({"placement": "best"}, 'write "auto", "rank", or a list'),
        ({"placement": [*range(1, 9)], TOPOLOGY: "rail-optimized"}, "there is no host 8"),
    ],
    ids=str,
)
def test_invalid_placement_is_refused(changes, message):
    with pytest.raises(PlanError, match=f"cluster.network.placement: .*{message}"):
        SMALL.replace(changes)


def test_explanation_and_plot_name_a_placement_only_if_it_moves_a_node():
    moved = simulate(SMALL.replace(DEDICATED | {TOPOLOGY: "wheel"}))
    hosts = moved.to_json()["placement"]
    assert f"then of the servers: {hosts}" in moved.text(explain=True)
    labels = {text.get_text() for text in moved.plot_network().axes[0].texts}
    assert {"host 0\nserver 0", f"host {hosts[3]}\nnode 3"} <= labels
    unmoved = simulate(SMALL)
    assert "placement" not in unmoved.to_json()
    assert "placement" not in unmoved.text(explain=True)


# -- dedicated servers -----------------------------------------------------------------


def test_dedicated_server_is_as_fast_on_a_star_as_on_the_switch_and_at_the_hub_of_a_wheel():
    job = {"model": {"name": "gpt2"}, "batch": {"global": 32}, "cluster.network.bandwidth": None}
    plan = SMALL.replace(DEDICATED | job)
    switch, star, wheel = (plan.replace({TOPOLOGY: name}) for name in ("switch", "star", "wheel"))
    assert step_time(switch) == pytest.approx(2.53, rel=0.01)
    assert step_time(star) == pytest.approx(step_time(switch), rel=0.01)
    assert find_hosts(wheel)[-1] == 0
    assert step_time(wheel) < 0.25 * step_time(star)


@pytest.mark.parametrize(
    "network",
    [
        *({TOPOLOGY: name} for name in ("ring", "full", "random", "random-regular", "torus")),
        *({TOPOLOGY: name} for name in ("mesh", "hypercube", "leaf-spine", "clos", "fat-tree")),
        *({TOPOLOGY: name} for name in ("dragonfly", "rail-optimized")),
        {TOPOLOGY: "torus", "shape": [3, 4]},
        {TOPOLOGY: "hypercube", "dimension": 4},
        {TOPOLOGY: "switch", "gpus_per_node": 2, "cluster.node.topology": "switch", "global": 16},
    ],
    ids=str,
)
def test_every_graph_has_hosts_for_dedicated_servers(network):
    plan = SMALL.replace(DEDICATED | network | {"model.layers": 1})
    assert build_routed_network(plan.cluster).num_endpoints >= 9
    assert step_time(plan) > 2 * plan.build_model().parameters / 12.5e6  # one push


def test_file_without_a_host_for_the_server_is_refused(tmp_path):
    with pytest.raises(PlanError, match="only 0 spare; give it 9 hosts"):
        on_file(SMALL.replace(DEDICATED), tmp_path / "ring.json", nx.cycle_graph(8))


# -- reinforcement learning ------------------------------------------------------------


@pytest.mark.parametrize(
    "changes",
    [
        {"failed": [["host 0", "host 1"]]},
        {"ring_order": [3, 2, 1, 0]},
        {TOPOLOGY: "torus", "shape": [2, 2]},
    ],
    ids=str,
)
def test_trainer_uses_hosts_of_the_whole_graph(changes):
    result = simulate(RL.replace(changes))
    assert result.rollout.update.routed.builder.router.num_endpoints == 4
    assert result.step_time_s <= 1.05 * step_time(RL)  # the trainer has a cable, or two paths


def test_trainer_is_slowed_by_the_cables_between_its_own_hosts():
    slow_cable = {"degraded": [{"link": ["host 2", "host 3"], "factor": 0.01}]}
    on_it, beside_it = (
        simulate(RL.replace(slow_cable | {"placement": hosts})).rollout.update.step_time_s
        for hosts in ([2, 3, 0, 1], [0, 1, 2, 3])
    )
    assert on_it > 5 * beside_it


@pytest.mark.parametrize(("num_phases", "stops_early"), [(1, True), (2, False)])
def test_search_ends_when_its_only_phase_is_as_fast_as_a_single_cable(
    monkeypatch, num_phases, stops_early
):
    network = build_topology("random", hosts=10, probability=0.3, seed=1, bandwidth=1, latency=0)
    assert np.bincount(network.source).min() == 1
    routed, nodes = RoutedNetwork(network=network), np.arange(10)
    ring = np.roll(np.eye(10), 1, axis=1)
    improve, visited = host_placement._Search._improve, []
    monkeypatch.setattr(
        host_placement._Search, "_improve", lambda *args: visited.extend(improve(*args)) or visited
    )
    monkeypatch.setattr(host_placement, "_search_cached", host_placement._Search.run)
    hosts = host_placement.find_best_hosts(routed, np.array([ring + ring.T] * num_phases))
    pairs = np.stack([hosts[nodes], hosts[nodes - 1]], 1)
    loads = compute_link_loads(routed, np.vstack([pairs, pairs[:, ::-1]]), np.ones(20))
    assert loads.max() == pytest.approx(2)
    assert (len(visited) < 20) == stops_early
