"""Several sites: against a hand-made graph, against counted bytes, and through every output."""

import json
import re

import pytest

import rehearsal
from rehearsal import Plan, PlanError, simulate
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.unused_keys import find_unused_keys
from rehearsal.simulator.timing.effective_link_rates import nic_bandwidth

RATE = 1.25e9  # 10 Gbit/s
SITES = {"cluster.sites": {"count": 2, "bandwidth": "10 Gbit/s", "latency": "1 ms"}}
BASE = Plan.from_mapping(
    {
        "model": {"name": "llama3-8b", "layers": 4, "hidden": 1024, "heads": 8, "kv_heads": 8}
        | {"feed_forward": 2048, "vocabulary": 4096, "sequence_length": 1024},
        "batch": {"global": 32, "micro": 1},
        "training": {"gradient_precision": "bf16"},
        "cluster": {"device": "h100", "nodes": 4, "gpus_per_node": 2},
    }
)
PARAMETER_BYTES = 2 * BASE.build_model().parameters
ACTIVATION_BYTES = 2 * 1024 * 1024
RING = {"synchronization.algorithm": "ring"}
PIPELINE = {"parallelism.pipeline": 2}
DILOCO = {"synchronization": {"scheme": "diloco", "workers": 2, "period": 4}}


def cross_site_bytes(result):
    return result.to_json()["sites"]["cross_site_bytes"]


def write_graph(path, site_of_node, latency):
    """Write one switch per site, with a cable between every two, as a NetworkX file."""
    resolved = resolve_plan(BASE)
    cluster = resolved.built_cluster
    # An edge states a line rate, and `cluster.sites.bandwidth` an achieved one.
    nics = cluster.nics_per_node
    site_rate = RATE**2 / (nics * nic_bandwidth(cluster.network, resolved.profile, RATE / nics))
    sites = sorted(set(site_of_node))
    nodes = [{"id": f"h{node}", "kind": "host"} for node in range(len(site_of_node))]
    nodes += [{"id": f"s{site}", "kind": "switch"} for site in sites]
    edges = [{"source": f"h{node}", "target": f"s{site}"} for node, site in enumerate(site_of_node)]
    edges += [
        {"source": f"s{a}", "target": f"s{b}", "bandwidth": f"{site_rate} B/s", "latency": latency}
        for a in sites
        for b in sites[a + 1 :]
    ]
    path.write_text(json.dumps({"nodes": nodes, "links": edges}))
    keys = {"topology": "file", "file": str(path), "placement": "rank"}  # nodes keep their sites
    return {f"cluster.network.{key}": value for key, value in keys.items()}


@pytest.mark.parametrize(
    ("changes", "site_of_node"),
    [
        (RING, (0, 0, 1, 1)),
        (RING, (0, 1, 2, 3)),
        (PIPELINE | RING, (0, 0, 1, 1)),
        (PIPELINE | RING | {"parallelism.site_axis": "data"}, (0, 1, 0, 1)),
        (RING | {"parallelism.zero": 3, "parallelism.shard": 4}, (0, 0, 1, 1)),
        (DILOCO, (0, 0, 1, 1)),
        ({"synchronization.scheme": "parameter-server"}, (0, 0, 1, 1)),
        ({"synchronization.scheme": "asynchronous"}, (0, 0, 1, 1)),
        ({"synchronization.scheme": "gossip"}, (0, 0, 1, 1)),
    ],
    ids=str,
)
def test_sites_equal_a_hand_made_graph(tmp_path, changes, site_of_node):
    plan = BASE.replace(changes)
    sites = plan.replace(SITES).replace({"cluster.sites.count": len(set(site_of_node))})
    graph = plan.replace(write_graph(tmp_path / "sites.json", site_of_node, "1 ms"))
    assert simulate(sites).step_time_s == pytest.approx(simulate(graph).step_time_s, rel=0.03)


