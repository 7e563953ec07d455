"""A link has the same limits on the ideal switch, on graphs and with topology files."""

import pytest

from rehearsal import Plan, simulate
from rehearsal.simulator.cost_models.collectives.table import TABLE
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.topologies import catalogue

SIZE = 2**26
STAR = {"cluster.network.topology": "star"}
PAIR = "\tGPU0\tGPU1\tCPU Affinity\nGPU0\t X \t{0}\t0-15\nGPU1\t{0}\t X \t0-15\n"
STATUS = "\n\tGPU0\tGPU1\nGPU0\tX\tNS\nGPU1\tNS\tX\n"


def cluster(link, nics, per_node=4, nodes=4, device="a100-sxm4-80gb", **network):
    network |= {"link": link, "adapters_per_node": nics}
    return {"device": device, "nodes": nodes, "devices_per_node": per_node, "network": network}


def collective(where, pattern="all-reduce", algorithm="auto", size=SIZE):
    asked = {"pattern": pattern, "algorithm": algorithm, "size": f"{size} B"}
    plan = CollectivePlan.from_mapping({"collective": asked, "cluster": where})
    return predict_collective(plan).time_s


def training(where, **tables):
    batch = {"global": 4 * where["nodes"] * where["devices_per_node"], "micro": 4}
    model = {"name": "gpt2", "layers": 2}
    return Plan.from_mapping({"model": model, "batch": batch, "cluster": where} | tables)


CLUSTERS = [
    ("ethernet-25", 1, 4),  # NCCL's limit over TCP
    ("ethernet-400", 2, 1),  # the host's copies
    ("efa-400", 2, 8),  # a plug-in, and PCIe slots
    ("infiniband-hdr", 4, 4),
]


@pytest.mark.parametrize("where", CLUSTERS)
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
def test_training_on_a_star_takes_as_long_as_on_the_switch(where, tables):
    plan = training(cluster(*where), **tables)
    times = [simulate(each).step_time_s for each in (plan, plan.replace(STAR))]
    assert times[1] == pytest.approx(times[0], rel=0.03)


@pytest.mark.parametrize("shape", [(1, 1, 5), (1, 2, 3), (2, 4, 4), (1, 2, 8)])
@pytest.mark.parametrize("size", [2**22, 2**30])
@pytest.mark.parametrize(
    "asked", [("all-reduce", "auto"), ("all-reduce", "double-binary-tree"), ("reduce", "chain")]
)
def test_trees_and_chains_take_as_long_on_a_star(shape, size, asked):
    where = ("infiniband-ndr", *shape, "h100-sxm5-80gb")
    switch = collective(cluster(*where), *asked, size)
    star = collective(cluster(*where, topology="star"), *asked, size)
    assert star == pytest.approx(switch, rel=0.005)


def test_a_straggler_does_not_stretch_the_wait_for_other_stages_messages():
    plan = training(
        cluster("ethernet-1", 1, per_node=1),
        parallelism={"pipeline": 2},
        synchronization={"overlap": False},
    )
    even = simulate(plan)
    slow = simulate(plan.replace({"cluster.stragglers": [{"nodes": [1], "slowdown": 2}]}))
    all_kernels = 2 * (even.breakdown.compute_s + even.breakdown.host_s)
    assert 0 < slow.step_time_s - even.step_time_s <= all_kernels * (1 + 1e-6)


def test_adjacent_context_ranks_share_their_nic_on_the_switch_too():
    """With TP = 2, GPUs 2 and 3 send to the next node, both through NIC 1."""
    plan = Plan.from_mapping(
        {
            "model": {"name": "llama2-7b", "layers": 2, "attention": "flash"},
            "batch": {"global": 4, "micro": 4},
            "parallelism": {"tensor": 2, "context": 4},
            "cluster": cluster("roce-10", 2, per_node=4, nodes=2),
        }
    )
    plans = (plan, plan.replace(STAR))
    switch, star = (simulate(each, engine="analytical").step_time_s for each in plans)
    assert star == pytest.approx(switch, rel=0.005)


