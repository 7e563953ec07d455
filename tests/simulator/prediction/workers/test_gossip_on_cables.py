"""Gossip neighbours that follow a topology's cables: the ordered ring, and the graph's edges."""

from itertools import permutations

import networkx as nx
import numpy as np
import pytest

from rehearsal import Plan, learn, scale, simulate
from rehearsal.simulator.errors import Infeasible
from rehearsal.simulator.planning.network.neighbor_graphs import build_neighbor_graph, build_ring
from rehearsal.simulator.planning.network.routed_graph import build_routed_network
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.workers import mixing_matrix
from rehearsal.simulator.prediction.workers.gossip_graphs import list_swap_partners, spectral_gap
from rehearsal.simulator.prediction.workers.worker_neighbors import find_neighbors

TWO_SITES = {"cluster.sites": {"count": 2, "bandwidth": "1 Gbit/s", "latency": "1 ms"}}


def make_plan(topology, overrides=None, **named):
    tables = {
        "model": {"family": "mlp", "widths": [1024] * 3},
        "batch": {"global": 192, "micro": 1},
        "cluster": {
            "device": "a100",
            "nodes": 8,
            "network": {"topology": topology, "link": "ethernet-10"},
        },
        "synchronization": {"scheme": "gossip"},
    }
    return Plan.from_mapping(tables, {**(overrides or {}), **named})


def get_neighbors(plan):
    return find_neighbors(freeze_plan(plan), plan.synchronization.workers or plan.world_size, 0)


def to_networkx(neighbors):
    return nx.Graph(dict(enumerate(neighbors)))


def list_edges(graph):
    return sorted(map(sorted, graph.edges))


def build_cable_graph(plan):
    network = build_routed_network(plan.cluster).network
    return nx.Graph(list(zip(network.source.tolist(), network.target.tolist(), strict=True)))


def compute_metropolis_gap(graph):
    for a, b in graph.edges:
        graph.edges[a, b]["weight"] = 1 / (1 + max(graph.degree[a], graph.degree[b]))
    weights = nx.to_numpy_array(graph)
    return 1 - np.sort(abs(np.linalg.eigvalsh(weights + np.diag(1 - weights.sum(1)))))[-2]


def test_gossip_on_a_random_graph_with_a_cycle_is_as_fast_as_on_a_ring():
    model = {"family": "gpt", "layers": 24, "hidden": 2048, "heads": 16}
    job = {
        "model": model | {"sequence_length": 2048, "vocabulary": 51200},
        "batch": {"global": 64, "micro": 4},
        "parallelism.recompute": "selective",
        "training.precision": "fp16",
    }
    plan = make_plan("random", job | {"cluster.network.seed": 6})
    step_time = simulate(plan).step_time_s
    assert step_time == pytest.approx(simulate(make_plan("ring", job)).step_time_s)
    assert step_time == pytest.approx(3.55, rel=0.02)
    assert simulate(plan.replace(ring_order="rank")).step_time_s == pytest.approx(7.07, rel=0.02)


@pytest.mark.parametrize(
    ("seed", "nodes_per_worker", "multipath"), [(2, 1, "split"), (1, 1, "one"), (0, 2, "split")]
)
def test_no_ring_order_loads_the_busiest_link_less(seed, nodes_per_worker, multipath):
    network = {"cluster.network.seed": seed, "probability": 0.3, "multipath": multipath}
    plan = make_plan("random", network, nodes=6 * nodes_per_worker, workers=6, placement="rank")
    router = build_routed_network(plan.cluster)

    def compute_load(neighbors):
        workers = np.array([(i, peer) for i, peers in enumerate(neighbors) for peer in peers])
        pairs = [workers * nodes_per_worker + node for node in range(nodes_per_worker)]
        return router.routes(np.concatenate(pairs)).link_loads(1.0, len(router.bandwidth)).max()

    loads = [compute_load(build_ring((0, *rest))) for rest in permutations(range(1, 6))]
    assert compute_load(get_neighbors(plan)) == pytest.approx(min(loads))
    assert min(loads) < loads[0]


@pytest.mark.parametrize(("overrides", "num_off_cables"), [({}, 0), (TWO_SITES, 2)])
def test_ring_leaves_the_cables_of_a_mesh_only_between_sites(overrides, num_off_cables):
    plan = make_plan("mesh", overrides, nodes=16)
    ring, cables = to_networkx(get_neighbors(plan)), build_cable_graph(plan)
    assert nx.is_isomorphic(ring, nx.cycle_graph(16))
    assert sum(not cables.has_edge(*edge) for edge in ring.edges) == num_off_cables


def test_stated_ring_order_keeps_the_workers_of_a_node_together():
    plan = make_plan("ring", nodes=4, gpus_per_node=2, ring_order=[0, 2, 1, 3])
    assert get_neighbors(plan) == build_ring([0, 1, 4, 5, 2, 3, 6, 7])