@pytest.mark.parametrize("engine", ["event", "analytical"])
@pytest.mark.parametrize(
    ("changes", "bytes_each_way"),
    [
        (RING, 2 * 7 / 8 * PARAMETER_BYTES),
        ({"synchronization.algorithm": "hierarchical"}, PARAMETER_BYTES),
        (PIPELINE, 32 * ACTIVATION_BYTES),
        (PIPELINE | RING | {"parallelism.site_axis": "data"}, 2 * 3 / 4 * PARAMETER_BYTES),
        ({"parallelism.pipeline": 4, "parallelism.site_axis": "data"}, PARAMETER_BYTES),
        (DILOCO, PARAMETER_BYTES / 4),
        (DILOCO | {"parallelism.zero": 3}, 2 * PARAMETER_BYTES / 4),  # fp32 shards
        (DILOCO | {"parallelism.tensor": 2}, PARAMETER_BYTES / 4),
    ],
    ids=str,
)
def test_bytes_between_sites_are_counted_and_bound_the_step(changes, bytes_each_way, engine):
    if changes.get("parallelism.pipeline") == 4:  # one replica per site
        changes = changes | {"parallelism.order": "tensor-pipeline-data"} | RING
    result = simulate(BASE.replace(changes | SITES), engine=engine)
    assert cross_site_bytes(result) == pytest.approx(2 * bytes_each_way, rel=0.01)
    assert result.step_time_s >= 0.99 * bytes_each_way / RATE
    assert 0 < result.to_json()["sites"]["utilization"] <= 1 + 1e-9


@pytest.mark.parametrize(
    "network",
    [
        {"topology": "leaf-spine", "leaves": 2, "spines": 2},
        {"topology": "leaf-spine", "leaves": 2, "spines": 2, "multipath": "hashed"},
        {"topology": "fat-tree"},
        {"topology": "torus"},
        {"topology": "rail-optimized", "spines": 2},
    ],
    ids=str,
)
def test_a_topology_describes_each_site(network):
    plan = BASE.replace(RING | SITES | {"cluster.nodes": 8})
    on_switch, on_graph = simulate(plan), simulate(plan.replace({"cluster.network": network}))
    assert cross_site_bytes(on_graph) == pytest.approx(cross_site_bytes(on_switch))
    assert on_graph.step_time_s == pytest.approx(on_switch.step_time_s, rel=0.01)


def test_traffic_between_sites_climbs_the_uplinks_of_both():
    network = {"topology": "leaf-spine", "leaves": 2, "spines": 1, "oversubscription": 1000}
    plan = BASE.replace(SITES | {"cluster.network": network, "parallelism.pipeline": 2})
    result = simulate(plan.replace({"parallelism.tensor": 2, "parallelism.site_axis": "pipeline"}))
    router = result.routed.builder.router
    loads = {router.link_name(link): size for link, size in enumerate(result.link_bytes)}
    forward = loads["site 0 → site 1"]
    for uplinks in (
        [f"site 0 switch {leaf} → site 0 switch 2" for leaf in (0, 1)],
        [f"site 1 switch 2 → site 1 switch {leaf}" for leaf in (0, 1)],
    ):
        assert sum(loads[name] for name in uplinks) > forward > 0


def test_a_tree_crosses_between_two_sites_four_times():
    changes = {"synchronization.algorithm": "double-binary-tree", "synchronization.overlap": False}
    plan = BASE.replace(changes | SITES)
    near, far = (
        simulate(plan.replace({"cluster.sites.latency": latency})) for latency in ("1 s", "2 s")
    )
    num_all_reduces = sum(row["count"] for row in far.to_json()["messages"])
    assert far.step_time_s - near.step_time_s == pytest.approx(4 * num_all_reduces, rel=1e-3)


def test_dedicated_servers_are_spread_over_the_sites():
    servers = {"scheme": "parameter-server", "servers": 2, "dedicated_servers": True}
    result = simulate(BASE.replace(SITES | {"synchronization": servers}))
    # Four nodes each push half of their gradients to the other site, and pull as much.
    assert cross_site_bytes(result) == pytest.approx(4 * PARAMETER_BYTES, rel=0.01)


def test_nvlink_domains_end_at_a_site():
    plan = BASE.replace({"cluster.device": "gb200", "cluster.gpus_per_node": 4} | RING)
    assert plan.build_cluster().num_nodes == 1
    for network in ({}, {"cluster.network": {"topology": "rail-optimized", "spines": 2}}):
        result = simulate(plan.replace(SITES | network))
        assert result.cluster.num_nodes == 2
        assert cross_site_bytes(result) == pytest.approx(4 * 15 / 16 * PARAMETER_BYTES, rel=0.01)


