"""NetworkX graphs, edge tables and functions as values of `topology` and `neighbors`."""

import json
import pickle
import random
import re
import tomllib
from functools import partial
from itertools import count
from pathlib import Path

import jsonschema
import networkx as nx
import numpy as np
import pytest

from rehearsal import (
    Plan,
    PlanError,
    compare,
    export_plan,
    import_plan,
    learn,
    scale,
    search,
    simulate,
)
from rehearsal.simulator.cli.plan_json_schema import json_schema
from rehearsal.simulator.planning.network.neighbor_graphs import build_neighbor_graph
from rehearsal.simulator.planning.network.routed_graph import build_routed_network
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.sweeping import cache
from rehearsal.simulator.prediction.workers.gossip_graphs import (
    gossip_rounds,
    list_swap_partners,
    metropolis_weight,
    spectral_gap,
)

BASE = Plan(
    model={
        "family": "gpt",
        "layers": 2,
        "hidden": 512,
        "heads": 8,
        "sequence_length": 128,
        "vocabulary": 1024,
    },
    batch={"global": 48, "micro": 1},
    synchronization={"algorithm": "fastest"},  # which uses every cable
    cluster={"device": "a100", "nodes": 8, "network": {"link": "ethernet-10"}},
)
GOSSIP = BASE.replace(scheme="gossip")
KEYS = ("topology", "neighbors")


def step_time(plan=BASE, **changes):
    return simulate(plan.replace(**changes)).step_time_s


def list_neighbors(graph):
    plan = GOSSIP.replace(neighbors=graph, nodes=len(graph), global_=len(graph), exchange="sgp")
    return build_neighbor_graph(plan.synchronization.neighbors, len(graph))


def uneven_grid(graph_type=nx.Graph):
    graph = graph_type(nx.grid_2d_graph(2, 4))
    graph.add_edge((0, 0), (0, 1), bandwidth="1 Gbit/s", latency="0.002 s")
    graph.add_edge((1, 1), (1, 2), capacity="2 Gbit/s", color="red")
    return graph


def switched_tree():
    graph = nx.balanced_tree(4, 1)
    graph.add_edges_from((5, host) for host in (0, 6, 7, 8, 9))
    nx.set_node_attributes(graph, {0: "switch", 5: "switch"}, "kind")
    return graph


def small_world(n):
    return nx.connected_watts_strogatz_graph(n, 4, 0.5)


GRAPHS = [uneven_grid(), uneven_grid(nx.DiGraph), uneven_grid(nx.MultiGraph), switched_tree()]


@pytest.mark.parametrize("scheme", ["all-reduce", "parameter-server", "gossip"])
@pytest.mark.parametrize("graph", GRAPHS)
def test_a_graph_equals_its_files(tmp_path, graph, scheme):
    (tmp_path / "g.json").write_text(json.dumps(nx.node_link_data(graph, edges="edges")))
    nx.write_graphml(graph, tmp_path / "g.graphml")
    own = step_time(topology=graph, scheme=scheme)
    for name in ("g.json", "g.graphml"):
        file = {"topology": "file", "network.file": tmp_path / name}
        assert step_time(**file, scheme=scheme) == own


@pytest.mark.parametrize("nodes", [3, 8, 12])
@pytest.mark.parametrize("scheme", ["all-reduce", "parameter-server", "local-sgd", "gossip"])
@pytest.mark.parametrize(
    ("name", "function"), [("ring", nx.cycle_graph), ("wheel", nx.wheel_graph)]
)
def test_generators_equal_the_named_topologies(name, function, scheme, nodes):
    plan = BASE.replace(scheme=scheme, nodes=nodes)
    expected = pytest.approx(step_time(plan, topology=name), rel=1e-9)
    assert step_time(plan, topology=function(nodes)) == expected
    assert step_time(plan, topology=function) == expected


@pytest.mark.parametrize("exchange", ["d-psgd", "sgp", "ad-psgd"])
def test_a_cycle_of_neighbors_is_a_ring_in_time_and_loss(exchange):
    plans = [GOSSIP.replace(exchange=exchange, neighbors=g) for g in ("ring", nx.cycle_graph(8))]
    assert step_time(plans[0]) == step_time(plans[1])
    ring, cycle = (each.curve for each in learn(plans, batches=6, rates=[0.1]).plans)
    assert [*ring.points] == [*cycle.points]


