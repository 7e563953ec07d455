"""Selection of a collective's algorithm and protocol among the allowed ones."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.algorithms.collectives import COLLECTIVE_ALGORITHMS
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.algorithm_selection import (
    select_algorithm,
    selected_algorithm_time,
)
from rehearsal.simulator.timing.collective_estimates import (
    AllowedAlgorithms,
    find_algorithms,
    protocol_supports,
)
from rehearsal.simulator.timing.group_placement import build_axis_group
from rehearsal.topologies.catalogue import get_link
from rehearsal.topologies.hardware import Cluster
from rehearsal.units import parse_quantity

PLATFORMS = {  # profile: device, fabric, devices in a node, network
    "a100": ("a100-sxm4-80gb", "nvlink-3", 8, "infiniband-hdr"),
    "h100": ("h100-sxm5-80gb", "nvlink-4", 8, "infiniband-ndr"),
    "b200": ("b200-sxm-180gb", "nvlink-5", 8, "infiniband-ndr"),
    "deepbench-plx10": ("gtx-1080-ti", "pcie-3-x16", 8, "infiniband-fdr"),
    "aws-p3-tcp": ("v100-sxm2-16gb", "nvlink-2", 1, "ethernet-10"),
    "generic": ("v100-sxm2-16gb", "nvlink-2", 4, "ethernet-25"),
}
ALGORITHMS = [algorithm.name for algorithm in find_algorithms("all-reduce", "auto")]
MEGABYTE = parse_quantity("1 MB", "B")

sizes = st.floats(1.0, 1e10)


def make_cluster(name, num_nodes=4) -> Cluster:
    device, fabric, gpus_per_node, network = PLATFORMS[name]
    mapping = {
        "model": {"name": "alexnet"},
        "batch": {"global": num_nodes * gpus_per_node, "micro": 1},
        "training": {"precision": "fp32"},
        "cluster": {
            "device": device,
            "nodes": num_nodes,
            "gpus_per_node": gpus_per_node,
            "fabric": fabric,
            "network": {"link": network, "nics_per_node": 1},
        },
    }
    return Plan.from_mapping(mapping).build_cluster()


CLUSTERS = {name: make_cluster(name) for name in PLATFORMS}
platforms = st.sampled_from(sorted(PLATFORMS))
rank_counts = st.integers(2, 32)


def make_dp_group(name, num_ranks, tp=1):
    dims = ParallelDims(tp, num_ranks, 1)
    return build_axis_group("data", dims, CLUSTERS[name], load_profile(name))


def supported_algorithms(num_ranks):
    algorithms = find_algorithms("all-reduce", "auto")
    return [
        algorithm.name for algorithm in algorithms if not algorithm.unsupported_reason(num_ranks)
    ]


@given(platforms, rank_counts, sizes)
@settings(deadline=None, max_examples=50)
def test_auto_selects_the_fastest_all_reduce_when_nccl_is_not_modelled(platform, num_ranks, size):
    comm_group = replace(make_dp_group(platform, num_ranks), nccl_topology=None)
    best = select_algorithm("all-reduce", size, comm_group)
    for name in supported_algorithms(num_ranks):
        if protocol_supports((), COLLECTIVE_ALGORITHMS["all-reduce", name]):
            assert (
                best.time
                <= select_algorithm("all-reduce", size, comm_group, AllowedAlgorithms(name)).time
            )
    assert (
        best.time
        == select_algorithm("all-reduce", size, comm_group, AllowedAlgorithms(best.algorithm)).time
    )
    assert best.time == selected_algorithm_time("all-reduce", size, comm_group)


@given(platforms, rank_counts, sizes)
@settings(deadline=None, max_examples=50)
def test_auto_all_reduce_takes_as_long_as_naming_the_selected_algorithm(platform, num_ranks, size):
    comm_group = make_dp_group(platform, num_ranks)
    best = select_algorithm("all-reduce", size, comm_group)
    assert (
        best.time
        == select_algorithm("all-reduce", size, comm_group, AllowedAlgorithms(best.algorithm)).time
    )
    assert best.time == selected_algorithm_time("all-reduce", size, comm_group)


@pytest.mark.parametrize(
    ("num_nodes", "size", "algorithm"),
    [
        (1, 0.1, "ring"),
        (1, 1000, "in-network"),
        (2, 0.1, "double-binary-tree"),
        (64, 0.1, "double-binary-tree"),
        (64, 25, "nvls-tree"),
        (64, 1000, "nvls-tree"),
    ],
)
def test_h100_uses_trees_across_nodes_and_nvls_within_one(num_nodes, size, algorithm):
    cluster = replace(make_cluster("h100", num_nodes), nics_per_node=8)
    profile = load_profile("h100")
    comm_group = build_axis_group("data", ParallelDims(1, 8 * num_nodes, 1), cluster, profile)
    assert select_algorithm("all-reduce", size * MEGABYTE, comm_group).algorithm == algorithm


@given(platforms, rank_counts, sizes, st.floats(1.0, 10.0), st.sampled_from(ALGORITHMS))
@settings(deadline=None, max_examples=100)
def test_all_reduce_time_never_decreases_with_message_size(
    platform, num_ranks, size, factor, algorithm
):
    if algorithm not in supported_algorithms(num_ranks):
        return
    comm_group = make_dp_group(platform, num_ranks)
    small, large = (
        select_algorithm("all-reduce", message_size, comm_group, AllowedAlgorithms(algorithm)).time
        for message_size in (size, factor * size)
    )
    assert small <= large * (1 + 1e-12)  # rounding


def test_auto_selects_ring_when_it_is_the_only_available_algorithm():
    comm_group = make_dp_group("generic", 16)
    assert (
        select_algorithm(
            "all-reduce", MEGABYTE, comm_group, AllowedAlgorithms(offered=("ring",))
        ).algorithm
        == "ring"
    )


def test_in_network_reduction_needs_an_nvls_protocol_or_an_explicit_request():
    selected = select_algorithm("all-reduce", 1000 * MEGABYTE, make_dp_group("h100", 8))
    assert (selected.algorithm, selected.protocol) == ("in-network", "nvls")
    assert (
        select_algorithm("all-reduce", MEGABYTE, make_dp_group("a100", 8)).algorithm != "in-network"
    )
    explicit = select_algorithm(
        "all-reduce", MEGABYTE, make_dp_group("a100", 8), AllowedAlgorithms("in-network")
    )
    assert explicit.algorithm == "in-network"


def test_1_mb_all_reduce_uses_ll128_and_1_gb_uses_simple():
    comm_group = make_dp_group("a100", 8)
    estimates = [
        select_algorithm("all-reduce", size_mb * MEGABYTE, comm_group, AllowedAlgorithms("ring"))
        for size_mb in (1, 1000)
    ]
    assert [estimate.protocol for estimate in estimates] == ["ll128", "simple"]


def test_requiring_ll128_excludes_ll():
    # LL would be faster at this size, and its name is a prefix of the required one.
    allowed = AllowedAlgorithms("double-binary-tree", "ll128")
    assert (
        select_algorithm("all-reduce", 8.0, make_dp_group("a100", 8), allowed).protocol == "ll128"
    )


def test_explicit_protocol_is_used_even_if_slower_and_raises_if_unsupported():
    comm_group = make_dp_group("a100", 8)
    slow = select_algorithm("all-reduce", MEGABYTE, comm_group, AllowedAlgorithms("ring", "simple"))
    assert slow.protocol == "simple"
    assert (
        slow.time
        > select_algorithm("all-reduce", MEGABYTE, comm_group, AllowedAlgorithms("ring")).time
    )
    with pytest.raises(ValueError, match="does not support 8 ranks with protocol ll"):
        select_algorithm("all-reduce", MEGABYTE, comm_group, AllowedAlgorithms("ring", "ll"))


def test_unknown_algorithm_error_lists_the_valid_names():
    with pytest.raises(ValueError, match="'rong'; allowed: ring"):
        select_algorithm(
            "all-reduce", MEGABYTE, make_dp_group("a100", 8), AllowedAlgorithms("rong")
        )


def test_ring_across_two_pcie_switches_gets_the_cross_switch_bandwidth():
    # 5 devices share a switch; 8 do not.
    fit = load_profile("deepbench-plx10").links["pcie-3-x16"]
    one_switch, two_switches = (make_dp_group("deepbench-plx10", n) for n in (4, 8))
    bytes_sent = {4: 1.5, 8: 1.75}
    size = 1000 * MEGABYTE
    rates = [
        bytes_sent[int(comm_group.num_ranks)]
        * size
        / select_algorithm("all-reduce", size, comm_group, AllowedAlgorithms("ring")).time
        for comm_group in (one_switch, two_switches)
    ]
    assert rates[1] / rates[0] == pytest.approx(fit.across, rel=0.01)


def test_halving_doubling_is_slowed_only_by_its_cross_switch_traffic():
    # 16 endpoints, 8 per switch: of 2 (1 - 1/16) S, S crosses at half the rate.
    profile = load_profile("deepbench-knl")
    fits = {
        name: replace(fit, start=0.0, hop=0.0, across=0.5, efficiency=1.0)
        for name, fit in profile.links.items()
    }
    cluster = replace(make_cluster("generic", 16), gpus_per_node=1)
    cluster = replace(cluster, network=get_link("omni-path-100"))
    comm_group = build_axis_group(
        "data", ParallelDims(1, 16, 1), cluster, replace(profile, links=fits)
    )
    time = select_algorithm(
        "all-reduce", MEGABYTE, comm_group, AllowedAlgorithms("halving-doubling")
    ).time
    rate = cluster.network.bandwidth
    assert time == pytest.approx((2 * (1 - 1 / 16) + 1) * MEGABYTE / rate)


def test_tcp_window_limits_a_ring_on_a_high_latency_link():
    fit = load_profile("aws-p3-tcp").links["ethernet-10.ring"]
    cluster = CLUSTERS["aws-p3-tcp"]
    latency = 0.5
    slow_link = replace(
        cluster.network, latency=latency, latency_offset=latency - cluster.network.latency
    )
    distant_cluster = replace(cluster, network=slow_link)
    comm_group = build_axis_group(
        "data", ParallelDims(1, 4, 1), distant_cluster, load_profile("aws-p3-tcp")
    )
    size = 1000 * MEGABYTE
    transfer_time = 1.5 * size / (fit.window / latency)
    total_latency = fit.waits * latency
    time = select_algorithm("all-reduce", size, comm_group, AllowedAlgorithms("ring")).time
    assert time == pytest.approx(transfer_time + total_latency, rel=1e-3)
    # The window limits only collectives that reduce.
    assert (
        select_algorithm("all-to-all", size, comm_group, AllowedAlgorithms("direct")).time
        < 0.1 * time
    )


def test_host_copy_rate_limits_the_sum_of_all_nics():
    copy_bound_link = replace(CLUSTERS["generic"].network, copy_rate=1e6)
    cluster = replace(CLUSTERS["generic"], network=copy_bound_link, nics_per_node=4)
    comm_group = build_axis_group("data", ParallelDims(1, 16, 1), cluster, load_profile("generic"))
    assert comm_group.bandwidth == 1e6


def test_nccl_broadcast_is_a_chain_with_buffer_sized_chunks():
    """Each node buffers a chunk before forwarding it, which adds up over many nodes."""
    profile = load_profile("a100")
    size = parse_quantity("90 MB", "B")
    small_group, large_group = (
        build_axis_group(
            "data", ParallelDims(1, 8 * num_nodes, 1), make_cluster("a100", num_nodes), profile
        )
        for num_nodes in (16, 128)
    )
    estimate = select_algorithm("broadcast", size, large_group, AllowedAlgorithms("chain"))
    # One NIC has two channels, each of which forwards an eighth of 4 MiB.
    chunk_bytes = 2 * parse_quantity("4 MiB", "B") / 8
    fill_time = (
        127 * chunk_bytes / large_group.bandwidth
        + 1023 * large_group.hop_latency
        + large_group.base_latency
    )
    assert estimate.time == pytest.approx(fill_time + size / large_group.bandwidth)
    small_group_time = select_algorithm(
        "broadcast", size, small_group, AllowedAlgorithms("chain")
    ).time
    assert estimate.time - small_group_time == pytest.approx(
        112 * chunk_bytes / large_group.bandwidth + 896 * large_group.hop_latency
    )