@pytest.mark.parametrize("topology", ["wheel", "random", "mesh"])
def test_topology_neighbors_are_the_cables_and_have_their_spectral_gap(topology):
    plan = make_plan(topology, neighbors="topology")
    result, cables = simulate(plan), build_cable_graph(plan)
    assert list_edges(to_networkx(result.run.neighbors)) == list_edges(cables)
    assert result.to_json()["run"]["spectral_gap"] == pytest.approx(compute_metropolis_gap(cables))


def test_learn_and_scale_show_the_spectral_gap():
    plan, over = make_plan("wheel"), {"neighbors": ["ring", "topology"]}
    gaps = [compute_metropolis_gap(graph) for graph in (nx.cycle_graph(8), nx.wheel_graph(8))]
    learning = learn(plan, over=over, problem="quadratic", rates=[0.01], batches=2)
    sweep = scale(plan, over)
    for result, text in ((learning, learning.text()), (sweep, sweep.text(explain=True))):
        assert [row["spectral_gap"] for row in result.rows] == pytest.approx(gaps)
        assert f"{gaps[1]:.3g}" in text


def test_large_reordered_ring_has_the_spectral_gap_of_any_ring():
    order = np.random.default_rng(0).permutation(1000).tolist()
    assert spectral_gap(build_ring(order)) == pytest.approx(2 / 3 * (1 - np.cos(2 * np.pi / 1000)))


def test_spectral_gap_of_a_long_path_is_exact_if_the_iteration_does_not_converge(monkeypatch):
    monkeypatch.setattr(mixing_matrix, "_MAX_RESTARTS", 2)
    path = nx.to_dict_of_lists(nx.path_graph(1000))
    assert spectral_gap([*path.values()]) == pytest.approx(2 / 3 * (1 - np.cos(np.pi / 1000)))


@pytest.mark.parametrize("topology", ["switch", "leaf-spine", "rail-optimized"])
def test_topology_neighbors_are_a_ring_behind_switches(topology):
    plan = make_plan(topology, neighbors="topology", gpus_per_node=2)
    assert get_neighbors(plan) == build_neighbor_graph("ring", 16)


def test_topology_neighbors_omit_failed_cables_and_need_a_connected_network():
    plan = make_plan("ring", neighbors="topology", failed=[[0, 7]])
    assert list_edges(to_networkx(get_neighbors(plan))) == list_edges(nx.path_graph(8))
    with pytest.raises(Infeasible):
        simulate(plan.replace(failed=[[0, 7], [3, 4]]))


def test_each_cable_carries_one_exchange_if_nodes_have_several_workers():
    plan = make_plan("wheel", neighbors="topology", gpus_per_node=3)
    workers = to_networkx(get_neighbors(plan))
    between_nodes = [sorted((a // 3, b // 3)) for a, b in workers.edges if a // 3 != b // 3]
    assert sorted(between_nodes) == list_edges(nx.wheel_graph(8))
    assert nx.is_connected(workers)


def test_workers_of_several_nodes_are_neighbors_if_a_cable_joins_them():
    plan = make_plan("mesh", neighbors="topology", nodes=16, workers=4)
    squares = plan.replace(placement=[0, 1, 5, 4, 2, 3, 7, 6, 10, 11, 15, 14, 8, 9, 13, 12])
    assert list_edges(to_networkx(get_neighbors(squares))) == list_edges(nx.cycle_graph(4))
    plan = plan.replace(placement="rank")  # a row each
    assert list_edges(to_networkx(get_neighbors(plan))) == list_edges(nx.path_graph(4))


def test_topology_neighbors_join_sites_by_the_edges_of_the_ring():
    workers = to_networkx(get_neighbors(make_plan("full", TWO_SITES, neighbors="topology")))
    assert nx.cut_size(workers, range(4)) == 2
    assert workers.number_of_edges() == 2 * 6 + 2


@pytest.mark.parametrize("neighbors", ["ring", "topology", "random"])
def test_ad_psgd_connects_all_workers_and_no_initiator_responds(neighbors):
    partners = list_swap_partners(get_neighbors(make_plan("random", neighbors=neighbors, nodes=12)))
    assert nx.is_connected(to_networkx(partners))
    assert not any(partners[peer] for peers in partners for peer in peers)


def test_elastic_averaging_without_servers_follows_the_cables():
    plan = make_plan("mesh", scheme="elastic-averaging", centre="neighbors")
    on_ring = simulate(plan.replace({"cluster.network.topology": "ring"})).step_time_s
    assert simulate(plan).step_time_s == pytest.approx(on_ring)
    assert simulate(plan.replace(ring_order="rank")).step_time_s > 1.1 * on_ring


def test_elastic_averaging_of_workers_with_several_nodes_is_equal_on_the_switch_and_a_star():
    keys = {"scheme": "elastic-averaging", "centre": "neighbors", "workers": 4}
    on_switch, on_star = (simulate(make_plan(name, keys)) for name in ("switch", "star"))
    assert on_switch.step_time_s == pytest.approx(on_star.step_time_s, rel=0.02)
