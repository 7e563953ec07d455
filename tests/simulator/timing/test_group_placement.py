"""The links that a process group uses, and its fraction of their bandwidth."""

from dataclasses import replace

import pytest

from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.profiles.profile_file import load_profile
from rehearsal.simulator.timing.effective_link_rates import get_link_fit
from rehearsal.simulator.timing.group_placement import build_axis_group
from rehearsal.topologies.catalogue import get_link
from tests.samples.small_plans import make_small_plan


@pytest.fixture(scope="module")
def machine():
    """Return a cluster of 8 devices and 4 NICs per node, and its calibration profile."""
    job = build_job(
        freeze_plan(
            make_small_plan(tensor=2, data=16, per_node=8, adapters=4), load_profile("a100")
        )
    )
    cluster = replace(
        job.cluster,
        fabric=replace(job.cluster.fabric, bandwidth=1024.0),
        network=replace(job.cluster.network, bandwidth=128.0, efficiency=1.0),
    )
    links = {name: replace(fit, efficiency=1.0) for name, fit in job.profile.links.items()}
    return cluster, replace(job.profile, links=links)


def axis_group(machine, axis, *dims, pair=(0, 1)):
    return build_axis_group(axis, ParallelDims(*dims), *machine, pair)


def test_intra_node_tp_group_uses_the_fabric(machine):
    assert axis_group(machine, "tensor", 8, 4, 2).num_ranks == 8
    assert axis_group(machine, "tensor", 8, 4, 2).bandwidth == 1024


@pytest.mark.parametrize(
    ("tp", "dp", "bandwidth"),
    [
        # 8 groups with one rank per node share 4 x 128, so each gets an eighth.
        (8, 4, 64.0),
        # 2 groups with 4 ranks per node: each ring leaves once and gets half of the NICs.
        (2, 16, 256.0),
        # One group of all 8 ranks has all of them.
        (1, 16, 512.0),
        # It fits into the node.
        (2, 4, 1024.0),
    ],
)
def test_dp_groups_share_the_nics_of_a_node(machine, tp, dp, bandwidth):
    assert axis_group(machine, "data", tp, dp, 2).bandwidth == bandwidth
    assert axis_group(machine, "data", tp, dp, 2).num_ranks == dp


def test_group_bandwidth_is_capped_by_the_fabric_if_the_network_is_faster(machine):
    cluster, profile = machine
    fast_network_cluster = replace(cluster, network=replace(cluster.network, bandwidth=4096.0))
    assert (
        build_axis_group("data", ParallelDims(1, 16, 1), fast_network_cluster, profile).bandwidth
        == 1024
    )


def test_intra_node_pipeline_sends_use_the_fabric(machine):
    # 2 devices per stage and 8 per node: stages 0 to 3 share a node, 4 to 7 the next.
    intra_node = axis_group(machine, "pipeline", 2, 1, 8, pair=(0, 1))
    inter_node = axis_group(machine, "pipeline", 2, 1, 8, pair=(3, 4))
    assert intra_node.bandwidth == 1024
    assert intra_node.num_ranks == inter_node.num_ranks == 2
    assert inter_node.bandwidth < intra_node.bandwidth


def test_inter_node_pipeline_sends_share_the_nics(machine):
    # All 8 devices of a node send at the same time.
    assert axis_group(machine, "pipeline", 8, 1, 4).bandwidth == 4 * 128 / 8


def test_grad_norm_group_spans_one_replica(machine):
    assert axis_group(machine, "model", 8, 4, 2).num_ranks == 16


def test_tied_embedding_group_spans_the_first_and_last_stage(machine):
    assert axis_group(machine, "embedding", 8, 1, 4).num_ranks == 2
    assert axis_group(machine, "embedding", 8, 1, 1).num_ranks == 1
    assert axis_group(machine, "embedding", 8, 1, 4).bandwidth == 4 * 128 / 8


def test_uncalibrated_rdma_link_uses_the_latencies_of_a_calibrated_one(machine):
    cluster, profile = machine
    link = replace(cluster.network, name="new", kind="rdma", efficiency=0.5)
    reference_fit = get_link_fit(cluster.network, profile)

    fit = get_link_fit(link, profile)

    assert (fit.start, fit.hop, fit.transfer) == (
        reference_fit.start,
        reference_fit.hop,
        reference_fit.transfer,
    )
    assert fit.efficiency == 0.5


def test_uncalibrated_link_of_unknown_kind_uses_data_sheet_latency_and_efficiency(machine):
    cluster, profile = machine
    link = replace(cluster.network, name="new", kind="", latency=3.0, efficiency=0.5)
    fit = get_link_fit(link, profile)
    assert (fit.efficiency, fit.start, fit.hop, fit.transfer) == (0.5, 3.0, 3.0, 3.0)


def test_link_latency_override_shifts_the_calibrated_latencies_equally():
    catalogue_link = get_link("infiniband-hdr")
    overridden = replace(catalogue_link, latency=catalogue_link.latency + 1e-3, latency_offset=1e-3)
    fitted = load_profile("a100").links["rdma"]
    shifted = get_link_fit(overridden, load_profile("a100"))
    assert shifted.hop == fitted.hop + 1e-3
    assert shifted.transfer == fitted.transfer + 1e-3
    assert shifted.efficiency == fitted.efficiency


def test_ring_step_latency_is_the_mean_over_its_hops(machine):
    _, profile = machine
    intra_node_hop = profile.links["nvlink-3"].hop
    inter_node_hop = profile.links["rdma"].hop
    net_overhead = 6e-6  # NCCL: three messages of the Simple protocol, 2 us each on AMD hosts
    # With 8 GPUs per node and TP 2, a DP ring has 4 ranks per node, so 1 hop in 4 leaves.
    mean = inter_node_hop / 4 + net_overhead * 3 / 4
    assert axis_group(machine, "data", 2, 16, 2).hop_latency == pytest.approx(mean)
    assert axis_group(machine, "data", 8, 4, 2).hop_latency == inter_node_hop
    assert axis_group(machine, "data", 2, 4, 2).hop_latency == intra_node_hop
    assert (
        axis_group(machine, "tensor", 16, 1, 2).hop_latency
        == inter_node_hop / 8 + net_overhead * 7 / 8
    )
