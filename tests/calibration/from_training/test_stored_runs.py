"""What a calibrated profile keeps: its runs, their files and their memory."""

import json
import re
import tomllib
from pathlib import Path

import pytest

from rehearsal import Plan, PlanError, calibrate
from rehearsal.calibration.from_training import entry_point, profile_writer
from rehearsal.calibration.from_training.diagnosis import Diagnosis
from rehearsal.simulator.output.reporting.report import text_report
from rehearsal.units import parse_quantity
from tests.calibration.from_training.calibration_helpers import (
    MEGATRON_PLAN,
    ONE_NODE_PLAN,
    exit_code,
    predict,
    step_time,
    with_profile,
)

FORMAT_1_PROFILE = Path(__file__).with_name("site-format-1.toml")
CONFIG = {
    "model_type": "llama",
    "hidden_size": 2048,
    "intermediate_size": 8192,
    "num_hidden_layers": 8,
    "num_attention_heads": 32,
    "vocab_size": 32000,
}
PLAN_TEXT = (
    '[model]\nfile = "config.json"\nsequence_length = 2048\n[batch]\nglobal = 16\nmicro = 2\n'
    '[cluster]\ndevice = "h100"\ngpus_per_node = 8\n'
)


@pytest.fixture(autouse=True)
def skip_diagnosis(monkeypatch):
    """The diagnosis takes most of a calibration's time, and is tested elsewhere."""
    monkeypatch.setattr(entry_point, "diagnose_runs", lambda *_: Diagnosis((), None, ()))


@pytest.fixture
def project(tmp_path):
    """A folder with a plan, its model file, and a profile calibrated on it."""
    folder = tmp_path / "first"
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(CONFIG))
    (folder / "plan.toml").write_text(PLAN_TEXT)
    calibrate([(folder / "plan.toml", 0.07)]).save(folder / "site.toml")
    return folder


def add_run(folder):
    plan = Plan.load(folder / "plan.toml").replace({"batch.global": 32})
    return calibrate([(with_profile(plan, folder / "site.toml"), 0.12)])


def rewrite_as_format_1(folder):
    """Make the stored plan name its model file by path, as format 1 did."""
    text = (folder / "site.toml").read_text().partition("[calibration.files]")[0]
    path = (folder / "config.json").as_posix()
    (folder / "site.toml").write_text(re.sub(r"\w{12}/config\.json", path, text))


def test_a_profile_keeps_its_runs_when_its_folder_moves(project):
    text = (project / "site.toml").read_text()
    assert tomllib.loads(text)["format"] == 11
    assert str(project) not in text
    assert len(add_run(project.rename(project.with_name("second"))).runs) == 2


def test_a_stored_run_keeps_its_model_when_the_file_is_edited(project):
    predicted = step_time(Plan.load(project / "plan.toml"))
    (project / "config.json").write_text(json.dumps(CONFIG | {"num_hidden_layers": 16}))
    calibration = add_run(project)
    assert calibration.runs[0].before_s == pytest.approx(predicted)
    assert len(tomllib.loads(calibration.profile)["calibration"]["files"]) == 2


def test_a_run_of_format_1_is_stored_with_its_file_from_then_on(project):
    rewrite_as_format_1(project)
    calibration = add_run(project)
    assert len(calibration.runs) == 2
    assert str(project) not in calibration.profile


@pytest.mark.parametrize("change", ["moved", "edited"])
def test_a_run_of_format_1_without_its_model_is_kept_but_not_fitted(project, change):
    rewrite_as_format_1(project)
    if change == "moved":
        project = project.rename(project.with_name("second"))
    else:
        (project / "config.json").write_text(json.dumps(CONFIG | {"num_hidden_layers": 16}))
    calibration = add_run(project)
    assert len(calibration.runs) == 1
    assert "kept but not fitted" in calibration.text()
    assert len(tomllib.loads(calibration.profile)["calibration"]["runs"]) == 2


def test_a_profile_of_format_1_predicts_and_is_fitted_again():
    result = predict(with_profile(MEGATRON_PLAN, FORMAT_1_PROFILE))
    assert result.interval_kind == "calibrated"
    assert result.step_time_s == pytest.approx(2.2, rel=0.03)
    assert result.interval_s[0] < 2.2 < result.interval_s[1]
    # The second stored run is of this plan, so the new one replaces it.
    calibration = calibrate([(with_profile(MEGATRON_PLAN, FORMAT_1_PROFILE), 2.1)])
    assert [run.measured_s for run in calibration.runs] == [1.2, 2.1]
    assert tomllib.loads(calibration.profile)["format"] == 11


