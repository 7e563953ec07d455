"""In a mesh, a group has only the links between its GPUs, within a node and across nodes."""

from itertools import pairwise

import pytest

from rehearsal import Plan
from rehearsal.simulator.planning.hardware.cluster_builder import build_cluster
from rehearsal.simulator.prediction.collective_benchmark.plan import CollectivePlan
from rehearsal.simulator.prediction.collective_benchmark.result import predict_collective
from rehearsal.simulator.prediction.resolve import resolve_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import Message
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.group_placement import build_axis_group

SIZE = 2**32


def write_node(path, nvlinks, num_gpus=4):
    gpus = range(num_gpus)
    rows = (f"GPU{a}\t" + "\t".join(" X " if a == b else nvlinks for b in gpus) for a in gpus)
    path.write_text("\n".join(["".join(f"\tGPU{gpu}" for gpu in gpus), *rows, ""]))
    return {"topology_file": str(path)}


def bus_bandwidth(num_ranks, node):
    collective = {"pattern": "all-reduce", "size": f"{SIZE} B", "ranks": num_ranks}
    cluster = {"device": "a100-sxm4-80gb"} | node
    plan = CollectivePlan.from_mapping({"collective": collective, "cluster": cluster})
    return 2 * (num_ranks - 1) / num_ranks * SIZE / predict_collective(plan).time_s


def make_plan(cluster, **parallelism):
    model = {"name": "mixtral-8x7b", "layers": 2}
    tables = {"model": model, "batch": {"global": 4, "micro": 1}, "parallelism": parallelism}
    return Plan.from_mapping(tables | {"cluster": cluster})


@pytest.mark.parametrize("has_file", [True, False])
def test_two_gpus_of_a_mesh_have_only_the_links_between_them(tmp_path, has_file):
    """NVIDIA/nccl-tests#331 measures 72 GB/s between two GPUs of such a board."""
    named_mesh = {"fabric": "nvlink-3-mesh", "gpus_per_node": 4}
    node = write_node(tmp_path / "topo.txt", "NV4") if has_file else named_mesh
    assert 60e9 < bus_bandwidth(2, node) < 100e9
    assert bus_bandwidth(4, node) == pytest.approx(215e9, rel=0.03)


def test_four_gpus_behind_a_switch_are_no_mesh(tmp_path):
    path = tmp_path / "topo.txt"
    assert bus_bandwidth(2, write_node(path, "NV4")) < 100e9
    assert bus_bandwidth(2, write_node(path, "NV12")) > 180e9


@pytest.mark.parametrize(
    ("pattern", "axis", "parallelism", "slowdown"),
    [
        ("all-reduce", "tensor", {"tensor": 2}, 3),
        ("all-gather", "tensor", {"tensor": 4}, 1),
        ("all-to-all", "expert", {"expert": 2}, 3),
        ("all-to-all", "expert", {"expert": 4}, 1),
        ("send", "pipeline", {"pipeline": 2}, 3),
        ("neighbour-exchange", "context", {"context": 4}, 3),
    ],
)
def test_messages_of_a_step_use_only_the_links_to_their_peers(pattern, axis, parallelism, slowdown):
    node = {"device": "gh200", "gpus_per_node": 4}
    message = Message(pattern=pattern, axis=axis, num_bytes=SIZE, name="test")
    mesh_time, switch_time = (
        build_job(resolve_plan(make_plan(cluster, **parallelism))).cost_model.message_time(message)
        for cluster in (node, node | {"fabric": "nvlink-4"})
    )
    assert mesh_time / switch_time == pytest.approx(slowdown, rel=0.1)


@pytest.mark.parametrize(("gpus_per_node", "is_mesh"), [(4, True), (32, False)])
def test_gh200_has_a_switch_only_in_larger_nodes(gpus_per_node, is_mesh):
    section = Plan.from_mapping(
        {
            "model": {"name": "gpt2"},
            "batch": {"global": 32},
            "cluster": {"device": "gh200", "gpus_per_node": gpus_per_node},
        }
    ).cluster
    fabric = build_cluster(section).fabric
    assert (fabric.num_cables, fabric.allows_switch_reduction) == (3 if is_mesh else 1, not is_mesh)


