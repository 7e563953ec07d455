"""Parsing of `nvidia-smi topo -m` output and NCCL topology XML."""

import numpy as np
import pytest

from rehearsal import simulate
from rehearsal.topologies.graphs.node_from_file import NodeBandwidths, build_node_from_topology
from rehearsal.topologies.graphs.node_graph import compute_nic_fractions, compute_node_routes
from rehearsal.topologies.graphs.topology_registry import build_node
from rehearsal.topologies.node_files.loader import load_node_topology
from rehearsal.topologies.node_files.node_topology import PCIE_DISTANCES, NodeFileError

# Two GPU pairs, each with its own PCIe switch, socket and NIC.
NVLINK_PAIRS_TOPO = """\
\tGPU0\tGPU1\tGPU2\tGPU3\tmlx5_0\tmlx5_1\tCPU Affinity\tNUMA Affinity\tGPU NUMA ID
GPU0\t X \tNV4\tSYS\tSYS\tPIX\tSYS\t0-15\t0\t\tN/A
GPU1\tNV4\t X \tSYS\tSYS\tPIX\tSYS\t0-15\t0\t\tN/A
GPU2\tSYS\tSYS\t X \tNV4\tSYS\tPIX\t16-31\t1\t\tN/A
GPU3\tSYS\tSYS\tNV4\t X \tSYS\tPIX\t16-31\t1\t\tN/A
mlx5_0\tPIX\tPIX\tSYS\tSYS\t X \tSYS\t\t\t\t
mlx5_1\tSYS\tSYS\tPIX\tPIX\tSYS\t X \t\t\t\t

Legend:

  X    = Self
  SYS  = Connection traversing the link between NUMA nodes
  NV#  = Connection traversing a bonded set of # NVLinks

NIC Legend:

  NIC0: mlx5_0
"""
BANDWIDTHS = NodeBandwidths(nvlink=25.0, pcie=16.0, switch_uplink=16.0, socket=10.0, nic=12.0)


def write_topology(tmp_path, text, encoding="utf-8"):
    path = tmp_path / "topo.txt"
    path.write_bytes(text.encode(encoding))
    return str(path)


def comment_out(text):
    return "".join(f"# {line}\n" for line in text.splitlines())


@pytest.mark.parametrize(
    ("change", "encoding"),
    [
        (lambda text: text, "utf-8-sig"),
        (lambda text: text, "utf-16"),
        (lambda text: text.replace("\n", "\r\n"), "utf-8"),
        (lambda text: text.expandtabs(8), "utf-8"),
        (lambda text: "\x1b[4m" + text.replace("ID\n", "ID\x1b[0m\n"), "utf-8"),
        (lambda text: "[4m" + text.replace("ID\n", "ID[0m\n"), "utf-8"),
        (lambda text: "me@gpu-1:~$ nvidia-smi topo -m\n" + text + "me@gpu-1:~$", "utf-8"),
        (lambda text: f"```\n{text}```\n", "utf-8"),
        (comment_out, "utf-8"),
        (lambda text: text + text, "utf-8"),
    ],
)
def test_topo_matrix_tolerates_encodings_and_terminal_noise(tmp_path, change, encoding):
    reference = load_node_topology(write_topology(tmp_path, NVLINK_PAIRS_TOPO))
    assert (reference.num_devices, reference.num_nics) == (4, 2)
    assert reference.nvlinks[0] == (0, 4, 0, 0)
    # NVLink hides a pair's PCIe distance, so it is inferred from the NIC.
    assert [PCIE_DISTANCES[distance] for distance in reference.distance[0]] == [
        *("X", "PIX", "SYS", "SYS", "PIX", "SYS")
    ]
    assert (
        load_node_topology(write_topology(tmp_path, change(NVLINK_PAIRS_TOPO), encoding))
        == reference
    )


def build_nccl_xml(num_devices, nvlink_xml):
    """Return the XML of a two-socket node with a GPU and a NIC per PCIe switch."""
    cpus = ["", ""]
    for device in range(num_devices):
        links = "".join(nvlink_xml(device, peer) for peer in range(num_devices))
        cpus[2 * device // num_devices] += (
            f'<pci busid="0000:0{device}:00.0" class="0x060400">'
            f'<pci busid="0000:A{device}:00.0"><gpu dev="{device}">{links}</gpu>'
            f'</pci><pci busid="0000:B{device}:00.0"><nic>'
            f'<net name="mlx5_{device}" speed="200000"/></nic></pci></pci>'
        )
    body = "".join(f'<cpu numaid="{k}">{cpu}</cpu>' for k, cpu in enumerate(cpus))
    return f'<system version="1">{body}</system>'


def nvswitch_links(device, peer):
    """Return two links to each of six NVSwitches, once per device."""
    link = '<nvlink target="0000:c{}:00.0" count="2" tclass="0x068000"/>'
    return "".join(map(link.format, range(6))) if device == peer else ""


