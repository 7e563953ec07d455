"""Lowering a plan gives the ops of a training step in order, with their dependencies."""

from dataclasses import astuple

import pytest
from hypothesis import given, settings

from rehearsal.simulator.lowering.data_parallel.bucketed_passes import BucketedPassEmitter
from rehearsal.simulator.lowering.data_parallel.sharding.sharded_passes import ShardedPassEmitter
from rehearsal.simulator.lowering.lower import lower
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from rehearsal.simulator.prediction.step.partitioning import schedule_plan
from rehearsal.simulator.primitives.workload import Message, Workload, flatten_items
from tests.samples.small_plans import make_small_plan, random_plans


def lowered_ops(**options):
    return build_job(freeze_plan(make_small_plan(**options))).workload.ops


def op_names(ops):
    return [op.name for op in ops]


def op_messages(op):
    leaves = (item for item, _ in flatten_items(op.sequence.items, op.sequence.phase))
    return [item for item in leaves if isinstance(item, Message)]


def test_single_gpu_runs_passes_then_gradient_sync_norm_and_optimizer():
    ops = lowered_ops(microbatches=2)
    assert op_names(ops) == [
        *("0F0", "0B0", "0F1", "0B1"),
        *("gradients", "gradient norm", "optimizer"),
    ]


def test_two_stage_pipeline_ops_depend_on_each_others_sends():
    ops = lowered_ops(pipeline=2, microbatches=1)
    assert op_names(ops) == [
        *("0F0", "send 0F0", "0B0", "gradients"),
        *("1F0", "1B0", "send 1B0", "gradients"),
        *("tied embedding", "gradient norm", "optimizer", "optimizer"),
    ]
    by_name = {op.name: op for op in ops}
    deps = {name: op_names(ops[i] for i in op.dependencies) for name, op in by_name.items()}
    assert deps["send 0F0"] == ["0F0"]
    assert deps["1F0"] == ["send 0F0"]
    assert deps["send 1B0"] == ["1B0"]
    # It waits for the next stage's gradient and for its own blocking send.
    assert deps["0B0"] == ["send 1B0", "send 0F0"]
    assert deps["tied embedding"] == ["gradients", "gradients"]
    assert deps["gradient norm"] == ["gradients", "gradients", "tied embedding"]
    assert deps["optimizer"] == ["gradient norm"]


def test_ddp_backward_sends_gradients_only_after_its_bucket_all_reduces():
    """This applies only to PyTorch, and not to split backward passes."""
    options = {"pipeline": 2, "data": 2, "overlap": True, "layers": 4}
    for framework, schedule, waits_for_buckets in (
        ("torch", "1f1b", True),
        ("torch", "zb-h1", False),
        ("megatron", "1f1b", False),
    ):
        plan = make_small_plan(**options, schedule=schedule)
        job = build_job(freeze_plan(plan.replace({"training.framework": framework})))
        ops = job.workload.ops
        sends = [op for op in ops if op.name.startswith("send 1")]
        bucket_indices = {k for k, op in enumerate(ops) if op.name.startswith("bucket")}
        assert bucket_indices
        send_waits = [bool(bucket_indices & set(op.dependencies)) for op in sends]
        assert send_waits == [False] * (len(sends) - 1) + [waits_for_buckets]


def test_the_optimizer_waits_for_all_gradients():
    ops = lowered_ops(pipeline=4, data=2, microbatches=4)
    norm = next(op for op in ops if op.name == "gradient norm")
    assert norm.ranks == (0, 1, 2, 3)
    assert op_names(ops)[-4:] == ["optimizer"] * 4


@given(random_plans())
@settings(derandomize=True, deadline=None, max_examples=60)
def test_every_rank_runs_its_schedule_in_order(plan):
    job = build_job(freeze_plan(plan))
    ops = job.workload.ops
    # A stage that straddles nodes has several simulated ranks.
    for rank, sim_rank in enumerate(job.workload.sim_ranks):
        rank_schedule = job.schedule[sim_rank.pipeline]
        compute_ops = [op for op in ops if op.ranks == (rank,) and op.stream == "compute"]
        pass_names = [op.name for op in compute_ops if op.name[0].isdigit()]
        # A bucketed backward pass is several ops with one name.
        deduplicated = [
            name for i, name in enumerate(pass_names) if i == 0 or name != pass_names[i - 1]
        ]
        assert deduplicated == [str(action) for action in rank_schedule]


@given(random_plans())
@settings(derandomize=True, deadline=None, max_examples=60)
def test_forward_passes_of_a_stage_share_one_kernel_sequence(plan):
    ops = build_job(freeze_plan(plan)).workload.ops
    sequence_by_stage = {}
    for op in ops:
        if op.name[0].isdigit() and "F" in op.name:
            stage = op.name.partition("F")[0]
            assert sequence_by_stage.setdefault(stage, op.sequence) is op.sequence


