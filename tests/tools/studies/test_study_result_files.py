"""No accuracy-study command drops a measurement from its results file."""

import json
import tomllib
from dataclasses import replace

import pytest

pytest.importorskip("torch.distributed")

from tools.studies import sleep_kernel_plans
from tools.studies.__main__ import main
from tools.studies.study_records import StudyMeasurement

HEADER = 'date = "2026-01-02"\ntorch = "2.11.0"\ncores = 64\nseed = 1\n'


@pytest.fixture(scope="module")
def plans():
    return [row.sampled_plan.tables for row in sleep_kernel_plans.sample_predicted_rows(1, 2)]


@pytest.fixture
def measured_plans(monkeypatch):
    """Stub out the slow real runs, and return the list of plans that the stub measures."""
    plans_run = []

    def fake_measure(row, repeats):
        plans_run.append(row.sampled_plan.tables)
        figures = {"measured_bytes": row.extra_predictions["sent_bytes"], "load": 0.0}
        return replace(row, measurement=StudyMeasurement((7.0,), figures))

    monkeypatch.setattr(sleep_kernel_plans, "measure_row", fake_measure)
    return plans_run


def row_toml(plan, step_times=None):
    plan_json = json.dumps(json.dumps(plan, sort_keys=True))
    measurement_lines = f'steps_s = {step_times}\nnote = "mine"\n' if step_times else ""
    return (
        f'[[row]]\nname = "a"\nkind = "ring"\nplan = {plan_json}\n'
        f"predicted_s = 9.0\nalone_s = 4.0\nsent_bytes = 5.0\n{measurement_lines}"
    )


def load_rows(path):
    return tomllib.loads(path.read_text("utf-8"))["row"]


def run_study(path, *extra_args):
    return main(["study", "--plans", "2", "--write", str(path), *extra_args])


def test_row_without_a_placement_is_the_plan_in_rank_order(tmp_path, plans, measured_plans):
    old_plan = json.loads(json.dumps(plans[0]))
    assert old_plan["cluster"]["network"].pop("placement") == "rank"
    path = tmp_path / "rows.toml"
    path.write_text(HEADER + row_toml(old_plan, [1.0]))
    assert run_study(path, "--resume") == 0
    assert measured_plans == [plans[1]]
    assert [row["steps_s"] for row in load_rows(path)] == [[1.0], [7.0]]


def test_resumed_study_measures_only_new_plans_and_keeps_all_stored_results(
    tmp_path, plans, measured_plans
):
    path = tmp_path / "rows.toml"
    stored = [row_toml({"x": 1}, [3.0]), row_toml(plans[0], [1.0]), row_toml(plans[0], [2.0])]
    path.write_text("".join([HEADER, *stored, row_toml({"x": 2})]))
    before = load_rows(path)
    assert run_study(path, "--resume") == 0
    after = load_rows(path)
    assert measured_plans == [plans[1]]
    step_times = [stored_row.get("steps_s") for stored_row in after]
    assert step_times == [[3.0], [1.0], [2.0], None, [7.0]]
    for old_row, new_row in zip(before, after, strict=False):
        assert old_row.items() <= new_row.items()
    assert after[0]["conditions"] == "date 2026-01-02, torch 2.11.0, cores 64"


def test_resuming_a_finished_study_leaves_its_results_file_unchanged(
    tmp_path, plans, measured_plans
):
    path = tmp_path / "rows.toml"
    text = HEADER + "".join(row_toml(plan, [1.0]) for plan in plans)
    path.write_text(text)
    assert run_study(path, "--resume") == 0
    assert (path.read_text(), measured_plans) == (text, [])


def test_new_study_backs_up_the_previous_files(tmp_path, plans, measured_plans, capsys):
    path = tmp_path / "rows.toml"
    text = HEADER + row_toml(plans[0], [1.0])
    path.write_text(text)
    assert run_study(path) == run_study(path) == 0
    assert (tmp_path / "rows.toml.1.bak").read_text() == text
    assert load_rows(tmp_path / "rows.toml.2.bak") == load_rows(path)
    assert "rows.toml.1.bak" in capsys.readouterr().err


def test_interrupted_study_keeps_the_measurements_of_finished_plans(
    tmp_path, measured_plans, monkeypatch
):
    original_measure = sleep_kernel_plans.measure_row

    def measure_once_then_interrupt(*arguments):
        if measured_plans:
            raise KeyboardInterrupt
        return original_measure(*arguments)

    monkeypatch.setattr(sleep_kernel_plans, "measure_row", measure_once_then_interrupt)
    path = tmp_path / "rows.toml"
    assert run_study(path) == 130
    assert [stored_row.get("steps_s") for stored_row in load_rows(path)] == [[7.0], None]


def test_updating_study_predictions_keeps_unmeasured_plans_and_unknown_keys(tmp_path, plans):
    path = tmp_path / "rows.toml"
    path.write_text(HEADER + row_toml(plans[0], [1.0]) + row_toml(plans[1]))
    assert main(["again", "study", "--file", str(path), "--update"]) == 0
    measured, pending = load_rows(path)
    assert (measured["steps_s"], measured["note"]) == ([1.0], "mine")
    assert measured["predicted_s"] != pending["predicted_s"] == 9.0


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("[[row]\n", "line 1"),
        ('[model]\nname = "gpt2"\n', "no [[row]]"),
        ("format = 99\n" + row_toml({}), "format is 99"),
        (row_toml({}) + "[[row]]\nsteps_s = [1.0]\n", "row 2: missing key 'name'"),
    ],
)
def test_unreadable_study_file_is_rejected_and_left_unchanged(
    tmp_path, measured_plans, capsys, text, problem
):
    path = tmp_path / "rows.toml"
    path.write_text(text)
    assert run_study(path, "--resume") == 2
    assert problem in capsys.readouterr().err
    assert path.read_text() == text