def test_numbers_are_in_si_units():
    graphs = [nx.cycle_graph(8), nx.cycle_graph(8)]
    graphs[0].add_edge(0, 1, bandwidth=np.int64(125e6), latency=0.002)
    graphs[1].add_edge(0, 1, bandwidth="1 Gbit/s", latency="2 ms")
    assert (
        step_time(topology=graphs[0]) == step_time(topology=graphs[1]) > step_time(topology="ring")
    )


def test_integer_nodes_are_workers_whatever_their_order():
    assert list_neighbors(nx.Graph([(2, 0), (0, 3), (3, 1)])) == [[2, 3], [3], [0], [0, 1]]


def test_one_graph_for_both_keys_follows_the_cables():
    graph = nx.relabel_nodes(nx.barbell_graph(3, 2), dict(enumerate([3, 7, 0, 5, 1, 6, 2, 4])))
    plan = GOSSIP.replace(topology=graph)
    assert step_time(plan, neighbors=graph) == pytest.approx(step_time(plan, neighbors="topology"))


@pytest.mark.parametrize("key", KEYS)
@pytest.mark.parametrize(
    "graph", [*GRAPHS[:3], small_world, nx.cycle_graph([*map(Path, "abcdefgh")])]
)
def test_a_saved_plan_holds_the_edges(tmp_path, key, graph):
    plan = GOSSIP.replace(**{key: graph})
    plan.save(tmp_path / "plan.toml")
    for loaded in (Plan(tmp_path / "plan.toml"), Plan(tomllib.loads(plan.dump()))):
        assert (loaded, hash(loaded), loaded.content_hash) == (plan, hash(plan), plan.content_hash)
        assert step_time(loaded) == step_time(plan)


def test_an_exported_job_imports_with_its_graph(tmp_path):
    plan = BASE.replace(topology=uneven_grid(), library="megatron-lm")
    (tmp_path / "job.sh").write_text(export_plan(plan))
    imported = import_plan(tmp_path / "job.sh").plan
    assert imported.cluster.network.topology == plan.cluster.network.topology


def test_the_schema_accepts_edges():
    plan = GOSSIP.replace(topology=uneven_grid(), neighbors=nx.cycle_graph)
    assert jsonschema.Draft202012Validator(json_schema()).is_valid(tomllib.loads(str(plan)))


def test_edges_can_be_written_by_hand(tmp_path):
    table = '[cluster.network.topology]\nedges = [["a", "b"], ["b", "c", {latency = "5 ms"}]]'
    (tmp_path / "plan.toml").write_text(f"{BASE.replace(nodes=3)}\n{table}")
    graph = nx.Graph([("a", "b"), ("b", "c", {"latency": 5e-3})])
    assert step_time(Plan(tmp_path / "plan.toml")) == step_time(nodes=3, topology=graph)


def test_a_plan_keeps_its_graph_when_the_original_changes():
    graph = nx.cycle_graph(8)
    plan = BASE.replace(topology=graph)
    graph.remove_edge(0, 1)
    assert (
        step_time(plan.replace(nodes=8)) == step_time(topology="ring") < step_time(topology=graph)
    )


def test_equal_graphs_share_their_routes():
    first, second = (BASE.replace(topology=uneven_grid()).cluster for _ in range(2))
    assert build_routed_network(first) is build_routed_network(second)


def test_a_function_gets_the_hosts_or_the_workers():
    plan = GOSSIP.replace(topology=nx.path_graph, neighbors=nx.path_graph).replace(nodes=6)
    servers = {"scheme": "parameter-server", "dedicated_servers": True, "servers": 2}
    sites = {"nodes": [4, 2], "bandwidth": "1 Gbit/s", "latency": "1 ms"}
    for changes, expected in [
        ({}, (6, 6)),
        ({"gpus_per_node": 2}, (6, 12)),
        ({"workers": 3}, (6, 3)),
        ({"cluster.sites": sites}, (4, 6)),
        ({"synchronization": servers}, (8,)),
    ]:
        tables = tomllib.loads(str(plan.replace(changes)))
        graphs = (
            tables["cluster"]["network"]["topology"],
            tables["synchronization"].get("neighbors"),
        )
        assert tuple(len(graph["nodes"]) for graph in graphs if graph) == expected


def test_a_lambda_reaches_other_processes():
    plan = pickle.loads(pickle.dumps(BASE.replace(topology=lambda n: nx.wheel_graph(n))))  # noqa: PLW0108
    assert step_time(plan, nodes=6) == step_time(topology="wheel", nodes=6)


