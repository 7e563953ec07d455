"""`cluster.topology_file`: what a plan takes from the file of a node."""

import pytest

from rehearsal import Plan, PlanError, simulate


def table(devices, joined, adapters=0):
    names = [f"GPU{k}" for k in range(devices)] + [f"NIC{k}" for k in range(adapters)]
    lines = ["\t".join([*names, "CPU Affinity"])]
    for a in range(devices):
        cells = ["X" if a == b else joined(a, b) for b in range(devices)]
        cells += ["PIX" if a == b else "SYS" for b in range(adapters)]
        lines.append("\t".join([names[a], *cells, "0-15"]))
    return "\n".join(lines)


ON_SWITCH = table(8, lambda _a, _b: "NV12", 4)
PAIRS = table(4, lambda a, b: "NV12" if a // 2 == b // 2 else "SYS", 1)
PCIE = table(4, lambda a, b: "PIX" if a // 2 == b // 2 else "SYS")


@pytest.fixture
def plan_of(tmp_path):
    def make(text, **cluster):
        path = tmp_path / "topo.txt"
        path.write_text(text)
        cluster = {"device": "a100", "nodes": 2, "topology_file": str(path)} | cluster
        tables = {"model": {"name": "resnet50"}, "batch": {"global": 512, "micro": 16}}
        return Plan.from_mapping({**tables, "cluster": cluster})

    return make


def test_a_node_on_a_switch_is_as_if_the_plan_said_it(plan_of):
    read = plan_of(ON_SWITCH)
    network = {"link": "infiniband-hdr", "adapters_per_node": 4}
    said = read.replace(
        {
            "cluster.topology_file": None,
            "cluster.devices_per_node": 8,
            "cluster.fabric": "nvlink-3",
            "cluster.network": network,
        }
    )
    assert not read.cluster.has_graph
    assert read.cluster.network == said.cluster.network
    assert simulate(read).step_time_s == simulate(said).step_time_s


def test_a_changed_plan_keeps_its_file(plan_of):
    changed = plan_of(ON_SWITCH, nodes=1).replace(nodes=4)
    assert (changed.cluster.num_devices, changed.cluster.network.adapters_per_node) == (32, 4)


@pytest.mark.parametrize(("links", "has_graph"), [("NV4", False), ("NV2", True)])
def test_devices_that_are_all_joined_have_no_graph(plan_of, links, has_graph):
    plan = plan_of(table(4, lambda _a, _b: links))
    assert plan.cluster.fabric == "nvlink-3"
    assert plan.cluster.has_graph == has_graph


def test_links_that_differ_make_a_graph(plan_of):
    pairs = plan_of(PAIRS, device="a100-pcie-80gb", nodes=1)
    pcie = plan_of(PCIE, device="a100-pcie-80gb", nodes=1)
    assert (pairs.cluster.fabric, pcie.cluster.fabric) == ("nvlink-3", "pcie-4-x16")
    assert pairs.cluster.has_graph
    assert pcie.cluster.has_graph
    assert simulate(pairs).step_time_s < simulate(pcie).step_time_s


def test_the_speed_of_adapters_is_that_of_the_file(plan_of):
    device = '<pci><gpu dev="0"/></pci><pci><nic><net speed="100000"/></nic></pci>'
    plan = plan_of(f"<system><cpu>{device}</cpu></system>")
    assert plan.cluster.devices_per_node == 1
    assert plan.cluster.network.bandwidth == 12.5e9


@pytest.mark.parametrize(
    ("text", "cluster", "key"),
    [
        (ON_SWITCH, {"devices_per_node": 4}, "cluster.devices_per_node"),
        (ON_SWITCH, {"fabric": "pcie-4-x16"}, "cluster.fabric"),
        (PCIE, {"fabric": "nvlink-3"}, "cluster.fabric"),
        (ON_SWITCH, {"node": {"topology": "full"}}, "cluster.node.topology"),
        (ON_SWITCH, {"device": "v100-sxm2-32gb"}, "cluster.topology_file"),
        (ON_SWITCH, {"device": "mi300x"}, "cluster.topology_file"),
        (
            ON_SWITCH,
            {"network": {"link": "infiniband-hdr", "adapters_per_node": 5}},
            "cluster.network.adapters_per_node",
        ),
    ],
)
def test_a_plan_that_says_otherwise_is_refused(plan_of, text, cluster, key):
    with pytest.raises(PlanError) as caught:
        plan_of(text, **cluster)
    assert [fault.key for fault in caught.value.faults] == [key]
    assert "topo.txt" in str(caught.value)
