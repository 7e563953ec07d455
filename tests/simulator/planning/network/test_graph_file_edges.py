"""The edges of a graph file: their stated line rates and their directions."""

import json

import networkx as nx
import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from tests.findings import format_collective


def write_ring(path, graph_type=nx.Graph, *, both_ways=False, **attributes):
    graph = graph_type()
    nx.add_cycle(graph, range(4), **attributes)
    if both_ways:
        nx.add_cycle(graph, reversed(range(4)), **attributes)
    if path.suffix == ".json":
        path.write_text(json.dumps(nx.node_link_data(graph, edges="edges")))
    else:
        nx.write_graphml(graph, path)
    return {"topology": "file", "file": str(path)}


def all_reduce(gpus_per_node=1, **network):
    cluster = {"device": "a100", "nodes": 4, "gpus_per_node": gpus_per_node, "network": network}
    collective = {"pattern": "all-reduce", "size": "1 GB", "algorithm": "ring"}
    return predict_collective(
        CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
    )


@pytest.mark.parametrize(
    ("name", "attributes", "link", "num_nics"),
    [
        ("ring.json", {"bandwidth": "10 Gbit/s"}, "ethernet-10", 1),
        ("ring.json", {"capacity": "100 Gbit/s"}, "efa-100-p3dn", 1),
        ("ring.json", {"bandwidth": "100 Gbit/s"}, "roce-25", 4),
        ("ring.graphml", {"bandwidth": "25 Gbit/s"}, "roce-25", 1),
        ("ring.graphml", {"LinkSpeedRaw": 1e10}, "ethernet-10", 1),
    ],
)
def test_edges_that_state_the_line_rate_change_nothing(tmp_path, name, attributes, link, num_nics):
    nics = {"link": link, "nics_per_node": num_nics, "gpus_per_node": num_nics}
    from_file = all_reduce(**write_ring(tmp_path / name, **attributes), **nics)
    assert from_file.time_s == pytest.approx(all_reduce(topology="ring", **nics).time_s)


def test_one_way_links_are_refused_with_what_to_write(tmp_path):
    with pytest.raises(PlanError, match=r"'0' → '1' has no reverse edge(?s:.*)\"directed\": false"):
        all_reduce(**write_ring(tmp_path / "ring.json", nx.DiGraph))


@pytest.mark.parametrize(
    ("name", "graph_type", "both_ways", "is_noted"),
    [
        ("ring.graphml", nx.DiGraph, False, True),  # as yEd writes it
        ("ring.graphml", nx.MultiDiGraph, False, True),
        ("ring.graphml", nx.Graph, False, False),
        ("ring.graphml", nx.DiGraph, True, False),
        ("ring.json", nx.DiGraph, True, False),
    ],
)
def test_a_report_says_if_it_reads_arrows_as_duplex_cables(
    tmp_path, name, graph_type, both_ways, is_noted
):
    result = all_reduce(**write_ring(tmp_path / name, graph_type, both_ways=both_ways))
    assert result.time_s == pytest.approx(all_reduce(topology="ring").time_s)
    note = "each directed edge of ring.graphml is a duplex cable"
    assert (note in format_collective(result)) == is_noted


@pytest.mark.parametrize(("link", "rate"), [("roce-400", "10 Gbit/s"), ("efa-100", "25 Gbit/s")])
def test_edges_of_another_rate_equal_that_bandwidth(tmp_path, link, rate):
    network = write_ring(tmp_path / "ring.json", bandwidth=rate)
    job = {"model": "gpt2", "global_": 4, "micro": 1, "device": "a100", "nodes": 4, "link": link}
    from_file, stated = (
        simulate(Plan(**job, gpus_per_node=1).replace({f"network.{k}": v for k, v in keys.items()}))
        for keys in (network, {"topology": "ring", "bandwidth": rate})
    )
    assert set(from_file.routed.builder.router.bandwidth) == set(
        stated.routed.builder.router.bandwidth
    )