@pytest.mark.parametrize(
    ("node", "gb_per_s"),
    [
        ({"device": "v100-sxm2-16gb", "gpus_per_node": 8}, {2: 25, 4: 75, 8: 150}),
        ({"device": "v100-sxm2-32gb", "gpus_per_node": 8}, {2: 25, 4: 75, 8: 150}),
        ({"device": "v100", "gpus_per_node": 4}, {2: 25, 4: 75}),
        ({"device": "v100", "gpus_per_node": 4, "fabric": "nvlink-2-mesh"}, {2: 50, 4: 150}),
        ({"device": "p100-sxm2-16gb", "gpus_per_node": 8}, {2: 20, 4: 60, 8: 80}),
        ({"device": "v100-sxm3-32gb", "gpus_per_node": 16}, {2: 150, 4: 150, 16: 150}),
        ({"device": "v100-sxm3-32gb", "gpus_per_node": 8}, {2: 150, 8: 150}),
    ],
)
def test_sxm2_boards_are_meshes_and_a_dgx_2_has_a_switch(node, gb_per_s):
    predicted = {num_ranks: bus_bandwidth(num_ranks, node) / 1e9 for num_ranks in gb_per_s}
    assert predicted == pytest.approx(gb_per_s, rel=0.02)


def all_reduce_time(device, link, gbit_per_s, nodes=2, size="2 GB", **collective):
    num_gpus = 4 if device == "gh200" else 8
    network = {"link": link, "bandwidth": f"{gbit_per_s} Gbit/s", "nics_per_node": num_gpus}
    tables = {
        "collective": {"pattern": "all-reduce", "size": size} | collective,
        "cluster": {"device": device, "nodes": nodes, "gpus_per_node": num_gpus},
    }
    tables["cluster"]["network"] = network
    return predict_collective(CollectivePlan.from_mapping(tables)).time_s


@pytest.mark.parametrize("link", ["slingshot-200", "infiniband-ndr"])
def test_two_gh200_nodes_reach_their_measured_bus_bandwidth(link):
    """hwang2006/mlperf-training-llama31-8b-on-supercomputer @333a649, docs/TROUBLESHOOTING.md."""
    assert 2 * 7 / 8 * 2e9 / all_reduce_time("gh200", link, 400) == pytest.approx(298e9, rel=0.1)


@pytest.mark.parametrize("size", ["64 MB", "2 GB"])
@pytest.mark.parametrize("nodes", [2, 3, 8])
@pytest.mark.parametrize(
    ("device", "link"),
    [("gh200", "slingshot-200"), ("mi300x", "roce-400"), ("v100", "infiniband-edr")],
)
def test_meshes_gain_from_faster_nics_and_keep_up_with_their_ring(device, link, nodes, size):
    rates = (100, 200, 300, 400, 600, 800)
    times, ring_times = (
        [all_reduce_time(device, link, rate, nodes, size, **options) for rate in rates]
        for options in ({}, {"algorithm": "ring"})
    )
    assert all(faster <= 1.005 * slower for slower, faster in pairwise(times))
    assert all(time < 1.2 * ring for time, ring in zip(times, ring_times, strict=True))


@pytest.mark.parametrize(("tensor", "num_links"), [(1, 18), (2, 6), (4, 18)])
def test_group_across_nodes_has_the_links_between_its_local_ranks(tensor, num_links):
    """With one rank per node, no link of the mesh limits the group."""
    cluster = Plan.from_mapping(
        {"model": {"name": "gpt2"}, "batch": {"global": 8}}
        | {"cluster": {"device": "gh200", "nodes": 2, "gpus_per_node": 4}}
    ).build_cluster()
    dims = ParallelDims(tensor=tensor, data=8 // tensor, pipeline=1)
    group = build_axis_group("data", dims, cluster, load_profile("h100"))
    assert group.nccl_topology.fabric_bandwidth == pytest.approx(num_links * 25e9)
