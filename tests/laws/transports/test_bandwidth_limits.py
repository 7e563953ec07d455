"""NIC, PCIe and TCP bandwidth limits apply equally on every network topology."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.algorithms.collectives.algorithm_registry import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.topologies import catalogue

SIZE = 2**26
STAR = {"cluster.network.topology": "star"}
TWO_GPU_TOPO = "\tGPU0\tGPU1\tCPU Affinity\nGPU0\t X \t{0}\t0-15\nGPU1\t{0}\t X \t0-15\n"
NO_P2P_STATUS = "\n\tGPU0\tGPU1\nGPU0\tX\tNS\nGPU1\tNS\tX\n"


def cluster_section(link, nics, per_node=4, nodes=4, device="a100-sxm4-80gb", **network):
    network |= {"link": link, "nics_per_node": nics}
    return {"device": device, "nodes": nodes, "gpus_per_node": per_node, "network": network}


def collective_time(cluster_config, pattern="all-reduce", algorithm="auto", size=SIZE):
    collective_keys = {"pattern": pattern, "algorithm": algorithm, "size": f"{size} B"}
    plan = CollectivePlan.from_mapping({"collective": collective_keys, "cluster": cluster_config})
    return predict_collective(plan).time_s


def make_training_plan(cluster_config, **tables):
    batch = {"global": 4 * cluster_config["nodes"] * cluster_config["gpus_per_node"], "micro": 4}
    model = {"name": "gpt2", "layers": 2}
    return Plan.from_mapping({"model": model, "batch": batch, "cluster": cluster_config} | tables)


CLUSTERS = [
    ("ethernet-50", 1, 4),  # NCCL's limit over TCP
    ("ethernet-400", 2, 1),  # the host's copies
    ("efa-400", 2, 8),  # a plug-in, and PCIe slots
    ("infiniband-hdr", 4, 4),
]


@pytest.mark.parametrize("cluster_config", CLUSTERS)
@pytest.mark.parametrize(
    "tables",
    [
        {},
        {"parallelism": {"zero": 3}},
        {"synchronization": {"algorithm": "halving-doubling"}},
        {"synchronization": {"scheme": "local-sgd"}},
        {"synchronization": {"scheme": "gossip"}},
    ],
)
def test_step_time_on_a_star_equals_that_on_a_non_blocking_network(cluster_config, tables):
    plan = make_training_plan(cluster_section(*cluster_config), **tables)
    step_times = [simulate(variant).step_time_s for variant in (plan, plan.replace(STAR))]
    assert step_times[1] == pytest.approx(step_times[0], rel=0.03)


@pytest.mark.parametrize("shape", [(1, 1, 5), (1, 2, 3), (2, 4, 4), (1, 2, 8)])
@pytest.mark.parametrize("size", [2**22, 2**30])
@pytest.mark.parametrize(
    "pattern_and_algorithm",
    [("all-reduce", "auto"), ("all-reduce", "double-binary-tree"), ("reduce", "chain")],
)
def test_tree_and_chain_collectives_take_as_long_on_a_star_as_on_a_non_blocking_network(
    shape, size, pattern_and_algorithm
):
    cluster_config = ("infiniband-ndr", *shape, "h100-sxm5-80gb")
    non_blocking_time = collective_time(
        cluster_section(*cluster_config), *pattern_and_algorithm, size
    )
    star_time = collective_time(
        cluster_section(*cluster_config, topology="star"), *pattern_and_algorithm, size
    )
    assert star_time == pytest.approx(non_blocking_time, rel=0.005)


def test_straggler_does_not_scale_other_stages_communication_time():
    plan = make_training_plan(
        cluster_section("ethernet-1", 1, per_node=1),
        parallelism={"pipeline": 2},
        synchronization={"overlap": False},
    )
    baseline = simulate(plan)
    slow = simulate(plan.replace({"cluster.stragglers": [{"nodes": [1], "slowdown": 2}]}))
    max_delay = 2 * (baseline.breakdown.compute_s + baseline.breakdown.host_s)
    assert 0 < slow.step_time_s - baseline.step_time_s <= max_delay * (1 + 1e-6)


def test_context_parallel_step_with_shared_nics_is_equal_on_star_and_non_blocking():
    """With TP = 2, GPUs 2 and 3 send to the next node, both through NIC 1."""
    plan = Plan.from_mapping(
        {
            "model": {"name": "llama2-7b", "layers": 2, "attention": "flash"},
            "batch": {"global": 4, "micro": 4},
            "parallelism": {"tensor": 2, "context": 4},
            "cluster": cluster_section("roce-10", 2, per_node=4, nodes=2),
        }
    )
    plan = plan.replace({"synchronization.overlap": False})  # or gradients contend with them
    plans = (plan, plan.replace(STAR))
    non_blocking_time, star_time = (
        simulate(variant, engine="analytical").step_time_s for variant in plans
    )
    assert star_time == pytest.approx(non_blocking_time, rel=0.005)


@pytest.mark.parametrize("cluster_config", CLUSTERS)
@pytest.mark.parametrize("size", [2**16, 2**28])
@pytest.mark.parametrize("pattern", list(dict.fromkeys(kind for kind, _ in COLLECTIVE_ALGORITHMS)))
def test_collective_time_on_a_star_is_within_3_percent_of_a_non_blocking_network(
    cluster_config, size, pattern
):
    non_blocking_time = collective_time(cluster_section(*cluster_config), pattern, size=size)
    star_time = collective_time(
        cluster_section(*cluster_config, topology="star"), pattern, size=size
    )
    assert non_blocking_time * (1 - 1e-9) <= star_time <= non_blocking_time * 1.03


@pytest.mark.parametrize("scheme", ["gossip", "elastic-averaging"])
def test_high_latency_tcp_step_time_is_equal_on_a_star_and_a_non_blocking_network(scheme):
    cluster_config = cluster_section("ethernet-25", 1, per_node=1, latency="20 ms")
    plan = make_training_plan(cluster_config, synchronization={"scheme": scheme})
    step_times = [simulate(variant).step_time_s for variant in (plan, plan.replace(STAR))]
    assert step_times[1] == pytest.approx(step_times[0], rel=0.03)


def min_bytes_per_node(pattern, nodes, per_node):
    """Return the bytes that any algorithm moves through a node, per buffer byte."""
    remote_fraction = 1 - 1 / nodes
    if pattern == "all-to-all":
        return per_node * remote_fraction
    return 1.0 if pattern in {"all-reduce", "broadcast", "reduce"} else remote_fraction


@pytest.mark.parametrize(
    ("pattern", "algorithm"),
    [row for row in COLLECTIVE_ALGORITHMS if row[0] not in {"barrier", "neighbour-exchange"}],
)
@pytest.mark.parametrize(
    "machine", [("a100-sxm4-80gb", 4, 8, 8), ("h100", 2, 8, 1), ("mi300x", 8, 2, 2)]
)
def test_no_collective_exceeds_line_rate(pattern, algorithm, machine):
    device, nodes, per_node, nics = machine
    cluster_config = cluster_section("infiniband-hdr", nics, per_node, nodes, device)
    line_rate = nics * catalogue.get_link("infiniband-hdr").bandwidth
    min_time = SIZE * min_bytes_per_node(pattern, nodes, per_node) / line_rate
    assert collective_time(cluster_config, pattern, algorithm) >= min_time


@pytest.mark.parametrize(("topology", "cables"), [("ring", 2), ("wheel", 3), ("full", 3)])
def test_each_cable_has_the_tcp_limit_of_one_nic(topology, cables):
    """A node sends 3 / 4 of its four buffers in the all-to-all, and the ring uses two cables."""
    cluster_config = cluster_section("ethernet-100", 1, topology=topology)
    limit = catalogue.get_link("ethernet-100").socket_rate
    assert collective_time(cluster_config, "all-to-all") >= 4 * 3 / 4 * SIZE / (cables * limit)
    assert collective_time(cluster_config, algorithm="bidirectional-ring") == pytest.approx(
        30 / 16 * SIZE / (2 * limit), rel=0.05
    )


def test_2_to_1_oversubscription_does_not_slow_a_tcp_limited_all_to_all():
    """NCCL uses a quarter of each link, so uplinks with half the bandwidth suffice."""
    tree = {"topology": "leaf-spine", "leaves": 2, "spines": 1, "oversubscription": 2}
    oversubscribed = collective_time(cluster_section("ethernet-100", 1, **tree), "all-to-all")
    non_blocking_time = collective_time(cluster_section("ethernet-100", 1), "all-to-all")
    assert oversubscribed == pytest.approx(non_blocking_time, rel=0.01)


def test_all_to_all_on_a_full_mesh_is_bounded_by_the_nodes_pcie_bandwidth():
    cluster_config = cluster_section("infiniband-hdr", 1, per_node=1, nodes=8, topology="full")
    pcie_bandwidth = catalogue.get_link("pcie-4-x16").bandwidth
    assert collective_time(cluster_config, "all-to-all") >= 7 / 8 * SIZE / pcie_bandwidth


def test_setting_a_topology_keeps_the_default_nic_count():
    cluster_config = cluster_section("infiniband-hdr", 1)
    del cluster_config["network"]["nics_per_node"]
    plan = make_training_plan(cluster_config, training={"library": "fsdp"})
    assert plan.replace(STAR).cluster.network.nics_per_node == 4


@pytest.mark.parametrize(
    ("device", "text", "keys"),
    [
        ("rtx-4090", TWO_GPU_TOPO.format("PHB"), {}),
        ("rtx-4090", TWO_GPU_TOPO.format("PHB"), {"peer_to_peer": True}),
        ("rtx-3090", TWO_GPU_TOPO.format("PHB") + NO_P2P_STATUS, {}),
        ("l40s", TWO_GPU_TOPO.format("PIX"), {"peer_to_peer": False}),
        ("a100-sxm4-80gb", TWO_GPU_TOPO.format("NV4"), {"peer_to_peer": False}),
    ],
)
def test_topology_file_keeps_the_collective_time_for_each_peer_to_peer_setting(
    tmp_path, device, text, keys
):
    file = tmp_path / "topo.txt"
    file.write_text(text)
    node = {"device": device, "gpus_per_node": 2} | keys
    with_topology_file = collective_time(node | {"topology_file": str(file)}, size=10**9)
    assert with_topology_file == pytest.approx(collective_time(node, size=10**9), rel=0.01)
