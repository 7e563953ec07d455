"""Memory per GPU under ZeRO and FSDP, against the ZeRO paper's formulas."""

import pytest

from rehearsal.simulator.api import simulate
from rehearsal.simulator.memory.peak import peak_breakdown_and_rank
from rehearsal.simulator.output.reporting.plan_notes import model_state_notes
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.findings import describe
from tests.samples.small_plans import make_small_plan

SEQ_LEN, HIDDEN, VOCAB, LAYERS = 32, 64, 128, 4
BLOCK_PARAMETERS = 12 * HIDDEN**2 + 13 * HIDDEN
ROOT_PARAMETERS = VOCAB * HIDDEN + SEQ_LEN * HIDDEN + 2 * HIDDEN
PARAMETERS = ROOT_PARAMETERS + LAYERS * BLOCK_PARAMETERS
DP_SIZE, ADAM_BYTES = 4, 12  # Adam keeps an fp32 master copy and two moments


def memory_breakdown(zero_stage, **overrides):
    """Return the memory breakdown of a small fp16 GPT on `DP_SIZE` replicas."""
    changes = {"training.parameter_precision": "fp16", "parallelism.zero": zero_stage}
    small_plan = make_small_plan(data=DP_SIZE, layers=LAYERS, overlap=True, microbatches=2)
    return peak_breakdown_and_rank(build_job(freeze_plan(small_plan.replace(changes | overrides))))[
        0
    ]


@pytest.mark.parametrize(
    ("zero", "expected"),
    [
        (0, (2, 2, ADAM_BYTES)),
        (1, (2, 2, ADAM_BYTES / DP_SIZE)),
        (2, (2, 2 / DP_SIZE, ADAM_BYTES / DP_SIZE)),
        (3, (2 / DP_SIZE, 2 / DP_SIZE, ADAM_BYTES / DP_SIZE)),
    ],
)
def test_model_state_sizes_match_the_zero_paper(zero, expected):
    # Rajbhandari et al., arXiv:1910.02054, figure 1: (2 + 2 + K) Ψ, then K, 2 and 2
    # divided in turn by N, with K = 12 for Adam.
    breakdown = memory_breakdown(zero)
    states = (breakdown.weights, breakdown.gradients, breakdown.optimizer)
    assert states == tuple(size * PARAMETERS for size in expected)


@pytest.mark.parametrize(("sum_on", "served_bytes"), [("host", 0), ("device", 2 + ADAM_BYTES)])
def test_gpus_that_are_parameter_servers_share_the_optimizer_state(sum_on, served_bytes):
    sync = {"synchronization.scheme": "parameter-server", "synchronization.sum_on": sum_on}
    one_node = {"cluster.nodes": 1, "cluster.gpus_per_node": DP_SIZE}
    breakdown = memory_breakdown(0, **sync, **one_node)
    assert breakdown.optimizer == served_bytes * PARAMETERS / DP_SIZE


def test_fsdp_keeps_all_states_in_fp32():
    # Parameters, gradients and both Adam moments in fp32, all sharded: 16 Ψ / N.
    breakdown = memory_breakdown(3, **{"training.parameter_precision": None})
    states = (breakdown.weights, breakdown.gradients, breakdown.optimizer)
    assert states == tuple(size * PARAMETERS / DP_SIZE for size in (4, 4, 8))


def test_hsdp_shards_states_over_its_shard_group():
    breakdown = memory_breakdown(3, **{"parallelism.shard": 2})
    assert breakdown.optimizer == ADAM_BYTES * PARAMETERS / 2


@pytest.mark.parametrize("zero", [2, 3])
def test_no_sync_keeps_unsharded_gradients_until_the_last_microbatch(zero):
    synced = memory_breakdown(zero)
    no_sync = memory_breakdown(zero, **{"parallelism.reduce_each": False})
    assert no_sync.gradients == synced.gradients == 2 * PARAMETERS / DP_SIZE
    buckets = synced.buffers if zero == 2 else 0  # no_sync needs no buckets
    assert no_sync.buffers == synced.buffers - buckets + 2 * PARAMETERS - no_sync.gradients


def test_zero_2_holds_unsharded_gradients_of_one_virtual_stage_at_a_time():
    """Each rank alternates between its two stages every two of four micro-batches."""
    small_plan = make_small_plan(
        data=DP_SIZE, layers=4, pipeline=2, microbatches=4, hidden=512, vocabulary=8, length=8
    )
    overrides = {"parallelism.schedule": "interleaved", "parallelism.virtual_stages": 2}
    small_plan = small_plan.replace({**overrides, "parallelism.zero": 2})
    per_stage = peak_breakdown_and_rank(build_job(freeze_plan(small_plan)))[0]
    no_sync = peak_breakdown_and_rank(
        build_job(freeze_plan(small_plan.replace({"parallelism.reduce_each": False})))
    )[0]
    assert per_stage.buffers < no_sync.buffers


def test_fsdp_buffers_hold_root_unit_two_gathered_blocks_and_two_blocks_of_gradients():
    # During a block's backward pass: the root unit, this block and the prefetched one, its new
    # gradients, and those being reduced. Each value takes 2 bytes.
    breakdown = memory_breakdown(3)
    assert breakdown.buffers == 2 * (
        ROOT_PARAMETERS + 2 * BLOCK_PARAMETERS + BLOCK_PARAMETERS + BLOCK_PARAMETERS
    )
    deeper_prefetch = memory_breakdown(3, **{"parallelism.prefetch": 2})
    assert deeper_prefetch.buffers == breakdown.buffers + 2 * BLOCK_PARAMETERS


def test_without_resharding_all_parameters_stay_gathered():
    breakdown = memory_breakdown(3, **{"parallelism.reshard": False})
    assert breakdown.buffers == 2 * (PARAMETERS + BLOCK_PARAMETERS + BLOCK_PARAMETERS)


def test_zero_1_needs_no_gradient_buffers_and_zero_2_needs_two_buckets():
    # Filled from the last layer on: the norm and a block, then a block each.
    bucket = {"synchronization.bucket": f"{2 * BLOCK_PARAMETERS} B"}
    assert memory_breakdown(1, **bucket).buffers == 0
    assert memory_breakdown(2, **bucket).buffers == 2 * (
        2 * HIDDEN + BLOCK_PARAMETERS + BLOCK_PARAMETERS
    )


def test_zero_2_with_no_sync_is_as_fast_as_zero_1():
    no_sync = {"parallelism.reduce_each": False}
    small_plan = make_small_plan(
        data=DP_SIZE, layers=LAYERS, overlap=True, microbatches=2, hidden=512
    )
    zero_2, zero_1 = (
        simulate(small_plan.replace({"parallelism.zero": zero, **overrides}))
        for zero, overrides in ((2, no_sync), (1, {}))
    )
    assert zero_2.step_time_s == zero_1.step_time_s
    (note,) = describe(model_state_notes(zero_2.job.resolved))
    assert note.startswith("zero = 2 keeps unsharded gradients")
    assert describe(model_state_notes(zero_1.job.resolved)) == []


@pytest.mark.parametrize("microbatches", [1, 4])
def test_higher_zero_stages_need_less_memory(microbatches):
    small_plan = make_small_plan(
        data=8, layers=8, microbatches=microbatches, hidden=256, overlap=True
    )
    totals = [
        peak_breakdown_and_rank(
            build_job(freeze_plan(small_plan.replace({"parallelism.zero": zero})))
        )[0].total
        for zero in range(4)
    ]
    assert totals == sorted(totals, reverse=True)
