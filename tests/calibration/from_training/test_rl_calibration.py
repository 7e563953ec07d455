"""`calibrate --from-run` fits each phase of an RL step to verl's timers."""

import tomllib
from itertools import pairwise

import pytest

from rehearsal import simulate
from rehearsal.calibration.from_training.entry_point import calibrate
from rehearsal.calibration.from_training.measurement_reader import read_measurement
from rehearsal.simulator.errors import PlanError
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.predict import predict
from rehearsal.simulator.prediction.resolve import resolve_plan

ORDINARY = {
    "model": {"name": "qwen2.5-0.5b"},
    "batch": {"global": 64},
    "cluster": {"device": "h100", "nodes": 1, "gpus_per_node": 4},
}
PLAN = Plan.from_mapping(
    ORDINARY
    | {
        "batch": {"global": 64, "micro": 4, "padding": "packed"},
        "training": {"objective": "grpo"},
        "rollout": {
            "prompts": 16,
            "samples_per_prompt": 8,
            "tensor": 1,
            "prompt_length": 100,
            "response_length": 200,
            "max_response_length": 1024,
        },
    }
)
AHEAD = PLAN.replace({"rollout.gpus": 2, "rollout.max_staleness": 1})
TRAINER = {"old_log_prob": 1, "ref": 1, "update_actor": 4}


def write_log(folder, timers, *, header="", metrics=""):
    """Write three equal steps after a slow first one."""
    lines = [
        f"(TaskRunner pid=7) step:{step}{metrics}"
        + "".join(
            f" - timing_s/{name}:{time * (9 if step == 1 else 1)}" for name, time in timers.items()
        )
        for step in range(1, 5)
    ]
    (folder / "verl.log").write_text("\n".join([header, *lines]))
    return folder / "verl.log"


def write_predicted_log(folder, plan):
    result = predict(plan)
    names = ("gen", "old_log_prob", "update_actor", "update_weights")
    timers = dict(zip(names, result.rollout.phases, strict=True))
    if plan.rollout.max_staleness:
        timers["gen"] = result.rollout.step.timers["generation_wait"]
    if critic_time := result.rollout.trainer.updates.get("critic"):
        timers["update_critic"] = critic_time
        timers["update_actor"] -= critic_time
    return write_log(folder, timers | {"step": result.step_time_s})


def with_profile(plan, folder, text, name="site.toml"):
    (folder / name).write_text(text)
    return plan.replace({"cluster.profile": str(folder / name)})


@pytest.mark.parametrize(
    ("plan", "timers", "step_time", "phases"),
    [
        (PLAN, {"gen": 10, "step": 16}, 16, {"sync_and_generation": 10}),
        (PLAN, {"gen": 10, "testing": 30, "step": 46}, 16, {"sync_and_generation": 10}),
        (PLAN, {"gen": 10, "save_checkpoint": 3, "step": 16}, 16, {"sync_and_generation": 10}),
        (PLAN, {"gen": 10, "reshard": 3, "step": 16}, 16, {"generation": 7, "weight_sync": 3}),
        (
            PLAN,
            {"gen": 7, "update_weights": 3, "step": 16},
            16,
            {"generation": 7, "weight_sync": 3},
        ),
        (AHEAD, {"gen": 1, "generate_async": 7, "step": 7}, 7, {"generation": 7}),
        (
            AHEAD,
            {"gen": 1, "param_sync": 2, "step": 7},
            9,
            {"generation_wait": 1, "weight_sync": 2},
        ),
    ],
)
def test_timers_become_phases(tmp_path, plan, timers, step_time, phases):
    measurement = read_measurement(write_log(tmp_path, TRAINER | timers), resolve_plan(plan))
    assert measurement.step_time == step_time
    assert measurement.phases == phases | {"logprob": 2, "update": 4}


def test_the_logs_lengths_replace_the_plans(tmp_path):
    metrics = " - response_length/mean:410.2 - prompt_length/mean:180.0"
    log = write_log(tmp_path, TRAINER | {"gen": 10, "step": 16}, metrics=metrics)
    measurement = read_measurement(log, resolve_plan(PLAN))
    assert measurement.plan.source.rollout.response_length == 410
    assert (
        "--set rollout.prompt_length=180 --set rollout.response_length=410" in measurement.notes[0]
    )


