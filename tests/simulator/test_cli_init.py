"""`simulate init`: what it writes runs where it is written."""

from pathlib import Path

import pytest

from rehearsal import Plan
from rehearsal import simulate as predicted

PLANS = Path(__file__).parents[2] / "plans"
NAMES = sorted(path.stem for path in PLANS.glob("*.toml"))


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize("name", NAMES)
def test_an_example_is_complete_where_it_is_written(simulate, folder, name):
    code, out, err = simulate("init", name)
    assert (code, out) == (0, "")
    assert err.splitlines()[-1] == f"next: simulate {name}.toml"
    written = folder / f"{name}.toml"
    assert written.read_bytes() == (PLANS / written.name).read_bytes()
    assert (folder / "plan.schema.json").exists()  # that its first line names
    assert simulate("check", written.name)[0] == 0


def test_a_measured_profile_comes_along_and_prices_the_same(simulate, folder):
    simulate("init", "gpt-small-2cpu")
    here, there = (
        predicted(Plan.load(place / "gpt-small-2cpu.toml")).to_json() for place in (folder, PLANS)
    )
    assert here == there


def test_without_a_name_the_plan_of_the_readme_is_written(simulate, folder):
    assert simulate("init")[0] == 0
    (written,) = folder.glob("*.toml")
    assert f"simulate plans/{written.name}" in (PLANS.parent / "Makefile").read_text()
    assert f"`plans/{written.name}`" in (PLANS.parent / "README.md").read_text()


def test_a_file_that_is_there_stays_as_it_is(simulate, folder):
    mine = folder / "alexnet-k20.toml"
    mine.write_text("mine")
    code, out, err = simulate("init", "alexnet-k20")
    assert (code, out) == (2, "")
    assert "alexnet-k20.toml already exists and was not overwritten" in err
    assert [path.name for path in folder.iterdir()] == [mine.name]
    assert mine.read_text() == "mine"


def test_what_a_plan_names_is_not_written_over_either(simulate, folder):
    schema = folder / "plan.schema.json"
    schema.write_text("{}")
    code, _, err = simulate("init", "alexnet-k20")
    assert code == 0
    assert "kept the existing plan.schema.json, which differs from the example" in err
    assert schema.read_text() == "{}"


def test_all_examples_are_listed_with_their_titles(simulate):
    code, out, _ = simulate("init", "--list")
    assert code == 0
    heading, *lines = out.splitlines()
    assert heading.split() == ["name", "title"]
    assert [line.split()[0] for line in lines] == NAMES
    assert all(len(line.split()) > 1 for line in lines)


def test_a_name_that_is_none(simulate, folder):
    code, out, err = simulate("init", "gpt-smal")
    assert (code, out) == (2, "")
    assert "unknown example 'gpt-smal'; did you mean 'gpt-small-2cpu'?" in err
    assert not list(folder.iterdir())
