"""Per-layer overrides of the ZeRO stage and of `reshard_after_forward`.

The small GPT has blocks of 12 h² + 13 h parameters. Its tied embedding and head form the root unit.
"""

import tomllib

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.lowering.data_parallel.sharding.collective_schedule import (
    PrefetchOrder,
    build_sharded_segments,
)
from rehearsal.simulator.lowering.data_parallel.sharding.fsdp_units import get_unit_spans
from rehearsal.simulator.memory.buffers import build_segment_table
from rehearsal.simulator.memory.peak import peak_breakdown_and_rank
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.small_plans import make_small_plan

SEQ_LEN, HIDDEN, VOCAB = 32, 64, 128
PARAM_BYTES, GRAD_BYTES, ADAM_STATE_BYTES = 2, 4, 8  # fp16, fp32, two fp32 moments
BLOCK_PARAMS = 12 * HIDDEN**2 + 13 * HIDDEN
ROOT_PARAMS = VOCAB * HIDDEN + SEQ_LEN * HIDDEN + 2 * HIDDEN
GRAD_NORM_BYTES = 4
DP_SIZE, MICROBATCHES, LAYERS = 4, 3, 6
BOTH_ENGINES = pytest.mark.parametrize("engine", ["analytical", "event"])
UNSHARDED_ENDS = [{"match": "embedding", "zero": 0}, {"match": "head", "zero": 0}]


def make_zero_plan(zero, *rules, **options):
    """Build the small GPT under ZeRO with per-layer `rules`."""
    defaults = {"data": DP_SIZE, "layers": LAYERS, "microbatches": MICROBATCHES, "overlap": True}
    changes = {
        "parallelism.zero": zero,
        "training.gradient_precision": "fp32",
        "parallelism.layers": [{"match": "block", **rule} for rule in rules],
    }
    return make_small_plan(**(defaults | options)).replace(changes)


def comm_totals(plan, engine):
    """Return the bytes and call count of each collective, by `(pattern, parallel axis)`."""
    comm_rows = simulate(plan, engine=engine).ledger
    return {(row.op, row.axis): (row.bytes, row.count) for row in comm_rows}


@BOTH_ENGINES
def test_unsharded_layers_are_not_all_gathered(engine):
    """FSDP with k = 2 of 6 blocks as ignored modules.

    Per micro-batch, the other blocks are all-gathered twice and the root once, and all are
    reduce-scattered. Each ignored block has one all-reduce per step.
    """
    k = 2
    totals = comm_totals(make_zero_plan(3, {"blocks": "1::3", "zero": 0}), engine)
    num_sharded_blocks = LAYERS - k
    assert totals == {
        ("all-gather", "shard"): (
            MICROBATCHES * PARAM_BYTES * (2 * num_sharded_blocks * BLOCK_PARAMS + ROOT_PARAMS),
            MICROBATCHES * (2 * num_sharded_blocks + 1),
        ),
        ("reduce-scatter", "shard"): (
            MICROBATCHES * GRAD_BYTES * (num_sharded_blocks * BLOCK_PARAMS + ROOT_PARAMS),
            MICROBATCHES * (num_sharded_blocks + 1),
        ),
        ("all-reduce", "data"): (GRAD_BYTES * k * BLOCK_PARAMS, k),
        ("all-reduce", "shard"): (GRAD_NORM_BYTES, 1),
    }


@BOTH_ENGINES
def test_layers_without_reshard_are_gathered_once_per_microbatch(engine):
    """FSDP2 with `reshard_after_forward=False` on k = 4 blocks."""
    k = 4
    totals = comm_totals(make_zero_plan(3, {"blocks": ":4", "reshard": False}), engine)
    num_gathers = 2 * (LAYERS - k) + k
    assert totals["all-gather", "shard"] == (
        MICROBATCHES * PARAM_BYTES * (num_gathers * BLOCK_PARAMS + ROOT_PARAMS),
        MICROBATCHES * (num_gathers + 1),
    )
    complement_plan = make_zero_plan(3, {"blocks": "4:", "reshard": True})
    mirrored = complement_plan.replace({"parallelism.reshard": False})
    assert comm_totals(mirrored, engine) == totals


