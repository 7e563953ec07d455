"""Kernel times are scaled to a plan's measured single-device step."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rehearsal import simulate
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.timing.measured_step_scaling import estimate_single_device_step

BASE_CONFIG = {
    "model": {"name": "resnet18"},
    "batch": {"global": 32, "micro": 32},
    "training": {"precision": "fp32", "optimizer": "sgd"},
    "device_step": {"time": "200 ms"},
    "cluster": {"device": "k80"},
}
FOUR_GPU_OVERRIDES = {
    "batch.global": 128,
    "cluster.gpus_per_node": 4,
    "cluster.fabric": "pcie-3-x16",
}


def make_plan(**overrides):
    return Plan.from_mapping(BASE_CONFIG, overrides)


@settings(max_examples=10, deadline=None)
@given(st.integers(10, 2000))
def test_predicted_single_device_step_time_equals_the_measured_one(milliseconds):
    measured_plan = make_plan(**{"device_step.time": f"{milliseconds} ms"})
    assert simulate(measured_plan).step_time_s == pytest.approx(milliseconds / 1000, rel=1e-9)


def test_measured_step_can_include_gradient_accumulation():
    """Four micro-batches take the measured time; one saves three of their passes."""
    accumulation = {"device_step.micro_batches": 4}
    four_microbatches = simulate(make_plan(**accumulation, **{"batch.global": 4 * 32}))
    assert four_microbatches.step_time_s == pytest.approx(0.2, rel=1e-9)
    one_microbatch = simulate(make_plan(**accumulation))
    sequences = one_microbatch.job.stages[0].sequences
    microbatch_time = sum(
        one_microbatch.job.timings[sequences[kind]].device_time for kind in ("F", "B")
    )
    assert one_microbatch.step_time_s + 3 * microbatch_time == pytest.approx(0.2, rel=1e-9)


def test_an_lbfgs_step_on_one_gpu_takes_the_measured_time():
    plan = make_plan(**{"training.optimizer": "lbfgs", "training.history": 10})
    assert simulate(plan).step_time_s == pytest.approx(0.2, rel=1e-9)


def test_scaling_to_a_measured_step_scales_forward_and_backward_equally():
    unmeasured_plan = Plan.from_mapping(
        {k: v for k, v in BASE_CONFIG.items() if k != "device_step"}
    )
    scaled_job, unscaled_job = simulate(make_plan()).job, simulate(unmeasured_plan).job
    scale = 0.2 / estimate_single_device_step(freeze_plan(unmeasured_plan), unscaled_job.cost_model)
    for kind in ("F", "B"):
        scaled_time = scaled_job.timings[scaled_job.stages[0].sequences[kind]].device_time
        unscaled_time = unscaled_job.timings[unscaled_job.stages[0].sequences[kind]].device_time
        assert scaled_time == pytest.approx(scale * unscaled_time, rel=1e-9)


def test_multi_gpu_compute_time_is_the_measured_time_times_the_contention_factor():
    baseline = simulate(make_plan(**FOUR_GPU_OVERRIDES)).breakdown
    contended = simulate(
        make_plan(**FOUR_GPU_OVERRIDES, **{"device_step.crowding": "1.1"})
    ).breakdown
    assert baseline.compute_s == pytest.approx(0.2, rel=1e-9)
    assert contended.compute_s == pytest.approx(0.22, rel=1e-9)


def test_node_contention_factor_does_not_slow_a_single_device():
    measured_plan = make_plan(**{"device_step.crowding": "1.1"})
    assert simulate(measured_plan).step_time_s == pytest.approx(0.2, rel=1e-9)


def test_device_step_and_stage_times_are_mutually_exclusive():
    times = {f"stage_times.{key}": "1 s" for key in ("forward", "transfer")}
    times |= {f"stage_times.backward_{key}": "1 s" for key in ("input", "weight")}
    with pytest.raises(PlanError, match="also sets compute times"):
        make_plan(**times)


@pytest.mark.parametrize("library", [None, "ddp", "hf-ddp-5"])
def test_one_gpu_takes_the_measured_step_whatever_its_gradient_and_optimizer_kernels(library):
    training = {"library": library} if library else {"framework": "torch", "precision": "fp32"}
    plan = {
        "model": {"name": "gpt2"},
        "batch": {"global": 1, "micro": 1},
        "training": training,
        "device_step": {"time": "60 ms"},
        "cluster": {"device": "h100", "gpus_per_node": 1},
    }
    # This caches other kernels for the same model.
    simulate({name: table for name, table in plan.items() if name != "device_step"})

    assert simulate(plan).step_time_s == pytest.approx(0.06)
