"""Splitting messages into separate ops loses and duplicates nothing."""

import pytest
from hypothesis import given, settings

from rehearsal.simulator.lowering.expand_ranks import unfold_workload
from rehearsal.simulator.lowering.lower import lower
from rehearsal.simulator.lowering.message_ops import split_message_ops
from rehearsal.simulator.lowering.stage_lowering import lower_stages
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.step_breakdown import build_comm_table
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.primitives.mesh import ParallelDims
from rehearsal.simulator.primitives.workload import Message, OverlappedMessage, flatten_items
from tests.samples.small_plans import make_networked_plan, make_small_plan, random_parallel_options

property_settings = settings(derandomize=True, deadline=None, max_examples=20, database=None)


def lower_plan(plan):
    resolved = freeze_plan(plan)
    return lower(resolved, lower_stages(resolved))


def messages_in(sequence):
    items = [item for item, _ in flatten_items(sequence.items, sequence.phase)]
    items = [item.message if isinstance(item, OverlappedMessage) else item for item in items]
    return [item for item in items if isinstance(item, Message)]


@given(random_parallel_options())
@property_settings
def test_every_message_becomes_a_separate_op(options):
    original = lower_plan(make_networked_plan("star", **options))
    split, messages, _ = split_message_ops(original, inline_axes=())
    for op in split.ops:
        op_messages = messages_in(op.sequence)
        assert len(op.sequence.items) == 1 or not op_messages
        assert ([messages[op.sequence].message] if op_messages else []) == op_messages
        if op_messages:
            sim_ranks = tuple(split.sim_ranks[rank] for rank in op.ranks)
            assert sim_ranks == messages[op.sequence].sim_ranks
    dims = ParallelDims(options["tensor"], options["data"], options["pipeline"])
    assert build_comm_table(split, dims) == build_comm_table(original, dims)


@given(random_parallel_options())
@property_settings
def test_tp_messages_kept_inline_do_not_become_separate_ops(options):
    split, messages, _ = split_message_ops(
        lower_plan(make_networked_plan("star", **options)), ("tensor",)
    )
    assert "tensor" not in {sent_message.message.axis for sent_message in messages.values()}
    dims = ParallelDims(options["tensor"], options["data"], options["pipeline"])
    original = lower_plan(make_networked_plan("star", **options))
    assert build_comm_table(split, dims) == build_comm_table(original, dims)


def test_message_ops_are_shared_by_microbatches_but_not_by_pipeline_stages():
    """The number of distinct message ops does not grow with the number of micro-batches.

    Sends between different stages stay separate, because they use different links.
    """
    options = {"pipeline": 4, "layers": 32, "microbatches": 2}
    _, with_2_microbatches, _ = split_message_ops(
        lower_plan(make_networked_plan("star", **options)), ()
    )
    _, with_8_microbatches, _ = split_message_ops(
        lower_plan(make_networked_plan("star", **options | {"microbatches": 8})), ()
    )
    assert len(with_2_microbatches) == len(with_8_microbatches)
    pairs = [
        sent_message.message.pair
        for sent_message in with_2_microbatches.values()
        if sent_message.message.axis != "model"
    ]
    assert {(0, 1), (1, 2), (2, 3), (1, 0), (2, 1), (3, 2)} <= set(pairs)


def test_message_ops_keep_mesh_coordinates_when_every_rank_is_simulated():
    """Otherwise all replicas would send over the links of the first."""
    plan = make_small_plan(tensor=2, pipeline=2, data=3)
    unfolded = unfold_workload(lower_plan(plan), ParallelDims(2, 3, 1))
    split, messages, _ = split_message_ops(unfolded, ())
    assert split.sim_ranks == unfolded.sim_ranks
    coordinates = {
        (sim_rank.data, sim_rank.pipeline, sim_rank.tensor)
        for sent_message in messages.values()
        for sim_rank in sent_message.sim_ranks
    }
    assert len(coordinates) == plan.world_size


@pytest.mark.parametrize("is_folded", [True, False])
def test_every_inter_node_message_is_routed_over_the_topology(is_folded):
    job = build_job(
        freeze_plan(make_networked_plan("ring", tensor=2, pipeline=2, data=2)), is_folded=is_folded
    )
    assert job.routed is not None
    sends = [op for op in job.workload.ops if messages_in(op.sequence)]
    assert sends
    assert all(op.sequence in job.routed.traffic for op in sends)


def test_intra_node_messages_are_not_routed_without_a_node_topology():
    options = {"tensor": 2, "data": 2, "per_node": 2}
    job = build_job(freeze_plan(make_networked_plan("star", **options)))
    assert job.routed is not None
    axes = {message.axis for sequence in job.routed.traffic for message in messages_in(sequence)}
    assert axes == {"data"}
