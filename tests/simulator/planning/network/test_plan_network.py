"""A plan's network settings: their validation, derived parameters and topology graph."""

import json
import tomllib
from typing import get_args

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rehearsal import simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.output.reporting.plan_notes import (
    algorithm_notes,
    link_notes,
    topology_notes,
)
from rehearsal.simulator.planning.network.cluster_graph import build_cluster_graph
from rehearsal.simulator.planning.network.inter_node_graph import find_cable_links
from rehearsal.simulator.planning.network.link_bandwidths import (
    LinkBandwidths,
    datasheet_bandwidths,
)
from rehearsal.simulator.planning.network.routed_graph import build_routed_network
from rehearsal.simulator.planning.network.topology_defaults import (
    CLUSTER_KEY_BY_PARAMETER,
    PLAN_KEY_BY_PARAMETER,
    derive_topology_parameters,
)
from rehearsal.simulator.planning.plan import Plan, load_background_cluster
from rehearsal.simulator.planning.rules.node_topology import check_ring_order
from rehearsal.simulator.planning.sections.cluster import NetworkSection, NodeSection
from rehearsal.simulator.planning.sections.network_value_types import (
    Multipath,
    NodeTopology,
    Routing,
    Topology,
)
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.topologies.graphs.closed_form_routing import MultipathPolicy
from rehearsal.topologies.graphs.routing import PathPolicy
from rehearsal.topologies.graphs.topology_registry import (
    NETWORK_FAMILIES,
    NODE_FAMILIES,
    get_network_parameters,
    get_node_parameters,
)
from tests.findings import describe

SINGLE_NODE_NOTE = "there is only one node"
BANDWIDTHS = LinkBandwidths(network=4.0, fabric=16.0)
EXAMPLE_PARAMETERS = {
    "ring": {},
    "wheel": {},
    "random": {"probability": 0.5, "seed": 3},
    "random-regular": {"degree": 4},
    "star": {},
    "full": {},
    "torus": {"shape": [2, 8]},
    "mesh": {"shape": [4, 2, 2]},
    "hypercube": {"dimension": 4},
    "fat-tree": {"k": 6},
    "leaf-spine": {"leaves": 4, "spines": 2, "oversubscription": 2},
    "clos": {
        "pods": 2,
        "leaves_per_pod": 2,
        "spines_per_pod": 2,
        "cores_per_spine": 2,
        "core_oversubscription": 1.5,
    },
    "rail-optimized": {"spines": 2},
    "dragonfly": {"a": 4, "h": 2, "p": 2, "g": 9},
}


def make_plan_sections(nodes=16, devices=1, **network):
    """Return the config sections of a data-parallel plan with the given network keys."""
    cluster = {"device": "a100-sxm4-80gb", "nodes": nodes, "gpus_per_node": devices}
    if devices > 1:
        cluster["fabric"] = "nvlink-3"
    return {
        "model": {"name": "alexnet"},
        "batch": {"global": nodes * devices, "micro": 1},
        "synchronization": {"algorithm": "ring"},
        "cluster": {**cluster, "network": {"link": "ethernet-10", **network}},
    }


def make_plan(nodes=16, devices=1, overrides=None, **network):
    return Plan.from_mapping(make_plan_sections(nodes, devices, **network), overrides)


# -- names and keys --------------------------------------------------------------------


def test_topology_names_allowed_in_plans_match_the_topology_generators():
    assert set(get_args(Topology)) == {"switch", *NETWORK_FAMILIES}
    assert set(get_args(NodeTopology)) == set(NODE_FAMILIES)
    assert get_args(Routing) == get_args(PathPolicy)
    assert set(get_args(Multipath)) == set(get_args(MultipathPolicy))


@pytest.mark.parametrize("family", NETWORK_FAMILIES)
def test_every_topology_parameter_is_a_plan_key(family):
    names = {PLAN_KEY_BY_PARAMETER.get(name, name) for name in get_network_parameters(family)}
    assert names - set(CLUSTER_KEY_BY_PARAMETER) <= set(NetworkSection.model_fields)


@pytest.mark.parametrize("topology", NODE_FAMILIES)
def test_every_node_topology_parameter_is_a_plan_key(topology):
    names = {name.removesuffix("_bandwidth") for name in get_node_parameters(topology)}
    names = {name for name in names if not name.endswith("_latency")}
    assert names <= set(NodeSection.model_fields)


