"""Collective bandwidth on links that are shared, limited by the host, or uncalibrated."""

import pytest

from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.profiles.profile_file import load_profile

ONE_GIB = "1 GiB"


def predict(**collective_keys):
    cluster = collective_keys.pop("cluster")
    plan = CollectivePlan.from_mapping(
        {"collective": {"pattern": "all-reduce"} | collective_keys, "cluster": cluster}
    )
    return predict_collective(plan)


def a100_cluster(topology="switch"):
    network = {"link": "roce-100", "nics_per_node": 4, "topology": topology}
    return {
        "device": "a100",
        "nodes": 2,
        "gpus_per_node": 8,
        "fabric": "nvlink-3",
        "network": network,
    }


def test_gpu_sends_no_faster_than_its_pcie_slot():
    network = {"link": "infiniband-ndr", "nics_per_node": 4}
    cluster = {"device": "h100", "nodes": 2, "network": network}

    time = predict(size=ONE_GIB, cluster=cluster).time_s

    assert 2**30 / time < 63e9  # PCIe 5 x16


def test_hierarchical_all_reduce_beats_a_ring_across_nodes():
    ring = predict(size=ONE_GIB, algorithm="ring", cluster=a100_cluster()).time_s
    hierarchical = predict(size=ONE_GIB, algorithm="hierarchical", cluster=a100_cluster()).time_s
    on_star = predict(size=ONE_GIB, algorithm="hierarchical", cluster=a100_cluster("star")).time_s

    assert hierarchical < 0.8 * ring
    assert hierarchical == pytest.approx(on_star, rel=0.1)


@pytest.mark.parametrize("ranks", [9, 12, 15])
def test_hierarchical_all_reduce_on_unequally_filled_nodes_is_a_flat_ring(ranks):
    ring = predict(size=ONE_GIB, algorithm="ring", ranks=ranks, cluster=a100_cluster()).time_s
    hierarchical = predict(
        size=ONE_GIB, algorithm="hierarchical", ranks=ranks, cluster=a100_cluster()
    ).time_s

    assert hierarchical == pytest.approx(ring, rel=0.01)


@pytest.mark.parametrize(
    "keys", [{"pattern": "all-to-all"}, {"pattern": "all-gather", "algorithm": "direct"}]
)
def test_large_direct_exchange_takes_as_long_on_unequally_filled_nodes_as_on_full_ones(keys):
    keys = keys | {"size": ONE_GIB, "cluster": a100_cluster() | {"nodes": 12_500}}

    assert predict(ranks=99_994, **keys).time_s == pytest.approx(predict(**keys).time_s, rel=0.01)


def test_switch_reduces_in_the_network_for_unequally_filled_nodes():
    result = predict(size=ONE_GIB, algorithm="in-network", ranks=12, cluster=a100_cluster())

    assert [part.algorithm for part in result.parts] == ["in-network"]


def test_small_all_reduce_on_uncalibrated_links_includes_nccl_latency():
    time = predict(size="8 B", algorithm="ring", cluster=a100_cluster()).time_s

    assert 93e-6 < time < 250e-6  # NVIDIA/nccl issue 812, on faster NICs: 93 us


@pytest.mark.parametrize(
    ("size", "microseconds"), [("32 KiB", 69), ("128 KiB", 83), ("512 KiB", 111), ("2 MiB", 171)]
)
def test_small_a100_all_reduce_uses_ll_protocols_and_matches_measured_times(size, microseconds):
    """32 A100 on four nodes: stas00/ml-engineering, network/benchmarks/README.md.

    The table does not name the four NICs per node; large messages suggest HDR.
    """
    network = {"link": "infiniband-hdr", "nics_per_node": 4}
    cluster = {**a100_cluster(), "nodes": 4, "network": network}

    result = predict(size=size, cluster=cluster)

    assert result.time_s * 1e6 == pytest.approx(microseconds, rel=0.25)
    assert result.parts[0].protocol in {"ll", "ll128"}


