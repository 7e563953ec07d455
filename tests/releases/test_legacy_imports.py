"""The legacy top-level package names work, and do not shadow a user's modules."""

import os
import subprocess
import sys
from importlib import import_module

import pytest

from rehearsal.moved import MOVED, current_name
from tests.paths import ROOT

PLAN = str(ROOT / "plans" / "mlp-1gpu-small.toml")


def run_python(*argv, folder=ROOT, path=ROOT):
    """Run Python in a folder and return its stdout."""
    completed = subprocess.run(
        [sys.executable, *argv],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert completed.returncode == 0, completed.stderr
    return completed.stdout


def test_legacy_package_exports_the_same_objects():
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
    run_python("-c", program)


def test_errors_and_plan_modules_import_from_the_legacy_simulator_package():
    program = """
from simulator import errors, plan
import rehearsal
assert errors.PlanError is rehearsal.PlanError and plan.Plan is rehearsal.Plan
"""
    run_python("-c", program)


def test_every_old_name_leads_to_a_file_and_hides_none():
    def has_file(name):
        path = ROOT.joinpath(*name.split("."))
        return path.with_suffix(".py").is_file() or (path / "__init__.py").is_file()

    old_names = [name for name in MOVED if name.startswith("rehearsal.")]
    assert [name for name in old_names if not has_file(current_name(name))] == []
    assert [name for name in old_names if has_file(name)] == []


@pytest.mark.parametrize(
    ("old_name", "name"),
    [
        ("simulator.plan", "simulator.planning.plan"),
        ("simulator.intervals.kinds", "simulator.prediction.intervals.kinds"),
        ("simulator.planning.sites", "simulator.planning.network.sites"),
        ("models.transformer_shape", "models.transformer_layers.transformer_shape"),
        ("calibration.torch_engine", "calibration.backend"),
        ("calibration.torch_engine.errors", "calibration.backend.errors"),
        ("calibration.torch_engine.plan_checks", "calibration.backend.plan_support.plan_checks"),
        ("calibration.emulation.traffic", "calibration.tools.tcp_flows.traffic"),
        ("calibration.scoring.kernels", "calibration.tools.component_scores"),
    ],
)
def test_a_moved_module_imports_under_its_released_name(old_name, name):
    package, _, leaf = f"rehearsal.{old_name}".rpartition(".")
    module = import_module(f"rehearsal.{name}")
    # `from package import leaf` looks below the package's current name.
    assert getattr(__import__(package, fromlist=[leaf]), leaf) is module
    assert import_module(f"rehearsal.{old_name}") is module


def test_a_pickle_that_names_a_moved_module_opens():
    pickled = b"crehearsal.models.transformer_shape\nTransformerShape\n."
    program = f"import pickle; print(pickle.loads({pickled!r}).__module__)"
    assert run_python("-c", program) == "rehearsal.models.transformer_layers.transformer_shape\n"


@pytest.mark.parametrize("name", ["rehearsal", "simulator"])
def test_both_package_names_run_as_modules(name):
    assert "step time" in run_python("-m", name, PLAN)


@pytest.mark.parametrize("module", ["fitting.links", "torch_engine.studies", "emulation"])
def test_legacy_calibration_module_paths_print_their_usage(module):
    assert "Usage" in run_python("-m", f"calibration.{module}", "--help")


PACKAGE_NAMES = ("simulator", "models", "topologies", "calibration")


def test_user_modules_named_like_subpackages_are_not_imported(tmp_path):
    for name in PACKAGE_NAMES:
        (tmp_path / f"{name}.py").write_text("raise AssertionError(__name__)")
    program = f"from rehearsal import Plan, simulate; simulate(Plan.load({PLAN!r}))"
    run_python("-c", program, folder=tmp_path)
    run_python("-m", "rehearsal", "list", "models", folder=tmp_path)


@pytest.mark.parametrize("is_package", [True, False])
def test_user_packages_are_not_shadowed(tmp_path, is_package):
    """A namespace package is found last, so any of our modules would shadow it."""
    for name in PACKAGE_NAMES:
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
    run_python("-c", program, folder=tmp_path, path=f"{old_names}{os.pathsep}{install}")
