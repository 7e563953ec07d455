"""What a group gets of links that are shared, narrow, or were not fitted."""

import pytest

from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.topologies.profile_file import load_profile

GIB = "1 GiB"


def run(**tables):
    cluster = tables.pop("cluster")
    plan = CollectivePlan.from_mapping(
        {"collective": {"pattern": "all-reduce"} | tables, "cluster": cluster}
    )
    return predict_collective(plan)


def a100(topology="switch"):
    network = {"link": "roce-100", "adapters_per_node": 4, "topology": topology}
    return {
        "device": "a100",
        "nodes": 2,
        "devices_per_node": 8,
        "fabric": "nvlink-3",
        "network": network,
    }


def test_a_device_sends_no_more_than_its_slot_carries():
    network = {"link": "infiniband-ndr", "adapters_per_node": 4}
    cluster = {"device": "h100", "nodes": 2, "network": network}

    time = run(size=GIB, cluster=cluster).time_s

    assert 2**30 / time < 63e9  # PCIe 5 x16


def test_two_levels_send_less_out_of_a_node_than_a_ring():
    ring = run(size=GIB, algorithm="ring", cluster=a100()).time_s
    levels = run(size=GIB, algorithm="hierarchical", cluster=a100()).time_s
    on_a_graph = run(size=GIB, algorithm="hierarchical", cluster=a100("star")).time_s

    assert levels < 0.8 * ring
    assert levels == pytest.approx(on_a_graph, rel=0.1)


@pytest.mark.parametrize("ranks", [9, 12, 15])
def test_hierarchical_all_reduce_on_unequally_filled_nodes_is_a_flat_ring(ranks):
    ring = run(size=GIB, algorithm="ring", ranks=ranks, cluster=a100()).time_s
    levels = run(size=GIB, algorithm="hierarchical", ranks=ranks, cluster=a100()).time_s

    assert levels == pytest.approx(ring, rel=0.01)


def test_small_messages_wait_for_a_library_on_links_without_a_fit():
    time = run(size="8 B", algorithm="ring", cluster=a100()).time_s

    assert 93e-6 < time < 250e-6  # NVIDIA/nccl issue 812, on faster adapters: 93 us


@pytest.mark.parametrize(
    ("size", "microseconds"), [("32 KiB", 69), ("128 KiB", 83), ("512 KiB", 111), ("2 MiB", 171)]
)
def test_protocols_without_a_fit_take_what_nccl_expects(size, microseconds):
    """32 A100 on four nodes: stas00/ml-engineering, network/benchmarks/README.md.

    The table does not name the four adapters a node; large messages fit HDR.
    """
    network = {"link": "infiniband-hdr", "adapters_per_node": 4}
    cluster = {**a100(), "nodes": 4, "network": network}

    result = run(size=size, cluster=cluster)

    assert result.time_s * 1e6 == pytest.approx(microseconds, rel=0.25)
    assert result.parts[0].protocol in {"ll", "ll128"}


