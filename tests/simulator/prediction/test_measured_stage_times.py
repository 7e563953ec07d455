"""Plans with `[stage_times]` match the closed-form times of pipeline schedules."""

import pytest

from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.samples.small_plans import make_small_plan, step_time

PP_SIZE, NUM_MICROBATCHES = 4, 8
STAGE_TIMES = {"forward": "3 s", "backward_input": "2 s", "backward_weight": "1 s"}


def profiled_plan(transfer="1 us", optimizer="1 us", slowest="1", pp_size=PP_SIZE, **plan_kwargs):
    times = {**STAGE_TIMES, "transfer": transfer, "optimizer": optimizer, "slowest": slowest}
    times |= {key: plan_kwargs.pop(key) for key in STAGE_TIMES if key in plan_kwargs}
    overrides = {f"stage_times.{key}": value for key, value in times.items()}
    return make_small_plan(pipeline=pp_size, microbatches=NUM_MICROBATCHES, **plan_kwargs).replace(
        overrides
    )


def test_1f1b_step_time_matches_closed_form():
    assert step_time(build_job(freeze_plan(profiled_plan()))) == pytest.approx(
        (NUM_MICROBATCHES + PP_SIZE - 1) * 6, rel=1e-4
    )


def test_blocking_sends_add_to_the_step_time():
    # On two ranks: F 0 goes to rank 1, which does F, B and a send each time.
    profiled = profiled_plan(transfer="1 s", pp_size=2)
    expected = (3 + 1) + NUM_MICROBATCHES * (6 + 1) + 3
    assert step_time(build_job(freeze_plan(profiled))) == pytest.approx(expected, rel=1e-4)


def test_interleaved_1f1b_step_time_matches_closed_form():
    profiled = profiled_plan(schedule="interleaved", chunks=2)
    expected = NUM_MICROBATCHES * 6 * (1 + (PP_SIZE - 1) / (2 * NUM_MICROBATCHES))
    assert step_time(build_job(freeze_plan(profiled))) == pytest.approx(expected, rel=1e-4)


def test_slow_rank_delays_steady_state_but_not_warmup():
    uniform_time, slow_time = (
        step_time(build_job(freeze_plan(profiled_plan(slowest=factor)))) for factor in ("1", "1.1")
    )
    assert (
        0.1 * (NUM_MICROBATCHES - 1) * 6 - 1e-4
        <= slow_time - uniform_time
        <= 0.1 * NUM_MICROBATCHES * 6 + 1e-4
    )


def test_optimizer_time_is_added_after_the_pipeline():
    assert step_time(build_job(freeze_plan(profiled_plan(optimizer="5 s")))) == pytest.approx(
        (NUM_MICROBATCHES + PP_SIZE - 1) * 6 + 5, rel=1e-4
    )


def test_optimizer_post_validation_removes_zb_v_bubble_between_steps():
    # ZB-V starts and ends on one rank, so the tied embedding needs no all-reduce.
    profiled = profiled_plan(
        schedule="zb-v", layers=2 * PP_SIZE, forward="2 s", backward_weight="2 s"
    )
    post_validated = profiled.replace({"training.post_validation": True})
    assert step_time(build_job(freeze_plan(post_validated))) == pytest.approx(
        NUM_MICROBATCHES * 6, rel=1e-4
    )
    assert step_time(build_job(freeze_plan(profiled))) == pytest.approx(
        NUM_MICROBATCHES * 6 + PP_SIZE - 1, rel=1e-4
    )


def test_stage_times_require_units():
    with pytest.raises(PlanError, match="put it in quotes"):
        make_small_plan(pipeline=2).replace({"stage_times.forward": 3})
