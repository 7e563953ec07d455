"""All-to-all time on multi-GPU nodes, against bytes counted rank by rank."""

from itertools import product

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.mesh import list_groups
from rehearsal.simulator.primitives.workload import Message
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.group_placement import build_all_to_all_group, build_axis_group
from tests.samples.cp_ep_plans import MOE_KEYS, make_cp_ep_plan


def count_busiest_sends(groups, gpus_per_node, world_size):
    """Return the most intra-node sends of a device and inter-node sends of a node."""
    intra_node_sends, inter_node_sends = [0] * world_size, [0] * (world_size // gpus_per_node)
    for group in groups:
        for sender, receiver in product(group, group):
            if sender // gpus_per_node != receiver // gpus_per_node:
                inter_node_sends[sender // gpus_per_node] += 1
            elif sender != receiver:
                intra_node_sends[sender] += 1
    return max(intra_node_sends), max(inter_node_sends)


@given(
    tp=st.sampled_from([1, 2, 4]),
    dp=st.sampled_from([2, 4, 8]),
    ep=st.sampled_from([2, 4, 8]),
    gpus_per_node=st.sampled_from([1, 2, 4, 8]),
    num_nics=st.sampled_from([1, 4]),
)
@settings(derandomize=True, deadline=None, max_examples=40)
def test_all_to_all_time_is_latency_plus_the_time_of_its_busiest_link(
    tp, dp, ep, gpus_per_node, num_nics
):
    assume(dp % ep == 0)
    assume(tp * dp % gpus_per_node == 0)
    plan = make_cp_ep_plan(
        tensor=tp,
        data=dp,
        expert=ep,
        experts=MOE_KEYS,
        per_node=gpus_per_node,
        adapters=num_nics,
    )
    job = build_job(freeze_plan(plan, load_profile("a100")))  # one protocol, no site slowdown
    dims, cost_model = plan.parallelism.parallel_dims, job.cost_model
    world_size = tp * dp
    groups = list_groups(dims.group_layout("expert"), world_size)
    intra_node_sends, inter_node_sends = count_busiest_sends(groups, gpus_per_node, world_size)
    size = 8e6
    cluster, profile = job.cluster, job.profile
    fabric_bandwidth = cluster.fabric.bandwidth * profile.links["nvlink-3"].efficiency
    nic_bandwidth = cluster.network.bandwidth * profile.links["rdma"].efficiency
    block_bytes = size / ep
    bottleneck_time = max(
        intra_node_sends * block_bytes / fabric_bandwidth,
        inter_node_sends * block_bytes / min(num_nics * nic_bandwidth, cluster.network.slot_rate),
    )
    ring_group = build_axis_group("expert", dims, cluster, profile)
    comm_group = build_all_to_all_group(ring_group, "expert", dims, cluster, profile)
    assert comm_group.bandwidth == pytest.approx((ep - 1) * block_bytes / bottleneck_time)
    message = Message("rows", "all-to-all", "expert", size)
    assert cost_model.message_time(message) == pytest.approx(
        comm_group.base_latency + comm_group.hop_latency + bottleneck_time
    )
    assert cost_model.collective_estimate(message).algorithm == "direct"
