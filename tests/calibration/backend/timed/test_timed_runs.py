"""`--compute timed` runs replay the simulated ops and send their messages for real."""

import pytest

pytest.importorskip("torch.distributed")

from rehearsal.calibration.backend.errors import UnrunnableError
from rehearsal.calibration.backend.timed.rank_programs import (
    build_rank_programs,
    expected_wire_bytes,
)
from rehearsal.calibration.backend.timed.runner import run_timed
from rehearsal.simulator.prediction.results.step_breakdown import build_comm_table
from tests.calibration.backend.timed.timed_plans import WIDTH, make_all_ranks_job, needs_emulation

GRADIENT_BYTES = 4 * 6 * (WIDTH * WIDTH + WIDTH)  # six layers of fp32, with biases
PIPELINE = {"parallelism": {"pipeline": 3}, "num_microbatches": 4}
PIPELINE_AND_DATA = {"hosts": 4, "parallelism": {"pipeline": 2}, "num_microbatches": 2}


def approx_bytes(size):
    """Match a byte count up to floating-point error."""
    return pytest.approx(size, rel=1e-12)


def test_every_simulated_op_is_replayed_by_each_rank_that_takes_part():
    job = make_all_ranks_job(**PIPELINE_AND_DATA)
    actual = {
        (rank_op.op_index, program.rank)
        for program in build_rank_programs(job)
        for rank_op in program.ops
    }
    expected = {
        (op_index, rank) for op_index, op in enumerate(job.workload.ops) for rank in op.ranks
    }
    assert expected == actual


def test_every_pipeline_send_has_exactly_one_matching_receive():
    job = make_all_ranks_job(**PIPELINE)
    sends = [
        (op_index, job.routed.messages[op.sequence].message.pair[1])
        for op_index, op in enumerate(job.workload.ops)
        if op.name.startswith("send")
    ]
    received = [
        (incoming.op_index, program.rank)
        for program in build_rank_programs(job)
        for incoming in program.receives
    ]
    assert sorted(sends) == sorted(received)
    assert len(sends) == 2 * 2 * 4  # forward and backward, two boundaries


@pytest.mark.parametrize(
    ("algorithm", "num_buffers"),
    # Each algorithm sends 2 (n - 1) buffers for n = 3. Under halving-doubling, the third rank sends
    # its whole buffer to another rank and receives the result.
    [("ring", 4), ("tree", 4), ("parameter-server", 4), ("halving-doubling", 4)],
)
def test_each_all_reduce_algorithm_on_three_ranks_sends_four_times_the_gradient_bytes(
    algorithm, num_buffers
):
    job = make_all_ranks_job(synchronization={"algorithm": algorithm})
    assert num_buffers * GRADIENT_BYTES == expected_wire_bytes(job)


@pytest.mark.parametrize(("servers", "order"), [(1, (0, 1, 2, 3)), (2, (0, 2, 1, 3))])
def test_pushes_and_pulls_go_to_the_hosts_of_the_predicted_servers(servers, order):
    sync = {"scheme": "parameter-server", "servers": servers}
    job = make_all_ranks_job(hosts=4, synchronization=sync)
    calls = [op.call for op in build_rank_programs(job)[0].ops if op.call is not None]
    assert {call.group_ranks for call in calls} == {order}
    # Every shard goes to and from three other hosts.
    assert expected_wire_bytes(job) == approx_bytes(2 * 3 * GRADIENT_BYTES)


def test_servers_with_unequal_shards_are_not_replayed():
    sync = {"scheme": "parameter-server", "whole_variables": True}
    with pytest.raises(UnrunnableError, match="equal parameter servers"):
        build_rank_programs(make_all_ranks_job(synchronization=sync))


def test_pipeline_sends_activations_and_their_gradients():
    """Four micro-batches cross two stage boundaries both ways; the norm is all-reduced."""
    job = make_all_ranks_job(**PIPELINE)
    activation_bytes, dims = 4 * 64 * WIDTH, job.plan.parallelism.parallel_dims
    row_by_axis = {row.axis: row for row in build_comm_table(job.workload, dims)}
    assert 2 * 2 * 4 * activation_bytes == row_by_axis["pipeline"].bytes
    norm_bytes = 2 * 2 * row_by_axis["model"].bytes  # a tree of three ranks, up and down
    assert 2 * 2 * 4 * activation_bytes + norm_bytes == expected_wire_bytes(job)


def test_timed_run_rejects_a_plan_without_an_explicit_network_topology():
    with pytest.raises(UnrunnableError, match="requires several nodes"):
        build_rank_programs(make_all_ranks_job(topology="switch"))


@needs_emulation
@pytest.mark.parametrize(
    "overrides",
    [
        {"synchronization": {"algorithm": "tree", "overlap": False}},
        {"topology": "star", "synchronization": {"algorithm": "parameter-server"}},
        {"topology": "wheel", "hosts": 4, "synchronization": {"bucket": "20 kB"}},
        PIPELINE,
        PIPELINE_AND_DATA,
        {"hosts": 4, "parallelism": {"tensor": 2}},
    ],
    ids=["tree", "server", "buckets", "pipeline", "both", "tensor"],
)
def test_timed_run_sends_the_predicted_bytes(overrides):
    """The run itself raises an error if a sum or a received message is wrong."""
    job = make_all_ranks_job(**overrides)
    timed_execution = run_timed(job, repeats=1)
    assert approx_bytes(expected_wire_bytes(job)) == timed_execution.wire_bytes
    assert (
        build_comm_table(job.workload, job.plan.parallelism.parallel_dims)
        == timed_execution.comm_table
    )
    (step_time,) = timed_execution.step_times
    assert step_time == max(span.end for span in timed_execution.timeline.spans)
    assert len(timed_execution.timeline.spans) == sum(len(op.ranks) for op in job.workload.ops)


@needs_emulation
def test_replayed_ops_start_after_their_dependencies_and_stream_predecessors():
    job = make_all_ranks_job(**PIPELINE_AND_DATA)
    timed_execution = run_timed(job, repeats=1)
    end_times = {(id(span.op), span.rank): span.end for span in timed_execution.timeline.spans}
    last_end_by_stream = {}
    for span in timed_execution.timeline.spans:
        dependency_ends = [
            end_times.get((id(job.workload.ops[k]), span.rank)) for k in span.op.dependencies
        ]
        dependency_ends.append(last_end_by_stream.get((span.rank, span.stream)))
        assert all(end <= span.start for end in dependency_ends if end is not None)
        assert span.start <= span.end
        last_end_by_stream[span.rank, span.stream] = span.end
