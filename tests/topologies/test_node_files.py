"""Nodes as `nvidia-smi topo -m` and NCCL describe them, read as people save them."""

import numpy as np
import pytest

from rehearsal.topologies.graphs.described import Widths, described
from rehearsal.topologies.graphs.families import build_node
from rehearsal.topologies.graphs.nodes import adapter_shares, node_routes
from rehearsal.topologies.node_files.inside import DISTANCES, NodeFileError
from rehearsal.topologies.node_files.reading import read_node

# Two pairs of devices, each with a PCIe switch, a socket and an adapter of its own.
PAIRS = """\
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
WIDTHS = Widths(nvlink=25.0, pcie=16.0, bridge=16.0, socket=10.0, adapter=12.0)


def saved(tmp_path, text, encoding="utf-8"):
    path = tmp_path / "topo.txt"
    path.write_bytes(text.encode(encoding))
    return str(path)


def commented(text):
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
        (commented, "utf-8"),
        (lambda text: text + text, "utf-8"),
    ],
)
def test_a_table_reads_as_people_save_it(tmp_path, change, encoding):
    plain = read_node(saved(tmp_path, PAIRS))
    assert (plain.devices, plain.adapters) == (4, 2)
    assert plain.nvlinks[0] == (0, 4, 0, 0)
    # NVLink hides the distance of a pair over PCIe; its adapter shows it.
    assert [DISTANCES[d] for d in plain.distance[0]] == [*("X", "PIX", "SYS", "SYS", "PIX", "SYS")]
    assert read_node(saved(tmp_path, change(PAIRS), encoding)) == plain


def nccl(devices, link):
    """XML of a node with two sockets, a device and an adapter on each PCIe switch."""
    cpus = ["", ""]
    for device in range(devices):
        links = "".join(link(device, other) for other in range(devices))
        cpus[2 * device // devices] += (
            f'<pci busid="0000:0{device}:00.0" class="0x060400">'
            f'<pci busid="0000:A{device}:00.0"><gpu dev="{device}">{links}</gpu>'
            f'</pci><pci busid="0000:B{device}:00.0"><nic>'
            f'<net name="mlx5_{device}" speed="200000"/></nic></pci></pci>'
        )
    inside = "".join(f'<cpu numaid="{k}">{cpu}</cpu>' for k, cpu in enumerate(cpus))
    return f'<system version="1">{inside}</system>'


def to_switches(device, other):
    """Two links to each of six switches, once for each device."""
    link = '<nvlink target="0000:c{}:00.0" count="2" tclass="0x068000"/>'
    return "".join(map(link.format, range(6))) if device == other else ""


def to_neighbour(device, other):
    target = f'<nvlink target="0000:a{other}:00.0" count="4" tclass="0x030200"/>'
    return target if other == device ^ 1 else ""


def test_xml_of_nccl(tmp_path):
    node = read_node(saved(tmp_path, nccl(8, to_switches)))
    assert (node.devices, node.adapters, node.speed) == (8, 8, 25e9)
    assert node.nvlinks[3] == (12, 12, 12, 0, 12, 12, 12, 12)
    assert [DISTANCES[d] for d in node.distance[0][8:13]] == ["PIX", *["PHB"] * 3, "SYS"]
    pairs = read_node(saved(tmp_path, nccl(4, to_neighbour)))
    assert pairs.nvlinks == read_node(saved(tmp_path, PAIRS)).nvlinks


def test_devices_reach_others_and_the_nearest_adapter(tmp_path):
    node = described(read_node(saved(tmp_path, PAIRS)), 2, WIDTHS, most=12)
    ways = node_routes(node)
    network = node.network

    def narrowest(a, b):
        pair = a * network.num_hosts + b
        return network.bandwidth[ways.link[slice(*ways.start[pair : pair + 2])]].min()

    assert narrowest(0, 1) == 4 * WIDTHS.nvlink
    assert narrowest(1, 2) == WIDTHS.socket
    assert narrowest(3, 5) == WIDTHS.adapter
    assert adapter_shares(node, ways).tolist() == [[1, 0], [1, 0], [0, 1], [0, 1]]


def test_a_cube_mesh_is_that_of_the_catalogue(tmp_path):
    rates = {"adapter_bandwidth": 12.0, "bandwidth": 150.0, "latency": 0.0}
    known = build_node("hybrid-cube-mesh", devices=8, adapters=4, pcie_bandwidth=16.0, **rates)

    def joined(node):
        network, table = node.network, np.zeros((8, 8))
        for link in range(node.num_fabric_links):
            table[network.source[link], network.target[link]] += network.bandwidth[link]
        return table

    names = [f"GPU{device}" for device in range(8)]
    rows = [
        [name, *(f"NV{int(width // 25)}" if width else "SYS" for width in row)]
        for name, row in zip(names, joined(known), strict=True)
    ]
    for device, row in enumerate(rows):
        row[device + 1] = "X"
    text = "\n".join("\t".join(row) for row in [names, *rows])
    node = described(read_node(saved(tmp_path, text)), 4, WIDTHS, most=6)
    assert np.array_equal(joined(node), joined(known))


def test_adapters_that_serve_no_device_are_the_last_to_be_taken(tmp_path):
    head, *rows = PAIRS.splitlines()[:5]
    # A third adapter, far from all devices, stands first.
    text = head.replace("mlx5_0", "eth0\tmlx5_0") + "\n"
    for row in rows:
        cells = row.split("\t")
        text += "\t".join([*cells[:5], "SYS", *cells[5:]]) + "\n"
    node = read_node(saved(tmp_path, text))
    assert (node.adapters, node.near_adapters()) == (3, 2)
    kept = node.with_adapters(2)
    assert [row[4:] for row in kept.distance[:4]] == [(1, 5), (1, 5), (5, 1), (5, 1)]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "has no GPU matrix"),
        ("hello", "has no GPU matrix"),
        (PAIRS.replace("GPU3\tSYS", "GPX3\tSYS"), "has no row for GPU3"),
        (PAIRS.replace("X \tSYS\tPIX\t16-31\t1\t\tN/A", "X"), "4 of 6 columns"),
        (PAIRS.replace("GPU1\tNV4", "GPU1\tNV2"), "NV4 from GPU0 to GPU1, and NV2"),
        (PAIRS.replace("NV4", "OK"), "type 'OK' between GPU0 and GPU1"),
        (PAIRS + PAIRS.replace("NV4", "NV2"), "different matrices"),
        ("<graphml/>", "root element <graphml>"),
        ("<system><cpu/></system>", "has no <gpu>"),
        ("<system>", "is not valid XML"),
        ("<system><gpu><xgmi/></gpu></system>", "AMD GPUs"),
        ('<!DOCTYPE a [<!ENTITY b "c">]><system/>', "contains XML entities"),
        ('<system><cpu><gpu dev="x"/></cpu></system>', "<gpu dev='x'>"),
        ("<system>" + "<pci>" * 99 + "<gpu/>" + "</pci>" * 99 + "</system>", "deeply"),
    ],
)
def test_what_is_wrong_is_named(tmp_path, text, message):
    with pytest.raises(NodeFileError) as caught:
        read_node(saved(tmp_path, text))
    assert message in str(caught.value)
