"""No command of the studies drops a measured row from its file."""

import json
import tomllib
from dataclasses import replace

import pytest

pytest.importorskip("torch.distributed")

from rehearsal.calibration.studies import timed_plans
from rehearsal.calibration.studies.__main__ import main
from rehearsal.calibration.studies.rows import Seen

HEADER = 'date = "2026-01-02"\ntorch = "2.11.0"\ncores = 64\nseed = 1\n'


@pytest.fixture(scope="module")
def plans():
    return [row.drawn.plan for row in timed_plans.predicted_rows(1, 2)]


@pytest.fixture
def runs(monkeypatch):
    """Plans that were run. Running is not under test, and takes seconds."""
    found = []

    def measured(row, repeats):
        found.append(row.drawn.plan)
        figures = {"measured_bytes": row.others["sent_bytes"], "load": 0.0}
        return replace(row, seen=Seen((7.0,), figures))

    monkeypatch.setattr(timed_plans, "measured", measured)
    return found


def row(plan, steps=None):
    text = json.dumps(json.dumps(plan, sort_keys=True))
    measured = f'steps_s = {steps}\nnote = "mine"\n' if steps else ""
    return (
        f'[[row]]\nname = "a"\nkind = "ring"\nplan = {text}\n'
        f"predicted_s = 9.0\nalone_s = 4.0\nsent_bytes = 5.0\n{measured}"
    )


def rows_of(path):
    return tomllib.loads(path.read_text("utf-8"))["row"]


def study(path, *more):
    return main(["study", "--plans", "2", "--write", str(path), *more])


def test_resume_matches_by_plan_and_keeps_all_other_rows(tmp_path, plans, runs):
    path = tmp_path / "rows.toml"
    stored = [row({"x": 1}, [3.0]), row(plans[0], [1.0]), row(plans[0], [2.0])]
    path.write_text("".join([HEADER, *stored, row({"x": 2})]))
    before = rows_of(path)
    assert study(path, "--resume") == 0
    after = rows_of(path)
    assert runs == [plans[1]]
    steps = [each.get("steps_s") for each in after]
    assert steps == [[3.0], [1.0], [2.0], None, [7.0]]
    for old, new in zip(before, after, strict=False):
        assert old.items() <= new.items()
    assert after[0]["conditions"] == "date 2026-01-02, torch 2.11.0, cores 64"


def test_resume_leaves_a_finished_file_untouched(tmp_path, plans, runs):
    path = tmp_path / "rows.toml"
    text = HEADER + "".join(row(plan, [1.0]) for plan in plans)
    path.write_text(text)
    assert study(path, "--resume") == 0
    assert (path.read_text(), runs) == (text, [])


def test_a_new_study_backs_up_the_previous_files(tmp_path, plans, runs, capsys):
    path = tmp_path / "rows.toml"
    text = HEADER + row(plans[0], [1.0])
    path.write_text(text)
    assert study(path) == study(path) == 0
    assert (tmp_path / "rows.toml.1.bak").read_text() == text
    assert rows_of(tmp_path / "rows.toml.2.bak") == rows_of(path)
    assert "rows.toml.1.bak" in capsys.readouterr().err


def test_an_interrupt_keeps_finished_rows(tmp_path, runs, monkeypatch):
    measured = timed_plans.measured

    def once(*arguments):
        if runs:
            raise KeyboardInterrupt
        return measured(*arguments)

    monkeypatch.setattr(timed_plans, "measured", once)
    path = tmp_path / "rows.toml"
    assert study(path) == 130
    assert [each.get("steps_s") for each in rows_of(path)] == [[7.0], None]


def test_update_keeps_pending_rows_and_unknown_keys(tmp_path, plans):
    path = tmp_path / "rows.toml"
    path.write_text(HEADER + row(plans[0], [1.0]) + row(plans[1]))
    assert main(["again", "study", "--file", str(path), "--update"]) == 0
    measured, pending = rows_of(path)
    assert (measured["steps_s"], measured["note"]) == ([1.0], "mine")
    assert measured["predicted_s"] != pending["predicted_s"] == 9.0


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("[[row]\n", "line 1"),
        ('[model]\nname = "gpt2"\n', "no [[row]]"),
        ("format = 99\n" + row({}), "format is 99"),
        (row({}) + "[[row]]\nsteps_s = [1.0]\n", "row 2: missing key 'name'"),
    ],
)
def test_an_unreadable_file_is_refused_and_kept(tmp_path, runs, capsys, text, problem):
    path = tmp_path / "rows.toml"
    path.write_text(text)
    assert study(path, "--resume") == 2
    assert problem in capsys.readouterr().err
    assert path.read_text() == text
