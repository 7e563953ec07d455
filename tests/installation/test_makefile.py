"""`make demo` refuses an old Python in one sentence, and recovers from a failed install.

Shell scripts stand in for Python's `venv` and for pip, so these tests install nothing.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.paths import ROOT

pytestmark = pytest.mark.skipif(not shutil.which("make"), reason="needs make")

FAKE_PYTHON = """#!/bin/sh
case "$1 $2" in
"-m venv")
  if [ "$3" = --clear ]; then rm -rf .venv; fi
  mkdir -p .venv/bin
  [ -e .venv/bin/python ] || ln -s "$0" .venv/bin/python
  [ {fault} != ensurepip ] ;;
"-m pip")
  case "{fault} $*" in ensurepip* | pip* | packages*" -e "*) exit 1 ;; esac
  printf '#!/bin/sh\\necho predicted on {minor}\\n' >.venv/bin/simulate
  chmod +x .venv/bin/simulate ;;
*)
  exec "{python}" -ISc "import sys
sys.version_info, sys._base_executable = (3, {minor}), '$0'
sys.modules['pip'] = None if '{fault}' == 'ensurepip' else sys
$2" ;;
esac
"""


@pytest.fixture(autouse=True)
def _checkout(tmp_path, monkeypatch):
    for name in ("Makefile", "pyproject.toml", "constraints.txt", ".python-version"):
        shutil.copyfile(ROOT / name, tmp_path / name)
    monkeypatch.chdir(tmp_path)


def write_python(minor, fault="none", name=None):
    path = Path(name or f"python3.{minor}").absolute()
    path.write_text(FAKE_PYTHON.format(minor=minor, fault=fault, python=sys.executable))
    path.chmod(0o755)
    return path


def make(*arguments):
    environment = {"PATH": f"{Path.cwd()}{os.pathsep}{os.environ['PATH']}"}
    command = ["make", *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("goal", ["demo", "test"])
def test_an_old_python_gets_one_sentence_and_the_next_try_works(goal):
    refused = make(goal, f"PYTHON={write_python(9)}")
    (message,) = (refused.stdout + refused.stderr).splitlines()
    assert "needs Python 3.11 or later" in message
    assert refused.returncode == 2
    assert not Path(".venv").exists()
    assert "predicted on 13" in make("demo", f"PYTHON={write_python(13)}").stdout


@pytest.mark.parametrize("fault", ["ensurepip", "pip", "packages"])
def test_a_failed_install_does_not_break_the_next_try(fault):
    assert make("demo", f"PYTHON={write_python(12, fault)}").returncode == 2
    assert "predicted on 13" in make("demo", f"PYTHON={write_python(13)}").stdout


@pytest.mark.parametrize(("minor", "expected"), [(9, 13), (12, 12)])
def test_the_users_own_environment_is_replaced_only_if_it_is_too_old(minor, expected):
    subprocess.run([write_python(minor), "-m", "venv", ".venv"], check=True)
    assert f"predicted on {expected}" in make("demo", f"PYTHON={write_python(13)}").stdout


def test_a_finished_install_is_not_repeated():
    write_python(14)
    assert "installing" in make("demo").stdout
    assert "installing" not in make("demo").stdout


def test_a_recent_python_is_found_behind_an_old_default():
    for name in ("python3", "python3.13", "python3.14", "python3.15"):
        write_python(9, name=name)
    write_python(12)
    assert "predicted on 12" in make("demo").stdout


def test_the_python_of_the_version_file_is_preferred():
    Path(".python-version").write_text("3.13\n")
    write_python(15, name="python3")
    write_python(13)
    assert "predicted on 13" in make("demo").stdout


@pytest.mark.parametrize("releases", ["newest", "oldest"])
def test_the_install_of_other_releases_is_valid_shell(releases):
    Path("tests").symlink_to(ROOT / "tests")
    recipe = make("--dry-run", f".venv/{releases}.stamp", f"PYTHON={write_python(14)}").stdout
    assert "mock-gpu" in recipe
    subprocess.run([shutil.which("sh"), "-n"], input=recipe, text=True, check=True)
