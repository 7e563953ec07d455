"""A report names the slow cable that limits a step or a collective."""

import json

import pytest

from rehearsal import simulate
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from tests.findings import format_collective
from tests.simulator.small_graph_jobs import collective_plan, training_plan

DEGRADED = {"topology": "star", "degraded": [{"link": ["host 2", "switch 0"], "factor": 0.1}]}
TWO_SITES = {"cluster.sites": {"count": 2, "bandwidth": "100 Gbit/s", "latency": "1 us"}}


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"scheme": "gossip"},
        {"scheme": "parameter-server"},
        {"scheme": "local-sgd", "period": 2},
        {"gpus_per_node": 2, "batch.global": 16},
        TWO_SITES,
    ],
)
def test_a_step_names_its_degraded_cable(changes):
    result = simulate(training_plan(changes, **DEGRADED))
    cable = result.to_json()["slow_cable"]
    assert "switch 0" in cable["name"]
    assert cable["bandwidth_bytes_per_s"] == pytest.approx(0.125e9, rel=0.15)
    assert f"the slow cable {cable['name']} carries only" in result.text()


@pytest.mark.parametrize(
    ("changes", "network"),
    [
        ({}, {"topology": "star"}),
        ({"batch.global": 65536, "micro": 128}, DEGRADED | {"link": "roce-400"}),
        ({}, {"topology": "leaf-spine", "oversubscription": 8, "spines": 1}),
    ],
)
def test_no_cable_is_named_unless_one_is_slow_and_matters(changes, network):
    assert "slow_cable" not in simulate(training_plan(changes, **network)).to_json()


@pytest.mark.parametrize(("rate", "is_slow"), [("1 Gbit/s", True), ("100 Gbit/s", False)])
def test_a_collective_names_an_edge_that_is_slower_than_the_rest(tmp_path, rate, is_slow):
    edges = [{"source": a, "target": b} for a, b in ("ab", "bc", "cd", "da")]
    edges[1]["bandwidth"] = rate
    path = tmp_path / "ring.json"
    path.write_text(json.dumps({"nodes": [{"id": name} for name in "abcd"], "edges": edges}))
    result = predict_collective(collective_plan(nodes=4, topology="file", file=str(path)))
    assert ("the slow cable b → c" in format_collective(result)) == is_slow
    assert ("slow_cable" in result.to_json()) == is_slow
