"""Sites of different sizes: their keys, their traffic, and every way of asking about them."""

import pytest

import rehearsal
from rehearsal import Plan, PlanError, simulate
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.planning.network.sites import list_site_nodes
from rehearsal.simulator.prediction.predict import predict
from tests.laws.sites.test_sites import (
    ACTIVATION_BYTES,
    BASE,
    PARAMETER_BYTES,
    RATE,
    RING,
    cross_site_bytes,
    write_graph,
)

LINK = {"bandwidth": "10 Gbit/s", "latency": "1 ms"}
ONE_SITE = BASE.replace({"cluster.nodes": 6, "batch.global": 48})
UNEQUAL = ONE_SITE.replace({"cluster.sites": {"nodes": [4, 2], **LINK}})
HIERARCHICAL = {"synchronization.algorithm": "hierarchical"}
DILOCO = {"synchronization": {"scheme": "diloco", "workers": 3, "period": 4, "algorithm": "ring"}}
DP_CROSSES = {"parallelism.pipeline": 2, "parallelism.site_axis": "data"}
TABLES = {
    "model": {"name": "llama3-8b"},
    "batch": {"global": 768},
    "training": {"library": "torchtitan"},
    "cluster": {"gpu": "h100", "nodes": 24, "gpus_per_node": 8}
    | {"sites": {"count": 2, "nodes": [16, 8], "bandwidth": "10 Gbit/s", "latency": "30 ms"}},
}


def test_a_site_of_sixteen_nodes_and_one_of_eight():
    result = simulate(Plan.from_mapping(TABLES))
    assert result.world_size == 192
    assert "16 + 8 nodes, 1.25 GB/s and 30.0 ms between them" in text_report(result)
    assert result.to_json()["sites"]["nodes"] == [16, 8]
    assert result.step_time_s > cross_site_bytes(result) / 2 / RATE > 2 * 8e9 / RATE


@pytest.mark.parametrize(
    ("overrides", "site_nodes"),
    [
        ({"cluster.nodes": 12}, (8, 4)),
        ({"cluster.sites.nodes": [4, 2, 2]}, (4, 2, 2)),
        ({"cluster.sites.count": 3}, (8, 8, 8)),
        ({"cluster.sites.count": 2}, (16, 8)),
        ({"cluster.sites": None}, (24,)),
        ({"cluster.sites": {"count": 2, **LINK}}, (12, 12)),
    ],
    ids=str,
)
def test_an_override_of_one_size_moves_the_others(overrides, site_nodes):
    sites = {"nodes": [16, 8], **LINK}
    derived = TABLES | {"cluster": {"gpu": "h100", "gpus_per_node": 8, "sites": sites}}
    for tables in (TABLES, derived):
        for plan in (Plan.from_mapping(tables, overrides), Plan(**tables).replace(overrides)):
            assert list_site_nodes(plan.cluster) == site_nodes
            assert plan.cluster.nodes == sum(site_nodes)


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"cluster.nodes": 8}, "is 8, but the sites have 6"),
        ({"cluster.sites": {"count": 3, "nodes": [4, 2], **LINK}}, "is 3, but .* lists 2"),
        ({"cluster.sites": LINK}, "needs the number of sites or their sizes"),
        ({"cluster.sites.nodes": [4, 0]}, "at least 1"),
        ({"cluster.sites.nodes": []}, "cluster.sites.nodes"),
        ({"cluster.sites.nodes": 4}, "cluster.sites.nodes"),
        ({"parallelism.pipeline": 2, "parallelism.site_axis": "pipeline"}, "multiple of 3"),
        ({"synchronization": {"scheme": "diloco", "workers": 2}}, "workers = 3"),
        ({"cluster.network": {"topology": "torus", "shape": [2, 2]}}, "has 2 nodes"),
    ],
    ids=str,
)
def test_contradictions_are_explained(overrides, message):
    with pytest.raises(PlanError, match=message):
        UNEQUAL.replace(overrides)


@pytest.mark.parametrize("changes", [HIERARCHICAL, DP_CROSSES], ids=str)
def test_listed_equal_sites_equal_counted_ones(changes):
    listed, counted = (
        simulate(BASE.replace({"cluster.sites": sizes | LINK, **changes}))
        for sizes in ({"nodes": [2, 2]}, {"count": 2})
    )
    assert listed.step_time_s == counted.step_time_s
    assert listed.to_json()["sites"] == counted.to_json()["sites"]


