"""The bytes and time of halo exchanges under spatial parallelism."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal.simulator.engines.event import simulate_events
from rehearsal.simulator.engines.longest_path import compute_longest_path
from rehearsal.simulator.engines.op_graph import build_op_graph
from rehearsal.simulator.lowering.expand_ranks import unfold_workload
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_breakdown import build_comm_table
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.workload import Transfer
from rehearsal.simulator.timing.cost_model import compute_peak_traffic

DTYPE_BYTES = 4  # fp32


def make_plan(tensor, data=1, *, micro=2, per_node=None, topology="switch", microbatches=1):
    world_size = tensor * data
    per_node = per_node or world_size
    return Plan.from_mapping(
        {
            "model": {"name": "coates-185m"},
            "batch": {"global": micro * data * microbatches, "micro": micro},
            "parallelism": {"tensor": tensor, "data": data},
            "training": {"precision": "fp32", "optimizer": "sgd"},
            "cluster": {
                "device": "gtx-680",
                "nodes": world_size // per_node,
                "gpus_per_node": per_node,
                "fabric": "pcie-3-x16",
                "network": {"link": "infiniband-fdr", "topology": topology},
            },
        }
    )


def halo_totals(plan):
    comm_rows = build_comm_table(
        build_job(freeze_plan(plan)).workload, plan.parallelism.parallel_dims
    )
    return {(row.op, row.axis): (row.bytes, row.count) for row in comm_rows}[
        "neighbour-exchange", "tensor"
    ]


@pytest.mark.parametrize(("data", "micro", "m"), [(1, 2, 1), (2, 3, 2)])
def test_halo_bytes_of_two_ranks_match_the_window_overlap(data, micro, m):
    """Two ranks form a 1 x 2 grid, so every halo is a column next to the middle.

    An input of width w and an unpadded window of k give w - k + 1 output columns. Rank 0 has the
    first c of them (half, rounded down). It reads up to input column c + k - 1 and holds half of w,
    rounded down. Rank 1 reads from column c on. The exchanged columns are

    pool 1      46 -> 44, k = 3:  rank 0 reads to 24, holds 23: 1; rank 1 from 22: 1
    contrast 1  44, k = 5, padding 2: two columns each way, 2 values per position
    filters 2   44 -> 35, k = 10: c = 17, reads to 26, holds 22: 4; from 17: 5
    pool 2      35 -> 33, k = 3:  c = 16, reads to 18, holds 17: 1; from 16: 1
    contrast 2  33: two each way
    filters 3   33 -> 24, k = 10: c = 12, reads to 21, holds 16: 5; from 12: 4
    pool 3      24 -> 22, k = 3:  c = 11, reads to 13, holds 12: 1; from 11: 1
    contrast 3  22: two each way

    times the input height, the channels and the samples. The backward pass returns as many
    gradients. The input image needs no exchange.
    """
    channels = 26
    halos = [
        (2, 46, channels),
        (4, 44, 2),
        (9, 44, channels),
        (2, 35, channels),
        (4, 33, 2),
        (9, 33, channels),
        (2, 24, channels),
        (4, 22, 2),
    ]
    num_elements = sum(width * height * depth for width, height, depth in halos)
    size, count = halo_totals(make_plan(2, data, micro=micro, microbatches=m))
    assert size == 2 * data * m * DTYPE_BYTES * micro * num_elements
    assert count == 2 * data * m * (len(halos) + 3)  # contrast norm: 2 exchanges


def test_single_gpu_plan_has_no_halo_exchange():
    assert (
        build_comm_table(
            build_job(freeze_plan(make_plan(1))).workload, make_plan(1).parallelism.parallel_dims
        )
        == ()
    )


def test_inter_node_halo_bytes_exclude_intra_node_sends():
    sends = [Transfer(0, 1, 5.0), Transfer(1, 2, 7.0), Transfer(3, 0, 2.0)]
    assert compute_peak_traffic(sends, gpus_per_node=1) == (7.0, 7.0)
    assert compute_peak_traffic(sends, gpus_per_node=2) == (7.0, 7.0)
    assert compute_peak_traffic(sends, gpus_per_node=4) == (7.0, 0.0)


@given(
    tensor=st.sampled_from([2, 4, 6, 8, 9]),
    data=st.sampled_from([1, 2]),
    is_spread=st.booleans(),
    topology=st.sampled_from(["switch", "star"]),
)
@settings(derandomize=True, deadline=None, max_examples=10)
def test_step_time_is_equal_in_both_engines_and_with_every_rank_simulated(
    tensor, data, is_spread, topology
):
    plan = make_plan(tensor, data, per_node=1 if is_spread else None, topology=topology)
    step_times, comm_tables = [], []
    for is_folded in (True, False):
        job = build_job(freeze_plan(plan), is_folded=is_folded)
        graph = build_op_graph(job.workload, job.timings)
        step_times += [max(compute_longest_path(graph).end), max(simulate_events(graph).end)]
        comm_tables.append(build_comm_table(job.workload, plan.parallelism.parallel_dims))
    assert step_times == pytest.approx([step_times[0]] * 4, rel=1e-9)
    assert comm_tables[0] == comm_tables[1]


def test_halo_exchange_takes_as_long_on_a_star_as_on_a_non_blocking_network():
    """Port bandwidth is the only limit on both topologies."""
    switch_job, star_job = (
        build_job(freeze_plan(make_plan(16, per_node=1, topology=topology)))
        for topology in ("switch", "star")
    )
    step_times = [
        max(compute_longest_path(build_op_graph(job.workload, job.timings)).end)
        for job in (switch_job, star_job)
    ]
    assert step_times[0] == pytest.approx(step_times[1], rel=2e-3)


def test_simulating_every_rank_gives_the_same_halo_bytes():
    plan = make_plan(4, data=2)
    dims = plan.parallelism.parallel_dims
    folded = build_job(freeze_plan(plan)).workload
    assert build_comm_table(unfold_workload(folded, dims), dims) == build_comm_table(folded, dims)


def test_coates_11b_on_64_gpus_takes_under_1_6_times_the_185m_single_gpu_step():
    """Coates et al. report "similar" times; Ethernet would be 20 times slower."""
    single_gpu = make_plan(1, micro=96)
    large_plan = single_gpu.replace(
        {
            "model.name": "coates-11.2b",
            "parallelism.tensor": 64,
            "cluster.nodes": 16,
            "cluster.gpus_per_node": 4,
        }
    )
    ethernet_plan = large_plan.replace({"cluster.network.link": "ethernet-1"})
    step_times = []
    for plan in (single_gpu, large_plan, ethernet_plan):
        job = build_job(freeze_plan(plan))
        step_times.append(max(compute_longest_path(build_op_graph(job.workload, job.timings)).end))
    assert 1 < step_times[1] / step_times[0] < 1.6
    assert 15 < step_times[2] / step_times[0] < 25
