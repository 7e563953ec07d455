"""The edges of a graph file: their stated line rates and their directions."""

import json

import networkx as nx
import pytest

from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective


def write_ring(path, graph_type=nx.Graph, **attributes):
    graph = graph_type()
    nx.add_cycle(graph, range(4), **attributes)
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
    nics = {"link": link, "adapters_per_node": num_nics, "gpus_per_node": num_nics}
    from_file = all_reduce(**write_ring(tmp_path / name, **attributes), **nics)
    assert from_file.time_s == pytest.approx(all_reduce(topology="ring", **nics).time_s)
