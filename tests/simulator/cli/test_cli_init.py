"""`simulate init` writes example plans that run in the target directory."""

import re

import pytest

from rehearsal import Plan, PlanError, load_example
from rehearsal import simulate as predicted
from tests.paths import ROOT

PLANS_DIR = ROOT / "plans"
EXAMPLE_NAMES = sorted(path.stem for path in PLANS_DIR.glob("*.toml"))
NOTEBOOKS_DIR = PLANS_DIR.with_name("notebooks")
NOTEBOOK_NAMES = sorted(path.stem for path in NOTEBOOKS_DIR.glob("*.ipynb"))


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
    assert f"`{written.name}`" in (PLANS_DIR.parent / "README.md").read_text()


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


def test_init_list_prints_the_plans_and_then_the_notebooks(simulate):
    code, out, _ = simulate("init", "--list")
    assert code == 0
    plans, notebooks = (
        dict(re.findall(r"^(\S+) +(.+)", table, re.MULTILINE)) for table in out.split("\n\n")
    )
    assert (plans.pop("name"), notebooks.pop("name")) == ("title", "question")
    assert (sorted(plans), sorted(notebooks)) == (EXAMPLE_NAMES, NOTEBOOK_NAMES)
    assert not plans.keys() & notebooks.keys()


@pytest.mark.parametrize("name", ["quickstart", "quickstart.ipynb"])
def test_init_writes_a_notebook_once(simulate, work_dir, name):
    code, _, err = simulate("init", name)
    assert (code, err.splitlines()[-1]) == (0, "next: jupyter lab quickstart.ipynb")
    (written,) = work_dir.iterdir()
    assert written.read_bytes() == (NOTEBOOKS_DIR / "quickstart.ipynb").read_bytes()
    assert simulate("init", name)[0] == 2


def test_load_example_returns_a_plan_of_any_kind_by_its_name():
    assert load_example("gpt-small-2cpu") == Plan.load(PLANS_DIR / "gpt-small-2cpu.toml")
    assert load_example("all-reduce-8-a100").collective.pattern == "all-reduce"
    with pytest.raises(PlanError, match="did you mean 'llama3-70b-64gpu'"):
        load_example("llama3-70b-64")


@pytest.mark.parametrize(
    "command",
    [
        "plans/gpt-1.3b-leaf-spine.toml",
        "gpt-1.3b-leaf-spine",
        "check gpt-1.3b-leaf-spine.toml",
        "search plans/gpt-1.3b-leaf-spine.toml",
        "scale plans/gpt-1.3b-leaf-spine.toml --over nodes=1,2",
        "compare plans/gpt-1.3b-leaf-spine.toml other.toml",
        "export plans/gpt-1.3b-leaf-spine.toml --to megatron-lm",
    ],
)
def test_missing_example_file_points_to_init(simulate, command):
    code, _, err = simulate(*command.split())
    assert code == 2
    assert "`simulate init gpt-1.3b-leaf-spine`" in err


def test_missing_example_points_to_init_in_python_and_then_to_the_written_file(simulate):
    with pytest.raises(PlanError, match="`simulate init alexnet-k20`"):
        predicted("../plans/alexnet-k20.toml")
    simulate("init", "alexnet-k20")
    with pytest.raises(PlanError, match=r"did you mean 'alexnet-k20\.toml'"):
        Plan.load("plans/alexnet-k20.toml")


def test_unknown_example_name_suggests_a_similar_one(simulate, work_dir):
    code, out, err = simulate("init", "gpt-smal")
    assert (code, out) == (2, "")
    assert "unknown example 'gpt-smal'; did you mean 'gpt-small-2cpu'?" in err
    assert not list(work_dir.iterdir())
