"""NCCL's tuning model: its selections and times for 200 collectives, and edge cases.

`nccl-choices.csv` has what NCCL 2.30.7's own formulas select for 4 B to 1 GB on 8 to 2,048 GPUs,
with the channels that its graph search found for such nodes. The model under test finds its
channels in closed form.
"""

import csv
from pathlib import Path

import numpy as np
import pytest

from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.timing.nccl.channel_search import NcclTopology, build_communicator
from rehearsal.simulator.timing.nccl.tuner import iter_tuner_estimates
from rehearsal.units import parse_quantity

CHOICES_PATH = Path(__file__).with_name("nccl-choices.csv")
NCCL_CHOICES = list(csv.DictReader(CHOICES_PATH.read_text("utf-8").splitlines()))
NODES = {  # generation, fabric, NIC, GPUs per NVLink domain
    "a100": ("ampere", "300 GB/s", "200 Gbit/s", 8),
    "h100": ("hopper", "450 GB/s", "400 Gbit/s", 8),
    "b200": ("blackwell", "900 GB/s", "400 Gbit/s", 8),
    "gb200": ("blackwell", "900 GB/s", "400 Gbit/s", 64),
}
MICROSECOND = parse_quantity("1 us", "s")


def make_topology(node, num_ranks):
    generation, fabric, nic_rate, gpus_per_domain = NODES[node]
    num_nodes = np.maximum(1, num_ranks // gpus_per_domain)
    num_nodes = num_nodes if np.ndim(num_ranks) else int(num_nodes)
    return NcclTopology(
        generation,
        num_ranks,
        num_nodes,
        parse_quantity(fabric, "B/s"),
        gpus_per_domain * parse_quantity(nic_rate, "B/s"),
        gpus_per_domain,
        has_amd_cpu=node == "a100",
    )


def fastest_estimate(node, pattern, num_ranks, size):
    comm = build_communicator(make_topology(node, num_ranks))
    return min(iter_tuner_estimates(pattern, size, comm), key=lambda estimate: estimate.time(size))


@pytest.mark.parametrize("node", sorted(NODES))
def test_tuner_model_matches_nccl_selections_and_times(node):
    node_choices = [choice for choice in NCCL_CHOICES if choice["node"] == node]
    for choice in node_choices:
        size = float(choice["size"])
        estimate = fastest_estimate(node, choice["pattern"], int(choice["ranks"]), size)
        assert (estimate.algorithm, estimate.protocol) == (
            choice["algorithm"],
            choice["protocol"],
        ), choice
        expected = float(choice["time_us"]) * MICROSECOND
        assert estimate.time(size) == pytest.approx(expected, rel=0.15), choice


@pytest.mark.parametrize("node", sorted(NODES))
def test_collective_plans_select_the_same_algorithm_and_protocol_as_nccl(node):
    _, _, nic_rate, gpus_per_domain = NODES[node]
    link = "infiniband-hdr" if nic_rate == "200 Gbit/s" else "infiniband-ndr"
    for row in (row for row in NCCL_CHOICES if row["node"] == node):
        num_ranks = int(row["ranks"])
        cluster = {"device": node, "gpus_per_node": min(gpus_per_domain, num_ranks)}
        if num_ranks > gpus_per_domain:
            cluster["nodes"] = num_ranks // gpus_per_domain
            cluster["network"] = {"link": link, "nics_per_node": gpus_per_domain}
        collective = {"pattern": row["pattern"], "size": f"{row['size']} B"}
        plan = CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
        (part,) = predict_collective(plan).parts
        assert part.algorithm == row["algorithm"], row
        assert part.protocol in {row["protocol"], "nvls"}, row


@pytest.mark.parametrize(("node", "min_gpus"), [("h100", 5), ("b200", 6)])
def test_nvls_replaces_the_ring_from_5_h100_or_6_b200_gpus(node, min_gpus):
    """stas00/ml-engineering, network/README.md: all-reduces of 8 GiB in one node."""
    size = parse_quantity("8 GiB", "B")
    for num_gpus in range(2, 9):
        algorithm = fastest_estimate(node, "all-reduce", num_gpus, size).algorithm
        assert algorithm == ("in-network" if num_gpus >= min_gpus else "ring")


@pytest.mark.parametrize(
    ("rate", "algorithm"), [("10 Gbit/s", "double-binary-tree"), ("40 Gbit/s", "ring")]
)
def test_two_pcie_nodes_use_a_tree_only_on_a_slow_network(rate, algorithm):
    """From NCCL 2.8.3's own search and model, with four V100 per node."""
    pcie, network = parse_quantity("15.75 GB/s", "B/s"), parse_quantity(rate, "B/s")
    topology = NcclTopology("volta", 8, 2, pcie, network, 1, has_nvlink=False, has_gpu_direct=False)
    size = parse_quantity("400 MB", "B")
    candidates = iter_tuner_estimates("all-reduce", size, build_communicator(topology))
    assert min(candidates, key=lambda estimate: estimate.time(size)).algorithm == algorithm


def test_all_gather_with_one_gpu_per_node_uses_pat():
    size = parse_quantity("8 MB", "B")
    topology = make_topology("h100", 64)._replace(
        num_nodes=64, network_bandwidth=parse_quantity("50 GB/s", "B/s"), num_nics=1
    )
    candidates = iter_tuner_estimates("all-gather", size, build_communicator(topology))
    assert min(candidates, key=lambda estimate: estimate.time(size)).algorithm == "pat"


@pytest.mark.parametrize(
    ("size", "microseconds"), [("2 MiB", 433), ("8 MiB", 763), ("512 MiB", 13_552)]
)
def test_all_reduce_times_over_efa_match_measurements_within_16_percent(size, microseconds):
    """16 A100 of two p4de (aws-samples/awsome-distributed-training @7217859f)."""
    network = {"link": "efa-100", "nics_per_node": 4}
    cluster = {"device": "a100", "nodes": 2, "gpus_per_node": 8, "network": network}
    plan_config = {"collective": {"pattern": "all-reduce", "size": size}, "cluster": cluster}

    time = predict_collective(CollectivePlan.from_mapping(plan_config)).time_s

    assert time == pytest.approx(microseconds * MICROSECOND, rel=0.16)


def test_network_latency_is_paid_once_per_inter_node_step():
    """The tree has four levels up and four down; the plan overrides the latency.

    8 B over 128 H200 on EFA: 166 us (aws-samples/awsome-distributed-training).
    """

    def all_reduce_time(link, latency=None):
        network = {"link": link, "nics_per_node": 8}
        if latency is not None:
            network["latency"] = latency
        cluster = {"device": "h200", "nodes": 16, "gpus_per_node": 8}
        plan_config = {
            "collective": {"pattern": "all-reduce", "size": "8 B"},
            "cluster": cluster | {"network": network},
        }
        return predict_collective(CollectivePlan.from_mapping(plan_config)).time_s

    assert all_reduce_time("efa-v3") == pytest.approx(166 * MICROSECOND, rel=0.05)
    for link in ("efa-v3", "ethernet-100"):
        time_20us, time_30us = all_reduce_time(link, "20 us"), all_reduce_time(link, "30 us")
        assert time_30us - time_20us == pytest.approx(8 * 10 * MICROSECOND)


def test_nvls_tree_latency_grows_by_two_network_steps_per_tree_level():
    def latency(num_ranks):
        comm = build_communicator(make_topology("h100", num_ranks))
        estimates = iter_tuner_estimates("all-reduce", 1.0, comm)
        return next(row for row in estimates if row.algorithm == "nvls-tree").time(0.0)

    # Doubling the nodes adds one level, which is crossed upward and downward.
    step_latency = (latency(64) - latency(32)) / 2
    assert step_latency == pytest.approx(20.9 * MICROSECOND, rel=1e-9)


@pytest.mark.parametrize(
    ("generation", "num_nics", "gbit_per_s", "num_channels"),
    [
        ("hopper", 4, 200, 4),
        ("hopper", 4, 400, 8),
        ("hopper", 8, 400, 8),
        ("ampere", 1, 400, 2),
        ("blackwell", 8, 800, 16),
    ],
)
def test_fast_channels_are_split_in_two(generation, num_nics, gbit_per_s, num_channels):
    """The thresholds are those of `ncclTopoDupChannels`."""
    topology = NcclTopology(generation, 16, 2, 900e9, num_nics * gbit_per_s * 1e9 / 8, num_nics)
    assert build_communicator(topology).tree.num_channels == num_channels