@pytest.mark.parametrize("family", EXAMPLE_PARAMETERS)
def test_every_topology_has_enough_endpoints_for_the_plans_nodes(family):
    plan = make_plan(topology=family, **EXAMPLE_PARAMETERS[family])
    routed_network = build_routed_network(plan.cluster, BANDWIDTHS)
    assert routed_network.num_endpoints >= 16
    assert routed_network.routes([(0, 15)]).latency[0] == 0


@pytest.mark.parametrize("family", EXAMPLE_PARAMETERS)
def test_network_settings_are_unchanged_by_plan_dump_and_replace(family):
    plan = make_plan(topology=family, **EXAMPLE_PARAMETERS[family])
    reloaded = Plan.from_mapping(tomllib.loads(plan.dump()))
    assert reloaded == plan
    assert reloaded.content_hash == plan.content_hash
    assert plan.replace({"title": ""}).cluster == plan.cluster


def test_plan_with_link_faults_and_background_traffic_reloads_equal_after_dump():
    plan = make_plan(
        topology="star",
        hop_latency="500 ns",
        routing="shortest",
        multipath="hashed",
        failed=[["host 3", "switch 0"]],
        degraded=[
            {"link": ["host 1", 16], "factor": 0.5},
            {"link": ["node 2", "switch 0"], "factor": 0.25},
        ],
        overrides={
            "cluster.background": [
                {"from": 0, "to": 5, "rate": "5 Gbit/s"},
                {"from": 1, "to": 2, "size": "1 GB", "period": "100 ms"},
            ],
            "cluster.node": {"topology": "switch", "pcie": "pcie-3-x16"},
            "synchronization.ring_order": [*range(15, -1, -1)],
        },
    )
    text = plan.dump()
    reloaded = Plan.from_mapping(tomllib.loads(text))
    assert reloaded == plan
    assert reloaded.dump() == text
    assert text.count("[[cluster.background]]") == 2
    assert text.count("[[cluster.network.degraded]]") == 2


# -- parameters derived from the node count -------------------------------------------

AUTO_SIZED_FAMILIES = [family for family in NETWORK_FAMILIES if family != "file"]


@given(family=st.sampled_from(AUTO_SIZED_FAMILIES), nodes=st.integers(2, 200))
def test_topology_size_is_derived_from_the_node_count(family, nodes):
    plan = make_plan(nodes, topology=family)
    assert build_routed_network(plan.cluster, BANDWIDTHS).num_endpoints >= nodes


@pytest.mark.parametrize("family", AUTO_SIZED_FAMILIES)
def test_every_topology_connects_any_number_of_nodes_without_further_keys(family):
    for nodes in (2, 3, 5, 12, 17):
        network = build_routed_network(make_plan(nodes, topology=family).cluster, BANDWIDTHS)
        routes = network.routes([(0, node) for node in range(1, nodes)])
        assert np.diff(routes.offsets).min() > 0
        assert nodes <= network.num_endpoints
        assert network.num_endpoints == nodes or network.network.num_switches


@pytest.mark.parametrize(
    ("family", "stated", "derived"),
    [
        ("leaf-spine", {}, {"leaves": 4, "hosts_per_leaf": 6, "spines": 6}),
        ("leaf-spine", {"hosts_per_leaf": 8, "oversubscription": 4}, {"leaves": 3, "spines": 2}),
        ("leaf-spine", {"leaves": 5, "spines": 2}, {"hosts_per_leaf": 5}),
        ("rail-optimized", {"groups": 3}, {"hosts_per_leaf": 8, "spines": 8}),
        ("dragonfly", {}, {"a": 4, "h": 2, "p": 2, "g": 3}),
        ("dragonfly", {"a": 1, "h": 1}, {"p": 12, "g": 2}),
        ("dragonfly", {"g": 12, "p": 1}, {"a": 2, "h": 6}),
    ],
)
def test_unset_topology_parameters_complete_the_stated_ones(family, stated, derived):
    cluster = make_plan(24, topology=family, **stated).cluster
    assert derive_topology_parameters(cluster.network, 24) == derived