@pytest.mark.parametrize(
    ("changes", "site_of_node"),
    [
        (RING, (0, 0, 0, 0, 1, 1)),
        (RING | {"parallelism.pipeline": 2}, (0, 0, 0, 0, 1, 1)),
        (RING | DP_CROSSES, (0, 0, 1, 0, 0, 1)),
        (DILOCO, (0, 0, 0, 0, 1, 1)),
        ({"synchronization.scheme": "parameter-server"}, (0, 0, 0, 0, 1, 1)),
        ({"synchronization.scheme": "asynchronous"}, (0, 0, 0, 0, 1, 1)),
    ],
    ids=str,
)
def test_unequal_sites_equal_a_hand_made_graph(tmp_path, changes, site_of_node):
    graph = ONE_SITE.replace(changes | write_graph(tmp_path / "sites.json", site_of_node, "1 ms"))
    expected = simulate(graph).step_time_s
    assert simulate(UNEQUAL.replace(changes)).step_time_s == pytest.approx(expected, rel=0.04)


@pytest.mark.parametrize(
    ("changes", "bytes_each_way"),
    [
        (RING, 2 * 11 / 12 * PARAMETER_BYTES),
        (HIERARCHICAL, PARAMETER_BYTES),
        (HIERARCHICAL | {"cluster.sites.nodes": [1, 5]}, PARAMETER_BYTES),
        (HIERARCHICAL | DP_CROSSES, PARAMETER_BYTES),
        ({"parallelism.pipeline": 3, "model.layers": 6}, 48 * ACTIVATION_BYTES),
    ],
    ids=str,
)
def test_bytes_between_unequal_sites_bound_the_step(changes, bytes_each_way):
    result = simulate(UNEQUAL.replace(changes), engine="analytical")
    assert cross_site_bytes(result) == pytest.approx(2 * bytes_each_way, rel=0.01)
    assert result.step_time_s >= 0.99 * bytes_each_way / RATE


@pytest.mark.parametrize("sizes", [[4, 2], [1, 5]], ids=str)
@pytest.mark.parametrize(
    "network",
    [
        {"topology": "leaf-spine", "leaves": 2, "spines": 2},
        {"topology": "fat-tree"},
        {"topology": "ring"},
        {"topology": "rail-optimized", "spines": 2},
    ],
    ids=str,
)
def test_each_site_has_the_topology_at_its_own_size(network, sizes):
    plan = UNEQUAL.replace(RING | {"cluster.sites.nodes": sizes})
    on_switch, on_graph = simulate(plan), simulate(plan.replace({"cluster.network": network}))
    assert cross_site_bytes(on_graph) == pytest.approx(cross_site_bytes(on_switch))
    assert on_graph.step_time_s == pytest.approx(on_switch.step_time_s, rel=0.01)


@pytest.mark.parametrize(
    "changes",
    [{"parallelism.pipeline": 2}, {"parallelism.zero": 3, "parallelism.shard": 6}],
    ids=str,
)
def test_folding_holds_where_only_some_replicas_cross(changes):
    plan = UNEQUAL.replace(RING | changes)
    folded, unfolded = predict(plan), predict(plan, is_folded=False)
    assert cross_site_bytes(folded) == pytest.approx(cross_site_bytes(unfolded))
    assert folded.step_time_s == pytest.approx(unfolded.step_time_s, rel=0.1)


def test_sweeps_resize_the_sites():
    plan = UNEQUAL.replace(HIERARCHICAL)
    by_total = rehearsal.scale(plan, {"cluster.nodes": [3, 6]}).rows
    by_site = rehearsal.scale(plan, {"cluster.sites.nodes": [[2, 1], [4, 2]]}).rows
    for name in ("devices", "step_time_s", "speedup", "cross_site_bytes"):
        assert [row[name] for row in by_site] == [row[name] for row in by_total]
    assert [row["devices"] for row in by_site] == [6, 12]


def test_a_site_of_one_node_needs_no_placement_on_its_graph():
    network = {"topology": "wheel", "degraded": [{"link": ["host 0", "host 1"], "factor": 0.5}]}
    cluster = {"device": "a100", "gpus_per_node": 2, "network": network}
    cluster["sites"] = {"nodes": [1, 3], "bandwidth": "400 Gbit/s", "latency": "1 ms"}
    job = {"model": {"name": "gpt2", "layers": 2}, "batch": {"global": 8, "micro": 1}}
    assert simulate(job | {"cluster": cluster}).status == "completed"
