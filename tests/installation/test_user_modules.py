"""A user's `models` or `simulator` and Rehearsal's subpackages do not shadow each other."""

import os
import subprocess
import sys

import pytest

from tests.paths import ROOT

PLAN = str(ROOT / "plans" / "mlp-1gpu-small.toml")
PACKAGE_NAMES = ("simulator", "models", "topologies", "calibration")


def run_python(*argv, folder, path=ROOT):
    completed = subprocess.run(
        [sys.executable, *argv],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert completed.returncode == 0, completed.stderr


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
    editable_install = ROOT / ".editable"
    run_python("-c", program, folder=tmp_path, path=editable_install)