def test_derived_parameters_of_each_site_are_assumptions_in_the_report_and_json():
    sites = {"nodes": [8, 4], "bandwidth": "10 Gbit/s", "latency": "1 ms"}
    plan = make_plan(12, topology="leaf-spine", spines=2, overrides={"cluster.sites": sites})
    result = simulate(plan)
    values = {
        each["key"]: each["value"] for each in result.to_json(assumptions=True)["assumptions"]
    }
    assert values["cluster.network.leaves"] == 2
    assert values["cluster.network.hosts_per_leaf"] == 4
    assert "cluster.network.spines" not in values
    assert "leaf-spine of 4 / 8 nodes with leaves = 2 / 2, hosts_per_leaf = 2 / 4" in result.text()


def test_random_topology_with_a_degree_gives_every_node_that_many_links():
    network = build_routed_network(
        make_plan(topology="random", degree=4).cluster, BANDWIDTHS
    ).network
    assert set(np.bincount(network.source)) == {4}


@pytest.mark.parametrize("family", ["ring", "wheel", "random", "torus", "fat-tree"])
def test_single_node_plan_ignores_its_network_topology_and_notes_it(family):
    plan = make_plan(1, topology=family)
    assert not plan.cluster.has_graph
    assert build_cluster_graph(plan.cluster) is None
    assert describe(topology_notes(freeze_plan(plan))) == [
        f'the topology "{family}" has no effect: {SINGLE_NODE_NOTE}'
    ]


# -- graphs ----------------------------------------------------------------------------


def test_link_bandwidth_scales_with_nics_per_node():
    plan = make_plan(topology="ring", nics_per_node=2)
    bandwidths = build_routed_network(plan.cluster, BANDWIDTHS).bandwidth
    assert set(bandwidths) == {8.0}
    nic_bandwidth = datasheet_bandwidths(plan.cluster).network
    assert set(build_routed_network(plan.cluster).bandwidth) == {2 * nic_bandwidth}


def test_hop_latency_is_added_per_link():
    plan = make_plan(topology="ring", hop_latency="1 us")
    latency = build_routed_network(plan.cluster, BANDWIDTHS).routes([(0, 1), (0, 4)]).latency
    assert latency == pytest.approx([1e-6, 4e-6])


def test_degraded_link_is_slow_in_both_directions():
    plan = make_plan(topology="ring", degraded=[{"link": ["host 3", 4], "factor": 0.25}])
    routed_network = build_routed_network(plan.cluster, BANDWIDTHS)
    degraded_links = find_cable_links(routed_network.network, (3, 4))
    assert len(degraded_links) == 2
    assert np.flatnonzero(routed_network.bandwidth == 1.0).tolist() == sorted(degraded_links)


def test_routes_avoid_a_failed_link():
    plan = make_plan(topology="ring", failed=[["node 0", "node 1"]])
    routes = build_routed_network(plan.cluster, BANDWIDTHS).routes([(0, 1), (1, 0)])
    assert np.diff(routes.offsets).tolist() == [15, 15]


@pytest.mark.parametrize("topology", ["switch", "ring"])
def test_cluster_topology_has_one_endpoint_per_gpu(topology):
    node_overrides = {"cluster.node": {"topology": "full", "pcie": "pcie-3-x16"}}
    plan = make_plan(4, devices=8, topology=topology, overrides=node_overrides)
    cluster_graph = build_cluster_graph(plan.cluster, BANDWIDTHS)
    assert cluster_graph.num_endpoints == 32
    assert cluster_graph.routes([(0, 31), (0, 1)]).offsets[-1] > 0


def test_rail_optimized_topology_has_one_endpoint_per_gpu():
    plan = make_plan(4, devices=8, topology="rail-optimized", spines=2)
    cluster_graph = build_cluster_graph(plan.cluster, BANDWIDTHS)
    assert cluster_graph.num_endpoints == 32
    assert cluster_graph.bandwidth.max() == 16.0


def test_ring_node_can_send_to_both_neighbours_at_full_rate():
    plan = make_plan(4, devices=2, topology="ring")
    cluster_graph = build_cluster_graph(plan.cluster, BANDWIDTHS)
    pairs = [(0, 2), (0, 6)]  # both neighbours at once
    loads = cluster_graph.routes(pairs).link_loads(BANDWIDTHS.network, len(cluster_graph.bandwidth))
    assert (loads <= cluster_graph.bandwidth).all()


