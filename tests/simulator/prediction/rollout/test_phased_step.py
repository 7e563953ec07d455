"""Comparisons, traces, diagnosis and calibration all see an RL step as its phases.

To check more plans, run this file with `RL_SEEDS=50 pytest -k generated`.
"""

import json
import os

import pytest

from rehearsal import Plan, PlanError, calibrate, compare, compare_trace, simulate
from tests.calibration.from_training.calibration_helpers import exit_code
from tests.calibration.from_training.test_rl_calibration import (
    with_profile,
    write_log,
    write_predicted_log,
)
from tests.simulator.prediction.rollout.generated_plans import generate_rl_plan

SEEDS = range(int(os.environ["RL_SEEDS"])) if "RL_SEEDS" in os.environ else (3, 4)
PLAN = Plan.from_mapping(
    {
        "model": {"name": "qwen2.5-1.5b"},
        "batch": {"global": 128},
        "training": {"library": "hf-fsdp", "objective": "grpo"},
        "rollout": {"prompts": 64, "samples_per_prompt": 4, "prompt_length": 120, "tensor": 1}
        | {"response_length": 300, "max_response_length": 1024},
        "cluster": {"device": "h100", "nodes": 1, "gpus_per_node": 8},
    }
)
SMALL = PLAN.replace({"model.layers": 8, "batch.micro": 4, "rollout.prompts": 32})
VERL_CONFIG = {
    "actor_rollout_ref": {
        "actor": {"ppo_micro_batch_size_per_gpu": 8, "ppo_mini_batch_size": 64}
        | {"strategy": "fsdp", "use_dynamic_bsz": False, "use_kl_loss": True},
        "model": {"path": "Qwen/Qwen2.5-7B-Instruct", "use_remove_padding": True},
        "rollout": {"gpu_memory_utilization": 0.6, "n": 4, "tensor_model_parallel_size": 1},
    },
    "algorithm": {"adv_estimator": "grpo"},
    "data": {"max_prompt_length": 512, "max_response_length": 1024, "train_batch_size": 256},
    "trainer": {"n_gpus_per_node": 8, "nnodes": 2},
}


def check_agreement(plan, path):
    report = compare_trace(plan, path).to_json()
    assert {"step", "update"} < {row["part"] for row in report["parts"]}
    for row in report["parts"] + report["kernel_classes"]:
        assert row["predicted_s"] == pytest.approx(row["trace_s"], rel=1e-3, abs=1e-6), row
    assert report["explanations"] == []


def check_own_trace_and_log(plan, folder):
    simulate(plan).save_trace(folder / "trace.json")
    check_agreement(plan, folder / "trace.json")
    check_agreement(plan, write_predicted_log(folder, plan))


def calibrated(plan, measurement, folder):
    return simulate(with_profile(plan, folder, calibrate([(plan, measurement)]).profile))


def interval_width(result):
    return result.interval_s[1] / result.interval_s[0]


def test_a_plan_with_an_automatic_micro_batch_agrees_with_its_own_trace_and_log(tmp_path):
    check_own_trace_and_log(PLAN, tmp_path)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_generated_plan_agrees_with_its_own_trace_log_and_step(tmp_path, seed):
    plan = generate_rl_plan(seed)
    check_own_trace_and_log(plan, tmp_path)
    before = simulate(plan)
    after = calibrated(plan, f"{before.step_time_s:.3g} s", tmp_path)
    assert after.rollout.phases == pytest.approx(before.rollout.phases, rel=0.01)


def test_an_imported_log_with_the_predicted_times_shows_no_fault(tmp_path, capsys):
    text = {
        "header": f"(TaskRunner pid=7) {VERL_CONFIG}",
        "metrics": " - response_length/mean:300.0 - prompt_length/mean:120.0",
    }
    path, timers = tmp_path / "plan.toml", {"gen": 12, "update_actor": 8, "step": 20}
    assert exit_code(["import", write_log(tmp_path, timers, **text)]) == 0
    path.write_text(capsys.readouterr().out)
    generation, logprob, update, sync = simulate(path).rollout.phases
    timers = {"gen": generation + sync, "old_log_prob": logprob, "update_actor": update}
    check_agreement(path, write_log(tmp_path, timers | {"step": sum(timers.values())}, **text))