@pytest.mark.parametrize(
    ("device", "fabric", "per_node"), [("tpu-v5e", "ici-v5e", 256), ("gb200", "nvlink-5", 72)]
)
def test_all_hosts_of_a_slice_or_rack_copy_for_tcp(device, fabric, per_node):
    network = {"link": "ethernet-200", "adapters_per_node": per_node // 4}
    cluster = {
        "device": device,
        "nodes": 2,
        "devices_per_node": per_node,
        "fabric": fabric,
        "network": network,
    }

    time = run(size="1 GB", algorithm="ring", cluster=cluster).time_s

    of_one_host = 2 * 1e9 / 12.5e9  # around a ring, at what its processors copy
    assert time < of_one_host / 8


@pytest.mark.parametrize(("device", "ranks", "hops"), [("tpu-v5e", 256, 16), ("tpu-v5p", 4096, 24)])
def test_a_torus_has_rings_along_all_its_axes_at_once(device, ranks, hops):
    """jax-ml/scaling-book, sharding.md: 1 us for each of half the hops of all axes."""
    cluster = {"device": device, "devices_per_node": ranks}

    small = run(size="1 B", pattern="all-gather", cluster=cluster).time_s
    large = run(size="10 GB", pattern="all-gather", cluster=cluster).time_s

    bandwidth = {"tpu-v5e": 200e9, "tpu-v5p": 600e9}[device]
    assert small == pytest.approx(hops * 1e-6, abs=2e-6)
    assert large == pytest.approx(10e9 / bandwidth, rel=0.01)


def test_switches_of_a_rack_add_as_fast_as_measured():
    """72 GB300, whose links are those of GB200: 937 GB/s at 16 GiB.

    Source: Azure/ai-infrastructure-on-azure, sku_performance_baseline/SKILL.md.
    """
    cluster = {"device": "gb200", "devices_per_node": 72, "fabric": "nvlink-5"}

    result = run(size="16 GiB", cluster=cluster)

    assert result.parts[0].algorithm == "in-network"
    assert result.busbw == pytest.approx(937e9, rel=0.1)  # fitted on four GPUs


@pytest.mark.parametrize(("racks", "milliseconds"), [(1, 3.109), (2, 3.574), (20, 9.806)])
def test_racks_whose_switches_do_not_add_sum_a_gibibyte_as_measured(racks, milliseconds):
    """coreweave/nccl-tests, README.md: NCCL_NVLS_ENABLE=0 on 72 to 1,440 GB200."""
    cluster = {"device": "gb200", "nodes": racks, "devices_per_node": 72}
    cluster["switch_sums"] = False

    result = run(size="1 GiB", cluster=cluster)

    assert result.parts[0].algorithm in {"ring", "double-binary-tree"}
    assert result.time_s * 1e3 == pytest.approx(milliseconds, rel=0.2)


def bus_bandwidth(device, devices=8, **cluster):
    cluster |= {"device": device, "devices_per_node": devices}
    return run(size="1 GiB", cluster=cluster).busbw


def test_geforce_cards_exchange_through_their_hosts_memory():
    """NVIDIA/nccl-tests, issue 287: 27.3 GB/s on four RTX 5090; 28 on eight."""
    assert bus_bandwidth("rtx-5090", 4) == pytest.approx(27.3e9, rel=0.15)
    changed_driver = bus_bandwidth("rtx-4090", peer_to_peer=True)
    assert changed_driver > 1.4 * bus_bandwidth("rtx-4090")


def test_nvlink_can_be_left_unused():
    """NCCL_P2P_DISABLE=1 in lambdal/deeplearning-benchmark, benchmark_pytorch.sh."""
    shared_way = bus_bandwidth("v100-sxm2-16gb", peer_to_peer=False)
    own_way = bus_bandwidth("v100-pcie-16gb", peer_to_peer=False)

    assert shared_way < 0.1 * bus_bandwidth("v100-sxm2-16gb")
    assert own_way == pytest.approx(2 * shared_way, rel=0.01)


@pytest.mark.parametrize(("ranks", "cables"), [(2, 1), (4, 3), (8, 7)])
def test_a_group_on_a_mesh_has_the_cables_between_its_ranks(ranks, cables):
    cluster = {"device": "mi300x", "devices_per_node": 8, "fabric": "xgmi-mi300x"}

    result = run(size="16 GiB", algorithm="ring", ranks=ranks, cluster=cluster)

    sent = 2 * (ranks - 1) / ranks * 2**34
    reached = load_profile("mi300x").links["xgmi-mi300x"].efficiency
    rate = reached * cables / 7 * 448e9
    assert sent / result.time_s == pytest.approx(rate, rel=0.25)


@pytest.mark.parametrize(
    ("nodes", "per_node", "rate"), [(2, 8, 1.2e9), (4, 8, 1.2e9), (4, 1, 2.94e9)]
)
def test_nccl_over_tcp_gets_less_than_a_link_from_several_devices_a_node(nodes, per_node, rate):
    """byteps-v100: Horovod's VGG-16 of 553 MB on 32 V100 takes 677 ms more than on 8.

    One device a node gets all that a link carries (NVIDIA/nccl#209).
    """
    cluster = {
        "device": "v100",
        "nodes": nodes,
        "devices_per_node": per_node,
        "network": {"link": "ethernet-25"},
    }

    time = run(size=GIB, algorithm="ring", cluster=cluster).time_s

    ranks = nodes * per_node
    assert 2 * (ranks - 1) / ranks * 2**30 / time == pytest.approx(rate, rel=0.05)


def test_an_a800_gets_as_much_of_its_links_as_an_a100():
    """Eight of twelve NVLinks take 1.5 times as long, by the same protocols."""
    node = {"devices_per_node": 8}

    whole = run(size=GIB, cluster={**node, "device": "a100"}).time_s
    fewer = run(size=GIB, cluster={**node, "device": "a800"}).time_s

    assert fewer == pytest.approx(1.5 * whole, rel=0.01)


def test_a_pair_of_gaudi_shares_three_ports_of_24():
    pair = {"device": "gaudi2", "devices_per_node": 2}

    time = run(size=GIB, pattern="all-gather", cluster=pair).time_s

    assert 2**29 / time == pytest.approx(37.5e9, rel=0.03)