# -- files and other jobs --------------------------------------------------------------


def line_graph_json(num_hosts):
    nodes = [{"id": f"h{host}"} for host in range(num_hosts)]
    edges = [{"source": f"h{index}", "target": f"h{index + 1}"} for index in range(num_hosts - 1)]
    return json.dumps({"nodes": nodes, "edges": edges})


def write_plan(folder, mapping, name="plan.toml"):
    (folder / name).write_text(Plan.from_mapping(mapping).dump(), "utf-8")
    return folder / name


def test_topology_file_is_resolved_relative_to_the_plan_and_reread_after_edits(
    tmp_path, monkeypatch
):
    path = write_plan(tmp_path, make_plan_sections(4, topology="ring"))
    text = path.read_text("utf-8")
    text = text.replace('"ring"\nlink', '"file"\nfile = "line.json"\nlink')
    path.write_text(text, "utf-8")
    (tmp_path / "line.json").write_text(line_graph_json(4), "utf-8")
    monkeypatch.chdir("/")
    plan = Plan.load(path)
    network = build_routed_network(plan.cluster, BANDWIDTHS).network
    assert (network.num_hosts, network.num_links) == (4, 6)
    old_hash = plan.content_hash
    assert Plan.from_mapping(tomllib.loads(plan.dump())).content_hash == old_hash
    (tmp_path / "line.json").write_text(line_graph_json(5), "utf-8")
    assert Plan.load(path).content_hash != old_hash
    assert build_routed_network(plan.cluster, BANDWIDTHS).network.num_hosts == 5
    (tmp_path / "line.json").write_text(line_graph_json(3), "utf-8")
    with pytest.raises(PlanError, match="has 3 hosts, but the plan has 4 nodes"):
        Plan.load(path)


def test_background_plan_is_resolved_relative_to_the_plan(tmp_path):
    background_path = write_plan(tmp_path, make_plan_sections(4), "other.toml")
    path = write_plan(tmp_path, make_plan_sections(8, topology="fat-tree", k=4))
    background_toml = '\n[[cluster.background]]\nplan = "other.toml"\nfirst_node = 12\n'
    path.write_text(path.read_text("utf-8") + background_toml, "utf-8")
    plan = Plan.load(path)
    (traffic,) = plan.cluster.background
    assert load_background_cluster(traffic.plan).nodes == 4
    with pytest.raises(PlanError, match=r"13 \+ 4 = 17 hosts, but the network has 16"):
        Plan.load(path, [f"cluster.background=[{{plan='{background_path}', first_node=13}}]"])