def test_measurements_of_another_job_are_rejected(tmp_path):
    timers = TRAINER | {"gen": 10, "step": 16}
    header = "{'actor_rollout_ref': {'rollout': {'n': 4}}}"
    with pytest.raises(PlanError, match="samples_per_prompt 4, but the plan has 8"):
        calibrate([(PLAN, write_log(tmp_path, timers, header=header))])
    with pytest.raises(PlanError, match="trains a critic"):
        calibrate([(PLAN, write_log(tmp_path, timers | {"update_critic": 1}))])
    with pytest.raises(PlanError, match=r"no \[rollout\]"):
        calibrate([(Plan.from_mapping(ORDINARY), write_log(tmp_path, timers))])
    with pytest.raises(PlanError, match="peak memory"):
        calibrate([(PLAN, "9 s, 20 GiB")])


@pytest.mark.parametrize("measured", [PLAN, AHEAD])
def test_each_phase_moves_its_own_parameters_and_predicts_another_layout(tmp_path, measured):
    truth = (
        'basis = "a test"\nbase = "h100"\n[parameters]\n"software.rl_scoring" = 2.5\n'
        '"software.rl_generation" = 1.5\n"software.decode_host" = "3.18 ms"\n'
        '"software.sequence_host" = "48.6 us"\n'
    )
    log = write_predicted_log(tmp_path, with_profile(measured, tmp_path, truth, "truth.toml"))
    calibration = calibrate([(measured, log)])
    assert calibration.parameters["software.rl_scoring"] == pytest.approx(2.5, rel=0.02)
    for name in ("software.rl_update", "software.rl_weight_sync"):
        assert calibration.parameters[name] == pytest.approx(calibration.usual[name], rel=0.02)
    other = PLAN.replace({"cluster.gpus_per_node": 8, "rollout.response_length": 500})
    actual, expected = (
        predict(with_profile(other, tmp_path, text)).rollout.phases
        for text in (calibration.profile, truth)
    )
    assert tuple(actual) == pytest.approx(tuple(expected), rel=0.03)


def test_a_step_time_moves_all_phases_and_no_ordinary_plan(tmp_path):
    before = predict(AHEAD)
    calibration = calibrate([(AHEAD, 1.5 * before.step_time_s)])
    assert calibration.runs[0].before_s == pytest.approx(before.step_time_s)
    after = predict(with_profile(AHEAD, tmp_path, calibration.profile))
    assert after.rollout.phases[:3] == pytest.approx(
        [1.5 * t for t in before.rollout.phases[:3]], rel=0.1
    )
    assert after.step_time_s == pytest.approx(1.5 * before.step_time_s, rel=0.01)
    assert len(calibration.explanations) > 1  # it does not show which phase is slow
    ordinary = Plan.from_mapping(ORDINARY)
    calibrated = simulate(with_profile(ordinary, tmp_path, calibration.profile))
    assert calibrated.interval_s == simulate(ordinary).interval_s


@pytest.mark.parametrize("has_phases", [False, True])
def test_interval_holds_an_rl_run_and_widens_with_the_distance_from_it(tmp_path, has_phases):
    time = predict(PLAN).step_time_s
    measurement = write_predicted_log(tmp_path, PLAN) if has_phases else time
    plan = with_profile(PLAN, tmp_path, calibrate([(PLAN, measurement)]).profile)
    longer = plan.replace({"rollout.response_length": 800})
    larger = longer.replace({"model.name": "qwen2.5-1.5b"})
    intervals = [simulate(each).interval_s for each in (plan, longer, larger, PLAN)]
    assert intervals[0] == pytest.approx((0.95 * time, 1.05 * time), rel=0.01)
    assert all(a < b for a, b in pairwise(high / low for low, high in intervals))


def test_a_stored_rl_run_is_fitted_again_after_an_ordinary_one(tmp_path):
    piped = PLAN.replace({"parallelism.pipeline": 2, "batch.micro": None, "batch.padding": None})
    first = calibrate([(piped, 1.2 * predict(piped).step_time_s)])
    ordinary = with_profile(Plan.from_mapping(ORDINARY), tmp_path, first.profile)
    second = calibrate([(ordinary, 1.05 * predict(ordinary).step_time_s)])
    document = tomllib.loads(second.profile)
    assert document["format"] == 11
    assert [len(document["calibration"][name]) for name in ("runs", "rl_runs")] == [1, 1]
    after = predict(with_profile(piped, tmp_path, second.profile))
    assert after.step_time_s == pytest.approx(second.runs[1].after_s, rel=1e-3)
    assert after.step_time_s == pytest.approx(first.runs[0].measured_s, rel=0.01)