def test_a_collective_plan_takes_a_function():
    collective = {"pattern": "all-to-all", "size": "1 GB"}
    plan = CollectivePlan(collective=collective, cluster={"device": "a100", "nodes": 4})
    ring, cycle = scale(plan, {"topology": ["ring", nx.cycle_graph], "nodes": [7]}).points
    assert ring.time_s == pytest.approx(cycle.time_s)


@pytest.mark.parametrize("key", KEYS)
def test_a_function_serves_in_a_sweep_over_nodes(key):
    sizes = {"nodes": [1, 4, 6]}
    swept = scale(GOSSIP, {key: ["wheel", nx.wheel_graph], **sizes}).rows
    in_plan = scale(GOSSIP.replace(**{key: lambda n: nx.wheel_graph(n)}), sizes).rows  # noqa: PLW0108
    times = [row["step_time_s"] for row in (*swept, *in_plan)]
    assert times == pytest.approx(3 * times[:3])


def test_a_function_without_a_seed_gives_one_graph():
    state = random.getstate()
    assert BASE.replace(topology=small_world) == BASE.replace(topology=small_world)
    assert random.getstate() == state
    seeds = count()
    over = {"topology": [lambda n: nx.random_regular_graph(3, n, next(seeds))], "nodes": [8]}
    points = scale(BASE, over | {"scheme": ["all-reduce", "gossip"]}).points
    assert points[0].plan.cluster == points[1].plan.cluster


def test_labels_are_short_and_distinct():
    named = nx.Graph(nx.path_graph(8), name="ri\x1bng")
    values = ["ring", named, nx.cycle_graph, partial(nx.random_regular_graph, 4), nx.path_graph(8)]
    values += [nx.star_graph(7), *(lambda n, k=k: nx.circulant_graph(n, [1, k]) for k in (2, 3))]
    result = scale(BASE, {"topology": values})
    labels = [
        *("ring", "ring graph", "cycle_graph", "random_regular_graph"),
        *(f"graph of 8 nodes, 7 edges #{n}" for n in (1, 2)),
        *(f"circulant_graph #{n}" for n in (1, 2)),
    ]
    assert [row["cluster.network.topology"] for row in result.rows] == labels
    for text in (
        result.text(),
        result.to_csv(),
        json.dumps(result.to_json()),
        result._repr_html_(),
    ):
        assert all(label in text for label in labels)
        assert not re.search(r"0x|\[0, 1\]", text)


def test_a_comparison_tells_namesakes_apart():
    plans = [
        BASE.replace(topology=nx.Graph(f(8), name="lab")) for f in (nx.cycle_graph, nx.path_graph)
    ]
    assert "'lab #1' -> 'lab #2'" in compare(*plans).text()


@pytest.mark.parametrize("key", KEYS)
def test_the_disk_cache_tells_namesakes_apart(monkeypatch, key):
    monkeypatch.setattr(cache, "_MIN_SWEEP_TIME", -1)
    for other in (nx.complete_graph, nx.path_graph):

        def function(n, other=other):
            return nx.cycle_graph(n) if n == 8 else other(n)

        graph = nx.Graph(other(8), name="lab")
        for base, over in [({}, {key: [graph]}), ({key: function}, {"nodes": [6]})]:
            (point,) = scale(GOSSIP.replace(**base), over).points
            assert point.measures.step_time_s == step_time(point.plan)


def test_a_search_is_not_served_another_functions_result():
    for other in (nx.complete_graph, nx.path_graph):
        plan = BASE.replace(
            topology=lambda n, other=other: other(n) if n == 6 else nx.cycle_graph(n)
        )
        (best, *_) = search(plan, nodes=[6]).ranked
        assert best.measures.step_time_s == pytest.approx(step_time(best.plan))


