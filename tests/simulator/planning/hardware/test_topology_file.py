"""`cluster.topology_file`: the settings that a plan reads from a node's topology."""

import tomllib

import pytest

from rehearsal import Plan, PlanError, simulate


def make_nvidia_smi_topo_matrix(num_gpus, link_type, num_nics=0):
    names = [f"GPU{k}" for k in range(num_gpus)] + [f"NIC{k}" for k in range(num_nics)]
    lines = ["\t".join([*names, "CPU Affinity"])]
    for a in range(num_gpus):
        cells = ["X" if a == b else link_type(a, b) for b in range(num_gpus)]
        cells += ["PIX" if a == b else "SYS" for b in range(num_nics)]
        lines.append("\t".join([names[a], *cells, "0-15"]))
    return "\n".join(lines)


NVSWITCH_NODE = make_nvidia_smi_topo_matrix(8, lambda _a, _b: "NV12", 4)
NVLINK_PAIRS_NODE = make_nvidia_smi_topo_matrix(
    4, lambda a, b: "NV12" if a // 2 == b // 2 else "SYS", 1
)
PCIE_NODE = make_nvidia_smi_topo_matrix(4, lambda a, b: "PIX" if a // 2 == b // 2 else "SYS")


@pytest.fixture
def plan_with_topology(tmp_path):
    def make_plan(text, **cluster):
        path = tmp_path / "topo.txt"
        path.write_text(text)
        cluster = {"device": "a100", "nodes": 2, "topology_file": str(path)} | cluster
        tables = {"model": {"name": "resnet50"}, "batch": {"global": 512, "micro": 16}}
        return Plan.from_mapping({**tables, "cluster": cluster})

    return make_plan


def test_nvswitch_topology_file_gives_the_same_step_time_as_explicit_keys(plan_with_topology):
    from_file = plan_with_topology(NVSWITCH_NODE)
    network = {"link": "infiniband-hdr", "nics_per_node": 4}
    explicit = from_file.replace(
        {
            "cluster.topology_file": None,
            "cluster.gpus_per_node": 8,
            "cluster.fabric": "nvlink-3",
            "cluster.network": network,
        }
    )
    assert not from_file.cluster.has_graph
    assert from_file.cluster.network == explicit.cluster.network
    assert simulate(from_file).step_time_s == simulate(explicit).step_time_s


def test_dump_of_a_plan_with_a_pcie_topology_file_loads_again(plan_with_topology):
    plan = plan_with_topology(PCIE_NODE)
    assert Plan.from_mapping(tomllib.loads(plan.dump())) == plan


def test_node_with_another_gpu_need_not_have_the_links_of_the_file(plan_with_topology):
    mixed = plan_with_topology(NVSWITCH_NODE, stragglers=[{"nodes": [1], "device": "l4"}])
    assert simulate(mixed).step_time_s > simulate(plan_with_topology(NVSWITCH_NODE)).step_time_s


def test_workers_may_divide_an_nvswitch_node_of_a_topology_file(plan_with_topology):
    plan = plan_with_topology(NVSWITCH_NODE).replace({"synchronization.scheme": "local-sgd"})
    assert len(simulate(plan).run.worker_rates) == 16


def test_changing_the_node_count_keeps_the_topology_files_gpus_and_nics(plan_with_topology):
    changed = plan_with_topology(NVSWITCH_NODE, nodes=1).replace(nodes=4)
    assert (changed.cluster.num_devices, changed.cluster.network.nics_per_node) == (32, 4)


@pytest.mark.parametrize(("links", "has_graph"), [("NV4", False), ("NV2", True)])
def test_fully_connected_gpus_count_as_non_blocking_only_with_all_nvlinks(
    plan_with_topology, links, has_graph
):
    plan = plan_with_topology(make_nvidia_smi_topo_matrix(4, lambda _a, _b: links))
    assert plan.cluster.fabric == "nvlink-3"
    assert plan.cluster.has_graph == has_graph


def test_non_uniform_gpu_links_are_simulated_as_an_explicit_topology(plan_with_topology):
    pairs = plan_with_topology(NVLINK_PAIRS_NODE, device="a100-pcie-80gb", nodes=1)
    pcie = plan_with_topology(PCIE_NODE, device="a100-pcie-80gb", nodes=1)
    assert (pairs.cluster.fabric, pcie.cluster.fabric) == ("nvlink-3", "pcie-4-x16")
    assert pairs.cluster.has_graph
    assert pcie.cluster.has_graph
    assert simulate(pairs).step_time_s < simulate(pcie).step_time_s


def test_nic_speed_is_read_from_the_file(plan_with_topology):
    device = '<pci><gpu dev="0"/></pci><pci><nic><net speed="100000"/></nic></pci>'
    plan = plan_with_topology(f"<system><cpu>{device}</cpu></system>")
    assert plan.cluster.gpus_per_node == 1
    assert plan.cluster.network.bandwidth == 12.5e9


@pytest.mark.parametrize(
    ("text", "cluster", "key"),
    [
        (NVSWITCH_NODE, {"gpus_per_node": 4}, "cluster.gpus_per_node"),
        (NVSWITCH_NODE, {"fabric": "pcie-4-x16"}, "cluster.fabric"),
        (PCIE_NODE, {"fabric": "nvlink-3"}, "cluster.fabric"),
        (NVSWITCH_NODE, {"node": {"topology": "full"}}, "cluster.node.topology"),
        (NVSWITCH_NODE, {"device": "v100-sxm2-32gb"}, "cluster.topology_file"),
        (NVSWITCH_NODE, {"device": "mi300x"}, "cluster.topology_file"),
        (
            NVSWITCH_NODE,
            {"network": {"link": "infiniband-hdr", "nics_per_node": 5}},
            "cluster.network.nics_per_node",
        ),
    ],
)
def test_plan_that_contradicts_the_file_is_rejected(plan_with_topology, text, cluster, key):
    with pytest.raises(PlanError) as caught:
        plan_with_topology(text, **cluster)
    assert [issue.key for issue in caught.value.faults] == [key]
    assert "topo.txt" in str(caught.value)