def pair_links(device, peer):
    target = f'<nvlink target="0000:a{peer}:00.0" count="4" tclass="0x030200"/>'
    return target if peer == device ^ 1 else ""


def test_nccl_xml_gives_nvlinks_and_pcie_distances(tmp_path):
    node = load_node_topology(write_topology(tmp_path, build_nccl_xml(8, nvswitch_links)))
    assert (node.num_devices, node.num_nics, node.nic_bandwidth) == (8, 8, 25e9)
    assert node.nvlinks[3] == (12, 12, 12, 0, 12, 12, 12, 12)
    assert [PCIE_DISTANCES[distance] for distance in node.distance[0][8:13]] == [
        "PIX",
        *["PHB"] * 3,
        "SYS",
    ]
    pairs = load_node_topology(write_topology(tmp_path, build_nccl_xml(4, pair_links)))
    assert pairs.nvlinks == load_node_topology(write_topology(tmp_path, NVLINK_PAIRS_TOPO)).nvlinks


def test_parsed_node_routes_have_expected_bandwidth_and_use_nearest_nic(tmp_path):
    node = build_node_from_topology(
        load_node_topology(write_topology(tmp_path, NVLINK_PAIRS_TOPO)),
        2,
        BANDWIDTHS,
        max_nvlinks=12,
    )
    routes = compute_node_routes(node)
    network = node.network

    def bottleneck_bandwidth(a, b):
        pair = a * network.num_hosts + b
        return network.bandwidth[routes.link[slice(*routes.offsets[pair : pair + 2])]].min()

    assert bottleneck_bandwidth(0, 1) == 4 * BANDWIDTHS.nvlink
    assert bottleneck_bandwidth(1, 2) == BANDWIDTHS.socket
    assert bottleneck_bandwidth(3, 5) == BANDWIDTHS.nic
    assert compute_nic_fractions(node, routes).tolist() == [[1, 0], [1, 0], [0, 1], [0, 1]]


def test_parsed_dgx1_matrix_matches_built_in_cube_mesh(tmp_path):
    rates = {"adapter_bandwidth": 12.0, "bandwidth": 150.0, "latency": 0.0}
    built_in = build_node("hybrid-cube-mesh", devices=8, adapters=4, pcie_bandwidth=16.0, **rates)

    def nvlink_matrix(node):
        network, matrix = node.network, np.zeros((8, 8))
        for link in range(node.num_fabric_links):
            matrix[network.source[link], network.target[link]] += network.bandwidth[link]
        return matrix

    names = [f"GPU{device}" for device in range(8)]
    matrix_rows = [
        [name, *(f"NV{int(bandwidth // 25)}" if bandwidth else "SYS" for bandwidth in row)]
        for name, row in zip(names, nvlink_matrix(built_in), strict=True)
    ]
    for device, row in enumerate(matrix_rows):
        row[device + 1] = "X"
    text = "\n".join("\t".join(row) for row in [names, *matrix_rows])
    node = build_node_from_topology(
        load_node_topology(write_topology(tmp_path, text)), 4, BANDWIDTHS, max_nvlinks=6
    )
    assert np.array_equal(nvlink_matrix(node), nvlink_matrix(built_in))


def test_keep_nearest_nics_drops_the_nic_farthest_from_all_gpus(tmp_path):
    header, *gpu_rows = NVLINK_PAIRS_TOPO.splitlines()[:5]
    # Insert a third NIC, far from all devices, as the first NIC column.
    text = header.replace("mlx5_0", "eth0\tmlx5_0") + "\n"
    for row in gpu_rows:
        cells = row.split("\t")
        text += "\t".join([*cells[:5], "SYS", *cells[5:]]) + "\n"
    node = load_node_topology(write_topology(tmp_path, text))
    assert (node.num_nics, node.list_used_nics()) == (3, [1, 2])
    trimmed = node.keep_nearest_nics(2)
    assert [row[4:] for row in trimmed.distance[:4]] == [(1, 5), (1, 5), (5, 1), (5, 1)]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "has no GPU matrix"),
        ("hello", "has no GPU matrix"),
        (NVLINK_PAIRS_TOPO.replace("GPU3\tSYS", "GPX3\tSYS"), "has no row for GPU3"),
        (NVLINK_PAIRS_TOPO.replace("X \tSYS\tPIX\t16-31\t1\t\tN/A", "X"), "4 of 6 columns"),
        (NVLINK_PAIRS_TOPO.replace("GPU1\tNV4", "GPU1\tNV2"), "NV4 from GPU0 to GPU1, and NV2"),
        (NVLINK_PAIRS_TOPO.replace("NV4", "OK"), "type 'OK' between GPU0 and GPU1"),
        (NVLINK_PAIRS_TOPO + NVLINK_PAIRS_TOPO.replace("NV4", "NV2"), "different matrices"),
        ("<graphml/>", "root element <graphml>"),
        ("<system><cpu/></system>", "has no <gpu>"),
        ("<system>", "is not valid XML"),
        ("<system><gpu><xgmi/></gpu></system>", "AMD GPUs"),
        ('<!DOCTYPE a [<!ENTITY b "c">]><system/>', "contains XML entities"),
        ('<system><cpu><gpu dev="x"/></cpu></system>', "<gpu dev='x'>"),
        ("<system>" + "<pci>" * 99 + "<gpu/>" + "</pci>" * 99 + "</system>", "deeply"),
    ],
)
def test_invalid_topology_file_reports_its_problem(tmp_path, text, message):
    with pytest.raises(NodeFileError) as caught:
        load_node_topology(write_topology(tmp_path, text))
    assert message in str(caught.value)