def test_one_site_is_the_plan_without_sites():
    plan = BASE.replace(SITES).replace({"cluster.sites.count": 1, "parallelism.site_axis": "data"})
    assert simulate(plan).step_time_s == simulate(BASE).step_time_s
    assert "sites" not in simulate(plan).to_json()
    unused = {"cluster.sites.bandwidth", "cluster.sites.latency", "parallelism.site_axis"}
    assert set(find_unused_keys(resolve_plan(plan))) >= unused


def test_the_report_names_the_bottleneck_the_bytes_and_a_cure():
    plan = BASE.replace(SITES | RING | {"parallelism.zero": 3})
    result = simulate(plan)
    text = text_report(result)
    assert re.search(r"bottleneck .*largest: DP shard \S+ across\s+sites", text)
    assert "sites        2 x 2 nodes, 1.25 GB/s and 1.00 ms between them" in text
    assert "--set parallelism.shard=4" in text
    (cure,) = (each for each in result.findings if each.overrides == {"parallelism.shard": 4})
    assert simulate(cure.apply()).step_time_s < result.step_time_s / 2


def test_a_sweep_has_the_bytes_between_sites():
    rows = rehearsal.scale(BASE.replace(SITES | RING), {"cluster.sites.count": [1, 2]}).rows
    expected = [0, 4 * 7 / 8 * PARAMETER_BYTES]
    assert [row["cross_site_bytes"] for row in rows] == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize(("global_batch", "axis"), [(8, "pipeline"), (512, "data")])
def test_search_chooses_the_axis_with_less_traffic(global_batch, axis):
    plan = BASE.replace(SITES | PIPELINE | {"batch.global": global_batch})
    plan = plan.replace({"cluster.sites.bandwidth": "1 Gbit/s"})
    keep = ["parallelism.pipeline", "parallelism.tensor", "parallelism.context", "batch.micro"]
    best = rehearsal.search(plan, keep=keep).ranked[0].plan
    assert (best.parallelism.site_axis or "pipeline") == axis


def test_automatic_sharding_stays_within_a_site():
    cluster = {"device": "h100", "nodes": 4, "gpus_per_node": 2}
    plan = Plan.from_mapping(
        {"model": {"name": "llama3-8b", "sequence_length": 1024}, "batch": {"global": 8}}
        | {"cluster": cluster | {"sites": SITES["cluster.sites"]}}
    )
    parallelism = resolve_plan(plan).parallelism
    assert (parallelism.zero, parallelism.shard) == (3, 4)


def test_export_lists_the_node_ranks_of_each_site():
    plan = BASE.replace(SITES | PIPELINE | {"parallelism.site_axis": "data", "cluster.nodes": 8})
    script = rehearsal.export_plan(plan, "megatron-lm")
    assert "#   site 0: 0-1, 4-5\n#   site 1: 2-3, 6-7\n" in script


@pytest.mark.parametrize(
    ("changes", "key", "problem"),
    [
        ({"cluster.sites.count": 3}, "cluster.sites.count", "equally over 3 sites"),
        ({"parallelism.site_axis": "pipeline"}, "parallelism.site_axis", "PP size 1"),
        (
            {"parallelism.site_axis": "data", "parallelism.pipeline": 4},
            "parallelism.site_axis",
            "not a multiple of the 2 GPUs",
        ),
        (DILOCO | {"synchronization.workers": 1}, "synchronization.workers", "multiple of 2"),
        (DILOCO | {"synchronization.bandwidth": "1 Gbit/s"}, "synchronization.bandwidth", "sites"),
        (
            {"cluster.network": {"topology": "torus", "shape": [2, 2]}},
            "cluster.network.shape",
            "one site",
        ),
        ({"cluster.sites.latency": None}, "cluster.sites.latency", "missing"),
    ],
    ids=str,
)
def test_invalid_sites_are_explained(changes, key, problem):
    with pytest.raises(PlanError, match=problem) as error:
        BASE.replace(SITES).replace(changes)
    assert [issue.key for issue in error.value.faults] == [key]