@pytest.mark.parametrize(
    ("device", "fabric", "gpus_per_node"),
    [("tpu-v5e", "ici-v5e", 256), ("gb200", "nvlink-5", 72)],
)
def test_tcp_all_reduce_on_a_tpu_slice_or_rack_exceeds_one_hosts_copy_rate(
    device, fabric, gpus_per_node
):
    network = {"link": "ethernet-200", "nics_per_node": gpus_per_node // 4}
    cluster = {
        "device": device,
        "nodes": 2,
        "gpus_per_node": gpus_per_node,
        "fabric": fabric,
        "network": network,
    }

    time = predict(size="1 GB", algorithm="ring", cluster=cluster).time_s

    single_host_time = 2 * 1e9 / 12.5e9  # a ring at one host's copy rate
    assert time < single_host_time / 4  # 18 NICs at 3.2 GB/s each are 4.6 hosts' worth


@pytest.mark.parametrize(("device", "ranks", "hops"), [("tpu-v5e", 256, 16), ("tpu-v5p", 4096, 24)])
def test_tpu_all_gather_latency_and_bandwidth_reflect_rings_on_all_torus_axes(device, ranks, hops):
    """jax-ml/scaling-book, sharding.md: 1 us per hop, over half of every axis."""
    cluster = {"device": device, "gpus_per_node": ranks}

    small = predict(size="1 B", pattern="all-gather", cluster=cluster).time_s
    large = predict(size="10 GB", pattern="all-gather", cluster=cluster).time_s

    bandwidth = {"tpu-v5e": 200e9, "tpu-v5p": 600e9}[device]
    assert small == pytest.approx(hops * 1e-6, abs=2e-6)
    assert large == pytest.approx(10e9 / bandwidth, rel=0.01)


def test_nvl72_nvls_bandwidth_matches_the_measurement():
    """72 GB300, whose links are those of GB200: 937 GB/s at 16 GiB.

    Source: Azure/ai-infrastructure-on-azure, sku_performance_baseline/SKILL.md.
    """
    cluster = {"device": "gb200", "gpus_per_node": 72, "fabric": "nvlink-5"}

    result = predict(size="16 GiB", cluster=cluster)

    assert result.parts[0].algorithm == "in-network"
    assert result.busbw == pytest.approx(937e9, rel=0.1)  # fitted on four GPUs


@pytest.mark.parametrize(("racks", "milliseconds"), [(1, 3.109), (2, 3.574), (20, 9.806)])
def test_nvl72_all_reduce_without_nvls_matches_the_measurement(racks, milliseconds):
    """coreweave/nccl-tests, README.md: NCCL_NVLS_ENABLE=0 on 72 to 1,440 GB200."""
    cluster = {"device": "gb200", "nodes": racks, "gpus_per_node": 72}
    cluster["nvls"] = False

    result = predict(size="1 GiB", cluster=cluster)

    assert result.parts[0].algorithm in {"ring", "double-binary-tree"}
    assert result.time_s * 1e3 == pytest.approx(milliseconds, rel=0.22)


def bus_bandwidth(device, num_devices=8, **cluster):
    cluster |= {"device": device, "gpus_per_node": num_devices}
    return predict(size="1 GiB", cluster=cluster).busbw


def test_geforce_bus_bandwidth_is_between_slow_and_fast_hosts_and_rises_with_p2p():
    """Six RTX 4090 reach 2.4 GB/s (NVIDIA/nccl, issue 814), and eight elsewhere 14.9."""
    assert 2 * 2.4e9 < bus_bandwidth("rtx-4090") < 14.9e9 / 2
    with_p2p = bus_bandwidth("rtx-4090", peer_to_peer=True)
    assert with_p2p > 1.4 * bus_bandwidth("rtx-4090")


def test_disabling_p2p_bypasses_nvlink():
    """NCCL_P2P_DISABLE=1 in lambdal/deeplearning-benchmark, benchmark_pytorch.sh."""
    sxm_bandwidth = bus_bandwidth("v100-sxm2-16gb", peer_to_peer=False)
    pcie_bandwidth = bus_bandwidth("v100-pcie-16gb", 2, peer_to_peer=False)

    assert sxm_bandwidth < 0.1 * bus_bandwidth("v100-sxm2-16gb")
    assert sxm_bandwidth < pcie_bandwidth < 2 * sxm_bandwidth


@pytest.mark.parametrize(("ranks", "num_links"), [(2, 1), (4, 3), (8, 7)])
def test_group_on_an_xgmi_mesh_uses_only_the_links_between_its_ranks(ranks, num_links):
    cluster = {"device": "mi300x", "gpus_per_node": 8, "fabric": "xgmi-mi300x"}

    result = predict(size="16 GiB", algorithm="ring", ranks=ranks, cluster=cluster)

    bytes_sent = 2 * (ranks - 1) / ranks * 2**34
    efficiency = load_profile("mi300x").links["xgmi-mi300x"].efficiency
    rate = efficiency * num_links / 7 * 448e9
    assert bytes_sent / result.time_s == pytest.approx(rate, rel=0.25)


@pytest.mark.parametrize(
    ("nodes", "gpus_per_node", "rate"), [(2, 8, 1.2e9), (4, 8, 1.2e9), (4, 1, 2.94e9)]
)
def test_profile_of_a_site_limits_nccl_over_tcp_with_several_gpus(nodes, gpus_per_node, rate):
    """byteps-v100: Horovod's VGG-16 of 553 MB on 32 V100 takes 677 ms more than on 8.

    One GPU per node reaches the line rate (NVIDIA/nccl#209).
    """
    cluster = {
        "device": "v100",
        "nodes": nodes,
        "gpus_per_node": gpus_per_node,
        "network": {"link": "ethernet-25"},
        "profile": "bytedance-v100",
    }

    time = predict(size=ONE_GIB, algorithm="ring", cluster=cluster).time_s

    ranks = nodes * gpus_per_node
    assert 2 * (ranks - 1) / ranks * 2**30 / time == pytest.approx(rate, rel=0.05)


def test_a800_has_the_same_nvlink_efficiency_as_a100():
    """Eight of twelve NVLinks take 1.5 times as long, by the same protocols."""
    node = {"gpus_per_node": 8}

    a100_time = predict(size=ONE_GIB, cluster={**node, "device": "a100"}).time_s
    a800_time = predict(size=ONE_GIB, cluster={**node, "device": "a800"}).time_s

    assert a800_time == pytest.approx(1.5 * a100_time, rel=0.01)


def test_two_gaudi_devices_share_only_3_of_24_ports():
    pair = {"device": "gaudi2", "gpus_per_node": 2}

    time = predict(size=ONE_GIB, pattern="all-gather", cluster=pair).time_s

    assert 2**29 / time == pytest.approx(37.5e9, rel=0.03)


def test_tree_over_one_slow_nic_nears_its_rate_although_nccl_expects_half():
    network = {"link": "roce-10", "nics_per_node": 1}
    cluster = {"device": "b200", "nodes": 2, "gpus_per_node": 8, "network": network}

    time = predict(size="1 MiB", algorithm="nvls-tree", cluster=cluster).time_s

    assert 1 < time / (2**20 / 1.25e9) < 1.4  # each node sends the buffer once
