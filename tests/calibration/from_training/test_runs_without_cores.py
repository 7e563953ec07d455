"""A real run that lacked its CPU cores is not fitted, but its time can still be read."""

import json
from pathlib import Path

import pytest

from rehearsal import PlanError, calibrate, compare_trace, load_example, validate
from rehearsal.calibration.backend.processes.cpu_load import CoreSupply, CoreWatch
from tests.calibration.from_training.calibration_helpers import exit_code
from tests.calibration.from_training.made_up_backend import Site, use_site

BUSY = CoreSupply(needed=2, usable=2, load=1.0)
IDLE = CoreSupply(needed=2, usable=2, load=0.1)
TOO_FEW = CoreSupply(needed=2, usable=1, load=0.0)


@pytest.fixture
def validate_with(tmp_path, monkeypatch):
    """Return a function that validates one point per supply, and saves the first as a run too."""
    monkeypatch.chdir(tmp_path)
    use_site(monkeypatch, Site(has_profiler=False))
    load_example("llama-480m-validation").replace({"model.layers": 2}, gpus=2).save("plan.toml")

    def write_files(*supplies):
        remaining = iter(supplies)
        monkeypatch.setattr(CoreWatch, "finish", lambda *_, **__: next(remaining))
        over = {"gpus": [2, 1]} if supplies[1:] else None
        validate("plan.toml", device="cuda", over=over, out="validation.json")
        document = json.loads(Path("validation.json").read_text())
        run = document["plans"][0]["measured"]
        Path("run.json").write_text(json.dumps(run))
        return run

    return write_files


@pytest.mark.parametrize("file", ["run.json", "validation.json"])
@pytest.mark.parametrize("supply", [BUSY, TOO_FEW], ids=["busy", "too-few"])
def test_runs_that_all_lacked_cores_get_one_error(validate_with, capsys, file, supply):
    validate_with(supply, supply)
    Path("site.toml").write_text("earlier")
    capsys.readouterr()
    assert exit_code(["calibrate", "--from-run", "plan.toml", file]) == 2
    message = " ".join(capsys.readouterr().err.split())
    assert message.count(supply.describe()) == 1
    assert "run it again" in message
    assert Path("site.toml").read_text() == "earlier"


def test_the_other_points_of_a_validation_are_fitted(validate_with):
    validate_with(BUSY, IDLE)
    calibration = calibrate([("plan.toml", "validation.json")])
    assert [run.gpus for run in calibration.runs] == [1]
    (warning,) = (each for each in calibration.findings if each.kind == "warning")
    assert "gpus = 2 is not fitted" in warning.text
    assert BUSY.describe() in warning.text


@pytest.mark.parametrize("file", ["run.json", "validation.json"])
def test_compare_shows_the_time_but_blames_nothing_else(validate_with, file):
    run = validate_with(BUSY)
    comparison = compare_trace("plan.toml", file)
    assert comparison.trace.step_time_s == run["step_time_s"]
    assert BUSY.describe() in " ".join(comparison.text().split())
    assert not comparison.to_json().get("next_run")


def test_compare_still_refuses_the_run_of_another_job(validate_with):
    validate_with(BUSY)
    with pytest.raises(PlanError, match="the run has world size 2"):
        compare_trace("plan.toml", "run.json", overrides={"gpus": 1})


def test_a_result_of_release_0_10_is_still_fitted_with_a_note(validate_with):
    run = validate_with(BUSY)
    del run["got_cores"]
    Path("run.json").write_text(json.dumps(run))
    calibration = calibrate([("plan.toml", "run.json")])
    assert [each.measured_s for each in calibration.runs] == [run["step_time_s"]]
    assert BUSY.describe() in " ".join(calibration.notes)


def test_a_damaged_count_of_cores_gets_one_message(validate_with):
    validate_with(BUSY)
    path = Path("validation.json")
    path.write_text(path.read_text().replace('"usable": 2', '"usable": "two"'))
    with pytest.raises(PlanError, match="malformed entry"):
        calibrate([("plan.toml", path)])