def test_gradient_bucket_closes_with_the_layer_that_fills_it():
    # Gradients in fp16, in their order: head 256 bytes, four blocks of 2 (12 h² + 13 h)
    # = 99,968 each, embedding 135,168. 40 kB closes with head and block, and then with
    # every layer; 150 kB with head and two blocks, two blocks, embedding; 1 GB never.
    for bucket, num_buckets in (("40 kB", 5), ("150 kB", 3), ("1 GB", 1)):
        ops = lowered_ops(data=2, layers=4, overlap=True, bucket=bucket, vocabulary=1024)
        buckets = [op for op in ops if op.name.startswith("bucket")]
        assert len(buckets) == num_buckets
        assert {op.stream for op in buckets} == {"data"}


@pytest.mark.parametrize("bucket", ["1 kB", "100 kB", "1 GB"])
def test_bucket_bytes_sum_to_each_stages_gradient_bytes(bucket):
    job = build_job(
        freeze_plan(make_small_plan(data=2, pipeline=2, layers=4, overlap=True, bucket=bucket))
    )
    bucket_bytes_by_rank = [0.0, 0.0]
    for op in job.workload.ops:
        if op.name.startswith("bucket"):
            bucket_bytes_by_rank[op.ranks[0]] += sum(
                message.num_bytes for message in op_messages(op)
            )
    assert bucket_bytes_by_rank == [stage.grad_bytes for stage in job.stages]


def test_bucket_all_reduces_overlap_the_backward_pass():
    ops = lowered_ops(data=2, layers=4, overlap=True, bucket="1 kB")
    backward_segments = [i for i, op in enumerate(ops) if op.name == "0B1"]
    buckets = [op for op in ops if op.name.startswith("bucket")]
    assert [op.dependencies for op in buckets] == [(i,) for i in backward_segments]
    assert len(buckets) > 1


def test_without_overlap_gradients_are_reduced_after_the_backward_pass():
    ops = lowered_ops(data=2, layers=4)
    gradients = next(op for op in ops if op.name == "gradients")
    assert [message.axis for message in op_messages(gradients)] == ["data"]
    assert op_names(ops[i] for i in gradients.dependencies) == ["0B1"]


def test_blocking_sends_make_the_host_wait_at_every_pass():
    passes = [op for op in lowered_ops(pipeline=2) if op.name[0].isdigit()]
    assert all(op.blocks_host for op in passes)


def test_without_a_pipeline_the_host_waits_once_per_microbatch():
    passes = [op for op in lowered_ops(microbatches=3) if op.name[0].isdigit()]
    assert [op.blocks_host for op in passes] == [True, False] * 3


def test_simulated_rank_represents_all_tp_and_dp_ranks_of_its_stage():
    sim_ranks = build_job(
        freeze_plan(make_small_plan(tensor=2, pipeline=3, data=4))
    ).workload.sim_ranks
    assert [sim_rank.pipeline for sim_rank in sim_ranks] == [0, 1, 2]
    assert [sim_rank.multiplicity for sim_rank in sim_ranks] == [8, 8, 8]


def test_plans_that_differ_only_in_tp_size_share_one_cached_op_table():
    without_tp, with_tp = (
        build_job(freeze_plan(make_small_plan(tensor=tensor, pipeline=2, microbatches=4))).workload
        for tensor in (1, 2)
    )
    assert without_tp.op_table is with_tp.op_table
    assert without_tp.sequences[0].items != with_tp.sequences[0].items


def test_workload_built_from_ops_equals_that_from_its_op_table():
    from_table = build_job(
        freeze_plan(make_small_plan(pipeline=3, data=2, microbatches=4, overlap=True))
    ).workload
    from_ops = Workload(from_table.sim_ranks, from_table.ops)
    assert from_ops.sequences == from_table.sequences
    assert from_ops.op_table.names == from_table.op_table.names
    assert astuple(from_ops.op_table)[1:] == astuple(from_table.op_table)[1:]  # skip labels


@pytest.mark.parametrize("zero", [0, 1, 2, 3])
@given(plan=random_plans())
@settings(derandomize=True, deadline=None, max_examples=25)
def test_emitting_passes_in_bulk_gives_the_same_ops_as_one_by_one(zero, plan):
    """The cached op table equals the result of emitting each pass separately."""
    if plan.parallelism.data > 1 and plan.parallelism.schedule != "zb-auto":
        plan = plan.replace({"parallelism.zero": zero})
    job = schedule_plan(freeze_plan(plan))
    with pytest.MonkeyPatch.context() as patch:
        fast_ops = lower(freeze_plan(plan), job.stages, job.schedule).ops
        for emitter_class in (BucketedPassEmitter, ShardedPassEmitter):
            patch.setattr(emitter_class, "skip_compute_only", lambda _, start: start)
        slow_ops = lower(freeze_plan(plan), job.stages, job.schedule).ops
    for fast_op, slow_op in zip(fast_ops, slow_ops, strict=True):
        assert fast_op[:3] + fast_op[4:] == slow_op[:3] + slow_op[4:]
        assert fast_op.sequence.name == slow_op.sequence.name
        assert fast_op.sequence.items == slow_op.sequence.items
