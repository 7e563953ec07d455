"""Programs that are older than the name `rehearsal`, and folders of a user's own."""

import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from rehearsal.moved import MOVED

ROOT = Path(__file__).parents[1]
PLAN = str(ROOT / "plans" / "mlp-1gpu-small.toml")


def python(*words, folder=ROOT, path=ROOT):
    """Run Python in a folder; return what it printed."""
    done = subprocess.run(
        [sys.executable, *words],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_old_name_gives_the_same_objects():
    program = """
import rehearsal, simulator
from simulator import *
from simulator import Plan
assert Plan is rehearsal.Plan is simulator.Plan
assert simulator.__all__ == rehearsal.__all__
assert all(globals()[name] is getattr(rehearsal, name) for name in rehearsal.__all__)
from simulator.reporting import report
from rehearsal.simulator.output.reporting.report import text_report
assert report.text_report is text_report
"""
    python("-c", program)


def test_modules_are_attributes_of_the_old_package():
    program = """
from simulator import errors, plan
import rehearsal
assert errors.PlanError is rehearsal.PlanError and plan.Plan is rehearsal.Plan
"""
    python("-c", program)


@pytest.mark.parametrize("old", [name for name in MOVED if "rehearsal." in name])
def test_a_moved_module_imports_under_its_released_name(old):
    assert import_module(old) is import_module(MOVED[old])


@pytest.mark.parametrize("name", ["rehearsal", "simulator"])
def test_both_names_are_commands(name):
    assert "step time" in python("-m", name, PLAN)


@pytest.mark.parametrize("module", ["fitting.links", "torch_engine.studies"])
def test_old_commands_of_calibration_run(module):
    assert "Usage" in python("-m", f"calibration.{module}", "--help")


FOLDERS = ("simulator", "models", "topologies", "calibration")


def test_modules_of_a_user_with_names_of_our_folders_disturb_nothing(tmp_path):
    for name in FOLDERS:
        (tmp_path / f"{name}.py").write_text("raise AssertionError(__name__)")
    program = f"from rehearsal import Plan, simulate; simulate(Plan.load({PLAN!r}))"
    python("-c", program, folder=tmp_path)
    python("-m", "rehearsal", "list", "models", folder=tmp_path)


@pytest.mark.parametrize("is_package", [True, False])
def test_folders_of_a_user_are_not_hidden(tmp_path, is_package):
    """Python finds a folder without `__init__.py` last, after any module of ours."""
    for name in FOLDERS:
        (tmp_path / name).mkdir()
        (tmp_path / name / "mine.py").write_text("answer = 42")
        if is_package:
            (tmp_path / name / "__init__.py").touch()
    program = """
import rehearsal
from simulator import mine as a
from models import mine as b
from topologies import mine as c
from calibration import mine as d
assert a.answer == b.answer == c.answer == d.answer == 42
rehearsal.simulate
"""
    install = ROOT / ".editable"  # what `pip install -e` adds, and the old names
    old_names = tmp_path / "site"
    for name in ("simulator", "calibration"):
        (old_names / name).mkdir(parents=True)
        source = (ROOT / name / "__init__.py").read_text()
        (old_names / name / "__init__.py").write_text(source)
    python("-c", program, folder=tmp_path, path=f"{old_names}{os.pathsep}{install}")
