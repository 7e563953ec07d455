"""A run far from its prediction asks for the guessed keys, and later reports keep that doubt."""

import pytest

from rehearsal import Plan, calibrate, scale, simulate
from rehearsal.simulator.prediction.stored_plans import describe_measured_plan
from rehearsal.simulator.profiles.profile_file import load_profile
from tests.calibration.from_training.calibration_helpers import step_time, with_profile

GUESS = {"key": "model.sequence_length", "value": 2048, "reason": "the job sets no maximum length"}
STATED = {
    "model": {"name": "qwen2.5-7b", "sequence_length": 2048, "lora_rank": 8, "kernels": "liger"},
    "batch": {"micro": 1, "global": 64},
    "parallelism": {"recompute": "full", "zero": 3},
    "training": {"library": "deepspeed", "tool": "hf-trainer"},
    "cluster": {"device": "h100", "gpus_per_node": 8},
}
GUESSED = Plan.from_mapping(STATED | {"imported": {"format": 3, "guesses": [GUESS]}})
DOUBT = "may not be its plan's job"


def fit(folder, plan, time):
    calibration = calibrate([(plan, time)], target=plan)
    calibration.save(folder / "site.toml")
    return calibration, with_profile(plan, folder / "site.toml")


def words(text):
    return " ".join(text.split())


@pytest.fixture(scope="module")
def far_off(tmp_path_factory):
    return fit(tmp_path_factory.mktemp("site"), GUESSED, 97.9)


def test_calibration_asks_for_the_guessed_key(far_off):
    text = far_off[0].text()
    assert "state the guessed model.sequence_length" in text
    assert "a little" not in text


def test_reports_and_sweeps_keep_the_doubt(far_off):
    plan = far_off[1]
    warning = f"12 times its predicted time, so it {DOUBT}; state its guessed model.sequence_length"
    assert warning in words(simulate(plan.replace({"micro": 2})).text())
    assert warning in words(scale(plan, over={"micro": [1, 2]}).text())


def test_stored_keys_are_read_under_their_old_names(far_off, tmp_path):
    text = far_off[0].profile.replace("cluster.nvls", "cluster.switch_sums")
    text = text.replace('["model.sequence_length"]', '["model.adapter_rank"]')
    assert "switch_sums" in text
    (tmp_path / "old.toml").write_text(text, "utf-8")
    (old,) = load_profile(str(tmp_path / "old.toml")).calibration.runs
    (new,) = load_profile(far_off[1].cluster.profile).calibration.runs
    assert old.doubtful_keys == ["model.lora_rank"]
    assert describe_measured_plan(old) == describe_measured_plan(new)


def test_refit_keeps_the_doubt(far_off, tmp_path):
    calibrate(refit=far_off[1].cluster.profile).save(tmp_path / "again.toml")
    text = words(simulate(with_profile(GUESSED, tmp_path / "again.toml")).text())
    assert "state its guessed model.sequence_length" in text


def test_run_that_no_site_explains_is_doubted_without_a_guess(tmp_path):
    _, plan = fit(tmp_path, Plan.from_mapping(STATED), 97.9)
    assert f"{DOUBT}; check its plan's sequence length" in words(simulate(plan).text())


def test_run_near_its_prediction_is_not_doubted(tmp_path):
    calibration, plan = fit(tmp_path, GUESSED, 1.1 * step_time(GUESSED))
    assert "far from its prediction" not in calibration.text()
    assert DOUBT not in words(simulate(plan).text())
