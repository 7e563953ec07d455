"""NCCL's tuning model: the choices and times of 200 collectives, and its limits.

`nccl-choices.csv` holds what NCCL 2.30.7's own formulas choose for 4 B to 1 GB on 8 to
2,048 GPUs, with the channels that its own search found on descriptions of such nodes.
The model here finds its channels by closed form.
"""

import csv
from pathlib import Path

import numpy as np
import pytest

from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.pricing.nccl.model import estimates
from rehearsal.simulator.pricing.nccl.search import Place, communicator
from rehearsal.topologies.units import parse_quantity

TABLE = Path(__file__).with_name("nccl-choices.csv")
ROWS = list(csv.DictReader(TABLE.read_text("utf-8").splitlines()))
NODES = {  # generation, fabric, adapter, GPUs of a domain
    "a100": ("ampere", "300 GB/s", "200 Gbit/s", 8),
    "h100": ("hopper", "450 GB/s", "400 Gbit/s", 8),
    "b200": ("blackwell", "900 GB/s", "400 Gbit/s", 8),
    "gb200": ("blackwell", "900 GB/s", "400 Gbit/s", 64),
}
MICROSECOND = parse_quantity("1 us", "s")


def place(node, num_ranks):
    generation, fabric, adapter, per_node = NODES[node]
    num_nodes = np.maximum(1, num_ranks // per_node)
    num_nodes = num_nodes if np.ndim(num_ranks) else int(num_nodes)
    return Place(
        generation,
        num_ranks,
        num_nodes,
        parse_quantity(fabric, "B/s"),
        per_node * parse_quantity(adapter, "B/s"),
        per_node,
        is_amd=node == "a100",
    )


def best(node, pattern, num_ranks, size):
    group = communicator(place(node, num_ranks))
    return min(estimates(pattern, size, group), key=lambda way: way.time(size))


@pytest.mark.parametrize("node", sorted(NODES))
def test_the_choices_are_nccls(node):
    rows = [row for row in ROWS if row["node"] == node]
    for row in rows:
        size = float(row["size"])
        way = best(node, row["pattern"], int(row["ranks"]), size)
        assert (way.algorithm, way.protocol) == (row["algorithm"], row["protocol"]), row
        expected = float(row["time_us"]) * MICROSECOND
        assert way.time(size) == pytest.approx(expected, rel=0.15), row


@pytest.mark.parametrize("node", sorted(NODES))
def test_collectives_of_plans_run_what_nccl_takes(node):
    _, _, adapter, per_node = NODES[node]
    link = "infiniband-hdr" if adapter == "200 Gbit/s" else "infiniband-ndr"
    for row in (row for row in ROWS if row["node"] == node):
        num_ranks = int(row["ranks"])
        cluster = {"device": node, "devices_per_node": min(per_node, num_ranks)}
        if num_ranks > per_node:
            cluster["nodes"] = num_ranks // per_node
            cluster["network"] = {"link": link, "adapters_per_node": per_node}
        asked = {"pattern": row["pattern"], "size": f"{row['size']} B"}
        plan = CollectivePlan.from_mapping({"collective": asked, "cluster": cluster})
        (part,) = predict_collective(plan).parts
        assert part.algorithm == row["algorithm"], row
        assert part.protocol in {row["protocol"], "nvls"}, row


@pytest.mark.parametrize(("node", "fewest"), [("h100", 5), ("b200", 6)])
def test_switches_add_from_as_many_gpus_on_as_measured(node, fewest):
    """stas00/ml-engineering, network/README.md: all-reduces of 8 GiB in one node."""
    size = parse_quantity("8 GiB", "B")
    for count in range(2, 9):
        chosen = best(node, "all-reduce", count, size).algorithm
        assert chosen == ("in-network" if count >= fewest else "ring")


@pytest.mark.parametrize(
    ("rate", "algorithm"), [("10 Gbit/s", "double-binary-tree"), ("40 Gbit/s", "ring")]
)
def test_two_nodes_without_nvlink_take_a_tree_over_narrow_links(rate, algorithm):
    """NCCL 2.8.3's own search and model, run on descriptions of four V100 a node."""
    pcie, network = parse_quantity("15.75 GB/s", "B/s"), parse_quantity(rate, "B/s")
    group = Place("volta", 8, 2, pcie, network, 1, has_nvlink=False, has_direct=False)
    size = parse_quantity("400 MB", "B")
    ways = estimates("all-reduce", size, communicator(group))
    assert min(ways, key=lambda way: way.time(size)).algorithm == algorithm


def test_one_gpu_a_node_gathers_by_aggregated_trees():
    size = parse_quantity("8 MB", "B")
    one = place("h100", 64)._replace(
        num_nodes=64, network=parse_quantity("50 GB/s", "B/s"), adapters=1
    )
    ways = estimates("all-gather", size, communicator(one))
    assert min(ways, key=lambda way: way.time(size)).algorithm == "pat"


@pytest.mark.parametrize(
    ("size", "microseconds"), [("2 MiB", 433), ("8 MiB", 763), ("512 MiB", 13_552)]
)
def test_long_messages_wait_as_long_as_a_plug_in_says(size, microseconds):
    """16 A100 of two p4de (aws-samples/awsome-distributed-training @7217859f)."""
    network = {"link": "efa-100", "adapters_per_node": 4}
    cluster = {"device": "a100", "nodes": 2, "devices_per_node": 8, "network": network}
    tables = {"collective": {"pattern": "all-reduce", "size": size}, "cluster": cluster}

    time = predict_collective(CollectivePlan.from_mapping(tables)).time_s

    assert time == pytest.approx(microseconds * MICROSECOND, rel=0.15)


def test_a_slow_network_is_waited_for_once_in_each_step_between_nodes():
    """Four levels of a tree up and four down; a plan's own latency replaces the link's.

    8 B over 128 H200 on EFA: 166 us (aws-samples/awsome-distributed-training).
    """

    def time(link, latency=None):
        network = {"link": link, "adapters_per_node": 8}
        if latency is not None:
            network["latency"] = latency
        cluster = {"device": "h200", "nodes": 16, "devices_per_node": 8}
        tables = {
            "collective": {"pattern": "all-reduce", "size": "8 B"},
            "cluster": cluster | {"network": network},
        }
        return predict_collective(CollectivePlan.from_mapping(tables)).time_s

    assert time("efa-v3") == pytest.approx(166 * MICROSECOND, rel=0.05)
    for link in ("efa-v3", "ethernet-100"):
        slow, slower = time(link, "20 us"), time(link, "30 us")
        assert slower - slow == pytest.approx(8 * 10 * MICROSECOND)