@BOTH_ENGINES
@pytest.mark.parametrize("zero", [1, 2])
def test_zero1_and_zero2_layers_in_fsdp_gather_after_the_optimizer(zero, engine):
    """Two of 6 blocks keep unsharded parameters, while the rest use ZeRO-3.

    Their gradients are reduce-scattered in the last micro-batch (ZeRO-1) or in each (ZeRO-2). One
    all-gather of their parameters follows the optimizer.
    """
    k = 2
    totals = comm_totals(make_zero_plan(3, {"blocks": ":2", "zero": zero}), engine)
    num_sharded_blocks = LAYERS - k
    gathered = (
        MICROBATCHES * PARAM_BYTES * (2 * num_sharded_blocks * BLOCK_PARAMS + ROOT_PARAMS)
        + PARAM_BYTES * k * BLOCK_PARAMS
    )
    assert totals["all-gather", "shard"] == (
        gathered,
        MICROBATCHES * (2 * num_sharded_blocks + 1) + 1,
    )
    num_reductions = MICROBATCHES if zero == 2 else 1
    scattered = (
        MICROBATCHES * GRAD_BYTES * (num_sharded_blocks * BLOCK_PARAMS + ROOT_PARAMS)
        + num_reductions * GRAD_BYTES * k * BLOCK_PARAMS
    )
    assert totals["reduce-scatter", "shard"] == (
        scattered,
        MICROBATCHES * (num_sharded_blocks + 1) + num_reductions * k,
    )


@BOTH_ENGINES
def test_embedding_and_head_excluded_from_zero1_are_all_reduced_instead(engine):
    """The blocks use a distributed optimizer, and the rest is all-reduced."""
    plan = make_zero_plan(1, *UNSHARDED_ENDS)
    assert comm_totals(plan, engine) == {
        ("reduce-scatter", "shard"): (GRAD_BYTES * LAYERS * BLOCK_PARAMS, LAYERS),
        ("all-gather", "shard"): (PARAM_BYTES * LAYERS * BLOCK_PARAMS, 1),
        ("all-reduce", "data"): (GRAD_BYTES * ROOT_PARAMS, 2),
        ("all-reduce", "shard"): (GRAD_NORM_BYTES, 1),
    }


@pytest.mark.parametrize("zero", [0, 1, 2, 3])
def test_model_states_follow_each_layers_zero_stage(zero):
    """Two blocks shard their 4 + 4 + 8 bytes by their own stage, the rest by ZeRO-3."""
    k = 2
    memory_breakdown, _ = peak_breakdown_and_rank(
        build_job(freeze_plan(make_zero_plan(3, {"blocks": ":2", "zero": zero})))
    )
    zero3_params = ROOT_PARAMS + (LAYERS - k) * BLOCK_PARAMS
    held_fractions = [1 / DP_SIZE if zero >= stage else 1 for stage in (3, 2, 1)]
    actual = (memory_breakdown.weights, memory_breakdown.gradients, memory_breakdown.optimizer)
    assert actual == tuple(
        size * (zero3_params / DP_SIZE + k * BLOCK_PARAMS * fraction)
        for size, fraction in zip((4, GRAD_BYTES, ADAM_STATE_BYTES), held_fractions, strict=True)
    )


def test_layers_without_reshard_stay_gathered_until_their_backward():
    """The first k blocks add to the root, the current and the prefetched block."""
    k = 4
    baseline, _ = peak_breakdown_and_rank(build_job(freeze_plan(make_zero_plan(3))))
    no_reshard, _ = peak_breakdown_and_rank(
        build_job(freeze_plan(make_zero_plan(3, {"blocks": ":4", "reshard": False})))
    )
    assert no_reshard.buffers == baseline.buffers + PARAM_BYTES * k * BLOCK_PARAMS