@pytest.mark.parametrize("where", CLUSTERS)
@pytest.mark.parametrize("size", [2**16, 2**28])
@pytest.mark.parametrize("pattern", list(dict.fromkeys(kind for kind, _ in TABLE)))
def test_a_collective_on_a_star_takes_as_long_as_on_the_switch(where, size, pattern):
    switch = collective(cluster(*where), pattern, size=size)
    star = collective(cluster(*where, topology="star"), pattern, size=size)
    assert switch * (1 - 1e-9) <= star <= switch * 1.03


@pytest.mark.parametrize("scheme", ["gossip", "elastic-averaging"])
def test_a_long_tcp_connection_is_as_slow_on_a_star(scheme):
    where = cluster("ethernet-25", 1, per_node=1, latency="20 ms")
    plan = training(where, synchronization={"scheme": scheme})
    times = [simulate(each).step_time_s for each in (plan, plan.replace(STAR))]
    assert times[1] == pytest.approx(times[0], rel=0.03)


def least_bytes(pattern, nodes, per_node):
    """What some node must send or receive by any algorithm, per byte of the buffer."""
    away = 1 - 1 / nodes
    if pattern == "all-to-all":
        return per_node * away
    return 1.0 if pattern in {"all-reduce", "broadcast", "reduce"} else away


@pytest.mark.parametrize(
    ("pattern", "algorithm"),
    [row for row in TABLE if row[0] not in {"barrier", "neighbour-exchange"}],
)
@pytest.mark.parametrize(
    "machine", [("a100-sxm4-80gb", 4, 8, 8), ("h100", 2, 8, 1), ("mi300x", 8, 2, 2)]
)
def test_no_collective_beats_its_cables(pattern, algorithm, machine):
    device, nodes, per_node, nics = machine
    where = cluster("infiniband-hdr", nics, per_node, nodes, device)
    line_rate = nics * catalogue.link("infiniband-hdr").bandwidth
    least = SIZE * least_bytes(pattern, nodes, per_node) / line_rate
    assert collective(where, pattern, algorithm) >= least


@pytest.mark.parametrize("topology", ["ring", "wheel", "full"])
def test_no_graph_lifts_the_limit_of_tcp(topology):
    where = cluster("ethernet-25", 1, topology=topology)
    limit = catalogue.link("ethernet-25").collective_rate
    assert collective(where, "all-to-all") >= 4 * 3 / 4 * SIZE / limit
    assert collective(where, algorithm="bidirectional-ring") >= 30 / 16 * SIZE / limit


def test_the_limit_of_tcp_is_the_hosts_and_leaves_cables_room():
    """NCCL fills 40 % of each cable, so uplinks of half the width cost nothing."""
    tree = {"topology": "leaf-spine", "leaves": 2, "spines": 1, "oversubscription": 2}
    narrow = collective(cluster("ethernet-25", 1, **tree), "all-to-all")
    switch = collective(cluster("ethernet-25", 1), "all-to-all")
    assert narrow == pytest.approx(switch, rel=0.01)


def test_all_cables_of_a_node_share_its_pcie_slot():
    where = cluster("infiniband-hdr", 1, per_node=1, nodes=8, topology="full")
    slot = catalogue.link("pcie-4-x16").bandwidth
    assert collective(where, "all-to-all") >= 7 / 8 * SIZE / slot


def test_naming_a_graph_keeps_the_usual_nics():
    where = cluster("infiniband-hdr", 1)
    del where["network"]["adapters_per_node"]
    plan = training(where, training={"library": "fsdp"})
    assert plan.replace(STAR).cluster.network.adapters_per_node == 4


@pytest.mark.parametrize(
    ("device", "text", "keys"),
    [
        ("rtx-4090", PAIR.format("PHB"), {}),
        ("rtx-4090", PAIR.format("PHB"), {"peer_to_peer": True}),
        ("rtx-3090", PAIR.format("PHB") + STATUS, {}),
        ("l40s", PAIR.format("PIX"), {"peer_to_peer": False}),
        ("a100-sxm4-80gb", PAIR.format("NV4"), {"peer_to_peer": False}),
    ],
)
def test_a_topology_file_leaves_peer_to_peer_as_it_is(tmp_path, device, text, keys):
    file = tmp_path / "topo.txt"
    file.write_text(text)
    node = {"device": device, "devices_per_node": 2} | keys
    described = collective(node | {"topology_file": str(file)}, size=10**9)
    assert described == pytest.approx(collective(node, size=10**9), rel=0.01)
