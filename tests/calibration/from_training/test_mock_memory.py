"""A result of `simulate validate --library` on the mock GPU calibrates memory, and never time."""

import json
from pathlib import Path

import pytest

from rehearsal import Plan, PlanError, calibrate, simulate
from rehearsal.calibration.backend.library_validation import validation
from rehearsal.calibration.one_rank.memory_check import AllocatorFindings, MemoryCheck, TensorGroup

PLAN = Plan.from_mapping(
    {
        "model": {"name": "llama3.2-1b", "sequence_length": 2048},
        "batch": {"micro": 2, "global": 64},
        "parallelism": {"zero": 3, "recompute": "none"},
        "training": {"library": "hf-fsdp"},
        "cluster": {"device": "h100", "gpus_per_node": 8},
    }
)


@pytest.fixture
def validate(monkeypatch, tmp_path):
    """Return a function that validates `PLAN` as if its peaks were a factor above the predicted."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(validation, "find_missing_prerequisite", lambda: None)
    monkeypatch.setattr(validation, "check_requirements", lambda _: None)

    def run(factor, oom_step=None):
        memory, tensors = simulate(PLAN).memory, (TensorGroup("step (adam.py:1)", 2, 1e9),)
        peaks = factor * memory.allocated, factor * memory.reserved
        check = MemoryCheck(AllocatorFindings(*peaks, 0, {}, tensors), oom_step, {"device": "h100"})
        monkeypatch.setattr(validation, "check_memory", lambda *_: check)
        result = validation.validate_plans([("plan", PLAN)])
        Path("mock.json").write_text(json.dumps(result.to_json()))
        return result.runs[0]

    return run


def test_oom_of_a_job_that_fits_leads_the_report(validate):
    run = validate(8, oom_step=2)

    assert run.mock.is_unexpected_oom
    assert (
        run.text().splitlines()[2]
        == "  verdict      OOM in step 2 on h100, 79.6 GiB; predicted: fits"
    )
    assert "step (adam.py:1)" in run.text()
    assert [change.used for change in run.changes] == [32]


@pytest.mark.parametrize("is_timed", [False, True])
def test_profile_reproduces_both_peaks_and_only_a_real_run_moves_the_time(validate, is_timed):
    run, before = validate(1.2), simulate(PLAN)
    timed_runs = [(PLAN, 1.1 * before.step_time_s)] * is_timed

    calibrate([(PLAN, "mock.json"), *timed_runs]).save("site.toml")

    after = simulate(PLAN, overrides={"cluster.profile": "site.toml"})
    assert after.memory.allocated == pytest.approx(run.peak_memory.measured, rel=1e-3)
    assert after.memory.reserved == pytest.approx(run.mock.reserved.measured, rel=0.02)
    assert (after.step_time_s != before.step_time_s) == is_timed


def test_earlier_calibration_of_time_is_kept(validate):
    validate(1.2)
    calibrate([(PLAN, 1.1 * simulate(PLAN).step_time_s)]).save("site.toml")
    plan = PLAN.replace({"cluster.profile": "site.toml"})

    calibrate([(plan, "mock.json")]).save("both.toml")

    before, after = simulate(plan), simulate(plan, overrides={"cluster.profile": "both.toml"})
    assert (after.step_time_s, after.interval_s) == (before.step_time_s, before.interval_s)
    assert after.memory.allocated > 1.19 * before.memory.allocated


@pytest.mark.parametrize(
    ("factor", "remark"), [(1.04, None), (1.25, "20.0 % too low"), (0.5, "100.0 % too high")]
)
def test_peak_that_is_over_5_percent_off_gets_a_remark(validate, factor, remark):
    run = validate(factor)

    notes = [note for note in run.to_json()["notes"] if "predicted peak" in note]
    assert [remark in note for note in notes] == [True] * bool(remark)
    assert ("the predicted peak is" in run.text()) == bool(remark)


def test_result_of_another_job_or_a_damaged_one_is_refused(validate):
    validate(1.2)
    with pytest.raises(PlanError, match=r"batch\.micro: the run has 2, but the plan has 1"):
        calibrate([(PLAN.replace({"batch.micro": 1}), "mock.json")])
    Path("mock.json").write_text(Path("mock.json").read_text()[:-5])
    with pytest.raises(PlanError, match="is damaged"):
        calibrate([(PLAN, "mock.json")])


def test_close_verdict_recommends_the_check_where_it_can_run():
    close = PLAN.replace({"cluster.device": "rtx-4090"})
    results = simulate(PLAN), simulate(close), simulate(close.replace({"training.library": "fsdp"}))

    assert [result.fits for result in results[:2]] == ["yes", "close"]
    assert ["validate PLAN --library" in result.text() for result in results] == [
        False,
        True,
        False,
    ]
    assert "validate PLAN --library" in results[1].to_html()