def test_prefetch_skips_unsharded_layers():
    plan = make_zero_plan(3, {"blocks": "1::2", "zero": 0}, microbatches=1)
    job = build_job(freeze_plan(plan))
    sharding = freeze_plan(plan).sharding
    segments = build_sharded_segments(
        sharding, job.schedule[0], get_unit_spans(freeze_plan(plan), sharding, job.stages)
    )
    prefetch_order = PrefetchOrder(sharding, segments)
    backward_indices = [
        index
        for index, segment in enumerate(segments)
        if segment.action.kind == "B" and segment.span.unit.zero_stage == 3
    ]
    first_index, second_index, third_index, *_ = backward_indices
    assert (second_index, third_index) == (
        first_index + 2,
        first_index + 4,
    )  # unsharded block between
    assert prefetch_order.next_indices(second_index, 1) == [third_index]
    assert prefetch_order.earlier_index(third_index, 2) == first_index


@pytest.mark.parametrize("zero", [1, 2, 3])
def test_zero_stage_0_on_all_layers_has_the_bytes_and_memory_of_ddp(zero):
    """Both all-reduce the same bytes and hold the same model states."""
    all_unsharded = make_zero_plan(zero, {"match": "*", "zero": 0})
    ddp_comm_rows = simulate(make_zero_plan(0)).ledger
    (row,) = [comm_row for comm_row in simulate(all_unsharded).ledger if comm_row.axis == "data"]
    assert row.bytes == ddp_comm_rows[0].bytes
    fp16_params = all_unsharded.replace({"training.parameter_precision": "fp16"})
    overridden, ddp = (
        peak_breakdown_and_rank(build_job(freeze_plan(variant)))[0]
        for variant in (fp16_params, make_zero_plan(0))
    )
    assert overridden.states == ddp.states


@BOTH_ENGINES
def test_zero_redundancy_broadcasts_only_sharded_layers(engine):
    """Only the blocks are broadcast, but DDP all-reduces all gradients."""
    plan = make_zero_plan(1, *UNSHARDED_ENDS).replace({"training.framework": "torch"})
    totals = comm_totals(plan, engine)
    assert totals["broadcast", "shard"][0] == PARAM_BYTES * LAYERS * BLOCK_PARAMS
    assert totals["all-reduce", "data"][0] == GRAD_BYTES * (ROOT_PARAMS + LAYERS * BLOCK_PARAMS)


def test_plan_with_layer_rules_survives_a_toml_round_trip():
    rules = (
        {"blocks": ":2", "zero": 0, "context": 1},
        {"stage_blocks": "-1", "reshard": False, "recompute": "full"},
    )
    plan = make_zero_plan(3, *rules, pipeline=2)
    assert Plan.from_mapping(tomllib.loads(plan.dump())) == plan


@pytest.mark.parametrize("reshard", [True, False])
def test_block_is_resharded_before_its_reduce_scatter(reshard):
    """From compute to reduction, a block's buffers gain its gradients and lose its parameters.

    Between two equal blocks, one reduce-scatter input replaces the other.
    """
    plan = make_zero_plan(3, {"reshard": reshard})
    job = build_job(freeze_plan(plan))
    segments = build_segment_table(job.resolved, job.schedule[0], job.stages).iter_segments()
    middle_block = next(s for s in segments if s.action.kind == "B" and s.layer_range == (3, 3))
    live = middle_block.live_buffers
    new_grad_bytes = PARAM_BYTES * BLOCK_PARAMS
    freed_bytes = PARAM_BYTES * BLOCK_PARAMS if reshard else 0
    assert live.during_reduce - live.during_compute == new_grad_bytes - freed_bytes


def test_fsdp2_reshards_the_root_before_its_reduce_scatter_whatever_the_blocks_do():
    def bytes_during_last_reduction(reshard):
        changes = {"training.framework": "torch", "parallelism.reshard": reshard}
        job = build_job(freeze_plan(make_zero_plan(3).replace(changes)))
        *_, root = build_segment_table(job.resolved, job.schedule[0], job.stages).iter_segments()
        return root.live_buffers.during_reduce

    assert bytes_during_last_reduction(False) == bytes_during_last_reduction(True)
