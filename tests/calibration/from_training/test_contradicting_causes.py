"""A cause that contradicts what a plan states comes last, and says so."""

import json

import pytest

from rehearsal import Plan, calibrate
from rehearsal.calibration.from_training.explanations import explain_runs
from rehearsal.calibration.from_training.measured_times import MeasuredTimes
from rehearsal.calibration.from_training.measurement import TrainingMeasurement, make_measured_plan
from rehearsal.calibration.from_training.probe_plans import vary_plan
from rehearsal.simulator.prediction.resolve import resolve_plan
from tests.calibration.from_training.calibration_helpers import LORA_PLAN, plan_on_nodes, step_time

JOB = plan_on_nodes(2, 4).replace(sequence_length=4096)
FULL = {"parallelism.recompute": "full"}
UNFUSED = {"model.attention": "materialized"}


def measure(plan, seconds):
    return make_measured_plan(resolve_plan(plan), TrainingMeasurement(step_time=seconds))


def explain(*plans_and_times):
    explanations, _ = explain_runs([MeasuredTimes(measure(*each)) for each in plans_and_times])
    return explanations


def test_fp32_is_not_the_nearest_cause_of_a_job_that_states_bf16():
    one_node = LORA_PLAN.replace(nodes=1, global_=16)
    calibration = calibrate([(LORA_PLAN, "90 s"), (one_node, "4 s")])
    first, *_, last = json.loads(json.dumps(calibration.to_json()))["explanations"]
    assert (first["fits"], first["contradicts"]) == (False, {})
    assert (last["cause"], last["contradicts"]) == ("fp32", {"training.precision": "bf16"})
    assert "contradicts the plan's precision" in last["description"]
    (reason,) = (each for each in calibration.findings if each.kind == "reason")
    assert first["description"] in reason.text
    assert "FP32" not in reason.text


@pytest.mark.parametrize(
    ("cause", "truth", "stated"),
    [
        ("recompute", FULL, {"parallelism.recompute": "none"}),
        ("unfused_attention", UNFUSED, {"model.attention": "flash"}),
        ("unfused_attention", UNFUSED, {"training.attention_kernel": "flash-2"}),
        ("no_nvlink", {"cluster.fabric": "pcie-4-x16"}, {"cluster.fabric": "nvlink-4"}),
        ("input_stalls", {"cluster.read_rate": 30}, {"cluster.read_rate": 5000}),
    ],
)
def test_a_cause_that_fits_comes_last_only_if_the_plan_states_otherwise(cause, truth, stated):
    measured = step_time(JOB.replace(truth))
    left_open = explain((JOB, measured))
    assert cause in [each.cause for each in left_open[:-1]]
    assert not any(each.contradicts for each in left_open)
    *others, last = explain((JOB.replace(stated), measured))
    assert (last.cause, last.fits, last.contradicts) == (cause, True, stated)
    assert not any(each.contradicts for each in others)


def test_a_cause_beside_an_inexact_site_comes_before_one_that_contradicts():
    plans = [plan_on_nodes(nodes, 4).replace(read_rate=5000) for nodes in (1, 2)]
    plans[0] = plans[0].replace(sequence_length=4096)
    # Equal times for unequal sequence lengths: only a loader gives them alone.
    measured = 1.2 * step_time(plans[0])
    first, *_, last = explain(*((plan, measured) for plan in plans))
    assert (first.cause, first.fits) == ("network", True)
    assert first.beside
    assert (last.cause, last.fits, last.beside) == ("input_stalls", True, "")
    assert last.contradicts == {"cluster.read_rate": 5000}


def test_a_cause_adds_to_a_stated_slowdown_or_straggler_without_contradicting_it():
    stated = {
        "cluster.slowdowns.gemm": 1.1,
        "cluster.stragglers": [{"nodes": [1], "slowdown": 1.1}],
    }
    plan = JOB.replace(stated)
    explanations = explain((plan, 1.6 * step_time(plan)))
    assert {"gemm", "slow_node"} <= {each.cause for each in explanations if not each.contradicts}


def test_the_guess_of_an_import_is_no_statement():
    guess = {"key": "parallelism.recompute", "value": "none", "reason": "the script does not say"}
    plan = JOB.replace({"parallelism.recompute": "none"})
    tables = plan.model_dump(by_alias=True, exclude_unset=True, exclude_none=True)
    guessed = Plan.from_mapping(tables | {"imported": {"guesses": [guess]}})
    explanations = explain((guessed, step_time(JOB.replace(FULL))))
    assert "recompute" in {each.cause for each in explanations if not each.contradicts}


def test_an_automatic_choice_is_no_statement():
    measured = measure(JOB, step_time(JOB.replace(FULL)))
    written_out = vary_plan(measured.plan, {"parallelism.recompute": "none"})  # as in a second fit
    explanations, _ = explain_runs([MeasuredTimes(measured._replace(plan=written_out))])
    assert "recompute" in {each.cause for each in explanations if not each.contradicts}