def format_matrix(nics, between_gpus):
    """Return a node's matrix, given each NIC's distances to the GPUs, as in `PIX NODE`."""
    columns = [distances.split() for distances in nics.values()]
    gpus = [f"GPU{index}" for index in range(len(columns[0]))]
    rows = [
        [gpu, *("X" if gpu == other else between_gpus for other in gpus), *cells]
        for gpu, cells in zip(gpus, zip(*columns, strict=True), strict=True)
    ]
    return "\n".join("\t".join(row) for row in [["", *gpus, *nics, "CPU Affinity"], *rows])


@pytest.mark.parametrize(
    ("between_gpus", "nics", "expected"),
    [
        pytest.param("NV18", ["PIX NODE", "NODE NODE"], [0], id="NVLink relays"),
        pytest.param("NODE", ["PIX NODE", "NODE NODE"], [0, 1], id="no ring without the CPU"),
        pytest.param("SYS", ["PXB PXB SYS SYS", "SYS SYS NODE NODE"], [0], id="PCIe only"),
        pytest.param("SYS", ["PIX SYS", "SYS PIX", "NODE SYS"], [0, 1], id="in and out"),
        pytest.param("NV12", ["PIX SYS", "PXB SYS", "SYS PHB"], [0, 1], id="PXB counts as PIX"),
        pytest.param("NV12", ["PHB PHB", "NODE NODE", "SYS SYS"], [0, 1], id="no PCIe switch"),
        pytest.param("NV12", ["NODE SYS", "SYS NODE"], [0, 1], id="one per socket"),
        pytest.param("NV12", ["SYS SYS", "SYS SYS"], [0, 1], id="virtual machine"),
        pytest.param("X", ["NODE", "PIX"], [1], id="one GPU"),
    ],
)
def test_nics_are_those_at_which_nccls_search_stops(between_gpus, nics, expected, tmp_path):
    text = format_matrix({f"NIC{i}": each for i, each in enumerate(nics)}, between_gpus)

    assert load_node_topology(write_topology(tmp_path, text)).list_used_nics() == expected


def test_front_end_nics_carry_no_collective(tmp_path):
    first, second = "{} {} {} {} SYS SYS SYS SYS", "SYS SYS SYS SYS {} {} {} {}"
    nics = {
        "mlx5_0": first.format("NODE", "PIX", "NODE", "NODE"),
        "mlx5_1": first.format(*["NODE"] * 4),
        "mlx5_bond_0": first.format(*["NODE"] * 4),
        "mlx5_3": first.format("NODE", "NODE", "NODE", "PIX"),
        "mlx5_4": second.format("NODE", "PIX", "NODE", "NODE"),
        "mlx5_bond_1": second.format("NODE", "NODE", "NODE", "PIX"),
    }
    path = write_topology(tmp_path, format_matrix(nics, "NV18"))
    collective = {"pattern": "all-gather", "size": "4 GiB"}
    cluster = {"device": "h100", "nodes": 4, "topology_file": path}

    result = simulate({"collective": collective, "cluster": cluster})

    assert result.plan.cluster.network.nics_per_node == 4
    assert result.to_json()["busbw_bytes_per_s"] == pytest.approx(183e9, rel=0.03)


def test_speed_of_a_storage_nic_does_not_hide_that_of_the_others(tmp_path):
    nic = '<nic><net name="mlx5_{}" dev="{}" speed="{}"/></nic>'
    text = f"""<system version="1"><cpu numaid="0">
      <pci busid="0000:01:00.0" class="0x060400">
        <pci busid="0000:02:00.0" class="0x030200"><gpu dev="0" rank="0"/></pci>
        <pci busid="0000:03:00.0" class="0x020700">{nic.format(0, 0, 200000)}</pci>
      </pci>
      <pci busid="0000:04:00.0" class="0x020700">{nic.format(1, 1, 25000)}</pci>
    </cpu></system>"""

    assert load_node_topology(write_topology(tmp_path, text)).nic_bandwidth == 25e9