def test_both_ends_of_a_comparison_are_the_plans_own_predictions():
    plans = PLAN.replace({"batch.micro": 2}), PLAN
    comparison = compare(plans[0], overrides={"batch.micro": None})
    ends = zip(plans, (comparison.before, comparison.after), comparison.phases, strict=True)
    for plan, step, phases in ends:
        result = simulate(plan)
        assert step.step_time_s == result.step_time_s
        assert phases == pytest.approx(result.rollout.phases)
    (row,), (before, after) = comparison.rows, comparison.phases
    assert row["generation_s"] == 0
    assert row["update_s"] == pytest.approx(after.update_s - before.update_s)
    assert "log-probabilities" in comparison.text()


def test_a_trace_without_phases_stands_for_one_update(tmp_path):
    path, result = tmp_path / "trace.json", simulate(SMALL)
    result.save_trace(path)
    trace = json.loads(path.read_text())
    trace["rehearsalStep"]["format"] = 1
    path.write_text(json.dumps(trace))
    step = compare_trace(SMALL, path).rows[0]
    assert step["predicted_s"] == step["trace_s"] == result.rollout.update.step_time_s
    with pytest.raises(PlanError, match="time of an RL step"):
        calibrate([(SMALL, path)])


def test_a_real_run_is_compared_by_phase(tmp_path):
    plan, path = SMALL.replace({"rollout.gpus": 4}), tmp_path / "run.json"
    path.write_text(json.dumps(simulate(plan).to_json() | {"engine": "torch", "step_times_s": [1]}))
    check_agreement(plan, path)


def test_a_planted_fault_is_found_and_not_learnt(tmp_path):
    plan = SMALL.replace({"cluster.nodes": 2})
    on_tcp = plan.replace({"cluster.network": {"link": "ethernet-25", "nics_per_node": 1}})
    calibration = calibrate([(plan, write_predicted_log(tmp_path, on_tcp))])
    assert calibration.explanations[0].cause == "network"
    assert calibration.parameters == pytest.approx(calibration.usual, rel=0.02)


def test_a_slow_phase_is_named(tmp_path):
    generation, logprob, update, sync = simulate(SMALL).rollout.phases
    timers = {"gen": generation + sync, "old_log_prob": 3 * logprob, "update_actor": update}
    log = write_log(tmp_path, timers | {"step": sum(timers.values())})
    assert compare_trace(SMALL, log).to_json()["explanations"][0]["cause"] == "logprob"


@pytest.mark.parametrize("ratio", [0.5, 2.5])
def test_a_step_time_scales_all_phases_alike_even_on_a_slow_network(tmp_path, ratio):
    plan = SMALL.replace(
        {"cluster.nodes": 2, "cluster.network.link": "ethernet-10", "rollout.gpus": 8}
    )
    before = simulate(plan)
    after = calibrated(plan, ratio * before.step_time_s, tmp_path)
    assert after.rollout.phases == pytest.approx(
        [ratio * t for t in before.rollout.phases], rel=0.01
    )
    assert interval_width(after) < 1.2 < interval_width(before)


def test_guessed_lengths_widen_the_interval_and_measured_phases_narrow_it(tmp_path):
    guess = {"key": "rollout.response_length", "value": 300, "reason": "the job does not say"}
    guessed = simulate(SMALL.replace({"imported": {"guesses": [guess]}}))
    measured = calibrated(SMALL, write_predicted_log(tmp_path, SMALL), tmp_path)
    larger = simulate(measured.plan.replace({"cluster.nodes": 2, "rollout.prompts": 128}))
    widths = list(map(interval_width, (measured, larger, simulate(SMALL), guessed)))
    assert widths == sorted(set(widths))
    assert widths[0] < 1.4
    assert widths[3] > 1.5 * widths[2]
