"""Jobs with experts or frozen weights agree with the mock GPU. `measure_job` gave each result."""

import json
from pathlib import Path

import pytest

from rehearsal import Plan, simulate
from rehearsal.calibration.from_training.one_rank_traffic import predict_traffic
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.library_jobs.measured_jobs import score_job

JOBS = json.loads(Path(__file__).with_name("written_jobs.json").read_text("utf-8"))


@pytest.mark.parametrize("name", JOBS)
def test_peak_is_that_of_the_library(name):
    result = simulate(JOBS[name]["plan"], engine="analytical")

    assert result.memory.allocated == pytest.approx(JOBS[name]["allocated_bytes"], rel=0.05)


@pytest.mark.parametrize("name", ["zero3-lora", "zero3-lora-reentrant"])
def test_only_a_non_reentrant_checkpoint_gathers_frozen_weights_a_third_time(name):
    assert abs(score_job(JOBS[name]).bytes) < 0.005


@pytest.mark.parametrize("library", ["deepspeed", "deepspeed-0.20"])
def test_llama_factory_gathers_58_gb_for_qwen_7b(library):
    plan = Plan.from_mapping(JOBS["zero3-lora-reentrant"]["plan"])
    plan = plan.replace({"model.layers": None, "training.library": library})

    traffic = predict_traffic(resolve_plan(plan))

    assert traffic["all-gather", 2].bytes == pytest.approx(58.0e9, rel=0.005)
