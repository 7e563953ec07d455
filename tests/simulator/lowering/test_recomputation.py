"""Variants of full activation checkpointing: early, partial, sharded, early stop."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal import simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.lowering.layers.recompute_early_stop import uses_early_stop
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.results.flops_utilization import hardware_flop
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.small_plans import make_small_plan, step_time

GPIPE = {"schedule": "gpipe", "micro": 64, "precision": "fp16", "hidden": 1024}
EARLY_RECOMPUTE = {
    "parallelism.recompute_early": True,
    "parallelism.overlap_sends": True,
    "synchronization.overlap": False,
}


def gpipe_plan(num_stages, num_microbatches):
    """Return a GPipe plan with one checkpointed block per stage."""
    base = make_small_plan(
        pipeline=num_stages,
        microbatches=num_microbatches,
        recompute="full",
        layers=num_stages,
        **GPIPE,
    )
    return base.replace(EARLY_RECOMPUTE)


@settings(max_examples=10, deadline=None)
@given(st.integers(2, 5), st.integers(1, 6))
def test_recomputing_before_the_gradient_arrives_is_never_slower(pipeline, microbatches):
    early = gpipe_plan(pipeline, microbatches)
    late = early.replace({"parallelism.recompute_early": False})
    assert step_time(build_job(freeze_plan(early))) <= step_time(build_job(freeze_plan(late))) * (
        1 + 1e-9
    )


@settings(max_examples=10, deadline=None)
@given(st.integers(1, 5), st.integers(1, 6))
def test_not_checkpointing_last_microbatch_saves_time(pipeline, microbatches):
    checkpoint_all = gpipe_plan(pipeline, microbatches)
    keep_last = checkpoint_all.replace({"parallelism.recompute_all": False})
    assert step_time(build_job(freeze_plan(keep_last))) < step_time(
        build_job(freeze_plan(checkpoint_all))
    )


def test_not_checkpointing_the_only_microbatch_equals_no_checkpointing():
    keep_last = gpipe_plan(1, 1).replace({"parallelism.recompute_all": False})
    no_checkpointing = keep_last.replace(
        {
            "parallelism.recompute": "none",
            "parallelism.recompute_early": False,
            "parallelism.recompute_all": True,
        }
    )
    assert step_time(build_job(freeze_plan(keep_last))) == pytest.approx(
        step_time(build_job(freeze_plan(no_checkpointing)))
    )
    assert simulate(keep_last).memory.activations == simulate(no_checkpointing).memory.activations


def test_early_recomputation_requires_full_checkpointing():
    with pytest.raises(PlanError, match="requires full activation"):
        make_small_plan().replace({"parallelism.recompute_early": True})


def test_checkpoints_sharded_over_tp_are_all_gathered_in_backward():
    """Each of two TP ranks saves half of each block's input and gathers it in backward."""
    sizes = {"layers": 3, "microbatches": 2, "micro": 8, "length": 512}
    replicated = make_small_plan(tensor=2, recompute="full", **sizes)
    sharded = replicated.replace({"parallelism.distribute_saved_activations": True})
    checkpoint_bytes = 2 * 8 * replicated.build_model().layers[1].output_elements
    activation_bytes = [simulate(variant).memory.activations for variant in (replicated, sharded)]
    # The last block's input is unsharded while it is recomputed.
    assert activation_bytes[0] - activation_bytes[1] == 2 * checkpoint_bytes / 2
    all_gather_bytes = [
        sum(row.bytes for row in simulate(variant).ledger if row.op == "all-gather")
        for variant in (replicated, sharded)
    ]
    assert all_gather_bytes[1] - all_gather_bytes[0] == 2 * 3 * checkpoint_bytes


@pytest.mark.parametrize("key", ["parallelism.sequence", "parallelism.recompute_early"])
def test_sharded_checkpoints_conflict_with_sequence_parallel_and_early_recompute(key):
    base = make_small_plan(tensor=2, recompute="full")
    with pytest.raises(PlanError, match="distribute_saved_activations"):
        base.replace({key: True, "parallelism.distribute_saved_activations": True})


def test_checkpoint_early_stop_skips_recomputing_last_gemm_of_block():
    """Without dropout, only 16 of a block's 24 s h² FLOP are recomputed."""
    full = {"recompute": "full", "layers": 1, "hidden": 1024, "length": 32}
    base = make_small_plan(**full).replace({"model.dropout": False})
    early_stop = base.replace({"parallelism.recompute_stops": True})
    samples = base.batch.global_
    saved_flop = hardware_flop(build_job(freeze_plan(base))) - hardware_flop(
        build_job(freeze_plan(early_stop))
    )
    assert saved_flop == samples * 8 * 32 * 1024**2
    assert step_time(build_job(freeze_plan(early_stop))) < step_time(build_job(freeze_plan(base)))


def test_checkpoint_early_stop_saves_no_flop_if_block_ends_with_dropout():
    base = make_small_plan(recompute="full", layers=1)
    early_stop = base.replace({"parallelism.recompute_stops": True})
    assert hardware_flop(build_job(freeze_plan(base))) == hardware_flop(
        build_job(freeze_plan(early_stop))
    )


def test_checkpoint_early_stop_is_default_for_torch_but_not_megatron():
    base = make_small_plan(recompute="full").replace({"model.dropout": False})
    assert not uses_early_stop(freeze_plan(base))
    assert uses_early_stop(freeze_plan(base.replace({"training.framework": "torch"})))


@pytest.mark.parametrize(
    ("overrides", "problem"),
    [
        ({"parallelism.recompute_early": True}, "recomputes the whole stage"),
        ({"parallelism.zero": 3, "parallelism.gather": "weight"}, "recomputes whole layers"),
    ],
)
def test_checkpoint_early_stop_is_rejected_if_whole_blocks_must_be_recomputed(overrides, problem):
    with pytest.raises(PlanError, match=problem):
        make_small_plan(recompute="full").replace(overrides | {"parallelism.recompute_stops": True})
