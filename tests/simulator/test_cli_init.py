"""`simulate init` writes example plans that run in the target directory."""

from pathlib import Path

import pytest

from rehearsal import Plan
from rehearsal import simulate as predicted

PLANS_DIR = Path(__file__).parents[2] / "plans"
EXAMPLE_NAMES = sorted(path.stem for path in PLANS_DIR.glob("*.toml"))


@pytest.fixture(autouse=True)
def work_dir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize("name", EXAMPLE_NAMES)
def test_init_writes_a_self_contained_example(simulate, work_dir, name):
    code, out, err = simulate("init", name)
    assert (code, out) == (0, "")
    assert err.splitlines()[-1] == f"next: simulate {name}.toml"
    written = work_dir / f"{name}.toml"
    assert written.read_bytes() == (PLANS_DIR / written.name).read_bytes()
    assert (work_dir / "plan.schema.json").exists()  # referenced by its first line
    assert simulate("check", written.name)[0] == 0


def test_init_copies_the_calibration_profile_so_the_prediction_is_unchanged(simulate, work_dir):
    simulate("init", "gpt-small-2cpu")
    copied, original = (
        predicted(Plan.load(directory / "gpt-small-2cpu.toml")).to_json()
        for directory in (work_dir, PLANS_DIR)
    )
    assert copied == original


def test_init_defaults_to_the_readme_plan(simulate, work_dir):
    assert simulate("init")[0] == 0
    (written,) = work_dir.glob("*.toml")
    assert f"simulate plans/{written.name}" in (PLANS_DIR.parent / "Makefile").read_text()
    assert f"`plans/{written.name}`" in (PLANS_DIR.parent / "README.md").read_text()


def test_init_does_not_overwrite_existing_plan(simulate, work_dir):
    existing = work_dir / "alexnet-k20.toml"
    existing.write_text("mine")
    code, out, err = simulate("init", "alexnet-k20")
    assert (code, out) == (2, "")
    assert "alexnet-k20.toml already exists and was not overwritten" in err
    assert [path.name for path in work_dir.iterdir()] == [existing.name]
    assert existing.read_text() == "mine"


def test_init_does_not_overwrite_referenced_files(simulate, work_dir):
    schema = work_dir / "plan.schema.json"
    schema.write_text("{}")
    code, _, err = simulate("init", "alexnet-k20")
    assert code == 0
    assert "kept the existing plan.schema.json, which differs from the example" in err
    assert schema.read_text() == "{}"


def test_init_list_prints_every_example_plan_with_its_title(simulate):
    code, out, _ = simulate("init", "--list")
    assert code == 0
    heading, *lines = out.splitlines()
    assert heading.split() == ["name", "title"]
    assert [line.split()[0] for line in lines] == EXAMPLE_NAMES
    assert all(len(line.split()) > 1 for line in lines)


def test_unknown_example_name_suggests_a_similar_one(simulate, work_dir):
    code, out, err = simulate("init", "gpt-smal")
    assert (code, out) == (2, "")
    assert "unknown example 'gpt-smal'; did you mean 'gpt-small-2cpu'?" in err
    assert not list(work_dir.iterdir())