@pytest.mark.parametrize(
    ("pattern", "replacement", "message"),
    [
        (r"(calibration.parameters\]\n)", r'\1"site.tcp" = 0.0\n', "'site.tcp' must be above 0"),
        (r"origin = ", "factr = 2.0\norigin = ", "did you mean 'factor'"),
        (r"step_time_s = .*", "", r"runs\[0\]\.step_time_s: is missing"),
        (r'(config.json" = ").', r"\1A", r"calibration\.files: \w+/config\.json is damaged"),
        (r"\[calibration.files\]\n.*", "", r"calibration\.files: \w+/config\.json is missing"),
        (r'plan = "', 'plan = "[[', r"runs\[0\]\.plan: is not a valid plan"),
    ],
)
def test_a_damaged_profile_names_the_key(project, pattern, replacement, message):
    profile = project / "site.toml"
    profile.write_text(re.sub(pattern, replacement, profile.read_text(), count=1))
    with pytest.raises(PlanError, match=message):
        add_run(project)


def test_a_damaged_run_of_format_1_exits_with_code_2(tmp_path, capsys):
    plan, profile = tmp_path / "plan.toml", tmp_path / "site.toml"
    plan.write_text(MEGATRON_PLAN.dump())
    profile.write_text(FORMAT_1_PROFILE.read_text().replace("time_s = 1.2", "time_s = -1.2"))
    assert exit_code([plan, "--set", f"cluster.profile={profile}"]) == 2
    assert re.search(
        r"site.toml:\d+:\d+: calibration.runs\[0\].step_time_s", capsys.readouterr().err
    )


def test_a_peak_far_above_the_prediction_is_kept_and_reported(tmp_path):
    calibrate([(MEGATRON_PLAN, "1.74 s, 78 GiB")]).save(tmp_path / "site.toml")
    plan = with_profile(MEGATRON_PLAN, tmp_path / "site.toml")
    result = predict(plan)
    assert result.memory_peak_bytes == pytest.approx(parse_quantity("78 GiB", "B"), rel=1e-3)
    assert "78.0 GiB measured" in text_report(result)
    assert predict(plan.replace({"model.sequence_length": 6144})).fits != "yes"


@pytest.mark.parametrize("shares", [[0.5], [1.0, 1.4]])
def test_every_prediction_says_why_a_peak_is_not_kept(tmp_path, shares):
    reason = "no plausible allocator share"
    plans = [ONE_NODE_PLAN, ONE_NODE_PLAN.replace({"model.layers": 8})]
    runs = [
        (plan, f"{step_time(plan)} s, {share * predict(plan).memory_peak_bytes:.0f} B")
        for plan, share in zip(plans, shares, strict=False)
    ]
    calibration = calibrate(runs)
    calibration.save(tmp_path / "site.toml")
    result = predict(with_profile(MEGATRON_PLAN, tmp_path / "site.toml"))
    texts = (calibration.text(), text_report(result), " ".join(result.notes))
    assert all(reason in " ".join(text.split()) for text in texts)


def test_a_peak_above_the_capacity_is_refused():
    with pytest.raises(PlanError, match=r"peak memory of 496 GiB, but h100\S* has 79\.6 GiB"):
        calibrate([(ONE_NODE_PLAN, "1 s, 496 GiB")])


def test_a_profile_that_would_not_open_again_is_not_written(monkeypatch):
    monkeypatch.setattr(profile_writer, "MAX_FILE_SIZE", "100 B")
    with pytest.raises(PlanError, match="larger than 100 B"):
        calibrate([(ONE_NODE_PLAN, step_time(ONE_NODE_PLAN))])


@pytest.mark.parametrize("time", ["1 us", "1 d"])
def test_a_step_time_in_the_wrong_unit_gives_a_warning_and_a_valid_profile(tmp_path, time):
    calibration = calibrate([(ONE_NODE_PLAN, time)], trust_runs=True)
    calibration.save(tmp_path / "site.toml")
    assert "check that the plan describes the job that ran" in calibration.text()
    low, high = predict(with_profile(ONE_NODE_PLAN, tmp_path / "site.toml")).interval_s
    assert 0 < low < high


@pytest.mark.parametrize("time", ["1 us", "1 d"])
def test_a_step_time_in_the_wrong_unit_spares_the_site_and_similar_jobs_warn(tmp_path, time):
    calibration = calibrate([(ONE_NODE_PLAN, time)])
    calibration.save(tmp_path / "site.toml")
    assert 0.75 < calibration.parameters["site.compute"] < 1.3
    other = with_profile(ONE_NODE_PLAN.replace({"model.layers": 2}), tmp_path / "site.toml")
    assert "check its plan's sequence length" in " ".join(predict(other).text().split())


def test_rl_profile_of_format_3_returns_its_run():
    path = Path(__file__).with_name("rl-format-3.toml")
    (run,) = tomllib.loads(path.read_text("utf-8"))["calibration"]["rl_runs"]
    result = predict(with_profile(Plan.from_mapping(tomllib.loads(run["plan"])), path))
    assert result.step_time_s == pytest.approx(run["step_time_s"], rel=0.03)