def sections_with_background_jobs(folder, *first_nodes, nodes=16):
    """Return plan sections for a 16-host fat tree with background jobs of 2 nodes each."""
    background_path = write_plan(folder, make_plan_sections(2), "other.toml")
    mapping = make_plan_sections(nodes // 2, topology="fat-tree", k=4)
    mapping["cluster"]["background"] = [
        {"plan": str(background_path)} | ({} if node is None else {"first_node": node})
        for node in first_nodes
    ]
    return mapping


@pytest.mark.parametrize(
    ("first_nodes", "message"),
    [
        ([6], r"nodes 6-7 are used by this job; try first_node = 8"),
        ([7], r"node 7 is used by this job; try first_node = 8"),
        ([None], r"first_node: is missing; add first_node = 8"),
        ([8, 9], r"node 9 is used by 'other.toml'; try first_node = 10"),
        ([8, 10, 10], r"nodes 10-11 are used by 'other.toml'; try first_node = 12"),
    ],
)
def test_background_jobs_cannot_overlap_on_nodes(tmp_path, first_nodes, message):
    with pytest.raises(PlanError, match=message):
        Plan.from_mapping(sections_with_background_jobs(tmp_path, *first_nodes))


def test_background_job_without_free_nodes_suggests_a_larger_network(tmp_path):
    with pytest.raises(PlanError, match=r"is missing; use a larger network"):
        Plan.from_mapping(sections_with_background_jobs(tmp_path, None, nodes=32))


def test_background_flow_period_below_10_us_is_rejected_with_a_rate_suggestion():
    mapping = make_plan_sections(4, topology="ring")
    periodic_flow = {"from": 0, "to": 1, "size": "1 MB", "period": "10 us"}
    mapping["cluster"]["background"] = [periodic_flow]
    assert Plan.from_mapping(mapping)
    mapping["cluster"]["background"] = [periodic_flow | {"period": "1 us"}]
    message = r'period: .* continuous flow; .* rate = "1.00 TB/s"'
    with pytest.raises(PlanError, match=message):
        Plan.from_mapping(mapping)


# -- orders ----------------------------------------------------------------------------


@given(order=st.integers(1, 40).flatmap(lambda n: st.permutations(range(n))))
def test_every_permutation_is_a_valid_ring_order(order):
    assert list(check_ring_order(tuple(order), len(order))) == []


@given(order=st.lists(st.integers(0, 12), min_size=1, max_size=12), nodes=st.integers(1, 12))
def test_ring_order_is_valid_only_if_it_is_a_permutation(order, nodes):
    is_permutation = sorted(order) == list(range(nodes))
    assert (not list(check_ring_order(tuple(order), nodes))) == is_permutation


# -- notes -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("plan_factory", "expected_note"),
    [
        (make_plan, ""),
        (lambda: make_plan(topology="random"), ""),
        (lambda: make_plan(topology="leaf-spine", leaves=4, spines=2), "share no link"),
        (
            lambda: make_plan(
                topology="leaf-spine", hosts_per_leaf=1, leaves=16, spines=2,
                oversubscription=2,
            ),
            "",
        ),
        (lambda: make_plan(topology="ring"), "share no link"),
        (lambda: make_plan(topology="ring", hop_latency="1 us"), ""),
        (
            lambda: make_plan(
                topology="ring",
                overrides={
                    "synchronization.ring_order": [*range(0, 16, 2), *range(1, 16, 2)]
                },
            ),
            "",
        ),
        (lambda: make_plan(2, topology="star"), "only two nodes"),
        (lambda: make_plan(multipath="one"), "cluster.network.multipath has no effect"),
        (
            lambda: make_plan(overrides={"synchronization.ring_order": [*range(16)]}),
            "synchronization.ring_order has no effect",
        ),
    ],
)  # fmt: skip
def test_note_explains_why_a_topology_has_no_effect(plan_factory, expected_note):
    notes = describe(topology_notes(freeze_plan(plan_factory())))
    assert len(notes) == bool(expected_note)
    assert expected_note in "".join(notes)


def test_report_notes_that_cpu_copy_rate_limits_tcp_bandwidth():
    """400 Gbit/s is 50 GB/s, but the CPUs copy only 3.2 GB/s for a NIC; RoCE needs no copy."""
    (note,) = describe(link_notes(freeze_plan(make_plan(link="ethernet-400"))))
    assert "3.20 GB/s" in note
    assert "50.0 GB/s" in note
    assert describe(link_notes(freeze_plan(make_plan(link="roce-400")))) == []
    assert describe(link_notes(freeze_plan(make_plan(link="ethernet-10")))) == []


def test_report_suggests_per_cable_bandwidth_for_a_tpu_link_on_a_torus():
    """The link's 280 GB/s is the sum of 4 cables of 70 GB/s, which matters only on a torus."""
    torus = {"topology": "torus", "shape": [4, 4], "link": "ici-v3"}
    (note,) = describe(link_notes(freeze_plan(make_plan(**torus))))
    assert 'cluster.network.bandwidth = "70.0 GB/s"' in note
    assert describe(link_notes(freeze_plan(make_plan(**torus, bandwidth="70 GB/s")))) == []
    assert describe(link_notes(freeze_plan(make_plan(link="ici-v3")))) == []


def test_report_notes_that_zero_1_ignores_the_all_reduce_algorithm():
    overrides = {"synchronization.algorithm": "tree", "parallelism.zero": 1}
    (note,) = describe(algorithm_notes(freeze_plan(make_plan(overrides=overrides))))
    assert "zero = 1 reduces gradients with a ring reduce-scatter" in note
    assert (
        describe(
            algorithm_notes(freeze_plan(make_plan(overrides={**overrides, "parallelism.zero": 0})))
        )
        == []
    )
    torch_overrides = {**overrides, "training.framework": "torch"}  # all-reduce, then broadcasts
    assert describe(algorithm_notes(freeze_plan(make_plan(overrides=torch_overrides)))) == []