@pytest.mark.parametrize(
    ("key", "graph", "message"),
    [
        ("topology", nx.cycle_graph(5), "has 5 hosts, but the plan has 8 nodes"),
        ("topology", nx.empty_graph(8), "not all nodes are connected"),
        ("topology", nx.cycle_graph(8, nx.DiGraph), "has no reverse edge"),
        ("topology", nx.Graph([*nx.cycle_graph(8).edges, (1, 1)]), "joins a node to itself"),
        ("topology", {"edges": [[0, 1, {"bandwith": 3}]]}, "did you mean 'bandwidth'"),
        ("topology", {"edges": [[0, 1, "5 GB/s"]]}, "is not a table of edges"),
        ("topology", {"egdes": []}, "has an unknown key"),
        ("topology", partial(nx.random_regular_graph, 9), r"random_regular_graph\(8\) gave no"),
        ("neighbors", lambda n: n, r"lambda\(8\) gave no graph"),
        ("neighbors", {"edges": 3}, "is not a table of edges"),
        ("neighbors", nx.cycle_graph(9), "has 9 nodes, but the plan has 8 workers"),
        ("neighbors", nx.empty_graph(8), "not every worker can reach every other"),
        ("neighbors", nx.path_graph(8, nx.DiGraph), "not every worker can reach every other"),
        ("neighbors", nx.Graph([*nx.cycle_graph(8).edges, (1, 1)]), "worker 1 is its own neighbor"),
        ("neighbors", nx.DiGraph([*nx.cycle_graph(8, nx.DiGraph).edges, (0, 4)]), "the mean"),
    ],
)
def test_a_bad_graph_gets_one_message(key, graph, message):
    with pytest.raises(PlanError, match=message) as raised:
        GOSSIP.replace(**{key: graph})
    (issue,) = raised.value.faults
    assert issue.key.endswith(key)


def mixing_matrix(graph):
    matrix = np.zeros((len(graph), len(graph)))
    for worker, peers in enumerate(graph):
        matrix[worker, peers] = [metropolis_weight(graph, worker, peer) for peer in peers]
    return matrix + np.diag(1 - matrix.sum(1))


@pytest.mark.parametrize("graph", [nx.lollipop_graph(4, 4), nx.cycle_graph(8, nx.DiGraph)])
def test_d_psgd_preserves_the_mean_on_the_graphs_that_it_accepts(graph):
    plan = GOSSIP.replace(neighbors=graph)
    matrix = mixing_matrix(build_neighbor_graph(plan.synchronization.neighbors, 8))
    assert matrix.sum(0) == pytest.approx(1)


@pytest.mark.parametrize(
    "graph",
    [
        nx.lollipop_graph(4, 4).subgraph(range(1, 8)),  # worker 0 has two neighbors
        nx.barabasi_albert_graph(260, 2, seed=0),
        nx.compose(
            nx.cycle_graph(260, nx.DiGraph), nx.gnm_random_graph(260, 500, 0, directed=True)
        ),
        nx.DiGraph([*nx.cycle_graph(260, nx.DiGraph).edges, *nx.star_graph(259).edges]),
    ],
)
def test_the_spectral_gap_of_any_graph_is_that_of_its_matrix(graph):
    neighbors = list_neighbors(graph)
    second = np.sort(abs(np.linalg.eigvals(mixing_matrix(neighbors))))[-2]
    assert spectral_gap(neighbors) == pytest.approx(1 - second, rel=1e-4)


def test_a_functions_weights_on_a_directed_graph_are_an_average():
    def scheme(w):
        assert sum(w.in_neighbors.values()) < 1
        for _ in w.rounds():
            yield w.step()

    funnel = nx.DiGraph([*nx.path_graph(8, nx.DiGraph).edges, *((n, 0) for n in range(1, 8))])
    assert step_time(scheme=scheme, neighbors=funnel) > 0


def test_sgp_visits_unequal_numbers_of_neighbors_in_turn():
    graph = list_neighbors(nx.lollipop_graph(4, 4))
    rounds = gossip_rounds("sgp", graph)
    for step in range(30):
        for worker, peers in enumerate(graph):
            assert worker in rounds[step % len(rounds)][peers[step % len(peers)]]


def test_the_cycle_of_sgp_is_bounded():
    assert len(gossip_rounds("sgp", list_neighbors(nx.barabasi_albert_graph(64, 2, 0)))) == 840


@pytest.mark.parametrize(
    "graph", [build_neighbor_graph("exponential", 8), [[1], [2], [3], [4], [5], [0]]]
)
def test_the_swaps_of_ad_psgd_connect_a_directed_graph(graph):
    assert nx.is_connected(nx.Graph(dict(enumerate(list_swap_partners(graph)))))


def test_the_short_key_topology_is_the_networks():
    assert BASE.replace(topology="ring") == BASE.replace({"cluster.network.topology": "ring"})
    assert BASE.replace({"node.topology": "switch"}).cluster.network.topology == "switch"
