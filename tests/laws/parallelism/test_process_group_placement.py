"""The formula for which process groups span nodes matches listing every group's GPUs."""

import itertools

import pytest

from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.primitives.mesh import ParallelDims, find_group, list_groups
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.group_placement import build_axis_group

GPUS_PER_NODE = 8
AXES = ("tensor", "context", "expert", "data", "expert-data", "shard", "replicate")
MESHES = [
    mesh
    for mesh in itertools.product((1, 2, 3, 4, 8, 16), (1, 2, 3, 4, 6, 8), (1, 2, 3, 8))
    if (mesh[0] * mesh[1] * mesh[2]) % GPUS_PER_NODE == 0
]


def make_cluster(devices):
    mapping = {
        "model": {"name": "alexnet"},
        "batch": {"global": devices, "micro": 1},
        "training": {"precision": "fp32"},
        "cluster": {
            "device": "v100-sxm2-16gb",
            "nodes": devices // GPUS_PER_NODE,
            "gpus_per_node": GPUS_PER_NODE,
            "fabric": "nvlink-2",
            "network": {"link": "ethernet-10"},
        },
    }
    return Plan.from_mapping(mapping).build_cluster()


def enumerate_groups(axis, tensor, data, pipeline, pair, *, is_pp_first):
    """Return each group's GPUs in TP-DP-PP order, or TP-PP-DP if `is_pp_first`."""

    def rank(p, d, t):
        tp_group_index = d * pipeline + p if is_pp_first else p * data + d
        return tp_group_index * tensor + t

    tp_ranks, dp_ranks, pp_ranks = range(tensor), range(data), range(pipeline)
    if axis == "tensor":
        return [[rank(p, d, t) for t in tp_ranks] for p in pp_ranks for d in dp_ranks]
    if axis == "data":
        return [[rank(p, d, t) for d in dp_ranks] for p in pp_ranks for t in tp_ranks]
    return [[rank(p, d, t) for p in pair] for d in dp_ranks for t in tp_ranks]


def enumerate_stage_groups(axis, dims, data):
    """Return the ranks of each process group of one stage, from their coordinates."""
    tensor, context = dims.tensor, dims.context
    group_size = dims.expert if axis.startswith("expert") else dims.shard
    group_key = {
        "tensor": lambda t, c, d: (c, d),
        "context": lambda t, c, d: (t, d),
        "data": lambda t, c, d: (t,),
        "expert": lambda t, c, d: (t, (d * context + c) // group_size),
        "expert-data": lambda t, c, d: (t, (d * context + c) % group_size),
        "shard": lambda t, c, d: (t, (d * context + c) // group_size),
        "replicate": lambda t, c, d: (t, (d * context + c) % group_size),
    }[axis]
    groups = {}
    for d, c, t in itertools.product(range(data), range(context), range(tensor)):
        groups.setdefault(group_key(t, c, d), []).append((d * context + c) * tensor + t)
    return sorted(map(tuple, groups.values()))


@pytest.mark.parametrize("axis", AXES)
@pytest.mark.parametrize("sizes", [*itertools.product((1, 2), (1, 2, 3), (2, 4))], ids=str)
def test_process_groups_match_the_rank_coordinates(axis, sizes):
    tensor, context, data = sizes
    dims = ParallelDims(tensor, data, 1, context, expert=2, shard=data)
    ranks_per_stage = tensor * context * data
    expected = enumerate_stage_groups(axis, dims, data)
    assert expected == sorted(list_groups(dims.group_layout(axis), ranks_per_stage))
    for ranks in expected:
        assert all(ranks == find_group(dims.group_layout(axis), rank) for rank in ranks)


@pytest.mark.parametrize("is_pp_first", [False, True], ids=["near-replicas", "near-stages"])
@pytest.mark.parametrize("mesh", MESHES, ids=str)
def test_axis_uses_the_network_if_any_of_its_groups_spans_nodes(mesh, is_pp_first):
    tensor, data, pipeline = mesh
    cluster = make_cluster(tensor * data * pipeline)
    profile = load_profile("generic")
    dims = ParallelDims(*mesh, is_pp_before_dp=is_pp_first)
    cases = [("tensor", (0, 0)), ("data", (0, 0)), ("embedding", (0, pipeline - 1))]
    cases += [("pipeline", (stage, stage + 1)) for stage in range(pipeline - 1)]
    for axis, pair in cases:
        groups = enumerate_groups(axis, tensor, data, pipeline, pair, is_pp_first=is_pp_first)
        if len(groups[0]) == 1:
            continue
        spans_nodes = any(len({rank // GPUS_PER_NODE for rank in ring}) > 1 for ring in groups)
        placement = build_axis_group(axis, dims, cluster, profile, pair)
        is_slow = placement.bandwidth < cluster.fabric.bandwidth * 0.5
        assert spans_nodes == bool(is_slow), (axis, pair)


def test_single_inter_node_send_gets_the_full_nic():
    # 16 stages of one rank on 2 nodes: only stages 7 and 8 meet on the network.
    placement = build_axis_group(
        "pipeline", ParallelDims(1, 1, 16), make_cluster(16), load_profile("generic"), (7, 8)
    )
    link = make_cluster(16).network
    assert placement.bandwidth == 0.92 * link.bandwidth
